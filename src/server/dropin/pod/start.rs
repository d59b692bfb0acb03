//! Determines the cluster ID and member ID with which a pod without a member starts.

use futures::future::join_all;

use super::variables::PodSettings;
use super::{compatible, restore};
use crate::data_dir::member_exists;
use crate::dropin::settings::Settings;
use crate::errors::{Kind, Report};
use crate::member::Origin;
use crate::member::repair::{Repairs, Sockets};
use crate::migration::{self, TakeoverPlan};
use kat_upkeep::scale::{self, StartMode};
use kat_upkeep::{FIRST_PODS, Network, WaitReason};
use kat_wire::api::Transport;

/// Waits until the pod may bootstrap or join a cluster, and returns the IDs and initial members
/// with which its member is created. Returns `None` if the data directory has a member by then.
///
/// The standby server answers health probes on `sockets` meanwhile. The caller holds the data
/// directory's lock.
pub(crate) async fn await_pod_origin(
    settings: &Settings,
    pod: &PodSettings,
    transport: &Transport,
    repairs: &Repairs,
    sockets: Sockets<'_>,
) -> Result<Option<Origin>, Report> {
    let set = &*pod.set;
    let network: &dyn Network = transport;

    // The standby server starts only for a closed member. `None` stands for unknown IDs.
    repairs.close(transport, None);
    repairs.maybe_start_standby_server(sockets, transport);
    // A pod whose member was removed waits here until the replica count includes it again.
    scale::await_return(set, repairs, network).await?;
    if member_exists(&settings.data_dir)? {
        return Ok(None);
    }

    loop {
        match scale::begin(set, repairs, network).await? {
            StartMode::Join(identity) => {
                return Ok(Some(Origin::joined(identity.member, identity.cluster)));
            }
            // The cluster has not finished its migration from etcd.
            StartMode::Compatible(cluster, list) => {
                let joined =
                    compatible::join_via_etcd_api(settings, set, transport, cluster, &list);
                match joined.await? {
                    Ok(origin) => return Ok(Some(origin)),
                    Err(wait) => scale::pause(set, network, wait).await,
                }
            }
            StartMode::Bootstrap => match &pod.restore {
                Some(source) => match restore::restore_first_member(settings, pod, source).await? {
                    Ok(()) => return Ok(None),
                    Err(wait) => scale::pause(set, network, wait).await,
                },
                None => {
                    // A random token gives the cluster other IDs than an earlier one with these
                    // pods.
                    let token = getrandom::u64().expect("the system has random numbers");
                    let urls = set.urls(set.own);
                    return Ok(Some(Origin::alone(&settings.name, urls, &token.to_string())));
                }
            },
        }
    }
}

/// Whether one of the first pods reports that its cluster takes no members of etcd.
pub(crate) async fn is_migration_finished(pod: &PodSettings, transport: &Transport) -> bool {
    let urls = pod.set.other_urls(FIRST_PODS);
    join_all(urls.iter().map(|url| transport.is_migrated(url))).await.contains(&Some(true))
}

/// Checks whether a pod may take over etcd's data directory now. `Ok(Err(reason))` means that the
/// pod must wait: unresponsive members may run an etcd version that cannot be in one cluster with
/// kat, and the StatefulSet's roll-out would go on to stop them.
pub(crate) async fn check_takeover(
    pod: &PodSettings,
    plan: &TakeoverPlan,
    transport: &Transport,
) -> Result<Result<(), WaitReason>, Report> {
    let Some(silent) = migration::peers_if_all_unresponsive(plan, transport).await? else {
        return Ok(Ok(()));
    };
    Ok(scale::check_takeover(&pod.set, transport, &silent).await)
}

/// Handles a refused start: records that the member was removed, or adds advice for Kubernetes to
/// the error.
pub(crate) fn on_start_refused(repairs: &Repairs, report: Report) -> Report {
    let report = scale::on_refused(repairs, report);
    let steps = if report.is(Kind::TAKEOVER) {
        "in Kubernetes the roll-out stops at this pod, and the others keep serving. Run `helm \
         rollback`, and delete this pod. If the versions cannot mix: roll out the old chart \
         without any hook that removes members, scale to 0, and repeat `helm upgrade`; or upgrade \
         etcd's image first, if a later one exists"
    } else if report.is(Kind::OLD_ARCHIVE) {
        "in Kubernetes, KAT_RESTORE=latest (the chart's archive.restore) restores it"
    } else {
        return report;
    };
    Report { fix: format!("{}\n{steps}", report.fix), ..report }
}
