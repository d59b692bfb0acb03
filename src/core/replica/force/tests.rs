//! Members whose log ends with entries that they do not know to be committed.

use std::sync::Arc;

use super::*;
use crate::consensus::{self, Core, persist};
use crate::replica::open::read_stopped;
use crate::replica::tests::{Disk, count, options, put};
use crate::replica::{GENESIS, MemberParts, Options, Retention, SystemClock, open};
use kat_proto::kat::peer::{self, MessageType};

const TERM: u64 = 2;

fn entry(request: Request) -> Vec<u8> {
    let mut entry = store::begin_entry();
    store::append_command(&mut entry, ProposalId::default(), &Caller::default(), request);
    entry
}

/// Runs raft as member 1 of three on a disk.
fn core(disk: &Disk) -> Core {
    let log = Log::open(disk.engines().log, &[1, 2, 3].map(MemberId), GENESIS.0).unwrap();
    let options = consensus::Options {
        election_ticks: 10,
        heartbeat_ticks: 1,
        election_ticks_exact: None,
        applied: GENESIS.0,
        retention: Retention::default(),
    };
    Core::new(log, &options)
}

fn write(core: &mut Core, disk: &Disk) {
    for _ in 0..2 {
        let persisted = persist(&*disk.engines().log, core.turn().writes);
        core.on_persisted(&persisted);
    }
}

/// Makes member 1 the leader, and returns its disk after a power cut. The log has a put, the
/// removal of a member, and another put. Member 2 has acknowledged none of them yet.
fn crashed_leader(removed: u64) -> Disk {
    let disk = Disk::of(3);
    let mut core = core(&disk);
    core.campaign();
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        write(&mut core, &disk);
        core.step(from_other(kind));
    }
    write(&mut core, &disk);
    core.step(peer::Message { index: 2, ..from_other(MessageType::MsgAppendResponse) });
    write(&mut core, &disk);
    core.on_applied(LogIndex(2));
    assert!(core.propose(entry(put("before", 1))));
    let remove = entry(Request::MemberRemove(MemberRemove { member: removed }));
    assert!(core.propose_change(Change::Leave(MemberId(removed)), remove));
    assert!(core.propose(entry(put("after", 1))));
    write(&mut core, &disk);
    disk.crash();
    disk
}

fn from_other(kind: MessageType) -> peer::Message {
    peer::Message { r#type: kind.into(), from: 2, to: 1, term: TERM, ..Default::default() }
}

fn start(disk: &Disk, force_new_cluster: bool) -> MemberParts {
    let options = Options { force_new_cluster, ..options() };
    open(disk.engines(), Arc::new(SystemClock), &options).unwrap()
}

#[test]
fn a_forced_cluster_keeps_the_writes_on_both_sides_of_a_membership_change() {
    for removed in [3, 1] {
        let disk = crashed_leader(removed);
        assert_eq!(count(&start(&disk, false).replica), 0, "they are not known to be committed");
        let id = start(&disk, true).replica.identity().member;
        assert_eq!(id == MemberId(1), removed != 1, "a removed member gets a new id");
        for is_forced in [false, true] {
            disk.crash();
            let replica = start(&disk, is_forced).replica;
            assert_eq!((count(&replica), replica.reader().voters()), (2, vec![id]));
            assert_eq!(replica.identity().member, id);
        }
    }
}

#[test]
fn a_stopped_member_shows_all_writes_and_its_committed_membership() {
    let stopped = read_stopped(&crashed_leader(3).engines(), &options().store).unwrap();
    assert_eq!((stopped.reader.keys_total(), stopped.reader.voters().len()), (2, 3));
}

#[test]
fn an_idle_follower_syncs_its_commit_index() {
    for (ticks, keys) in [(1, 0), (2, 1)] {
        let disk = Disk::of(3);
        let mut core = core(&disk);
        let data = entry(put("a", 1)).into();
        let entries = vec![peer::Entry { index: 2, term: TERM, data, ..Default::default() }];
        let append = from_other(MessageType::MsgAppend);
        core.step(peer::Message { index: 1, log_term: 1, entries, ..append });
        write(&mut core, &disk);
        core.step(peer::Message { commit: 2, ..from_other(MessageType::MsgHeartbeat) });
        write(&mut core, &disk);
        for _ in 0..ticks {
            core.tick();
            write(&mut core, &disk);
        }
        disk.crash();
        assert_eq!(count(&start(&disk, false).replica), keys, "after {ticks} ticks");
    }
}
