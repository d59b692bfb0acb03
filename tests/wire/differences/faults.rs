//! [`EtcdFault`]: the list of wrong answers of stock etcd that kat does not copy.
//!
//! Each entry has a probe: a test that requires the documented answer from kat, and the wrong one
//! from etcd. So the probe fails when etcd has mended the fault. Then delete the entry, and the
//! compiler names each comparison that makes an exception for it.
//!
//! Faults that need a race or a lagging member are not listed, because no probe is deterministic.

use std::fmt::Debug;

use crate::comparison::wire::Wire;
use crate::rows::is_test;
use crate::support::server::{Program, Server};
use crate::support::wait::block_on;

macro_rules! faults {
    ($($(#[$doc:meta])+ $fault:ident: $probe:literal,)+) => {
        /// A fault of etcd 3.7.5. Numbers are issues of etcd-io/etcd.
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum EtcdFault {
            $($(#[$doc])+ $fault,)+
        }

        const PROBES: &[&str] = &[$(concat!("differences::", $probe)),+];
    };
}

faults! {
    /// A cancelled `Lock` or `Campaign` deletes the key that another call relies on (#22613). To
    /// prevent that, a repeated call in kat writes the key again.
    CancelDeletesSharedKey: "locks::cancelling_one_of_two_calls",
    /// A waiter whose key was deleted gets "session is expired", although its lease lives.
    LiveSessionExpires: "locks::deleting_the_key_of_a_waiter",
    /// A candidate whose lease has ended wins the election (#11777).
    EndedLeaseWins: "locks::revoking_the_lease_of_a_candidate",
    /// `Proclaim` succeeds for a waiting candidate, and creates the key if `rev` is missing.
    ProclaimNeedsNoLeader: "locks::proclaiming_without_leading",
    /// `Proclaim` moves the leader's key to the lease of the request, or to a new one.
    ProclaimChangesLease: "locks::proclaiming_with_another_lease",
    /// `Observe` ends with status OK after an error.
    ObserveHidesError: "locks::observing_without_a_token",
    /// A txn with only compares is not linearizable.
    StaleCompare: "answers::comparing_without_a_quorum",
    /// `LeaseLeases` is not linearizable.
    StaleLeaseList: "answers::listing_leases_without_a_quorum",
    /// A grant replaces only the first permission with its key (#21845).
    GrantKeepsOldPermission: "answers::lowering_a_permission",
    /// A watcher gets events after its permission or its login has ended.
    WatchOutlivesPermission: "rights::watching_after_permissions_are_revoked",
    /// A range that ends before its key is denied or not, depending on unrelated permissions.
    EmptyRangeIsDenied: "asking_for_no_keys",
    /// A range with a sort target and no order applies its limit before the sort (#22612).
    LimitBeforeSort: "answers::limiting_with_only_a_sort_target",
    /// A RangeStream with a sort target sorts each message, and repeats or loses keys.
    StreamSortsEachMessage: "answers::streaming_with_only_a_sort_target",
    /// `keys_only` reports lease 0, unless the range is sorted by value (#22209).
    KeysOnlyOmitsLease: "answers::reading_only_keys",
    /// A negative revision in a txn counts as compacted.
    NegativeRevisionIsCompacted: "answers::reading_a_negative_revision_in_a_txn",
    /// A compare with an unknown result or target holds, so the guarded writes run.
    UnknownCompareHolds: "answers::comparing_with_an_unknown_result_or_target",
    /// A txn that deletes a key and puts it with `ignore_value` crashes the server.
    KeptValueCrashes: "keeping_the_value_of_a_deleted_key",
    /// A compaction at a txn that put a key and deleted it purges the first event (#16380).
    CompactionHidesEvent: "answers::compacting_at_a_put_and_its_deletion",
    /// A compaction at a txn that deleted a key and put it purges the live value (#22376).
    CompactionLosesKey: "answers::compacting_at_a_deletion_and_a_put",
    /// A partial batch of watch history has the store's revision in its header.
    HeaderOvertakesHistory: "answers::receiving_a_part_of_the_history",
    /// Disarming an alarm of member 0 does not cover all members.
    DisarmIgnoresMemberZero: "answers::disarming_member_zero",
    /// The first chunk of a snapshot has no header.
    SnapshotLacksHeader: "answers::reading_the_revision_of_a_snapshot",
}

/// The results of a probe.
pub(super) struct Expected<T> {
    pub(super) etcd: T,
    pub(super) kat: T,
}

impl EtcdFault {
    /// Whether a program has this fault. Stock etcd has all that are listed.
    pub(crate) fn affects(self, program: Program) -> bool {
        program.is_stock()
    }

    /// Runs a script with a new server of each program, and checks both results.
    #[track_caller]
    pub(super) fn probe<T: Debug + PartialEq<E>, E: Debug>(
        self,
        expected: &Expected<E>,
        script: impl AsyncFn(&mut Wire) -> T,
    ) {
        let run = move |program| {
            let flags = ["--bcrypt-cost=4", "--unsafe-no-fsync"];
            let server = Server::quiet(program).flags(&flags).start();
            block_on(async { script(&mut Wire::verbatim(server)).await })
        };
        assert_eq!(run(Program::Kat), expected.kat, "kat's answer is not the documented one");
        self.assert_in_etcd(&run(Program::Etcd), &expected.etcd);
    }

    /// Fails unless stock etcd has given its known wrong answer.
    #[track_caller]
    pub(super) fn assert_in_etcd<T: Debug + PartialEq<E>, E: Debug>(self, found: &T, wrong: &E) {
        assert!(
            found == wrong,
            "etcd answers {found:?}, and no longer {wrong:?}. If it has mended the fault, delete \
             EtcdFault::{self:?}, its exceptions in the comparisons, and its row in the manual"
        );
    }
}

#[test]
fn each_fault_has_a_probe_and_a_row() {
    for probe in PROBES {
        assert!(is_test(probe), "there is no test {probe}");
        assert!(include_str!("../rows.md").contains(probe), "rows.md lacks {probe}");
    }
}
