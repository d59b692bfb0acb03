//! Waits until the raft leader gives a new id to a member that has lost its raft log.
//!
//! After a kill the member repeats its request, and gets the same id until it has used that id.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::files::Damage;
use super::repairer::{MAJORITY_WAIT_MAX, RepairError, Repairer, Waiter};
use super::setup::Setup;
use crate::host::Files;
use crate::messages::Decision;
use crate::network::Network;
use crate::replacement;
use crate::states::query_store_bytes;
use crate::succession::{Claim, Denial};
use kat_core::replica::Identity;
use kat_core::replica::repair::Fault;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::report::{Kind, Report};

/// The size of a new member's log and store before its first snapshot.
const EMPTY_MEMBER_BYTES: u64 = 8 << 20;

/// A member that has lost its raft log, and is to be replaced under a new ID.
pub struct LostMember {
    /// A description of the loss.
    pub text: String,
    /// The member's cluster ID, if known.
    pub cluster: Option<ClusterId>,
    /// The member's old ID. If it is unknown, the name and peer URLs identify the member.
    pub member: Option<MemberId>,
    /// The peer URLs of the other members.
    pub urls: Vec<String>,
    /// Whether the member waits for a majority indefinitely, instead of giving up after
    /// `MAJORITY_WAIT_MAX`.
    pub waits: bool,
}

/// Requests a new member ID from the raft leader for a member that has lost its raft log, and
/// records that the repair has begun. Returns the cluster ID and the new member ID.
///
/// # Errors
/// Fails if the cluster refuses the replacement or has no majority, if the daily limit is reached,
/// or if the disk is unfit.
pub async fn claim(
    repairer: &Repairer,
    network: &dyn Network,
    lost: LostMember,
) -> Result<Identity, RepairError> {
    let LostMember { text, cluster, member, urls, waits } = lost;
    let damage = Damage::new(Fault::Log, text);
    let clock = network.clock();

    // The limit is checked before the request, with which the leader removes the old member.
    repairer.check_daily_repair_limit(&damage)?;
    let event = "member_lost";
    tracing::error!(event, damage = damage.text, "the member has lost its raft log");

    let Setup { name, peer_urls, .. } = repairer.setup().clone();
    let claim = Claim { name, peer_urls, old: member };

    // The other voter of two is no majority, so waiting for one would never end.
    let is_one_of_two = repairer.known_peers().is_some_and(|known| {
        let own = known.identity().member;
        let voters = known.voters();
        member == Some(own) && voters.contains(&own) && voters.len() < 3
    });

    let mut leader_heard_at = clock.now();
    let (cluster, member) = loop {
        // The removal cannot be undone, so each request follows a new check of the disk.
        let urls = all_known_peer_urls(repairer, network, &urls);
        check_disk_for_replacement(repairer, network, cluster, &urls).await?;

        let reason = match replacement::request_new_member_id(network, &claim, cluster, &urls).await
        {
            Decision::Admitted { cluster, member } => break (cluster, member),
            Decision::Denied(why) => return Err(RepairError::Because(why)),
            Decision::Removed => {
                return Err(repairer.on_member_removed(Denial::Removed.to_string()));
            }
            Decision::Limit(why) => return Err(replacement_limit_report(&why).into()),
            Decision::NoMajority(_) if is_one_of_two => {
                return Err(RepairError::Because(Denial::TooFewVoters.to_string()));
            }
            Decision::NoMajority(why)
                if !waits && clock.now() - leader_heard_at > MAJORITY_WAIT_MAX =>
            {
                return Err(RepairError::Because(why));
            }
            Decision::NoMajority(why) => why,
            // Only an unbroken series of `NoMajority` counts towards `MAJORITY_WAIT_MAX`.
            Decision::Wait(why) => {
                leader_heard_at = clock.now();
                why
            }
        };

        let hint = "mount the volume of this member if it is missing, and start the other \
                    members. If they run as a restored cluster: restore this member too, or \
                    join it again. If a majority has lost its data: stop this member, and \
                    recover the cluster from one that has data, or from a snapshot";
        repairer.pause(Waiter::Member, reason, hint).await;
    };

    repairer.clear_wait_reason();
    repairer.begin(&damage)?;
    let id = MemberId(member);
    tracing::info!(event = "member_admitted", member = %id, "joining as a new learner");
    Ok(Identity { cluster: ClusterId(cluster), member: id })
}

/// Returns `urls` plus the other members' peer URLs that are known from the flags or from callers.
fn all_known_peer_urls(repairer: &Repairer, network: &dyn Network, urls: &[String]) -> Vec<String> {
    let setup = repairer.setup();
    let callers = network.beacon().callers();
    let more = setup.named_urls.iter().chain(&callers).filter(|url| !setup.peer_urls.contains(url));
    urls.iter().chain(more).cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

/// Checks that the disk is writable and has space for the store of the members at `urls`, and that
/// the lost files have not come back.
async fn check_disk_for_replacement(
    repairer: &Repairer,
    network: &dyn Network,
    cluster: Option<ClusterId>,
    urls: &[String],
) -> Result<(), Report> {
    let host = Arc::clone(repairer.host());
    let bytes = query_store_bytes(network, cluster, urls).await;
    let check = move || {
        host.check_writable(Files::Member)?;
        host.check_room(bytes.saturating_add(EMPTY_MEMBER_BYTES), Some(Files::Member))
    };
    let checked = repairer.blocking(check).await;
    repairer.host().check_unchanged().and(checked)
}

fn replacement_limit_report(why: &str) -> Report {
    let fix = "check the kernel log and the volume, and replace the disk. Then join a node with a \
               token; for another member, run `etcdctl member remove` and `etcdctl member add`, \
               and start it on an empty directory";
    Kind::FAILING_DISK.report("the member has lost its data again: it stays down", fix).because(why)
}
