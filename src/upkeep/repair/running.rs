//! The tasks of a running member: it records its peers, acts on damage that a read has found, and
//! promotes itself after a replacement.

use std::sync::Arc;
use std::time::Duration;

use super::called;
use super::files::{Damage, KnownPeers};
use super::repairer::{FailedRepair, PEER_POLL_INTERVAL, Repairer};
use crate::host::MemberPath;
use crate::network::Network;
use crate::succession::is_to_vote;
use crate::turns::State;
use kat_core::replica::repair::Fault;
use kat_core::replica::{Clock, Replica};
use kat_core::store::{Caller, Request};
use kat_proto::ids::MemberId;
use kat_proto::kat::log::MemberPromote;
use kat_proto::report::Report;

/// How often the saved member list is refreshed when the membership has not changed.
const MEMBER_LIST_SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How often a learner polls for its published client URLs. Publishing them does not count as a
/// membership change, so there is no notification.
const CLIENT_URLS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout for one attempt of a learner to promote itself.
const SELF_PROMOTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Announces to the peers that the member is running. Call this before the member serves its peers,
/// and after it has loaded its last scrub outcome, because the damage of a failed repair is added
/// to the known damage here.
pub fn attach(repairer: &Repairer, network: &dyn Network, replica: &Replica) {
    network.beacon().set_repair_state(State::Serving);
    called::watch_for_old_cluster(repairer, network, replica);
    if let Some(FailedRepair { damage, .. }) = repairer.0.failed.get()
        && !damage.is_stale
    {
        replica.set_known_damage(replica.store_generation(), Some(damage.text.clone()));
        repairer.report_damage(damage.clone());
    }
}

/// Runs the repair tasks of a running member. Never returns.
pub async fn run(repairer: &Repairer, network: &dyn Network, replica: &Replica) {
    let promotion = promote_self_after_replacement(repairer, network, replica);
    tokio::join!(
        keep_member_list_saved(repairer, replica),
        handle_damage_findings(repairer, replica),
        promotion
    );
}

/// Acts on damage and forked histories that were found outside a scrub.
async fn handle_damage_findings(repairer: &Repairer, replica: &Replica) {
    loop {
        replica.next_finding().await;
        if let Some(text) = replica.known_damage() {
            repairer.report_damage(Damage::new(Fault::Store, text));
        }
        if replica.is_forked() {
            // After a restart and a compaction, the member could not find the fork again.
            replica.applied(replica.status().commit).await;
            let name = format!("forked-{}", replica.reader().revision());
            let replica = replica.clone();
            repairer.host().run_blocking(move || replica.keep_store(&name)).await.ok();
        }
    }
}

/// Keeps the saved member list in sync with the member list in the store.
async fn keep_member_list_saved(repairer: &Repairer, replica: &Replica) {
    let host = repairer.host();
    let mut has_failed = false;
    loop {
        let members = replica.reader().members();
        let known = KnownPeers::of(replica);

        // Without the file, a startup would query the members that the flags name. That is wrong
        // for a member that is now alone. During a migration, those members refuse anyway.
        let names_others = !known.is_compatible && !repairer.other_peer_urls().is_empty();
        let is_needed =
            host.exists(MemberPath::Peers) || known.can_repair_this_member() || names_others;
        // A new learner has no member list yet, and must keep the saved one.
        let is_new = if members.is_empty() {
            false
        } else {
            let previous = repairer.0.known.lock().replace(known.clone());
            previous.as_ref() != Some(&known) || has_failed
        };
        if is_new && is_needed {
            let own = Arc::clone(host);
            let written =
                host.run_blocking(move || own.write_json(MemberPath::Peers, &known)).await;
            has_failed = !matches!(written, Ok(Ok(())));
            if let Ok(Err(Report { what, why, .. })) = written {
                tracing::warn!(why, "{what}");
            }
        }

        // The end of a migration is not a membership change, so it has to be polled for.
        let limit = if replica.reader().is_compatible() {
            4 * PEER_POLL_INTERVAL
        } else {
            MEMBER_LIST_SAVE_INTERVAL
        };

        // `Some(None)` means that the member has stopped, and `None` that the time is up.
        if host.clock().timeout(limit, replica.members_changed(&members)).await == Some(None) {
            return;
        }
    }
}

/// Tells whether a member has replaced another one, and still waits for its store.
pub(super) fn is_successor_without_store(repairer: &Repairer, replica: &Replica) -> bool {
    replica.reader().members().is_empty()
        && repairer.recent().last().is_some_and(|entry| entry.damage.fault == Fault::Log)
}

/// Promotes a learner that has replaced a voter. The learner's id shows that, so this also works
/// after a kill, and with a leader of any release.
async fn promote_self_after_replacement(
    repairer: &Repairer,
    network: &dyn Network,
    replica: &Replica,
) {
    let own = replica.identity().member;
    let beacon = network.beacon();
    let clock = network.clock();
    let is_catching_up = is_successor_without_store(repairer, replica);
    if is_catching_up {
        // Announcing `Waiting` keeps running members from closing for a repair meanwhile.
        beacon.set_repair_state(State::Waiting);
    }

    loop {
        let members = replica.reader().members();
        match members.iter().find(|member| member.id == own.0) {
            // A new learner has no member list until it gets its store.
            None => {
                let Some(_changed) = replica.members_changed(&members).await else { return };
            }
            Some(row) if !row.is_learner => break,
            // Wait: the leader may give out this ID again until its client URLs are published.
            Some(row) if row.client_ur_ls.is_empty() => {
                clock.sleep(CLIENT_URLS_POLL_INTERVAL).await;
            }
            Some(_) if is_to_vote(own, &replica.reader().removed_members()) => {
                clock.timeout(SELF_PROMOTION_TIMEOUT, try_promote_self(clock, replica, own)).await;
            }
            // This learner has replaced no voter, so it does not promote itself.
            Some(_) => break,
        }
    }

    if is_catching_up {
        beacon.set_repair_state(State::Serving);
    }
}

/// Makes one attempt to promote this learner to a voter. A running, caught-up voter never costs the
/// quorum.
async fn try_promote_self(clock: &dyn Clock, replica: &Replica, own: MemberId) {
    let request = Request::MemberPromote(MemberPromote { member: own.0 });
    if replica.linearize().await.is_ok()
        && replica.change_members(&Caller::agent(), request).await.is_ok()
    {
        tracing::info!(event = "member_promoted", "the new member is a voter");
        return;
    }
    clock.sleep(PEER_POLL_INTERVAL).await;
}
