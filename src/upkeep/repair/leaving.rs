//! Decides when a running, damaged member closes: when the cluster can do without it, and this
//! process can finish the repair.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::files::{Damage, KnownPeers};
use super::repairer::{FailedRepair, PEER_POLL_INTERVAL, REPAIRS_MAX, Repairer, Waiter};
use crate::host::{Files, MemberPath};
use crate::network::{Network, QueryError};
use crate::replacement::check_replaceable;
use crate::states::{PeerRepairState, STATE_QUERY_TIMEOUT, query_repair_states};
use crate::turns::{State, View};
use kat_core::replica::Replica;
use kat_core::replica::repair::Fault;
use kat_proto::report::{Kind, Report};

/// The name of the peer query for checksums of a store's writes up to a revision. A member sends it
/// before it deletes its outdated store, to confirm that the peers have its writes.
pub const WITNESS_QUERY: &str = "store-witness";
/// The timeout for `WITNESS_QUERY`. It is long because the member walks its key index.
const WITNESS_QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a member that could not complete a repair now checks the preconditions again.
const PRECONDITION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member keeps serving after a failed repair, before it tries again.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Waits until the running member may stop serving and voting for a repair, and returns its damage.
/// Returns `None` if a snapshot or a later scrub has cleared the damage.
pub(super) async fn await_turn_to_close(
    repairer: &Repairer,
    network: &dyn Network,
    replica: &Replica,
) -> Option<Damage> {
    let beacon = network.beacon();
    let own = replica.identity();
    let mut applied = replica.status().applied;
    let stale_at = applied;

    // A stale store is intact, but takes the space that a snapshot needs. It needs no repair once
    // its applied index advances.
    let is_behind = || repairer.is_stale() && replica.status().applied == stale_at;

    // A forked store has writes that no other member has.
    while replica.known_damage().is_some() || (is_behind() && !replica.is_forked()) {
        // `found` has the damage that awaits a repair.
        let damage = repairer.0.found.borrow().clone()?;
        let known = KnownPeers::of(replica);
        let now_applied = replica.status().applied;
        let answers =
            query_repair_states(network, own, replica.history(), &known.other_peer_urls()).await;
        let peers: Vec<_> = answers.iter().map(|answer| answer.peer).collect();
        let view = View { own: own.member, voters: &known.voters(), peers: &peers };

        // The member announces `Leaving`, and closes only if a further round finds no obstacle. Of
        // two members that announce it at once, at least one then sees the other.
        match view.may_leave(applied) {
            Ok(()) if beacon.state() == State::Leaving => return Some(damage),
            Ok(()) => match prepare_to_close(repairer, network, replica, damage, &answers).await {
                Ok(()) => {
                    beacon.set_repair_state(State::Leaving);
                    continue;
                }
                Err(Report { what, fix, .. }) => {
                    repairer.pause(Waiter::Repair, what, &fix).await;

                    // `pause` has already slept for one poll interval.
                    network.clock().sleep(PRECONDITION_CHECK_INTERVAL - PEER_POLL_INTERVAL).await;
                }
            },
            Err(obstacle) => {
                // Of two members that announce `Leaving`, the one with the lower ID keeps it.
                if !obstacle.keeps_claim(own.member) {
                    withdraw_repair_claim(repairer, network, State::Damaged).await;
                }
                let hint = "It begins when the other members are healthy";
                repairer.pause(Waiter::Repair, obstacle.to_string(), hint).await;
            }
        }

        // Compare with the previous round's index: the others may lag by one pause.
        applied = now_applied;
    }
    None
}

/// Withdraws this member's announcement that it will be repaired next: announces `state` instead,
/// and deletes the record of the pending repair.
pub(super) async fn withdraw_repair_claim(
    repairer: &Repairer,
    network: &dyn Network,
    state: State,
) {
    network.beacon().set_repair_state(state);
    let host = Arc::clone(repairer.host());
    repairer.host().run_blocking(move || host.save(MemberPath::Pending, None)).await.ok();
}

/// Checks that `others` could repair this member if it closed now, and records the damage for the
/// next startup.
async fn prepare_to_close(
    repairer: &Repairer,
    network: &dyn Network,
    replica: &Replica,
    damage: Damage,
    others: &[PeerRepairState],
) -> Result<(), Report> {
    let host = repairer.host();
    let unable = |what: String, fix: &str| Err(Kind::REPAIR_DUE.report(what, fix));

    // A closed member neither serves nor votes, so what could stop the repair is checked before the
    // member closes.
    if !damage.is_stale
        && REPAIRS_MAX <= repairer.recent().len()
        && host.exists(MemberPath::Repairs)
    {
        let command = repairer.forget_command("repairs");
        let fix = format!("replace its disk. To repair it once more:   {command}");
        return unable(format!("it has had {REPAIRS_MAX} repairs in a day"), &fix);
    }
    if let Some(FailedRepair { why, at, .. }) = repairer.0.failed.get()
        && host.clock().now() - *at < REPAIR_RETRY_DELAY
    {
        return unable(format!("the last one has failed: {why}"), "it tries again in an hour");
    }
    if !host.can_restart() {
        return unable("the process cannot restart itself".to_owned(), "restart it");
    }
    if damage.fault == Fault::Log
        && let Err(why) = check_replaceable(network, replica)
    {
        return unable(why, "remove the member, and add it again with an empty directory");
    }

    let mut sizes = Vec::new();
    for source in others.iter().filter(|other| other.peer.state == State::Serving) {
        // A peer looks up a query's name only after it has reached the caller's peer URL. So
        // `Unsupported` for this unknown name proves that the peer reaches this member.
        let answer = network.ask(source.peer.id, "none", Value::Null, STATE_QUERY_TIMEOUT).await;
        if answer == Err(QueryError::Unsupported) {
            sizes.push(source.store_bytes);
        }
    }
    let Some(&bytes) = sizes.iter().max() else {
        let what = "no member with an intact store reaches it".to_owned();
        return unable(what, "check its peer URL, and the firewall");
    };

    if damage.is_stale && !peers_have_own_writes(repairer, network, replica, others).await {
        let what = "kat cannot show that the other members have its writes".to_owned();
        let fix = "free space on its disk, or make the store smaller. Or stop the member, save a \
                   snapshot of it, and replace it (docs/operations.md)";
        return unable(what, fix);
    }

    // The damage is recorded last, because the next startup repairs whatever is recorded.
    let own = repairer.clone();
    let prepare = host.run_blocking(move || {
        let files = if damage.fault == Fault::Log { Files::Member } else { Files::Stores };
        own.host().check_writable(files)?;
        // A damaged store may be deleted for space only if two other members have an intact one.
        let may_delete = damage.fault == Fault::Log || 2 <= sizes.len();
        own.host().check_room(bytes, may_delete.then_some(files))?;
        own.save_pending_repair(damage, None)
    });
    prepare.await.unwrap_or_else(|panic| unable(panic.text, "restart it"))
}

/// Returns whether the other members' stores continue the history of this stale store. After a
/// rollback of their disks, this store may have the only copy of acknowledged writes.
async fn peers_have_own_writes(
    repairer: &Repairer,
    network: &dyn Network,
    replica: &Replica,
    others: &[PeerRepairState],
) -> bool {
    let revision = replica.reader().revision();
    let commit = replica.status().commit;

    // A witness has a peer's checksums, which are compared with those of this store.
    let mut witnesses = Vec::new();
    for PeerRepairState { peer, .. } in others {
        if peer.state == State::Serving && commit < peer.applied {
            let answer =
                network.ask(peer.id, WITNESS_QUERY, revision.into(), WITNESS_QUERY_TIMEOUT).await;
            if let Ok(answer) = answer
                && let Ok(witness) = serde_json::from_value(answer)
            {
                witnesses.push(witness);
            }
        }
    }

    let is_applied = commit <= replica.status().applied;
    let replica = replica.clone();
    let compare = move || replica.is_continued_by(&witnesses, revision);
    is_applied && repairer.host().run_blocking(compare).await.unwrap_or(false)
}
