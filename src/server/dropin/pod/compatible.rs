//! Adds a pod to a cluster whose migration from etcd is not finished, through etcd's client API.
//!
//! The leader may be stock etcd, which does not accept kat's request for a member ID (a claim).
//! Bitnami's chart 8 needs this module in every takeover: a hook of the old pod removes its member.

use std::time::Duration;

use futures::future::join_all;
use tonic::Status;

use super::variables::client_tls_files;
use crate::dropin::bootstrap::incompatible_version_error;
use crate::dropin::root_password;
use crate::dropin::settings::Settings;
use crate::errors::Report;
use crate::member::Origin;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, MemberId};
use kat_upkeep::{StatefulSet, WaitReason};
use kat_wire::api::Transport;
use kat_wire::net::connection::{Connection, Login, cause};
use kat_wire::transport::{Program, check_stock_version};

const ETCD_RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes one attempt to join a cluster whose migration from etcd is unfinished (the compatible
/// phase). The pod joins as a learner, unless an operator has added it as a voter.
/// `Ok(Err(reason))` means that the caller must wait and retry.
pub(super) async fn join_via_etcd_api(
    settings: &Settings,
    set: &StatefulSet,
    transport: &Transport,
    cluster: ClusterId,
    members: &[pb::Member],
) -> Result<Result<Origin, WaitReason>, Report> {
    let others = members.iter().filter(|member| set.pod_at(&member.peer_ur_ls) != Some(set.own));
    let versions =
        join_all(others.clone().map(|member| transport.version(&member.peer_ur_ls))).await;
    let answered =
        others.zip(versions).filter_map(|(member, version)| Some((member, version.ok()?.into())));
    let answered: Vec<(&pb::Member, Program)> = answered.collect();
    let stock_release = answered.iter().filter_map(|(_, program)| program.stock_release()).min();
    let compatible = |origin| Origin { is_compatible: true, stock_release, ..origin };

    // An operator has added this pod as the second voter, so the first has no quorum to admit it.
    if let Some(member) = set.awaited_voter(members)
        && !answered.is_empty()
    {
        // This path does not log in, so the check assumes that authentication is off.
        check_stock_etcd_versions(&answered, false)?;
        return Ok(Ok(compatible(Origin::joined(member, cluster))));
    }

    let voters = answered.iter().filter(|(member, _)| !member.is_learner);
    let urls = voters.flat_map(|(member, _)| &member.client_ur_ls);
    let (connection, is_auth_on) = match connect_and_log_in(settings, urls).await? {
        Ok(session) => session,
        Err(why) => return Ok(Err(rpc_failure_wait_reason(&why))),
    };
    check_stock_etcd_versions(&answered, is_auth_on)?;
    Ok(add_pod_as_learner(&connection, set).await.map(compatible))
}

fn check_stock_etcd_versions(
    members: &[(&pb::Member, Program)],
    is_auth_on: bool,
) -> Result<(), Report> {
    for (_, program) in members {
        if let Program::Stock(version) = program {
            check_stock_version(version, is_auth_on)
                .map_err(|why| incompatible_version_error(&why))?;
        }
    }
    Ok(())
}

/// Connects to the first client URL that responds. Returns the connection and whether
/// authentication is enabled, or the last gRPC error.
async fn connect_and_log_in(
    settings: &Settings,
    urls: impl Iterator<Item = &String>,
) -> Result<Result<(Connection, bool), Status>, Report> {
    let files = client_tls_files(|name| settings.flags.string_value(name));
    let login = match root_password::read_password_file(&settings.flags.variables)? {
        Some(password) => Login::Password { user: "root".to_owned(), password },
        None => Login::None,
    };

    let mut failure = Status::unavailable("no voter answers");
    for url in urls {
        let tls = if url.starts_with("https") { Some(files.load()?) } else { None };
        let connection = Connection::new(url.clone(), tls, login.clone());
        let method = "/etcdserverpb.Auth/AuthStatus";
        let request = pb::AuthStatusRequest {};
        match connection.call(method, request, ETCD_RPC_TIMEOUT).await {
            Ok(pb::AuthStatusResponse { enabled, .. }) => return Ok(Ok((connection, enabled))),
            // etcd 3.4 lacks the call, and is refused for its version.
            Err(why) if why.code() == tonic::Code::Unimplemented => {
                return Ok(Ok((connection, false)));
            }
            Err(why) => failure = why,
        }
    }
    Ok(Err(failure))
}

/// Adds the pod as a learner, unless an earlier attempt or the operator has added it.
async fn add_pod_as_learner(
    connection: &Connection,
    set: &StatefulSet,
) -> Result<Origin, WaitReason> {
    let request = pb::MemberListRequest { linearizable: true };
    let list = connection.call("/etcdserverpb.Cluster/MemberList", request, ETCD_RPC_TIMEOUT).await;
    let pb::MemberListResponse { header, members } =
        list.map_err(|why| rpc_failure_wait_reason(&why))?;
    // An outdated DNS record can lead to an unrelated cluster.
    if !set.is_among(&members) {
        return Err(rpc_failure_wait_reason(&Status::unavailable(
            "a client URL leads to another cluster",
        )));
    }

    let listed = members.into_iter().find(|member| set.pod_at(&member.peer_ur_ls) == Some(set.own));
    let own = match listed {
        Some(own) => own,
        None => {
            let request = pb::MemberAddRequest { peer_ur_ls: set.urls(set.own), is_learner: true };
            let added =
                connection.call("/etcdserverpb.Cluster/MemberAdd", request, ETCD_RPC_TIMEOUT);
            let added: pb::MemberAddResponse =
                added.await.map_err(|why| rpc_failure_wait_reason(&why))?;
            added.member.ok_or_else(|| {
                rpc_failure_wait_reason(&Status::internal("the response has no member"))
            })?
        }
    };

    let member = MemberId(own.id);
    // A member gets its name at its first start, so a named one has had data.
    if !own.name.is_empty() {
        let reason =
            "this pod has lost its data, and no member is replaced before `migrate finish`";
        let hint = format!("if its volume is gone for good: etcdctl member remove {member}");
        return Err(WaitReason::new(reason, hint));
    }

    tracing::info!(event = "member_admitted", %member, "joining as a new learner");
    Ok(Origin::joined(member, ClusterId(header.unwrap_or_default().cluster_id)))
}

fn rpc_failure_wait_reason(why: &Status) -> WaitReason {
    let hint = "the other members need a quorum, and take one learner at a time. With \
                authentication, KAT_ROOT_PASSWORD_FILE must have their root password";
    WaitReason::new(format!("this pod cannot add itself through etcd's API: {}", cause(why)), hint)
}
