//! Stops a member that has bootstrapped a new cluster when its old cluster calls it.
//!
//! `old_cluster.rs` recognises the call. The member records it, and never serves that store again:
//! with the setting `replace` it rejoins the old cluster, and otherwise it refuses to start.

use super::repairer::Repairer;
use super::setup::Repair;
use crate::beacon::OldCluster;
use crate::host::MemberPath;
use crate::network::Network;
use crate::old_cluster::is_new_cluster;
use kat_core::replica::Replica;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::report::{Kind, Report};

/// Starts to watch for peer requests from a cluster to which this member belonged earlier, unless
/// the operator has confirmed the new cluster with `--force-new-cluster`.
pub(super) fn watch_for_old_cluster(repairer: &Repairer, network: &dyn Network, replica: &Replica) {
    let host = repairer.host();
    let setup = repairer.setup();
    if !is_new_cluster(replica) || host.exists(MemberPath::Forced) {
        return;
    }
    if !setup.is_forced {
        network.beacon().bootstrapped.get_or_init(|| (setup.bootstrapped, network.clock().now()));
        return;
    }

    // The confirmation is saved, so that it also holds for later starts without the flag.
    let confirmed = host
        .save(MemberPath::OldCluster, None)
        .and_then(|()| host.write_json(MemberPath::Forced, &true));
    if let Err(Report { what, why, .. }) = confirmed {
        tracing::warn!(why, "{what}");
    }
}

/// Records the call from an old cluster on disk, and returns the report with which the member
/// stops.
pub(super) fn on_old_cluster_call(repairer: &Repairer, old: &OldCluster) -> Report {
    let cluster = ClusterId(old.cluster).to_string();
    let peers = old.peer_urls.join(",");
    let text = "this member has begun a new cluster, but its old one calls it: it stops serving";
    tracing::error!(event = "old_cluster_calls", cluster, peers, "{text}");

    match repairer.host().write_json(MemberPath::OldCluster, old) {
        Ok(()) if repairer.setup().setting == Repair::Replace => {
            let fix = "start it again: it rejoins its old cluster";
            Kind::REPAIR_DUE.report("the member has stopped for a repair", fix).because(text)
        }
        Ok(()) => old_cluster_report(repairer, old),
        Err(Report { what, why, .. }) => {
            tracing::warn!(why, "{what}");
            old_cluster_report(repairer, old)
        }
    }
}

pub(super) fn old_cluster_report(repairer: &Repairer, old: &OldCluster) -> Report {
    let what = "this member has begun a new cluster, but it belongs to an old one";
    let why = format!(
        "cluster {} lists it as member {}, and calls it from {}",
        ClusterId(old.cluster),
        MemberId(old.member),
        old.peer_urls.join(", ")
    );
    let fix = format!(
        "if its volume is not mounted, mount it.\n\
         if its data is lost: start it with KAT_REPAIR=replace, or remove it from the old \
         cluster and add it again with an empty directory\n\
         if a majority has lost its data: stop a member that has it, and run   kat-agent \
         recover   there (a pod of the chart: start it with --force-new-cluster)\n\
         to keep the new cluster: stop the members of the old one, and run   {}",
        repairer.forget_command("old-cluster")
    );
    Kind::OLD_CLUSTER.report(what, fix).because(why)
}
