//! [`Cluster`]: members on a network without faults, and the record of their revisions.
//!
//! The time of day passes apart from the time of raft, so that a run can last for days.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use kat_archive::{Host, Work};
use kat_core::replica::{self, Clock, Identity, Replica, Retention};
use kat_core::store::{Caller, Genesis, ImportAs, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, MemberId};

use crate::member::{Member, row};
use crate::plan::{Plan, STEP};
use crate::rng::Rng;
use crate::volume::Volume;

/// The value and the lease of each key.
pub type Keys = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// The clock of one machine. It runs the work of a thread at once.
pub struct Machine {
    /// The true time in milliseconds, which all machines share.
    pub truth: Arc<AtomicI64>,
    /// The error of this clock.
    pub offset: AtomicI64,
}

impl Clock for Machine {
    fn now(&self) -> Duration {
        Duration::from_millis(self.truth.load(Ordering::Relaxed).unsigned_abs())
    }

    fn time(&self) -> Duration {
        let millis = self.truth.load(Ordering::Relaxed) + self.offset.load(Ordering::Relaxed);
        Duration::from_millis(millis.unsigned_abs())
    }
}

impl Host for Machine {
    fn spawn(&self, _: &str, work: Work) -> io::Result<Option<JoinHandle<()>>> {
        work();
        Ok(None)
    }
}

/// One history.
pub struct Cluster {
    members: Vec<Member>,
    /// The machine of each member.
    pub machines: Vec<Arc<Machine>>,
    /// The true time and the keys of each revision.
    pub record: BTreeMap<i64, (i64, Keys)>,
    leases: Vec<i64>,
    now: Duration,
    rng: Rng,
}

impl Cluster {
    /// Bootstraps a cluster, which is empty or has the data of a snapshot.
    pub fn new(size: usize, truth: &Arc<AtomicI64>, from: Option<&File>, mut rng: Rng) -> Cluster {
        let plan = Plan {
            members: size,
            retention: Retention { cut_after: 1 << 20, entries: 1 << 20 },
            sync_max: Duration::from_millis(1),
            apply_pause: 0,
            flush: 100,
            skew: 0,
            migrates: false,
            is_disk_full: false,
            acts_on_stalls: false,
            ..Plan::draw(0, &mut rng)
        };
        // A restored node has new ids and no history.
        let keeps_history = from.is_none() || rng.chance(500);
        let shift = if keeps_history { 0 } else { 31 * rng.between(1, 1000) };
        let ids: Vec<_> = plan.initial_members().iter().map(|id| MemberId(id.0 + shift)).collect();
        let start = |id: &MemberId| {
            let mut member = Member::new(*id, &ids, &plan, rng.fork());
            let volume = from.map_or(member.volume().clone(), |file| {
                restore(
                    file,
                    Identity { cluster: ClusterId::derived(&ids), member: *id },
                    &ids,
                    keeps_history,
                )
            });
            replica::set_first_boot(&*volume.log, rng.between(0, 1 << 40));
            let parts = replica::open(volume.engines(), member.clock(), &member.options());
            member.run(parts.expect("the member is new"), volume);
            member.replica().expect("it runs").journal().set_on(true);
            member
        };
        let members = ids.iter().map(start).collect();
        let machine = |_| Arc::new(Machine { truth: Arc::clone(truth), offset: AtomicI64::new(0) });
        let (machines, (record, leases, now)) = ((0..size).map(machine).collect(), <_>::default());
        let mut cluster = Cluster { members, machines, record, leases, now, rng };
        cluster.settle();
        // As a member that publishes its name, which gives the cluster its run.
        let id = cluster.rng.between(1, 1 << 40).cast_signed();
        cluster.propose(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 9999 }));
        cluster
    }

    /// The handle of a member.
    pub fn replica(&self, at: usize) -> Replica {
        self.members[at].replica().expect("all members run").clone()
    }

    /// The place of the raft leader.
    pub fn leader(&self) -> Option<usize> {
        (0..self.members.len()).find(|at| self.replica(*at).status().is_leader)
    }

    fn step(&mut self) {
        self.now += STEP;
        for at in 0..self.members.len() {
            for message in self.members[at].step(self.now, &mut |_, _| {}).messages {
                let to = self.members.iter_mut().find(|member| member.id().0 == message.to);
                to.expect("all ids are those of members").deliver(message);
            }
            // Before the log is cut, as after a member has published its name.
            self.replica(at).complete_history();
        }
    }

    /// Runs until all members have applied all that a leader has committed in its term.
    fn settle(&mut self) {
        let mut calm = 0;
        while calm < 6 {
            self.step();
            let leader = self.leader().map(|at| self.replica(at).status());
            let follows = |at| {
                let own = self.replica(at).status();
                leader.is_some_and(|it| (own.leader, own.applied) == (it.leader, it.commit))
            };
            calm = if (0..self.members.len()).all(follows) { calm + 1 } else { 0 };
        }
    }

    fn propose(&mut self, request: Request) {
        let at = self.rng.place(self.members.len());
        let time = self.machines[at].truth.fetch_add(2, Ordering::Relaxed) + 1;
        let stamp = time + self.machines[at].offset.load(Ordering::Relaxed);
        self.members[at].clock().millis.store(stamp.unsigned_abs(), Ordering::Relaxed);
        let mut outcome =
            self.replica(at).submit(&Caller::default(), request).expect("it has room");
        while outcome.try_recv().is_err() {
            self.step();
        }
        self.settle();
        let (all, reader) = (bytes::Bytes::from_static(&[0]), self.replica(at).reader().clone());
        let range = pb::RangeRequest { key: all.clone(), range_end: all, ..Default::default() };
        let kvs = reader.range(&range).expect("it is the newest revision").kvs;
        let keys = kvs.into_iter().map(|kv| (kv.key.into(), (kv.value.into(), kv.lease))).collect();
        self.record.entry(reader.revision()).or_insert((time, keys));
    }

    /// Has a client put a key.
    pub fn put(&mut self) {
        let (key, value) = (format!("/{}", self.rng.place(12)), self.rng.next_u64().to_string());
        let lease = self.leases.first().copied().filter(|_| self.rng.chance(200)).unwrap_or(0);
        let (key, value) = (key.into(), value.into());
        self.propose(Request::Put(pb::PutRequest { key, value, lease, ..Default::default() }));
    }

    /// Has a client put a value that does not compress, and compact the store.
    pub fn overwrite(&mut self, key: usize, bytes: usize) {
        let value = (0..bytes / 8).flat_map(|_| self.rng.next_u64().to_le_bytes()).collect();
        let key = format!("/{key}").into();
        self.propose(Request::Put(pb::PutRequest { key, value, ..Default::default() }));
        let revision = self.replica(0).reader().revision();
        self.propose(Request::Compact(pb::CompactionRequest { revision, physical: false }));
    }

    /// Has a client make any change, or compact the store.
    pub fn write(&mut self) {
        let request = match self.rng.place(12) {
            0 => Request::DeleteRange(pb::DeleteRangeRequest {
                key: format!("/{}", self.rng.place(10)).into(),
                range_end: "/9".into(),
                prev_kv: false,
            }),
            1 | 2 => {
                let id = self.rng.between(1, 1 << 40).cast_signed();
                self.leases.push(id);
                Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 9999 })
            }
            3 if !self.leases.is_empty() => {
                Request::LeaseRevoke(pb::LeaseRevokeRequest { id: self.leases.remove(0) })
            }
            4 | 5 => {
                let revision = self.replica(0).reader().revision();
                Request::Compact(pb::CompactionRequest { revision, physical: false })
            }
            _ => return self.put(),
        };
        self.propose(request);
    }

    /// Moves the leadership to a member.
    pub fn transfer(&mut self, to: usize) {
        self.replica(self.leader().expect("it has settled")).transfer_leader(self.members[to].id());
        (0..10).for_each(|_| self.step());
        self.settle();
    }

    /// Crashes a member, and starts it again. The caller has dropped its handles.
    pub fn restart(&mut self, at: usize) {
        self.members[at].crash();
        self.members[at].start();
        self.replica(at).journal().set_on(true);
        self.settle();
    }
}

/// Makes the disk of a restored member: as from `etcdutl`, or as that of a node.
fn restore(file: &File, identity: Identity, ids: &[MemberId], keeps_history: bool) -> Volume {
    let (volume, (index, term)) = (Volume::new(), replica::GENESIS);
    let members = ids.iter().map(|id| row(*id)).collect();
    let genesis = Genesis { cluster: identity.cluster, members, index, term };
    let import_as = ImportAs::NewCluster {
        genesis,
        revisions_skipped: 0,
        changes: Vec::new(),
        keeps_alarms: false,
    };
    let engines = volume.engines();
    let state = engines.states.open(0).expect("memory has engines");
    io::Seek::rewind(&mut &*file).expect("it is a file");
    if keeps_history {
        let imported =
            kat_core::store::Store::import(&*state, file, &import_as).expect("it is whole");
        replica::begin_restored(&*engines.log, state, identity, &imported).expect("it is whole");
    } else {
        replica::found_from(&engines, identity, file, &import_as).expect("it is whole");
    }
    volume
}
