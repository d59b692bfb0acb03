//! [`Survey`]: lists the archive and deletes expired objects on a thread of its own. Both can take
//! longer than the writes may wait for their upload.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::moment::now_millis;
use crate::names::{Entry, Kind};
use crate::objects::Archive;
use crate::retention;
use crate::timeline::Timeline;

pub(crate) struct Survey {
    /// The timeline as the writer knew it when the listing began.
    known: Timeline,
    listing: Receiver<Result<Vec<Timeline>>>,
}

impl Survey {
    pub(crate) fn begin(archive: &Archive, own: &Timeline) -> Result<Survey> {
        let (archive, name, (sender, listing)) = (archive.clone(), own.name.clone(), channel());
        let work = move || {
            let mut all = archive.timelines();
            if let Some(own) = all.iter_mut().flatten().find(|it| it.name == name) {
                expire(&archive, own);
            }
            sender.send(all).ok();
        };
        let thread = thread::Builder::new().name("archive-list".to_owned()).spawn(work);
        thread.map_err(|why| Error::io("start a thread", &why))?;
        Ok(Survey { known: own.clone(), listing })
    }

    /// Returns the listing, if it ends within a time.
    pub(crate) fn wait(&self, limit: Duration) -> Option<Result<Vec<Timeline>>> {
        match self.listing.recv_timeout(limit) {
            Ok(listing) => Some(listing),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(Error::interrupted())),
        }
    }

    /// Puts a listing in the place of what the writer knew, and keeps the writer's changes since.
    /// Returns false if the newest state has lost an object.
    pub(crate) fn reconcile(&self, all: &[Timeline], own: &mut Timeline) -> bool {
        let known = &self.known;
        let listed = all.iter().find(|it| it.name == own.name).cloned();
        let mut listed = listed.unwrap_or_else(|| Timeline::new(own.name.clone()));
        let (base, files) = (known.bases().next_back(), known.all(Kind::Files).next_back());
        let needed = known.entries.iter().filter(|it| base.is_none_or(|base| *it >= base));
        let is_whole = needed.chain(files).all(|entry| listed.entries.contains(entry))
            // Another member that shares the directory may have deleted them after a newer base.
            || listed.bases().next_back() > base;
        let deleted: BTreeSet<&Entry> = known.entries.difference(&own.entries).collect();
        listed.entries.retain(|entry| !deleted.contains(entry));
        listed.entries.extend(own.entries.difference(&known.entries).cloned());
        *own = listed;
        is_whole
    }
}

fn expire(archive: &Archive, own: &mut Timeline) {
    let (now, days) = (now_millis(), i64::from(archive.settings.retention_days));
    let expired = retention::expired(own, now - days * 86_400_000, now);
    match archive.storage.delete(&expired) {
        Ok(()) => own.remove(&expired),
        // A bucket may forbid deletions, and remove old objects by itself.
        Err(why) => tracing::warn!(why = why.what, "the expired objects of the archive stay"),
    }
}
