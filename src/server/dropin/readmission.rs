//! Lets a removed member join as the member that an operator has added in its place
//! (`kat_upkeep::readmission`). Its files are set aside, and it next starts as a new member.

use super::bootstrap::{BootstrapSettings, initial_cluster_urls};
use super::settings::Settings;
use crate::data_dir::is_mount_point;
use crate::errors::Report;
use crate::member::repair::Repairs;
use crate::member::{Lock, Member};
use kat_upkeep::{readmission, scale};

/// Returns whether a member that has learned of its removal at its start may join as a new member.
pub(super) async fn may_join_again(settings: &Settings, member: &Member) -> bool {
    let Some(joining) = settings.bootstrap.clone().filter(BootstrapSettings::is_joining) else {
        return false;
    };
    // The next start will repeat this, so the flags must fit the cluster before a file is moved.
    let origin = match joining.resolve_origin(member.peers()).await {
        Ok(origin) => origin,
        Err(why) => {
            log_refusal(&why.what);
            return false;
        }
    };
    let old = member.replica().identity();
    let new = origin.identity.member;
    let member_dir = settings.data_dir.member();
    let confirmed = if origin.identity.cluster != old.cluster {
        Err("--initial-cluster names the members of another cluster")
    } else if settings.replica.force_new_cluster {
        Err("--force-new-cluster is set")
    } else if member_dir.is_symlink() || is_mount_point(&member_dir) {
        Err("its directory member is a link or a mount point, and cannot be set aside")
    } else {
        let urls = initial_cluster_urls(&settings.flags);
        readmission::confirm(member.peers(), old, new, &urls).await
    };

    confirmed.inspect_err(|why| log_refusal(why)).is_ok()
}

fn log_refusal(why: &str) {
    let hint = "correct that, and start it again; or start it with an empty data directory";
    let text = "this removed member keeps its data, and does not join as a new member";
    tracing::warn!(event = "readmission_refused", hint, "{text}: {why}");
}

/// Sets the files of the stopped member aside, and returns the report that asks for a restart.
pub(super) async fn set_member_aside(settings: &Settings, repairs: &Repairs) -> Report {
    match Lock::hold(&settings.data_dir) {
        Ok(_lock) => scale::move_removed_member_aside(repairs).await,
        Err(report) => report,
    }
}
