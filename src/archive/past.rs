//! [`Past`]: the earlier revisions and states of a cluster, from its archive and from a member.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;

use crate::error::{Error, Fault, Result};
use crate::moment::{Moment, show_time};
use crate::names::{Entry, Kind};
use crate::objects::Archive;
use crate::replay::{Head, ROW_KEY_BYTES, Replay};
use crate::restore::{Wanted, at_time};
use crate::room::Scratch;
use crate::timeline::Timeline;
use kat_core::budget;
use kat_core::replica::Replica;
use kat_core::store::{KeyRange, Reader, parse_key_text};
use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::kat::archive::Revision;
use kat_proto::mvccpb::KeyValue;
use tokio_util::sync::CancellationToken;

/// The keys and values of one state that are held in memory. An undo holds two.
const STATE_BYTES_MAX: usize = 512 << 20;
/// The store is read backwards in windows of so many revisions.
const WINDOW: i64 = 64;

pub(crate) type Keys = BTreeMap<Bytes, KeyValue>;
/// Takes a revision, and a time that it is not after, if one is known.
pub(crate) type Visit<'a> = dyn FnMut(Revision, Option<i64>) -> ControlFlow<()> + 'a;

pub struct Past {
    pub archive: Option<(Archive, Timeline)>,
    pub replica: Option<Replica>,
    pub scratch: Scratch,
    pub stop: CancellationToken,
}

pub(crate) fn all_keys() -> KeyRange {
    KeyRange { from: Bytes::from_static(&[0]), to: None }
}

/// Returns the range of a key or a prefix, in which `\xNN` stands for any byte.
pub(crate) fn range_of(key: &str, is_prefix: bool) -> KeyRange {
    let from = Bytes::from(parse_key_text(key));
    if !is_prefix {
        return KeyRange::new(&from, &Bytes::new());
    }
    let last = from.iter().rposition(|byte| *byte != 0xff);
    let to = last.map(|last| [&from[..last], &[from[last] + 1]].concat().into());
    KeyRange { from: from.max(all_keys().from), to }
}

/// Visits the keys of a range at a revision of the store; false if that is compacted.
pub(crate) fn scan_store(
    reader: &Reader,
    range: &KeyRange,
    revision: i64,
    visit: &mut dyn FnMut(KeyValue) -> Result<()>,
) -> Result<bool> {
    let range_end = range.to.clone().unwrap_or(all_keys().from);
    let request =
        RangeRequest { key: range.from.clone(), range_end, revision, ..RangeRequest::default() };
    let Ok(mut pages) = reader.range_stream(&request, 1 << 20) else { return Ok(false) };
    loop {
        match pages.next_piece() {
            Ok(Some(page)) => page.kvs.into_iter().try_for_each(&mut *visit)?,
            Ok(None) => return Ok(true),
            Err(_) => return Ok(false),
        }
    }
}

impl Past {
    /// The past of an archive without its cluster.
    ///
    /// # Errors
    /// The archive cannot be listed, or has no such timeline.
    pub fn of_archive(
        archive: Archive,
        timeline: Option<String>,
        scratch: Scratch,
    ) -> Result<Past> {
        let all = archive.timelines()?;
        let timeline = Wanted { moment: None, timeline }.timelines(&archive, &all)?[0].clone();
        Ok(Past {
            archive: Some((archive, timeline)),
            replica: None,
            scratch,
            stop: CancellationToken::new(),
        })
    }

    pub(crate) fn newest(&self) -> i64 {
        self.replica.as_ref().map_or_else(|| self.archived(), |it| it.reader().revision())
    }

    fn archived(&self) -> i64 {
        self.archive.as_ref().and_then(|(_, timeline)| timeline.tip()).map_or(0, |tip| tip.name.to)
    }

    fn check_stop(&self) -> Result<()> {
        if self.stop.is_cancelled() { Err(Error::interrupted()) } else { Ok(()) }
    }

    /// Visits the revisions from `last` down to `first` that change a range. Returns those among
    /// them that are not known any more, as far as it has come.
    pub(crate) fn newest_first(
        &self,
        range: &KeyRange,
        (first, last): (i64, i64),
        visit: &mut Visit<'_>,
    ) -> Result<Vec<(i64, i64)>> {
        let changes = self.archive.iter().flat_map(|(_, timeline)| timeline.all(Kind::Changes));
        let mut objects: Vec<_> = changes.filter(|it| it.name.from <= it.name.to).collect();
        objects.sort_by_key(|it| it.name.from);
        let (mut next, first, mut gaps) = (last, first.max(2), Vec::new());
        while next >= first {
            self.check_stop()?;
            objects.truncate(objects.partition_point(|it| it.name.from <= next));
            let archived = objects.iter().map(|it| it.name.to).max().unwrap_or(0).max(first - 1);
            let step = match archived >= next {
                true => self.visit_objects(&objects, range, (first, next), visit)?,
                false => self.visit_store(range, (archived + 1, next), visit)?,
            };
            match step {
                ControlFlow::Break(()) => break,
                ControlFlow::Continue(reached) if reached == next => {
                    gaps.push((archived + 1, next));
                    next = archived;
                }
                ControlFlow::Continue(reached) => next = reached,
            }
        }
        Ok(gaps)
    }

    /// Visits objects as far as they join, and returns the revision before them.
    fn visit_objects(
        &self,
        objects: &[&Entry],
        range: &KeyRange,
        (first, mut next): (i64, i64),
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<(), i64>> {
        let (archive, _) = self.archive.as_ref().expect("objects come from an archive");
        let mut wanted = next;
        let joins = |it: &&Entry| {
            let has_it = wanted >= first && (it.name.from..=it.name.to).contains(&wanted);
            wanted = if has_it { it.name.from - 1 } else { wanted };
            has_it
        };
        let (chain, mut flow): (Vec<_>, _) =
            (objects.iter().rev().copied().filter(joins).collect(), ControlFlow::Continue(()));
        archive.read_each(&chain, &mut |name, object| {
            self.check_stop()?;
            let inside =
                object.revisions.into_iter().filter(|it| (first..=next).contains(&it.revision));
            flow = inside.rev().try_for_each(|mut revision| {
                revision.keys.retain(|kv| range.holds(&kv.key));
                let time = if revision.millis == 0 { name.time } else { revision.millis };
                visit(revision, Some(time))
            });
            next = name.from - 1;
            Ok(flow)
        })?;
        Ok(flow.map_continue(|()| next))
    }

    /// Visits what the member has, and returns the revision before that.
    fn visit_store(
        &self,
        range: &KeyRange,
        (first, mut last): (i64, i64),
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<(), i64>> {
        let Some(replica) = &self.replica else { return Ok(ControlFlow::Continue(last)) };
        let (journal, reader, mut window) = (replica.journal(), replica.reader(), WINDOW);
        'windows: while last >= first.max(journal.oldest(reader)) {
            let from = first.max(journal.oldest(reader)).max(last - window + 1).min(last);
            let (mut found, mut next) = (Vec::new(), from);
            while next <= last {
                self.check_stop()?;
                let Some((more, after)) = journal.read(reader, range, (next, last)) else {
                    break 'windows;
                };
                found.extend(more);
                next = after;
            }
            // A quiet range takes few windows, and a busy one little memory.
            window = if found.len() < 16 { (2 * window).min(WINDOW << 10) } else { WINDOW };
            for revision in found.into_iter().rev() {
                let time = Some(revision.millis).filter(|millis| *millis != 0);
                if visit(revision, time).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            last = from - 1;
        }
        Ok(ControlFlow::Continue(last))
    }

    /// Returns the revision of a moment, and whether it is exact.
    pub(crate) fn revision_at(&self, moment: Moment) -> Result<(i64, bool)> {
        let time = match moment {
            Moment::Revision(revision) => return Ok((revision, true)),
            Moment::Time(time) => time,
        };
        let Some((archive, timeline)) = &self.archive else {
            let fix = "name a revision in place of the time; kat-agent history KEY   shows them";
            return Err(Fault::NotCovered.error("without an archive, revisions have no times", fix));
        };
        let end = timeline.spans().last().map(|span| span.to_millis);
        if self.replica.is_none() || end.is_none_or(|end| time <= end) {
            return at_time(archive, timeline, time).map(|point| (point.revision, point.is_exact));
        }
        let (mut found, mut is_exact) = (self.archived(), true);
        let gaps =
            self.newest_first(&all_keys(), (found + 1, self.newest()), &mut |it, latest| {
                if latest.is_some_and(|latest| latest <= time) {
                    found = it.revision;
                    return ControlFlow::Break(());
                }
                is_exact = it.millis != 0;
                ControlFlow::Continue(())
            })?;
        let what = format!("{} is in a gap of the archive", show_time(time));
        let fix = "choose another time; kat-agent archive status   shows the gaps";
        if gaps.is_empty() {
            Ok((found, is_exact))
        } else {
            Err(Fault::NotCovered.error(what, fix))
        }
    }

    /// Returns some keys of a range as they were at a revision.
    pub(crate) fn state(
        &self,
        range: &KeyRange,
        revision: i64,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Keys> {
        let is_wanted = |key: &[u8]| range.holds(key) && is_wanted(key);
        if let Some(replica) = &self.replica {
            let mut state = Collected::default();
            let mut take =
                |kv: KeyValue| if is_wanted(&kv.key) { state.take(&kv) } else { self.check_stop() };
            if scan_store(replica.reader(), range, revision, &mut take)? {
                return Ok(state.keys);
            }
        }
        let Some((archive, timeline)) = &self.archive else {
            let what = format!("revision {revision} is compacted, and there is no archive");
            return Err(
                Fault::NotCovered.error(what, "restore a snapshot; an archive would keep it")
            );
        };
        let mut state = Collected::default();
        let mut replay = Replay::begin(archive, timeline, (revision, i64::MAX), &self.scratch)?;
        replay.scan_base(&mut |bucket, key, value| {
            if bucket == b"key" && is_wanted(&Head::decode(value)?.key) {
                let kv = KeyValue::decode(value)?;
                let version = if key.len() > ROW_KEY_BYTES { 0 } else { kv.version };
                state.take(&KeyValue { version, ..kv })?;
            }
            Ok(())
        })?;
        replay.apply_changes(&mut |it| {
            it.keys.iter().filter(|kv| is_wanted(&kv.key)).try_for_each(|kv| state.take(kv))
        })?;
        Ok(state.keys)
    }

    /// Returns the keys of these names as they were at a revision.
    pub(crate) fn values<T>(&self, names: &BTreeMap<Bytes, T>, revision: i64) -> Result<Keys> {
        let Some((first, last)) = names.keys().next().zip(names.keys().next_back()) else {
            return Ok(Keys::new());
        };
        if let Some(replica) = &self.replica {
            let mut state = Collected::default();
            let get = |key: &Bytes| {
                let request =
                    RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
                replica.reader().range(&request).ok()
            };
            let mut read = 0;
            for found in names.keys().map_while(get) {
                found.kvs.iter().try_for_each(|kv| state.take(kv))?;
                read += 1;
            }
            if read == names.len() {
                return Ok(state.keys);
            }
        }
        let range = KeyRange { from: first.clone(), to: Some([&last[..], &[0]].concat().into()) };
        self.state(&range, revision, &|key| names.contains_key(key))
    }
}

/// Keys in memory, within the limit.
#[derive(Default)]
struct Collected {
    keys: Keys,
    bytes: usize,
}

impl Collected {
    fn take(&mut self, kv: &KeyValue) -> Result<()> {
        let weight = |kv: &KeyValue| 200 + kv.key.len() + kv.value.len();
        self.bytes -= self.keys.remove(&kv.key).as_ref().map_or(0, weight);
        if kv.version != 0 {
            // Copies: the parts of an object would keep all of it in memory.
            let (key, value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
            self.bytes += weight(kv);
            self.keys.insert(key.clone(), KeyValue { key, value, ..*kv });
        }
        let limit =
            budget::limit().map_or(usize::MAX, |it| usize::try_from(it / 16).unwrap_or(usize::MAX));
        let limit = limit.min(STATE_BYTES_MAX);
        if self.bytes > limit {
            let what = format!("the keys and their values exceed {} MiB", limit >> 20);
            return Err(Fault::Usage.error(what, "go through smaller prefixes, one at a time"));
        }
        Ok(())
    }
}
