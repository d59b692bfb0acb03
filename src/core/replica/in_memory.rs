//! Members without files, for tests of the connections between them.

use std::sync::Arc;
use std::time::Duration;

use super::{
    Clock, Engines, GENESIS, Identity, LOG_FAMILIES, Options, Peers, Retention, RunningMember,
    SystemClock, Timings, found, start,
};
use crate::engine::{self, Memory, MemoryGenerations};
use crate::store::{self, Genesis};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};

/// Creates in-memory engines for one of the initial `members` of a new cluster. The engines outlive
/// the running member, so a test can restart it.
pub fn found_in_memory(member: MemberId, members: Vec<pb::Member>) -> Engines {
    let (index, term) = GENESIS;
    create_memory_engines(member, members, index, term)
}

/// Creates empty in-memory engines for a member that joins an existing cluster.
pub fn join_in_memory(member: MemberId) -> Engines {
    create_memory_engines(member, Vec::new(), LogIndex(0), Term(0))
}

fn create_memory_engines(
    member: MemberId,
    members: Vec<pb::Member>,
    index: LogIndex,
    term: Term,
) -> Engines {
    let log = Memory::new(engine::Options { families: LOG_FAMILIES, wal: true });
    let states = MemoryGenerations::new(store::ENGINE);
    let engines = Engines { log: Arc::new(log), states: Arc::new(states) };
    let cluster = ClusterId(0xca7);
    let genesis = Genesis { cluster, members, index, term };
    found(&engines, Identity { cluster, member }, &genesis).expect("memory has no errors");
    engines
}

/// Starts a member that keeps only a short log, so that a lagging peer gets a snapshot.
pub fn start_in_memory(engines: Engines, peers: Arc<dyn Peers>) -> RunningMember {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let options = Options {
        timings: Timings {
            heartbeat: Duration::from_millis(50),
            election_ticks: 10,
            request_timeout: Duration::from_secs(10),
        },
        request_bytes_max: 8 << 20,
        store: store::Options::default(),
        slow_apply: Duration::from_secs(1),
        compaction_pause: None,
        election_ticks_exact: None,
        advances_election: false,
        force_new_cluster: false,
        retention: Retention { cut_after: 20, entries: 10 },
    };
    start(engines, clock, peers, &options).expect("the member is not damaged")
}
