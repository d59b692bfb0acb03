//! [`Writer`]: keeps a timeline up to date with a member, one turn every few seconds.
//!
//! A turn uploads all revisions since the last one. If the member no longer has them, a base takes
//! their place, and the timeline has a gap. The listing is repeated, so that lost objects are
//! noticed and replaced.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use prost::Message as _;

use crate::base::{Base, whole};
use crate::error::{Error, Fault, Result};
use crate::moment::now_millis;
use crate::names::{Entry, Kind, Name, number_of};
use crate::objects::{Archive, OBJECT_BYTES_MAX, OBJECT_FIELDS_MAX};
use crate::past::all_keys;
use crate::room::Scratch;
use crate::settings::Location;
use crate::survey::Survey;
use crate::timeline::{Summary, Timeline};
use crate::{lineage, retention};
use kat_core::replica::Replica;
use kat_core::store::Cut;
use kat_proto::ids::LogIndex;
use kat_proto::kat::archive::{Lease, Object, Revision, Row, State};

/// An object of changes ends with the revision that exceeds this size.
const CHANGES_BYTES: usize = 4 << 20;
/// The age of a base, or the least changes after it, at which the next one is due.
const BASE_EVERY_MILLIS: i64 = 6 * 3_600_000;
const BASE_AFTER_BYTES_MIN: u64 = 64 << 20;
/// The time between two listings, and what each object adds to it: a listing costs money.
const LIST_EVERY: Duration = Duration::from_secs(60);
const LIST_EVERY_OBJECT: Duration = Duration::from_millis(30);
/// The time that a turn waits for a listing which a command has demanded.
const LIST_WITHIN: Duration = Duration::from_secs(4);
/// A shortage of space that is not severe deletes nothing before this time.
const SHORT_FOR: Duration = Duration::from_secs(30);
/// To delete a smaller archive would not help the store.
const WORTH_DELETING_BYTES: u64 = 4 << 20;

/// The directory of a node's certificates, and the function that reads those which an encrypted
/// archive holds.
pub type Files = (PathBuf, fn(&Path) -> Option<Vec<Row>>);

pub struct Writer {
    archive: Archive,
    replica: Replica,
    data_dir: PathBuf,
    files: Option<Files>,
    /// Whether the next timeline must be a new one.
    is_forced: bool,
    /// The listing from which the next turn chooses its timeline.
    listing: Option<Vec<Timeline>>,
    survey: Option<Survey>,
    /// When the last listing ended, or its failure.
    listed: Option<Result<Instant>>,
    timeline: Option<Timeline>,
    /// The other timelines, as of the last listing.
    pub others: Vec<Summary>,
    /// The last revision that is uploaded, or is in the base that is being written.
    revision: Option<i64>,
    /// The leases and users of the last upload.
    cut: Option<Cut>,
    uploaded_files: Vec<Row>,
    bytes_since_base: u64,
    base: Option<Base>,
    /// The failure of the last base, and the time of the next attempt.
    failed_base: Option<(Error, Instant)>,
    short_since: Option<Instant>,
}

impl Writer {
    pub fn new(
        archive: Archive,
        replica: Replica,
        data_dir: &Path,
        files: Option<Files>,
        is_forced: bool,
    ) -> Writer {
        Writer {
            files: files.filter(|_| archive.is_encrypted()),
            archive,
            replica,
            data_dir: data_dir.to_owned(),
            is_forced,
            listing: None,
            survey: None,
            listed: None,
            timeline: None,
            others: Vec::new(),
            revision: None,
            cut: None,
            uploaded_files: Vec::new(),
            bytes_since_base: 0,
            base: None,
            failed_base: None,
            short_since: None,
        }
    }

    pub fn timeline(&self) -> Option<&Timeline> {
        self.timeline.as_ref()
    }

    /// Tells whether all that was uploaded can be restored, and no base has to close a gap.
    pub fn is_whole(&self) -> bool {
        let reaches = |it: &Timeline| {
            it.tip().zip(self.revision).is_some_and(|(tip, own)| tip.name.to >= own)
        };
        self.timeline.as_ref().is_some_and(|it| reaches(it) && it.is_whole())
    }

    /// The raft index of the last upload.
    pub fn index(&self) -> u64 {
        self.cut.as_ref().map_or(0, |cut| cut.index)
    }

    pub fn is_writing_base(&self) -> bool {
        self.base.is_some()
    }

    /// Forgets the timeline, because another member writes from now on.
    pub fn resign(&mut self) {
        (self.timeline, self.listing, self.survey, self.revision, self.cut) = Default::default();
    }

    /// Lists the archive if that is due or demanded. The member then applies all that is
    /// committed, and takes a [`Writer::turn`].
    ///
    /// # Errors
    /// The archive cannot be listed.
    pub fn survey(&mut self, is_demanded: bool) -> Result<()> {
        self.collect_base();
        let Some(own) = &mut self.timeline else {
            self.listing = Some(self.archive.timelines()?);
            return Ok(());
        };
        let objects = u32::try_from(own.entries.len()).unwrap_or(u32::MAX);
        let every = LIST_EVERY.max(LIST_EVERY_OBJECT * objects);
        let is_fresh = matches!(&self.listed, Some(Ok(listed)) if listed.elapsed() < every);
        let survey = match self.survey.take() {
            // One that has ended may be older than the demand.
            Some(survey) if !is_demanded => survey,
            None if is_fresh && !is_demanded => return Ok(()),
            Some(_) | None => Survey::begin(&self.archive, own)?,
        };
        let Some(listing) = survey.wait(if is_demanded { LIST_WITHIN } else { Duration::ZERO })
        else {
            self.survey = Some(survey);
            return Ok(());
        };
        if listing.as_ref().is_ok_and(|all| !survey.reconcile(all, own)) {
            let (event, hint) = ("archive_lost", "find out what deletes them; a new base follows");
            tracing::warn!(event, hint, "objects of the archive are gone or changed");
            (self.revision, self.cut) = (None, None);
            self.uploaded_files.clear();
        }
        self.listed = Some(listing.map(|all| self.on_listed(&all)));
        Ok(())
    }

    fn on_listed(&mut self, all: &[Timeline]) -> Instant {
        let others = all.iter().filter(|it| it.name != self.own().name);
        self.others = others.map(Timeline::summary).collect();
        Instant::now()
    }

    /// Uploads what is new. `is_current` says that the member has applied all that was committed at
    /// the last survey.
    ///
    /// # Errors
    /// The archive lacks something that the member has.
    pub fn turn(&mut self, is_current: bool) -> Result<()> {
        if self.timeline.is_none() {
            let all = self.listing.take().filter(|_| is_current).ok_or_else(no_quorum)?;
            self.resume(&all)?;
            self.listed = Some(Ok(self.on_listed(&all)));
        }
        self.give_way()?;
        self.upload_changes()?;
        self.maybe_begin_base()?;
        self.upload_files()?;
        match (&self.failed_base, &self.listed) {
            (Some((why, _)), _) | (_, Some(Err(why))) => Err(why.clone()),
            _ if is_current => Ok(()),
            _ => Err(no_quorum()),
        }
    }

    fn own(&self) -> &Timeline {
        self.timeline.as_ref().expect("a turn has a timeline")
    }

    fn add(&mut self, entry: Entry) {
        if let Some(timeline) = self.timeline.as_mut().filter(|it| it.name == entry.name.timeline) {
            timeline.entries.insert(entry);
        }
    }

    fn delete(&mut self, names: &[Name]) -> Result<()> {
        self.archive.storage.delete(names)?;
        self.timeline.iter_mut().for_each(|own| own.remove(names));
        Ok(())
    }

    /// Continues the newest timeline of this cluster if it has this history, or begins one.
    fn resume(&mut self, all: &[Timeline]) -> Result<()> {
        let cluster = self.replica.identity().cluster.0;
        let newest =
            all.iter().rfind(|it| number_of(&it.name).is_some_and(|(_, of)| of == cluster));
        let conflict = match newest.and_then(Timeline::tip) {
            _ if self.is_forced => Some("the member has forced a new cluster"),
            // Another member has just begun it.
            None if newest.is_some() => None,
            None => Some("the archive has none of this cluster"),
            Some(tip) if self.archive.is_encrypted() && !tip.name.is_encrypted => {
                Some("the last one is not encrypted")
            }
            Some(tip) => match self.archive.read(tip) {
                Ok(object) => lineage::conflict(
                    &self.replica,
                    &object.lineage.unwrap_or_default(),
                    tip.name.to,
                ),
                Err(why) if why.fault == Fault::Damaged => Some("the last object is damaged"),
                Err(why) => return Err(why),
            },
        };
        let timeline = match (newest, conflict) {
            (Some(newest), None) => newest.clone(),
            (_, why) => {
                let name = lineage::next_timeline(&self.replica, all);
                let (event, timeline) = ("archive_timeline", &*name);
                tracing::info!(event, timeline, why, "the archive begins a timeline");
                Timeline::new(name)
            }
        };
        let base = timeline.bases().next_back().map_or(0, |base| base.name.to);
        let after = timeline.all(Kind::Changes).filter(|it| it.name.to > base);
        self.bytes_since_base = after.fold(0, |sum, it| sum.saturating_add(it.bytes));
        self.revision = timeline.tip().map(|tip| tip.name.to);
        (self.timeline, self.cut, self.is_forced) = (Some(timeline), None, false);
        self.uploaded_files.clear();
        Ok(())
    }

    /// Deletes from a directory beside the store while their disk is short of space.
    fn give_way(&mut self) -> Result<()> {
        let Location::Directory(path) = &self.archive.settings.location else { return Ok(()) };
        let disk = Scratch::beside_store(&self.data_dir, self.replica.reader().sizes().in_use);
        let reserve = if disk.shares_disk(path) { disk.reserve } else { 0 };
        self.archive.reserve.store(reserve, Ordering::Relaxed);
        let free = || disk.free_bytes().unwrap_or(u64::MAX);
        if free() >= reserve {
            self.short_since = None;
            return Ok(());
        }
        let lasts = self.short_since.get_or_insert_with(Instant::now).elapsed() > SHORT_FOR;
        while free() < if lasts { reserve } else { reserve / 2 } {
            let (own, is_severe) = (self.own(), free() < reserve / 4);
            let names = match own.bases().nth(1) {
                _ if own.summary().bytes < WORTH_DELETING_BYTES => break,
                Some(second) => retention::before(own, second),
                None if is_severe => own.entries.iter().map(|it| it.name.clone()).collect(),
                None => break,
            };
            let (event, objects) = ("archive_gave_way", names.len());
            tracing::warn!(event, objects, "the disk is short of space: deleting from the archive");
            self.delete(&names)?;
        }
        if self.own().entries.is_empty() {
            (self.revision, self.cut) = (None, None);
            self.uploaded_files.clear();
        }
        let what =
            format!("the archive pauses: its disk keeps {} MiB for the store", reserve >> 20);
        let fix = "free space there, or move the archive to another disk or a bucket";
        if free() >= reserve { Ok(()) } else { Err(Fault::Full.error(what, fix)) }
    }

    fn upload_changes(&mut self) -> Result<()> {
        let applied = self.replica.status().applied.0;
        let is_idle = self.cut.as_ref().is_some_and(|cut| cut.index == applied);
        let Some(mut reached) = self.revision.filter(|_| !is_idle) else { return Ok(()) };
        let (cut, time) = (self.replica.reader().cut(), now_millis());
        block_on(self.replica.applied(LogIndex(cut.index)));
        let grants = self.replica.journal().grants();
        let state =
            self.cut.as_ref().map_or_else(|| whole(&cut), |last| difference(last, &cut, &grants));
        if reached == cut.revision && state == (State { since: state.since, ..State::default() }) {
            return Ok(());
        }
        let mut ttls: std::collections::BTreeMap<_, _> = grants.into_iter().collect();
        ttls.extend(&cut.leases);
        let mut state = Some(state);
        while state.is_some() {
            let Some((revisions, to)) = self.read_changes(reached + 1, cut.revision) else {
                let (event, after) = ("archive_gap", reached);
                tracing::warn!(
                    event,
                    after,
                    "the archive has a gap: the store has lost its history"
                );
                (self.revision, self.cut) = (None, None);
                return Ok(());
            };
            let state = state.take_if(|_| to == cut.revision);
            let last = revisions.last().map_or(0, |last| last.millis);
            let time = if state.is_some() || last == 0 { time } else { last };
            let used: BTreeSet<_> =
                revisions.iter().flat_map(|it| &it.keys).map(|kv| kv.lease).collect();
            let used = used.into_iter().filter_map(|id| Some(Lease { id, ttl: *ttls.get(&id)? }));
            let lineage = Some(lineage::of(&self.replica, to));
            let object =
                Object { revisions, used: used.collect(), state, lineage, ..Object::default() };
            let name = self.archive.name(&self.own().name, Kind::Changes, to, cut.index);
            let bytes = object.encoded_len() as u64;
            let entry = self.archive.write(Name { from: reached + 1, time, ..name }, object)?;
            self.add(entry);
            self.bytes_since_base += bytes;
            (reached, self.revision) = (to, Some(to));
        }
        self.replica.journal().forget_through(reached, cut.index);
        self.cut = Some(cut);
        Ok(())
    }

    /// Returns the revisions of one object and its last revision; `None` if the first one is gone,
    /// or is too large for an object.
    fn read_changes(&self, from: i64, last: i64) -> Option<(Vec<Revision>, i64)> {
        let (journal, reader) = (self.replica.journal(), self.replica.reader());
        let (mut revisions, mut next, mut bytes) = (Vec::new(), from, 0);
        while next <= last && bytes < CHANGES_BYTES {
            let Some((more, after)) = journal.read(reader, &all_keys(), (next, last)) else {
                break;
            };
            bytes += more.iter().map(Revision::encoded_len).sum::<usize>();
            let keys: usize = more.iter().map(|it| it.keys.len()).sum();
            if bytes as u64 > OBJECT_BYTES_MAX / 2 || keys > OBJECT_FIELDS_MAX / 2 {
                break;
            }
            revisions.extend(more);
            next = after;
        }
        (next > from || from > last).then_some((revisions, next - 1))
    }

    fn is_base_due(&self) -> bool {
        let own = self.own();
        let Some(base) = own.bases().next_back().filter(|_| self.revision.is_some()) else {
            return true;
        };
        let is_old = base.name.time < now_millis() - BASE_EVERY_MILLIS;
        let store_bytes = self.replica.reader().sizes().in_use.unsigned_abs();
        !own.is_whole()
            || is_old && own.tip().is_some_and(|tip| tip.name.index > base.name.index)
            || self.bytes_since_base > (2 * store_bytes).max(BASE_AFTER_BYTES_MIN)
            || own
                .all(Kind::Failed)
                .any(|it| it.name.index == base.name.index && it.name.time > base.name.time)
    }

    fn maybe_begin_base(&mut self) -> Result<()> {
        if self.base.is_some() {
            return Ok(());
        }
        if !self.is_base_due() {
            self.failed_base = None;
        } else if self.failed_base.as_ref().is_none_or(|(_, retry)| *retry <= Instant::now()) {
            let (base, cut) = Base::begin(&self.archive, &self.replica, &self.own().name)?;
            self.base = Some(base);
            if self.revision.is_none() {
                // The writes just before the base keep their history.
                let first = self.replica.journal().first_before(cut.revision).unwrap_or(i64::MAX);
                // The first changes have a whole state: this base may fail.
                (self.revision, self.cut) = (Some(cut.revision.min(first - 1)), None);
            }
        }
        Ok(())
    }

    fn collect_base(&mut self) {
        match self.base.take_if(|base| base.is_finished()).map(Base::finish) {
            Some((Ok(entries), took)) => {
                let (revision, bytes) = (entries[0].name.to, entries[0].bytes);
                tracing::info!(
                    event = "archive_base",
                    revision,
                    bytes,
                    ?took,
                    "the archive has a new base"
                );
                entries.into_iter().for_each(|entry| self.add(entry));
                (self.bytes_since_base, self.failed_base) = (0, None);
            }
            // Attempts take at most a fifth of the time.
            Some((Err(why), took)) => self.failed_base = Some((why, Instant::now() + 4 * took)),
            None => {}
        }
    }

    fn upload_files(&mut self) -> Result<()> {
        let files = self.files.as_ref().and_then(|(directory, read)| read(directory));
        let Some(files) = files.filter(|files| *files != self.uploaded_files) else {
            return Ok(());
        };
        let (revision, index) = (self.replica.reader().revision(), self.replica.status().applied.0);
        let name = self.archive.name(&self.own().name, Kind::Files, revision, index);
        let entry =
            self.archive.write(name, Object { files: files.clone(), ..Object::default() })?;
        self.add(entry);
        self.uploaded_files = files;
        Ok(())
    }
}

/// Returns the changes of leases and users between two cuts. A lease that began and ended between
/// them counts as ended: a base or another writer may have seen it.
fn difference(last: &Cut, cut: &Cut, grants: &[(i64, i64)]) -> State {
    let granted = cut.leases.iter().filter(|(id, ttl)| last.leases.get(id) != Some(ttl));
    let granted = granted.map(|(&id, &ttl)| Lease { id, ttl }).collect();
    let known = last.leases.keys().chain(grants.iter().map(|(id, _)| id));
    let ended = known.copied().filter(|id| !cut.leases.contains_key(id)).collect();
    let accounts = (cut.accounts != last.accounts).then(|| cut.accounts.clone());
    State { since: last.index, granted, ended, accounts }
}

fn no_quorum() -> Error {
    Fault::Unreachable
        .error("this member has no quorum, and may lack writes", "see: kat-agent status")
}
