//! Chooses a point in an archive, and writes its state as an etcd snapshot.
//!
//! The snapshot has one row for each live key, so it is no larger than the store was. Memory grows
//! with the number of keys, and not with their values: those stay in temporary files.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write};
use std::ops::ControlFlow;

use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Fault, Result};
use crate::moment::{Moment, show_time};
use crate::names::Kind;
use crate::objects::Archive;
use crate::replay::{Head, Held, ROW_KEY_BYTES, Replay, not_covered};
use crate::room::Scratch;
use crate::timeline::Timeline;
use kat_core::engine::bolt;
use kat_proto::kat::archive::{Lease, Row};

/// The clocks of the members differ by less: a join refuses more.
pub(crate) const SKEW_MILLIS: i64 = 60_000;
/// The distance to the highest archived revision. Clients may have seen the writes that were lost.
const REVISIONS_SKIPPED: i64 = 1_000_000_000;
/// The TTL of a lease that began and ended while no member could record it.
const TTL_UNKNOWN: i64 = 60;
/// The size limit of the buckets that pass from the base unchanged.
const COPIED_BYTES_MAX: usize = 16 << 20;

/// The operator's choice; by default the newest state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Wanted {
    pub moment: Option<Moment>,
    /// The name of a timeline, or its number.
    pub timeline: Option<String>,
}

/// A state of an archive.
#[derive(Clone, Copy)]
pub struct Point<'a> {
    pub timeline: &'a Timeline,
    pub revision: i64,
    /// The time that was asked for, or that of the newest state.
    pub millis: Option<i64>,
    /// False if the next revision has no time, and may have been written before that.
    pub is_exact: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restored {
    pub timeline: String,
    pub revision: i64,
    pub revision_after: i64,
    pub keys: usize,
    pub leases: usize,
    pub users: usize,
}

impl Wanted {
    /// Returns the timelines that the choice allows, the newest first.
    ///
    /// # Errors
    /// There is none.
    pub fn timelines<'a>(
        &self,
        archive: &Archive,
        all: &'a [Timeline],
    ) -> Result<Vec<&'a Timeline>> {
        let is_named = |it: &&Timeline| {
            let number = |text: &str| text.split('-').next()?.parse::<u32>().ok();
            self.timeline.as_deref().is_none_or(|name| {
                *it.name == *name || !name.contains('-') && number(name) == number(&it.name)
            })
        };
        let found: Vec<_> = all.iter().rev().filter(is_named).collect();
        let (place, fix) =
            (&archive.settings.location, "check the URL, or: kat-agent archive status");
        match &self.timeline {
            _ if all.is_empty() => {
                Err(Fault::NotCovered.error(format!("there is no archive in {place}"), fix))
            }
            Some(name) if found.is_empty() => {
                Err(Fault::NotCovered.error(format!("{place} has no timeline {name}"), fix))
            }
            _ => Ok(found),
        }
    }

    /// Finds the point.
    ///
    /// # Errors
    /// No timeline has it, or several do.
    pub fn find<'a>(&self, archive: &Archive, all: &'a [Timeline]) -> Result<Point<'a>> {
        let timelines = self.timelines(archive, all)?;
        let Some(moment) = self.moment else { return newest(&timelines) };
        let covers = |timeline: &&Timeline| {
            timeline.spans().iter().any(|it| match moment {
                Moment::Time(time) => (it.from_millis..=it.to_millis).contains(&time),
                Moment::Revision(at) => (it.from_revision..=it.to_revision).contains(&at),
            })
        };
        let covering: Vec<_> = timelines.iter().copied().filter(covers).collect();
        let timeline = *covering.first().unwrap_or(&timelines[0]);
        match moment {
            _ if covering.len() > 1 => Err(ambiguous("have that point", &covering)),
            Moment::Time(time) => at_time(archive, timeline, time),
            Moment::Revision(revision) if covering.is_empty() => {
                Err(not_covered(timeline, &format!("revision {revision}")))
            }
            Moment::Revision(revision) => {
                Ok(Point { timeline, revision, millis: None, is_exact: true })
            }
        }
    }
}

fn ambiguous(why: &str, timelines: &[&Timeline]) -> Error {
    let names: Vec<_> = timelines.iter().map(|it| &*it.name).collect();
    let what = format!("several timelines {why}: {}", names.join(", "));
    Fault::Usage.error(what, "choose one with --timeline; kat-agent archive status   shows them")
}

fn newest<'a>(timelines: &[&'a Timeline]) -> Result<Point<'a>> {
    let timeline = timelines[0];
    let times = |it: &'a Timeline| it.entries.iter().map(|entry| entry.name.time);
    let began = times(timeline).min().unwrap_or(0);
    let is_alive = |it: &&Timeline| it.tip().is_some_and(|tip| tip.name.time > began + SKEW_MILLIS);
    if let Some(other) = timelines[1..].iter().copied().find(is_alive) {
        return Err(ambiguous("were written at the same time", &[timeline, other]));
    }
    let (spans, tip) = (timeline.spans(), timeline.tip().map_or(0, |tip| tip.name.to));
    match spans.last() {
        Some(span) if span.to_revision == tip => {
            Ok(Point { timeline, revision: tip, millis: Some(span.to_millis), is_exact: true })
        }
        Some(span) => {
            let last = span.to_revision;
            let what = format!(
                "the archive reaches revision {tip}, but an object after {last} is missing"
            );
            Err(Fault::Damaged
                .error(what, format!("put it back, or accept the loss: --revision {last}")))
        }
        None => {
            let what = format!("timeline {} has no complete base", timeline.name);
            Err(Fault::Damaged.error(what, "put it back, or choose another one with --timeline"))
        }
    }
}

/// Finds the revision before the first one that was written after a time.
pub(crate) fn at_time<'a>(
    archive: &Archive,
    timeline: &'a Timeline,
    time: i64,
) -> Result<Point<'a>> {
    let span =
        timeline.spans().into_iter().find(|it| (it.from_millis..=it.to_millis).contains(&time));
    let span = span.ok_or_else(|| not_covered(timeline, &show_time(time)))?;
    let inside = timeline.all(Kind::Changes).filter(|it| {
        it.name.to > span.from_revision
            && it.name.to <= span.to_revision
            && it.name.from <= it.name.to
    });
    let late: Vec<_> = inside.skip_while(|it| it.name.time < time - SKEW_MILLIS).collect();
    let mut point =
        Point { timeline, revision: span.to_revision, millis: Some(time), is_exact: true };
    let mut reached = span.from_revision.max(late.first().map_or(0, |first| first.name.from - 1));
    archive.read_each(&late, &mut |name, object| {
        if name.from > reached + 1 {
            return Ok(ControlFlow::Continue(()));
        }
        let mut new = object.revisions.iter().filter(|it| it.revision > reached);
        let Some(after) = new.find(|it| if it.millis == 0 { name.time } else { it.millis } > time)
        else {
            reached = name.to;
            return Ok(ControlFlow::Continue(()));
        };
        (point.revision, point.is_exact) = (after.revision - 1, after.millis != 0);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(point)
}

/// Returns the newest CA and revocations of a timeline, and then those of each later one, which may
/// be of the same cluster: an older state must not let a revoked client in again.
///
/// # Errors
/// An object cannot be read.
pub fn files(archive: &Archive, all: &[Timeline], timeline: &Timeline) -> Result<Vec<Vec<Row>>> {
    let later =
        all.iter().skip_while(|it| it.name != timeline.name).filter(|_| timeline.has_files());
    let newest = later.filter_map(|it| it.all(Kind::Files).rfind(|it| it.name.is_encrypted));
    newest.map(|entry| Ok(archive.read(entry)?.files)).collect()
}

/// The last row of each key that exists, by a hash of the key.
#[derive(Default)]
struct Live {
    hashers: [RandomState; 2],
    /// The number of the row, and its lease.
    keys: HashMap<[u64; 2], (usize, i64)>,
    rows: usize,
}

impl Live {
    fn take(&mut self, key: &[u8], lease: i64, is_deletion: bool) {
        let hash = self.hashers.each_ref().map(|hasher| hasher.hash_one(key));
        // An earlier restore has left a row without a key.
        if is_deletion || key.is_empty() {
            self.keys.remove(&hash);
        } else {
            self.keys.insert(hash, (self.rows, lease));
        }
        self.rows += 1;
    }
}

type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

/// Writes the snapshot of a point. After an error the sink has no whole snapshot.
///
/// # Errors
/// An object is missing or damaged, or a file cannot be written.
pub fn restore(
    archive: &Archive,
    all: &[Timeline],
    point: Point<'_>,
    scratch: &Scratch,
    sink: &mut dyn Write,
) -> Result<Restored> {
    let until = point.millis.unwrap_or(i64::MAX);
    let mut replay = Replay::begin(archive, point.timeline, (point.revision, until), scratch)?;
    let mut live = Live::default();
    let mut buckets = read_base(&replay, &mut live)?;
    let mut spool = scratch.file()?;
    replay.apply_changes(&mut |revision| {
        for (sub, kv) in (0..).zip(&revision.keys) {
            live.take(&kv.key, kv.lease, kv.version == 0);
            let length = u32::try_from(kv.encoded_len()).expect("an object has a size limit");
            let parts =
                [&row_key(revision.revision, sub)[..], &length.to_be_bytes(), &kv.encode_to_vec()];
            parts
                .iter()
                .try_for_each(|it| spool.write_all(it))
                .map_err(|why| scratch.failed(&why))?;
        }
        Ok(())
    })?;
    let (spool, keys) = (scratch.close(spool)?, live.keys.len());
    let highest = all.iter().filter_map(|it| Some(it.entries.last()?.name.to)).max();
    let revision_after = highest.unwrap_or(0).max(point.revision) + REVISIONS_SKIPPED;
    let is_live = complete(&mut buckets, live, &replay.held, revision_after);
    let fill = |file: &mut bolt::Writer<'_>| {
        buckets.iter().try_for_each(|(name, rows)| {
            file.bucket(name, |file| {
                if name == b"key" {
                    write_keys(&replay, &spool, &is_live, file)?;
                }
                rows.iter().try_for_each(|(key, value)| file.put(key, value))
            })
        })
    };
    let written = archive.hashed(sink, &mut |sink| bolt::write(fill, |_| sink).map(drop));
    written.map_err(|why| Error::io("write the snapshot", &why))?;
    let (timeline, revision) = (point.timeline.name.to_string(), point.revision);
    let [leases, users] = [&b"lease"[..], b"authUsers"].map(|name| buckets[name].len());
    Ok(Restored { timeline, revision, revision_after, keys, leases, users })
}

/// Takes the keys of the base, and returns the buckets that a snapshot copies from it.
fn read_base(replay: &Replay<'_>, live: &mut Live) -> Result<BTreeMap<Vec<u8>, Bucket>> {
    let copied = ["cluster", "members", "members_removed", "meta"];
    let mut buckets = BTreeMap::from(copied.map(|name| (name.as_bytes().to_vec(), Bucket::new())));
    let (last, mut bytes) = (row_key(replay.base.name.to, u64::MAX), 0);
    let mut previous = [0; ROW_KEY_BYTES];
    replay.scan_base(&mut |bucket, key, value| {
        if bucket == b"key" {
            let place = key.first_chunk().filter(|place| previous < **place && **place <= last);
            previous = *place.ok_or_else(|| io::Error::other("it has an invalid revision"))?;
            let Head { key: name, lease } = Head::decode(value)?;
            live.take(&name, lease, key.len() > ROW_KEY_BYTES);
        } else if let Some(rows) = buckets.get_mut(bucket) {
            bytes += key.len() + value.len();
            if bytes > COPIED_BYTES_MAX {
                return Err(io::Error::other("its list of members is too large"));
            }
            rows.insert(key.to_vec(), value.to_vec());
        }
        Ok(())
    })?;
    Ok(buckets)
}

/// Adds leases, users and the raised revision, and returns which rows are live.
fn complete(
    buckets: &mut BTreeMap<Vec<u8>, Bucket>,
    live: Live,
    held: &Held,
    raised: i64,
) -> Vec<bool> {
    let (mut is_live, mut leases) = (vec![false; live.rows], held.leases.clone());
    live.keys.into_values().for_each(|(row, lease)| {
        is_live[row] = true;
        // A key whose lease is missing would never expire.
        leases.insert(lease, held.ttls.get(&lease).copied().unwrap_or(TTL_UNKNOWN));
    });
    leases.remove(&0);
    // Our `Lease` is etcd's without the remaining TTL, so each begins anew.
    let lease =
        |(id, ttl): (i64, i64)| (id.to_be_bytes().to_vec(), Lease { id, ttl }.encode_to_vec());
    let of = |rows: &[Row]| {
        let named = rows.iter().filter(|row| !row.key.is_empty());
        named.map(|row| (row.key.to_vec(), row.value.to_vec())).collect()
    };
    // As after `etcdutl snapshot restore --bump-revision --mark-compacted`.
    let raised = row_key(raised, 0).to_vec();
    let meta = buckets.entry(b"meta".to_vec()).or_default();
    meta.insert(b"scheduledCompactRev".to_vec(), raised.clone());
    let made = [
        ("alarm", Bucket::new()),
        ("auth", of(&held.accounts.auth)),
        ("authRoles", of(&held.accounts.roles)),
        ("authUsers", of(&held.accounts.users)),
        ("key", Bucket::from([(raised, Vec::new())])),
        ("lease", leases.into_iter().map(lease).collect()),
    ];
    buckets.extend(made.map(|(name, rows)| (name.as_bytes().to_vec(), rows)));
    is_live
}

fn write_keys(
    replay: &Replay<'_>,
    mut spool: &File,
    is_live: &[bool],
    file: &mut bolt::Writer<'_>,
) -> io::Result<()> {
    let mut is_live = is_live.iter().copied();
    replay.scan_base(&mut |bucket, key, value| match bucket == b"key"
        && is_live.next() == Some(true)
    {
        true => file.put(key, value).map_err(|why| Error::io("write the snapshot", &why).into()),
        false => Ok(()),
    })?;
    spool.rewind()?;
    let (mut spool, mut value) = (BufReader::with_capacity(256 << 10, spool), Vec::new());
    while !spool.fill_buf()?.is_empty() {
        let (mut key, mut length) = ([0; ROW_KEY_BYTES], [0; 4]);
        spool.read_exact(&mut key).and_then(|()| spool.read_exact(&mut length))?;
        let length = u32::from_be_bytes(length);
        if is_live.next() == Some(true) {
            value.resize(length as usize, 0);
            spool.read_exact(&mut value).and_then(|()| file.put(&key, &value))?;
        } else {
            spool.seek_relative(length.into())?;
        }
    }
    Ok(())
}

fn row_key(revision: i64, sub: u64) -> [u8; ROW_KEY_BYTES] {
    let mut key = [b'_'; ROW_KEY_BYTES];
    key[..8].copy_from_slice(&revision.to_be_bytes());
    key[9..].copy_from_slice(&sub.to_be_bytes());
    key
}
