//! [`Fixture`]: a member in memory, and a writer that takes a turn when the test says so.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Cursor;
use std::path::PathBuf;
use std::sync::Arc;

use futures::executor::block_on;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::error::Result;
use crate::names::{Entry, ObjectKind};
use crate::verify::read_leases_and_auth;
use crate::{
    Archive, ArchiveListing, HistoryReader, ListArchive, Moment, RestoreTarget, Scratch, Settings,
    Timeline, Writer, new_key, now_millis, restore,
};
use kat_core::engine::{self, Memory, MemoryGenerations};
use kat_core::replica::{
    self, Engines, NoPeers, Replica, RunningMember, found_in_memory, start_in_memory,
};
use kat_core::store::{self, Caller, Genesis, ImportAs, Reply, Request, examine_snapshot};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::MemberId;

/// The value and the lease of each key.
pub(super) type Keys = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

pub(super) struct Fixture {
    pub(super) writer: Writer,
    pub(super) archive: Archive,
    pub(super) replica: Replica,
    pub(super) folder: Arc<TempDir>,
    running: Option<RunningMember>,
}

/// The content of a restored snapshot.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) revision: i64,
    pub(super) raised: i64,
    pub(super) keys: Keys,
    pub(super) leases: BTreeMap<i64, i64>,
    pub(super) users: Vec<String>,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.running.take().into_iter().for_each(RunningMember::stop);
    }
}

/// Returns a time that is after all earlier writes, and before all later ones.
pub(super) fn instant() -> i64 {
    let pass = |time| std::iter::repeat_with(now_millis).find(|now| *now > time).unwrap();
    let time = pass(now_millis());
    pass(time);
    time
}

impl Fixture {
    /// A new member, whose encrypted archive has its first base.
    pub(super) fn new() -> Fixture {
        let folder = Arc::new(tempfile::tempdir().unwrap());
        std::fs::write(folder.path().join("key"), new_key().unwrap()).unwrap();
        let mut fixture = Fixture::with(&folder);
        fixture.turn();
        fixture
    }

    /// A new member with the same ids, for the archive of a folder.
    pub(super) fn with(folder: &Arc<TempDir>) -> Fixture {
        let member =
            pb::Member { id: 1, peer_ur_ls: vec!["http://a:1".into()], ..pb::Member::default() };
        Fixture::start(folder, found_in_memory(MemberId(1), vec![member]))
    }

    /// A member with the same ids and no known origin, restored from a snapshot of this one.
    pub(super) fn restored(&self, revisions_skipped: u64) -> Fixture {
        let file = Cursor::new(self.replica.reader().snapshot(|_| Vec::new()).unwrap());
        let log = Memory::new(engine::Options { families: replica::LOG_FAMILIES, wal: true });
        let states = MemoryGenerations::new(store::ENGINE);
        let engines = Engines { log: Arc::new(log), states: Arc::new(states) };

        let identity = self.replica.identity();
        let members = self.replica.reader().members();
        let (index, term) = replica::GENESIS;
        let genesis = Genesis { cluster: identity.cluster, members, index, term };
        let import = ImportAs::NewCluster {
            genesis,
            revisions_skipped,
            changes: Vec::new(),
            keeps_alarms: false,
        };
        replica::found_from(&engines, identity, file, &import).unwrap();
        Fixture::start(&self.folder, engines)
    }

    fn start(folder: &Arc<TempDir>, engines: Engines) -> Fixture {
        let running = start_in_memory(engines, Arc::new(NoPeers));
        let replica = running.replica();
        replica.journal().set_on(true);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(replica.ready()).unwrap();
        let [url, key] = ["archive", "key"].map(|it| folder.path().join(it).display().to_string());
        let settings = Settings::parse([&url, &key, "", ""]).unwrap().unwrap();
        let archive = Archive::open(&settings, CancellationToken::new()).unwrap();
        let writer = Writer::new(archive.clone(), replica.clone(), folder.path(), None, false);
        Fixture { writer, archive, replica, folder: Arc::clone(folder), running: Some(running) }
    }

    pub(super) fn another_writer(&self, is_forced: bool) -> Writer {
        Writer::new(self.archive.clone(), self.replica.clone(), self.folder.path(), None, is_forced)
    }

    /// Takes turns until the archive has everything.
    pub(super) fn turn(&mut self) {
        loop {
            self.writer.survey(true).and_then(|()| self.writer.turn(true)).unwrap();
            if self.writer.is_whole() && !self.writer.is_writing_base() {
                return;
            }
            std::thread::yield_now();
        }
    }

    pub(super) fn propose(&self, request: Request) -> Reply {
        let caller = Caller { user: "alice".to_owned(), ..Caller::default() };
        block_on(self.replica.submit(&caller, request).unwrap()).unwrap().unwrap()
    }

    pub(super) fn revision(&self) -> i64 {
        self.replica.reader().revision()
    }

    pub(super) fn put(&self, key: &str, value: &str) -> i64 {
        self.put_leased(key, value, 0)
    }

    pub(super) fn put_leased(&self, key: &str, value: &str, lease: i64) -> i64 {
        let key = key.to_owned().into();
        let value = value.to_owned().into();
        self.propose(Request::Put(pb::PutRequest { key, value, lease, ..Default::default() }));
        self.revision()
    }

    pub(super) fn delete(&self, prefix: &str) -> i64 {
        let key = prefix.to_owned().into();
        let range_end = format!("{prefix}~").into();
        self.propose(Request::DeleteRange(pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        }));
        self.revision()
    }

    pub(super) fn grant(&self, id: i64, ttl: i64) {
        self.propose(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl }));
    }

    pub(super) fn compact(&self) {
        let revision = self.revision();
        if revision > self.replica.reader().compact_revision() {
            self.propose(Request::Compact(pb::CompactionRequest { revision, physical: false }));
            block_on(self.replica.purged(revision));
        }
    }

    /// Drops the journal, as a restart does.
    pub(super) fn forget(&self) {
        [false, true].into_iter().for_each(|is_on| self.replica.journal().set_on(is_on));
    }

    pub(super) fn keys(&self) -> Keys {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let kvs = self.replica.reader().range(&all).unwrap().kvs;
        kvs.into_iter().map(|kv| (kv.key.into(), (kv.value.into(), kv.lease))).collect()
    }

    pub(super) fn scratch(&self) -> Scratch {
        Scratch { directory: self.folder.path().to_owned(), reserve: 0 }
    }

    pub(super) fn timeline(&self) -> Timeline {
        self.archive.timelines().unwrap().pop().unwrap()
    }

    pub(super) fn past(&self) -> HistoryReader {
        let archive = self.archive.clone();
        let open = move |reach, _| {
            let others = archive.list(reach)?;
            Ok(ArchiveListing {
                archive: archive.clone(),
                own: others.last().unwrap().clone(),
                others,
            })
        };
        self.past_with(Some(Box::new(open)))
    }

    pub(super) fn past_with(&self, open: Option<ListArchive>) -> HistoryReader {
        HistoryReader::new(
            Some(self.replica.clone()),
            open,
            self.scratch(),
            CancellationToken::new(),
        )
    }

    pub(super) fn files(&self, kind: ObjectKind) -> Vec<PathBuf> {
        let path = |it: &Entry| self.folder.path().join("archive").join(it.name.to_string());
        self.timeline().objects_of_kind(kind).map(path).collect()
    }

    pub(super) fn restore(&self, moment: Option<Moment>) -> Result<Snapshot> {
        let all = self.archive.timelines()?;
        let point = RestoreTarget { moment, timeline: None }.find(&self.archive, &all)?;
        let file: File = tempfile::tempfile_in(self.folder.path()).unwrap();
        restore(&self.archive, &all, point, &self.scratch(), &mut &file)?;
        assert!(store::verify_snapshot(&file).unwrap());
        let mut keys = Keys::new();
        let examined = examine_snapshot(&file, &mut |kv| {
            assert!(keys.insert(kv.key.to_vec(), (kv.value.to_vec(), kv.lease)).is_none());
        });
        let examined = examined.unwrap();
        let (leases, _) = read_leases_and_auth(&file).unwrap();
        Ok(Snapshot {
            revision: point.revision,
            raised: examined.revision,
            keys,
            leases,
            users: examined.users,
        })
    }
}
