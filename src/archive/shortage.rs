//! [`Shortage`]: deletes from an archive on the disk of the store, while that is short of space.
//!
//! The oldest bases go first. The last one goes only if the store itself is about to fail.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::error::{Fault, Result};
use crate::objects::Archive;
use crate::retention;
use crate::room::Scratch;
use crate::settings::Location;
use crate::timeline::Timeline;
use kat_proto::units::size;

/// A shortage that is not severe deletes nothing before this time.
const SHORT_FOR: Duration = Duration::from_secs(30);
/// To delete a smaller archive would not help the store.
const WORTH_DELETING_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub(crate) struct Shortage {
    since: Option<Duration>,
}

impl Shortage {
    /// Makes room, and fails if the archive has to pause.
    pub(crate) fn give_way(
        &mut self,
        archive: &Archive,
        own: &mut Timeline,
        disk: &Scratch,
    ) -> Result<()> {
        let Location::Directory(path) = &archive.settings.location else { return Ok(()) };
        let reserve = if disk.shares_disk(path) { disk.reserve } else { 0 };
        archive.reserve.store(reserve, Ordering::Relaxed);
        let (free, now) = (|| disk.free_bytes().unwrap_or(u64::MAX), archive.host.now());
        if free() >= reserve {
            self.since = None;
            return Ok(());
        }
        let lasts = now > *self.since.get_or_insert(now) + SHORT_FOR;
        while free() < if lasts { reserve } else { reserve / 2 } {
            let all = own.entries.iter().map(|it| &it.name).chain(&own.marks);
            let names = match own.bases().filter(|base| own.is_intact(base)).nth(1) {
                _ if own.summary().bytes < WORTH_DELETING_BYTES => break,
                Some(second) => retention::before(own, second),
                None if free() < reserve / 4 => all.cloned().collect(),
                None => break,
            };
            let (event, objects) = ("archive_gave_way", names.len());
            tracing::warn!(event, objects, "the disk is short of space: deleting from the archive");
            archive.storage.delete(&names)?;
            own.remove(&names);
        }
        let what = format!("the archive pauses: its disk keeps {} for the store", size(reserve));
        let fix = "free space there, or move the archive to another disk or a bucket";
        if free() >= reserve { Ok(()) } else { Err(Fault::Full.error(what, fix)) }
    }
}
