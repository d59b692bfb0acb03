//! Keeps a member that has followed the first host's restore from starting before that host does.
//!
//! The line that the first host prints fixes the revision. If a majority ran an old line on empty
//! disks, it would use that restore's revisions again, and watchers would miss writes. The first
//! host refuses its own line. So a member may start once any member of its cluster runs: that one
//! is the first host, or has passed this check itself.

use std::fs;
use std::time::Duration;

use tokio::time::sleep;

use super::forced::identify_members;
use super::settings::Settings;
use crate::data_dir::{MemberDir, MemberFile};
use crate::errors::{Kind, Report, disk};
use crate::member::{Lock, open_blocking, read_members};
use kat_core::engine::synced;
use kat_proto::ids::MemberId;
use kat_upkeep::PeerIdentity;
use kat_wire::api::Transport;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Records that a member has followed the restore of the member `first`.
/// The caller then moves the file into place with the rest of the member, and syncs its name.
pub fn record_first_host(member_dir: &MemberDir, first: &str) -> Result<(), Report> {
    let path = member_dir.file(MemberFile::FirstHost);
    let written = synced::write(&path, first.as_bytes(), 0o600);
    written.map_err(|why| disk("write", &path, &why))
}

/// Refuses to reset the member `own` if a `peer` of the restored cluster has seen it start.
pub fn refuse_served_member(peer: &PeerIdentity, own: MemberId) -> Result<(), Report> {
    let listed = peer.members.iter().find(|member| member.id == own.0);
    if listed.is_some_and(|listed| listed.client_ur_ls.is_empty()) {
        return Ok(());
    }
    let what = "this member has already served in the restored cluster, or has left it";
    let fix = "kat-agent recover --join URL   adds it again, through a running member";
    Err(Kind::UNSAFE.report(what, fix))
}

/// Waits, at a following member's first start, until another member of its restore runs. The peer
/// port must still be closed, so that two waiting members do not release each other.
pub(super) async fn await_first_host(
    settings: &Settings,
    transport: &Transport,
) -> Result<(), Report> {
    let member_dir = settings.data_dir.member();
    let marker = member_dir.file(MemberFile::FirstHost);
    // The marker holds the name of the host that began the restore.
    let first = match fs::read(&marker) {
        Ok(name) => String::from_utf8_lossy(&name).into_owned(),
        // Either the file is missing, or the member will fail to open its directory.
        Err(_) if marker.symlink_metadata().is_err() => return Ok(()),
        Err(why) => return Err(disk("read", &marker, &why)),
    };

    // The lock also makes a further restore ask the operator to stop this process.
    let _lock = Lock::wait_and_acquire(&settings.data_dir).await?;
    let place = member_dir.clone();
    let options = settings.replica.clone();
    let (own, mut others) = open_blocking(move || read_members(&place, &options)).await?;
    others.retain(|member| member.id != own.member.0);

    // After `kat-agent recover`, there are no others.
    let mut logged = None;
    while !others.is_empty() {
        let mut peers = identify_members(transport, &others).await.into_iter().flatten();
        let mut reason = "no member of this restore runs";
        let is_restored = |peer: &PeerIdentity| {
            if peer.cluster != own.cluster {
                reason = "a member runs in another cluster";
            }
            peer.cluster == own.cluster && !peer.members.is_empty()
        };
        if let Some(peer) = peers.find(is_restored) {
            refuse_served_member(&peer, own.member)?;
            break;
        }

        // Each reason is logged only when it differs from the previous one.
        if logged.replace(reason) != Some(reason) {
            let hint = "start that host. If it has printed a newer line, stop this member, and run \
                        that line here. If it is lost, begin a new restore on another host";
            let event = "first_host_awaited";
            tracing::warn!(event, hint, "waiting for {first}, which began the restore: {reason}");
        }
        sleep(POLL_INTERVAL).await;
    }

    // If the file came back after a power cut, this member would be refused as one that has served.
    synced::remove_file(&marker).map_err(|why| disk("remove", &marker, &why))
}
