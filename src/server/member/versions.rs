//! The cluster version, which all members agree on: the oldest version among them.
//!
//! The raft leader queries the other members for their versions, as often as in etcd. During a
//! downgrade the cluster version is the previous one, until the operator cancels the downgrade or
//! older servers take over.
//!
//! A new cluster gets the oldest version of the members that respond. A member that does not
//! respond never has to lower the version later: it has this version or a newer one, or it is
//! refused. etcd begins with 3.0.0 in this case.
//!
//! A cluster in the compatible phase keeps its version until the migration is finished: stock etcd
//! crashes on a cluster version above its own.
//!
//! kat reports version 3.7 to the other members, and a stock leader still raises the cluster
//! version to that of the oldest member. So once the last stock member of 3.6 is upgraded, a kat
//! member can go back only to 3.7. A downgrade cannot complete beside kat, because etcd waits until
//! all members report the older version.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use kat_core::replica::{Failure, Replica, Unavailable};
use kat_core::store::{Caller, FORMAT, Request};
use kat_proto::kat::log::ClusterVersion;
use kat_wire::api::{FORMAT_QUERY, Transport, Version};

/// How often the raft leader checks whether the cluster version or the store format must change.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for a peer's version response.
const PEER_VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// Registers the query with which another member asks the raft leader to update the cluster version
/// and the store format now.
pub(crate) fn register_format_query(replica: &Replica, transport: &Transport) {
    let parts = (replica.clone(), transport.clone());
    transport.queries().register(FORMAT_QUERY, move |()| {
        let (replica, peers) = parts.clone();
        async move { Ok(update_cluster_version(&replica, &peers).await?) }
    });
}

/// Periodically updates the cluster version and the store format, while this member is the raft
/// leader. Never returns.
pub(crate) async fn run_version_monitor(replica: Replica, peers: Transport) {
    let mut ticks = interval_at(Instant::now() + VERSION_CHECK_INTERVAL, VERSION_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if replica.status().is_leader
            && let Err(why) = update_cluster_version(&replica, &peers).await
        {
            tracing::warn!(%why, "cannot update the cluster version");
        }
    }
}

/// Proposes a new cluster version and store format, if all members' versions call for a change.
pub(crate) async fn update_cluster_version(
    replica: &Replica,
    peers: &Transport,
) -> Result<(), Failure> {
    let reader = replica.reader();
    // In the compatible phase of a migration, kat sets only the first cluster version.
    if reader.is_compatible() && reader.cluster_version().is_some() {
        return Ok(());
    }

    // Each entry has a member's version and newest store format, or `None` if they are unknown.
    let others = query_peer_versions(replica, peers).await;
    if reader.is_compatible() && others.iter().any(Option::is_none) {
        return Err(Unavailable::TimedOut.into());
    }

    let parsed = |version: Option<String>| version.and_then(|version| Version::parse(&version));
    let now = parsed(reader.cluster_version());
    let target = parsed(reader.downgrade());
    let versions: Vec<_> = others.iter().map(|other| other.map(|(version, _)| version)).collect();
    let formats: Vec<_> = others.iter().map(|other| other.map(|(_, format)| format)).collect();
    let format = next_store_format(reader.format(), FORMAT, &formats);
    let version = match (next_cluster_version(now, target, &versions), now) {
        (Some(version), _) => version,
        // The same command carries the format, so a new format repeats the current version.
        (None, Some(now)) if format.is_some() => now,
        (None, _) => return Ok(()),
    };

    let version = version.to_string();
    let format = format.unwrap_or_default();
    let action = if now.is_none() { "setting up initial" } else { "updating" };
    tracing::info!(version, format, "{action} cluster version");
    let writer = env!("CARGO_PKG_VERSION").to_owned();
    let request = Request::ClusterVersion(ClusterVersion { version, format, writer });
    replica.propose(&Caller::default(), request).await.map(|_| ())
}

/// Returns each peer's version and the newest store format that it supports; `None` for a peer that
/// does not respond.
async fn query_peer_versions(replica: &Replica, peers: &Transport) -> Vec<Option<(Version, u32)>> {
    let own = replica.identity().member.0;
    let members = replica.reader().members().into_iter().filter(|member| member.id != own);
    let ask = async |urls: Vec<String>| {
        let answer = timeout(PEER_VERSION_TIMEOUT, peers.version(&urls)).await.ok()?.ok()?;
        let format = answer.format.or(replica.reader().is_compatible().then_some(0))?;
        Some((Version::parse(&answer.server)?, format))
    };
    join_all(members.map(|member| ask(member.peer_ur_ls))).await
}

/// Returns the newest store format that all members support, if it is newer than the current format
/// `now`. `own` and `others` are the newest format of each member, `None` if unknown. Until the
/// format is raised, each member can still be rolled back to its previous release.
fn next_store_format(now: u32, own: u32, others: &[Option<u32>]) -> Option<u32> {
    let known = others.iter().try_fold(own, |least, other| Some(least.min((*other)?)))?;
    Some(known).filter(|known| *known > now)
}

/// Returns the cluster version to propose, or `None` if the current version `now` stays.
/// `downgrade` is the target of a downgrade in progress. `others` has each peer's version, or
/// `None` for a peer that does not respond.
fn next_cluster_version(
    now: Option<Version>,
    downgrade: Option<Version>,
    others: &[Option<Version>],
) -> Option<Version> {
    let oldest = others.iter().flatten().copied().fold(Version::OWN, Version::min);
    let Some(now) = now else { return Some(oldest) };
    if downgrade.is_some() {
        return downgrade.filter(|target| *target != now);
    }
    Some(oldest).filter(|oldest| *oldest > now && others.iter().all(Option::is_some))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::super::tests::{open_member, origin, retry_timeouts, serve_peer};
    use super::*;
    use kat_proto::etcdserverpb::Member;

    /// Sets the first version of a cluster whose second member serves `routes`. Returns the
    /// outcome, and the cluster version after it.
    async fn set_first_version(
        is_compatible: bool,
        routes: Router,
    ) -> (Result<(), Failure>, Option<String>) {
        let mut origin = origin(is_compatible);
        let peer_ur_ls = vec![serve_peer(routes).await];
        let learner = Member { id: 2, peer_ur_ls, is_learner: true, ..Member::default() };
        origin.genesis.members.push(learner);
        let (_folder, member) = open_member(&origin).await;

        let call = async || update_cluster_version(member.replica(), member.peers()).await;
        let outcome = retry_timeouts(call, is_timeout).await;
        (outcome, member.replica().reader().cluster_version())
    }

    fn is_timeout(why: &Failure) -> bool {
        matches!(why, Failure::Unavailable(Unavailable::TimedOut))
    }

    #[tokio::test]
    async fn a_compatible_cluster_gets_no_version_until_every_member_reports_its_own() {
        let (outcome, version) = set_first_version(true, Router::new()).await;
        assert!(outcome.as_ref().is_err_and(is_timeout), "{outcome:?}");
        assert_eq!(version, None);

        let stock = get(Json(json!({ "etcdserver": "3.5.21", "etcdcluster": "not_decided" })));
        let (outcome, version) =
            set_first_version(true, Router::new().route("/version", stock)).await;
        outcome.unwrap();
        assert_eq!(version.as_deref(), Some("3.5.0"));

        // Without stock etcd, no member is older than this one.
        let (outcome, version) = set_first_version(false, Router::new()).await;
        outcome.unwrap();
        assert_eq!(version, Some(Version::OWN.to_string()));
    }

    #[test]
    fn the_version_is_that_of_the_oldest_member() {
        let own = Version::OWN;
        let old = Version::OWN.before();
        assert_eq!(next_cluster_version(None, None, &[]), Some(own));
        assert_eq!(next_cluster_version(None, None, &[Some(own), old]), old);
        assert_eq!(next_cluster_version(None, None, &[Some(own), None]), Some(own));
        assert_eq!(
            next_cluster_version(old, None, &[Some(own), None]),
            None,
            "one does not answer"
        );
        assert_eq!(next_cluster_version(old, None, &[Some(own), Some(own)]), Some(own));
        assert_eq!(next_cluster_version(Some(own), None, &[old]), None, "it never falls by itself");
    }

    #[test]
    fn the_format_rises_when_all_members_know_it() {
        assert_eq!(next_store_format(1, 2, &[]), Some(2));
        assert_eq!(next_store_format(1, 3, &[Some(2), Some(3)]), Some(2));
        assert_eq!(next_store_format(1, 2, &[Some(2), Some(1)]), None, "one is not upgraded");
        assert_eq!(next_store_format(1, 2, &[Some(2), None]), None, "one does not answer");
        assert_eq!(next_store_format(2, 2, &[Some(2)]), None);
    }

    #[test]
    fn a_downgrade_lowers_the_version_until_it_is_cancelled() {
        let own = Some(Version::OWN);
        let old = Version::OWN.before();
        assert_eq!(next_cluster_version(own, old, &[own]), old);
        assert_eq!(next_cluster_version(old, old, &[own]), None);
        assert_eq!(next_cluster_version(old, None, &[own]), own);
    }
}
