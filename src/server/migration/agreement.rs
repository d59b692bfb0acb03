//! Compares members, leases and users with the other members of a compatible cluster, and corrects
//! the voter and learner roles in the member lists of stock etcd members.
//!
//! A difference is reported, and prevents `migrate finish`. It raises no alarm: clusters of etcd
//! have served for years with a leftover lease or member, and the alarm would stop their writes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use kat_core::replica::Replica;
use kat_proto::ids::MemberId;
use kat_wire::transport::Transport;

/// How often members, leases and users are compared with the peers while they are equal.
const METADATA_COMPARE_INTERVAL: Duration = Duration::from_secs(600);
/// The pause before members, leases and users are compared again, if a peer differed or none
/// responded.
const COMPARE_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The pause before a comparison, so that the members settle after a start or a membership change.
const PRE_COMPARE_DELAY: Duration = Duration::from_secs(1);
/// How often the voter and learner roles in the local member list are checked.
const MEMBER_LIST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the voter and learner roles in the member lists of stock etcd members are checked,
/// while there is a learner.
const ROLE_CORRECTION_INTERVAL: Duration = Duration::from_secs(10);

/// Compares members, leases and users with the peers, and corrects wrong voter and learner roles in
/// the member lists of stock etcd members. Never returns.
pub(super) async fn monitor_peer_metadata(replica: &Replica, peers: &Transport) {
    tokio::join!(run_metadata_comparison(replica, peers), run_role_correction(replica, peers));
}

/// Compares members, leases and users with each peer periodically, and logs any difference.
async fn run_metadata_comparison(replica: &Replica, peers: &Transport) {
    let own = replica.identity().member.0;
    let mut differing = BTreeSet::new();
    loop {
        sleep(PRE_COMPARE_DELAY).await;
        let members = replica.reader().members();
        let others: Vec<_> = members.iter().filter(|member| member.id != own).collect();
        let answers = join_all(others.iter().map(|member| peers.compare_state(member))).await;

        // A member that has left the cluster no longer counts as differing.
        differing.retain(|id| others.iter().any(|member| member.id == *id));
        let compared = answers.iter().flatten().count();
        for (member, answer) in others.iter().zip(answers) {
            match answer {
                // The answer is the first difference, so `None` means that both members agree.
                Ok(None) => drop(differing.remove(&member.id)),
                Ok(Some(why)) => {
                    differing.insert(member.id);
                    let event = "migration_diverged";
                    let member = MemberId(member.id).to_string();
                    tracing::error!(event, member, "another member differs from this one in {why}");
                }
                Err(why) => tracing::debug!(why = why.message(), "a member cannot be compared"),
            }
        }
        peers.set_differing_members(differing.len());

        let is_equal = differing.is_empty() && compared > 0;
        if is_equal {
            let text = "no difference in members, leases and users was found";
            tracing::info!(event = "migration_state_equal", members = compared, "{text}");
        }

        let pause = if is_equal || others.is_empty() {
            METADATA_COMPARE_INTERVAL
        } else {
            COMPARE_RETRY_INTERVAL
        };
        // A change of the member list ends the pause early.
        timeout(pause, replica.members_changed(&members)).await.ok();
    }
}

/// Corrects the member lists of older stock etcd members that take a learner for a voter.
async fn run_role_correction(replica: &Replica, peers: &Transport) {
    let reader = replica.reader();
    let mut examined = Vec::new();
    let mut next_question = Instant::now();
    loop {
        let members = reader.members();
        // These are the learners that older releases list as voters after an update of their peer
        // URLs.
        let mislisted = reader.mislisted_members();
        let may_be_wrong = !mislisted.is_empty() || members.iter().any(|member| member.is_learner);
        let is_new = mislisted.iter().any(|id| !examined.contains(id));
        if may_be_wrong && (is_new || Instant::now() >= next_question) {
            next_question = Instant::now() + ROLE_CORRECTION_INTERVAL;
            if let Err(why) = peers.correct_roles().await {
                tracing::debug!(why = why.message(), "the roles cannot be corrected yet");
            }
        }

        // A learner that became mislisted during this round stays new for the next one.
        examined = reader.mislisted_members();
        examined.retain(|id| mislisted.contains(id));

        let changed = timeout(MEMBER_LIST_POLL_INTERVAL, replica.members_changed(&members)).await;
        if matches!(changed, Ok(None)) {
            // The member is stopping.
            sleep(MEMBER_LIST_POLL_INTERVAL).await;
        }
    }
}
