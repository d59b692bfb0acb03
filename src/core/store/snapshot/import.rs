//! Makes a store of a snapshot: of a file that `export.rs` writes, of a stream that `stream.rs`
//! writes, or of the database of a stock etcd 3.5, 3.6 or 3.7.
//!
//! The file is read once, and its rows go to the engine in batches, so that memory does not
//! grow with the file. The rows without which there is no store come last: what a crash or
//! an error leaves behind is never taken for one.
//!
//! - All that the store relies on later is checked here. A file that can be imported can be
//!   opened, and no command panics on what it held.
//! - A file of a newer version of kat is refused as such: its rows may only look damaged.
//! - Unknown buckets are skipped, and so are unknown rows of `auth`, `cluster` and `meta`.
//! - The bucket `members` says who belongs to the cluster: after a restore, `confState` may
//!   be that of the cluster before. But etcd before 3.5.20 leaves a learner that it promotes
//!   a learner in `members`, and older releases list a learner whose URLs change as a voter;
//!   there `confState` is right. A member that continues with etcd's log knows raft's configuration
//!   itself (`stock/votes.rs`).

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::ops::ControlFlow;

use prost::Message as _;

use super::export::{self, ConfState, Downgrade, Lease, parse_revision, release};
use super::stream;
use crate::engine::bolt::{self, Item, bad};
use crate::engine::{Batch, Engine, Family};
use crate::store::alarm;
use crate::store::apply::Store;
use crate::store::auth::{self, ROLE, USER};
use crate::store::body::Body;
use crate::store::lease::TTL_MAX;
use crate::store::members::{self, Genesis};
use crate::store::open::{self, FIRST_REVISION, NEVER};
use crate::store::outcome::{Damaged, ImportError, Membership};
use crate::store::rows::stored::{is_stub, put_joined, split};
use crate::store::schema::{
    ALL_CONVERTED, AUTH, ENGINE, FIRST_FORMAT, FORMAT, LEASES, META, REVISIONS, SPLIT_FORMAT,
    SPLIT_STREAM_FORMAT, Version, format_number, is_origin, meta, number, pair_row,
};
use crate::store::stock::{Roster, Source, names};
use kat_proto::etcdserverpb::{AlarmMember, Member};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::mvccpb::KeyValue;

/// Bytes of rows that go to the engine at once.
const BATCH_BYTES: usize = 2 << 20;
/// No cluster has so many members; they are kept in memory until the end of the file.
pub(crate) const MEMBERS_MAX: usize = 1000;
/// No revision, index or term of a file may reach this: the store and raft add to them.
const COUNT_MAX: i64 = i64::MAX / 2;
/// The newest release of etcd whose database is known here.
const NEWEST: (u32, u32) = (3, 7);

/// What a snapshot is imported as.
#[derive(Clone, Debug)]
pub enum ImportAs {
    /// A member of this cluster, which goes on from the place in the log at which the
    /// snapshot was taken.
    Member(ClusterId),
    /// The beginning of a new cluster, whose members know nothing of the old ones.
    NewCluster {
        /// Takes the place of the members and of the place in the log.
        genesis: Genesis,
        /// How far the revision is raised, so that clients do not see it go back. All
        /// revisions below then count as compacted, so that watchers begin anew. 0 leaves
        /// both alone. (`etcdutl snapshot restore --bump-revision --mark-compacted`.)
        revisions_skipped: u64,
        /// Changes of keys at the raised revision, each of another key. A `KeyValue` without a
        /// version deletes its key. If there are none, an empty row stands there, as with
        /// `etcdutl`, so that HashKV is that of an etcd which was restored alike.
        changes: Vec<KeyValue>,
        /// Whether alarms stay, as with `etcdutl`. They name members of the old cluster, and
        /// a NOSPACE alarm refuses all puts.
        keeps_alarms: bool,
    },
}

/// What was imported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The last entry of the log that the store holds.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The members of the cluster.
    pub membership: Membership,
    /// The revision of the keyspace.
    pub revision: i64,
    /// The versions of all keys, deletions included.
    pub versions: u64,
}

impl Store {
    /// Writes the rows of a snapshot into an empty engine, and makes them durable. The store
    /// can be opened then.
    ///
    /// # Errors
    /// An engine that is not empty; a file that cannot be read, or is no snapshot. The engine
    /// may hold some of its rows then: its folder must be removed.
    pub fn import(
        engine: &dyn Engine,
        file: impl Read + Seek,
        import_as: &ImportAs,
    ) -> Result<Imported, ImportError> {
        import(engine, |take| bolt::read(file, take), import_as)
    }

    /// The same for the stream of another member of this cluster, while it arrives.
    ///
    /// # Errors
    /// Those of [`Store::import`].
    pub fn import_stream(
        engine: &dyn Engine,
        source: impl Read,
        cluster: ClusterId,
    ) -> Result<Imported, ImportError> {
        import(engine, |take| stream::read(source, take), &ImportAs::Member(cluster))
    }
}

/// Takes the buckets and rows of a snapshot.
type Take<'a> = dyn FnMut(Item<'_>) -> io::Result<()> + 'a;

fn import(
    engine: &dyn Engine,
    read: impl FnOnce(&mut Take<'_>) -> io::Result<()>,
    import_as: &ImportAs,
) -> Result<Imported, ImportError> {
    if !is_empty(engine) {
        return Err(Damaged("a snapshot is imported into an empty folder only".into()).into());
    }
    let imported = read_rows(read, import_as, None, &mut |batch| engine.write(batch))?;
    engine.flush();
    Ok(imported)
}

/// Reads a snapshot, and hands over the rows of its store in batches.
pub(crate) fn read_rows(
    read: impl FnOnce(&mut Take<'_>) -> io::Result<()>,
    import_as: &ImportAs,
    source: Option<&Source>,
    write: &mut dyn FnMut(Batch),
) -> Result<Imported, ImportError> {
    let mut rows = Rows::new(import_as, source);
    let read = read(&mut |item| {
        rows.take(item)?;
        if rows.batch.bytes() >= BATCH_BYTES {
            write(std::mem::take(&mut rows.batch));
        }
        Ok(())
    });
    if rows.format > FORMAT {
        return Err(ImportError::Newer(rows.writer));
    }
    let (batch, imported) = read.and_then(|()| rows.finish(import_as, source)).map_err(damaged)?;
    write(batch);
    Ok(imported)
}

/// Does the same for the database of a member whose log knows better than the database.
pub(crate) fn read_member(
    file: impl Read + Seek,
    source: &Source,
    write: &mut dyn FnMut(Batch),
) -> Result<Imported, ImportError> {
    read_rows(|take| bolt::read(file, take), &ImportAs::Member(source.cluster), Some(source), write)
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
pub(super) fn damaged(why: io::Error) -> Damaged {
    Damaged(format!("bad snapshot: {why}"))
}

fn is_empty(engine: &dyn Engine) -> bool {
    let mut is_empty = true;
    for (family, _) in (0..).map(Family).zip(ENGINE.families) {
        engine.scan(family, &[], None, &mut |_, _| {
            is_empty = false;
            ControlFlow::Break(())
        });
    }
    is_empty
}

/// Takes a row of a bucket; `None` if it makes no sense.
type TakeRow = fn(&mut Rows, &[u8], &[u8]) -> Option<()>;

const BUCKETS: &[(&str, TakeRow)] = &[
    ("alarm", Rows::alarm),
    ("auth", Rows::auth),
    ("authRoles", Rows::role),
    ("authUsers", Rows::user),
    ("cluster", Rows::cluster),
    ("key", Rows::key),
    ("lease", Rows::lease),
    ("members", Rows::member),
    ("members_removed", Rows::removed),
    ("meta", Rows::meta),
];

/// Without these, a file is not etcd's.
const REQUIRED: [&str; 2] = ["key", "meta"];

/// The rows on their way to the engine, and what is known only at the end of the file.
#[derive(Default)]
struct Rows {
    batch: Batch,
    /// Whether the store goes on with the members of the snapshot.
    keeps_members: bool,
    keeps_removed: bool,
    keeps_alarms: bool,
    /// Buckets around the next row.
    depth: usize,
    /// The innermost, if it is known.
    bucket: Option<&'static (&'static str, TakeRow)>,
    /// Required buckets that were not met.
    missing: Vec<&'static str>,
    revision: i64,
    versions: u64,
    scheduled: i64,
    finished: i64,
    index: i64,
    term: i64,
    members: BTreeMap<u64, Member>,
    voters: Vec<u64>,
    learners: Vec<u64>,
    release: (u32, u32),
    cluster_version: Vec<u8>,
    /// That of entries and rows.
    format: u32,
    /// The version of kat that began it.
    writer: String,
}

impl Rows {
    fn new(import_as: &ImportAs, source: Option<&Source>) -> Rows {
        let keeps_alarms = match import_as {
            ImportAs::Member(_) => true,
            ImportAs::NewCluster { keeps_alarms, .. } => *keeps_alarms,
        };
        let keeps_members = matches!(import_as, ImportAs::Member(_));
        Rows {
            keeps_members,
            keeps_removed: keeps_members && source.is_none_or(|source| source.roster.is_none()),
            keeps_alarms,
            missing: REQUIRED.to_vec(),
            revision: FIRST_REVISION,
            scheduled: NEVER,
            finished: NEVER,
            release: NEWEST,
            format: FIRST_FORMAT,
            ..Rows::default()
        }
    }

    fn take(&mut self, item: Item<'_>) -> io::Result<()> {
        match (item, self.bucket) {
            (Item::Bucket(_), Some((name, _))) => {
                return Err(bad(format!("there is a bucket in the bucket {name}")));
            }
            (Item::Bucket(name), None) => {
                self.depth += 1;
                if self.depth == 1 {
                    self.bucket = BUCKETS.iter().find(|(known, _)| known.as_bytes() == name);
                    self.missing.retain(|missing| missing.as_bytes() != name);
                }
            }
            (Item::Row(key, row), Some((name, take))) => {
                let key_shown = || key[..key.len().min(32)].escape_ascii();
                let bad = || bad(format!("bad row \"{}\" in the bucket {name}", key_shown()));
                take(self, key, row).ok_or_else(bad)?;
            }
            (Item::Row(..), None) => {}
            (Item::End, _) => {
                self.depth -= 1;
                self.bucket = None;
            }
        }
        Ok(())
    }

    /// The bucket with the format comes before that with the keys.
    fn splits(&self) -> bool {
        self.keeps_members && SPLIT_FORMAT <= self.format
    }

    /// A version of a key; they ascend.
    fn key(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let version = parse_revision(key).filter(|version| version.main > 0)?;
        let (key, batch) = (version.key(), &mut self.batch);
        let whole = match self.keeps_members && SPLIT_STREAM_FORMAT <= self.format && is_stub(row) {
            true => Some(put_joined(&key, row, stream::FRAME_BYTES_MAX, batch)?),
            false => None,
        };
        let body = Body::parse(whole.as_deref().unwrap_or(row))?;
        let counts = [version.main, body.create_revision, body.mod_revision, body.version];
        if !counts.iter().all(|count| (0..COUNT_MAX).contains(count)) {
            return None;
        }
        if whole.is_none() && (!self.splits() || split(&key, row, &mut self.batch).is_none()) {
            self.batch.put(REVISIONS, &key, row);
        }
        self.revision = version.main;
        self.versions += 1;
        Some(())
    }

    fn lease(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let Lease { id, ttl, remaining_ttl } = Lease::decode(row).ok()?;
        if id == 0 || *key != id.to_be_bytes() {
            return None;
        }
        let ttl = ttl.clamp(1, TTL_MAX);
        // etcd records from time to time what is left of a lease. Here that is not done, so
        // an old record would end the lease too early.
        let remaining = if self.keeps_members { remaining_ttl.clamp(0, ttl) } else { 0 };
        self.batch.put(LEASES, key, &pair_row(ttl, remaining));
        Some(())
    }

    fn alarm(&mut self, key: &[u8], _: &[u8]) -> Option<()> {
        let alarm = AlarmMember::decode(key).ok()?;
        if self.keeps_alarms {
            alarm::write(&alarm, &mut self.batch);
        }
        Some(())
    }

    fn auth(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        match key {
            b"authEnabled" if *row == [1] => self.batch.put(AUTH, auth::ON, &[1]),
            // The store has this row from the first change on.
            b"authRevision" if count(row)?.cast_unsigned() > auth::FIRST_REVISION => {
                self.batch.put(AUTH, auth::REVISION, row);
            }
            _ => {}
        }
        Some(())
    }

    fn user(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        self.account(USER, key, row)
    }

    fn role(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        self.account(ROLE, key, row)
    }

    fn account(&mut self, kind: &str, name: &[u8], row: &[u8]) -> Option<()> {
        let (name, row) = names::import(kind, name, row)?;
        self.batch.put(AUTH, &auth::row_key(kind, &name), &row);
        Some(())
    }

    fn cluster(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        match key {
            b"clusterVersion" => {
                release(row)?;
                self.batch.put(META, meta::VERSION, row);
                row.clone_into(&mut self.cluster_version);
            }
            b"origin" if is_origin(row) => self.batch.put(META, meta::ORIGIN, row),
            b"katFormat" => self.format = format_number(row)?,
            b"katWriter" => {
                // An error shows it to the operator.
                let writer = std::str::from_utf8(row).ok();
                let writer = writer.filter(|text| text.bytes().all(|b| b.is_ascii_graphic()))?;
                writer.clone_into(&mut self.writer);
                self.batch.put(META, meta::WRITER, row);
            }
            b"downgrade" => {
                let Downgrade { target, enabled } = serde_json::from_slice(row).ok()?;
                if enabled {
                    release(target.as_bytes())?;
                    self.batch.put(META, meta::DOWNGRADE, target.as_bytes());
                }
            }
            _ => {}
        }
        Some(())
    }

    fn member(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let member = serde_json::from_slice::<export::Member>(row).ok()?.into_member();
        if member.id != member_id(key)? || self.members.len() == MEMBERS_MAX {
            return None;
        }
        self.members.insert(member.id, member);
        Some(())
    }

    fn removed(&mut self, key: &[u8], _: &[u8]) -> Option<()> {
        let id = member_id(key)?;
        if self.keeps_removed {
            members::write_removed(MemberId(id), &mut self.batch);
        }
        Some(())
    }

    fn meta(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let compaction = || {
            let revision = parse_revision(row)?.main;
            (0..COUNT_MAX).contains(&revision).then_some(revision)
        };
        match key {
            b"consistent_index" => self.index = count(row)?,
            b"term" => self.term = count(row)?,
            b"scheduledCompactRev" => self.scheduled = compaction()?,
            b"finishedCompactRev" => self.finished = compaction()?,
            b"confState" => {
                let ConfState { voters, learners, .. } = serde_json::from_slice(row).ok()?;
                (self.voters, self.learners) = (voters, learners);
            }
            // etcd before 3.6 does not write it.
            b"storageVersion" => self.release = release(row).unwrap_or(self.release),
            _ => {}
        }
        Some(())
    }

    /// The last rows, and what they say.
    fn finish(
        mut self,
        import_as: &ImportAs,
        source: Option<&Source>,
    ) -> io::Result<(Batch, Imported)> {
        if let Some(name) = self.missing.first() {
            return Err(bad(format!("it is not etcd's: it has no bucket {name}")));
        }
        let (major, minor) = self.release;
        if self.release > NEWEST {
            return Err(bad(format!("etcd {major}.{minor} wrote it, and that version is too new")));
        }
        // The newest version may be a deletion that a compaction has removed.
        let compacted = self.scheduled.max(self.finished);
        self.revision = self.revision.max(compacted);
        self.scheduled = compacted;
        let genesis = match import_as {
            ImportAs::Member(cluster) => self.place(*cluster, source)?,
            ImportAs::NewCluster { genesis, revisions_skipped, changes, .. } => {
                if *revisions_skipped > 0 {
                    self.skip(*revisions_skipped, changes)?;
                }
                genesis.clone()
            }
        };
        for (name, revision) in [(meta::SCHEDULED, self.scheduled), (meta::FINISHED, self.finished)]
        {
            if revision != NEVER {
                self.batch.put(META, name, &revision.to_be_bytes());
            }
        }
        // Between members of kat, an older version is that of a downgrade.
        if (source.is_some() || !self.keeps_members) && is_origin(&self.cluster_version) {
            self.batch.put(META, meta::ORIGIN, &self.cluster_version);
        }
        open::begin(&genesis, self.revision, &mut self.batch);
        self.batch.put(META, meta::FORMAT, &self.format.to_be_bytes());
        if self.splits() {
            self.batch.put(META, meta::CONVERTED, ALL_CONVERTED);
        }
        let imported = Imported {
            index: genesis.index,
            term: genesis.term,
            membership: members::membership(genesis.members.iter()),
            revision: self.revision,
            versions: self.versions,
        };
        Ok((self.batch, imported))
    }

    /// The members of the snapshot, and its place in the log.
    fn place(&mut self, cluster: ClusterId, source: Option<&Source>) -> io::Result<Genesis> {
        let own = (LogIndex(self.index.cast_unsigned()), Term(self.term.cast_unsigned()));
        let (index, term) = source.map_or(own, |source| source.position);
        let is_missing = source.is_none() && (index.0 == 0 || term.0 == 0);
        if is_missing || index.0.max(term.0) >= COUNT_MAX.cast_unsigned() {
            return Err(bad("it has no valid raft index and term"));
        }
        let mut members: Vec<_> = std::mem::take(&mut self.members).into_values().collect();
        if let Some(Roster(roster)) = source.and_then(|source| source.roster.as_ref()) {
            roster.removed().for_each(|id| members::write_removed(id, &mut self.batch));
            if let Some(version) = roster.version() {
                self.batch.put(META, meta::VERSION, version.as_bytes());
            }
            members = roster.all().cloned().collect();
        }
        if let Some(source) = source {
            return Ok(Genesis { cluster, members: source.votes.assign(members), index, term });
        }
        for member in &mut members {
            member.is_learner |= self.learners.contains(&member.id);
            member.is_learner &= !self.voters.contains(&member.id);
        }
        Ok(Genesis { cluster, members, index, term })
    }

    /// Raises the revision, and changes keys there.
    fn skip(&mut self, revisions: u64, changes: &[KeyValue]) -> io::Result<()> {
        let raised = i64::try_from(revisions).ok().and_then(|more| self.revision.checked_add(more));
        let raised = raised.filter(|revision| *revision < COUNT_MAX);
        let main = raised.ok_or_else(|| bad("the raised revision is too large"))?;
        if changes.is_empty() {
            self.raise(Version { main, sub: 0, deleted: false }, &[]);
        }
        for (sub, change) in (0..).zip(changes) {
            let deleted = change.version == 0;
            let row = match deleted {
                true => KeyValue { key: change.key.clone(), ..KeyValue::default() },
                // The first version of a key creates it.
                false if change.version == 1 => {
                    KeyValue { create_revision: main, mod_revision: main, ..change.clone() }
                }
                false => KeyValue { mod_revision: main, ..change.clone() },
            };
            self.raise(Version { main, sub, deleted }, &row.encode_to_vec());
        }
        (self.revision, self.scheduled) = (main, main);
        Ok(())
    }

    fn raise(&mut self, version: Version, row: &[u8]) {
        self.batch.put(REVISIONS, &version.key(), row);
        self.versions += 1;
    }
}

/// A row that is a number, with room for more.
fn count(row: &[u8]) -> Option<i64> {
    number(row).filter(|count| (0..COUNT_MAX).contains(count))
}

/// An id in hexadecimal.
pub(crate) fn member_id(key: &[u8]) -> Option<u64> {
    let id = u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()?;
    (id != 0).then_some(id)
}
