//! [`RestoreArgs`]: the flags of `kat-agent snapshot restore`, for every kind of member.

use std::path::PathBuf;

use clap::Args;

use crate::global::GlobalArgs;
use crate::member_args::MemberArgs;
use crate::source::{ArchiveSourceArgs, OpenArchiveArgs, RestorePointArgs};
use kat_archive::{Archive, RestoreTarget, Settings};
use kat_ops::restoring::RestoreId;
use kat_server::dropin::InstalledMember;
use kat_server::errors::{Failure, Report};

#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// A snapshot of kat or of etcd 3.5 to 3.7, also in gzip, tar or zip; `-` for standard input;
    /// or an archive
    pub(crate) file: PathBuf,
    /// Show the snapshot's details and what would be done, and change nothing
    #[arg(long, short = 'n')]
    pub(crate) dry_run: bool,
    /// The name of the cluster, or of a drop-in member, instead of typing it when asked
    #[arg(long, value_name = "NAME", conflicts_with = "dry_run")]
    pub(crate) confirm: Option<String>,
    /// Accept a file without a hash, such as a copy of a member's database
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
    /// The highest revision that clients have seen, if a clock is or was wrong
    #[arg(long, value_name = "REVISION")]
    pub(crate) above_revision: Option<i64>,
    /// Add exactly N to the highest known revision, instead of using the clock
    #[arg(long, value_name = "N")]
    pub(crate) bump_revision: Option<i64>,
    /// The name of this node, if the data directory has none yet
    #[arg(long, value_name = "NAME")]
    #[arg(conflicts_with_all = ["member", "etcd_flags", "initial_cluster"])]
    pub(crate) node_name: Option<String>,
    /// Added to every port, if the data directory has no node yet
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(conflicts_with_all = ["member", "etcd_flags", "initial_cluster"])]
    pub(crate) port_offset: u16,
    /// The drop-in members to restore, as NAME=URL,NAME=URL; by default those of the old cluster
    #[arg(long, value_name = "MEMBERS")]
    pub(crate) initial_cluster: Option<String>,
    /// Take part in the restore that another host has begun, and that has printed this ID
    #[arg(long, value_name = "ID", requires = "initial_cluster")]
    #[arg(conflicts_with_all = ["above_revision", "bump_revision"])]
    pub(crate) restore_id: Option<RestoreId>,
    #[command(flatten)]
    pub(crate) member: MemberArgs,
    #[command(flatten)]
    point: RestorePointArgs,
    #[command(flatten)]
    within: OpenArchiveArgs,
}

/// Returns the drop-in or embedded member to restore; `None` if the command is for a node.
pub(crate) fn member_to_restore(
    args: &RestoreArgs,
    global: &GlobalArgs,
) -> Result<Option<InstalledMember>, Report> {
    if args.node_name.is_some() || args.port_offset != 0 {
        return Ok(None);
    }
    if args.initial_cluster.is_some() {
        return args.member.require(global).map(Some);
    }
    args.member.select(global, args.confirm.as_deref())
}

/// Returns the archive's settings and the state to restore, if the argument is a URL or an archive
/// directory; `None` if the argument is a snapshot file.
pub(crate) fn archive_to_restore(
    args: &RestoreArgs,
    global: &GlobalArgs,
) -> Result<Option<(Settings, RestoreTarget)>, Failure> {
    let text = args.file.to_string_lossy();
    let wanted = args.point.restore_target(&args.within);
    let is_url = text.contains("://") && !args.file.exists();
    if !is_url && !Archive::is_in(&args.file) {
        if wanted.moment.is_some() || wanted.timeline.is_some() || args.within.key_file.is_some() {
            let what =
                "--at, --revision, --timeline and --key-file are for an archive, and this is none";
            let fix = "name s3://BUCKET/PREFIX, or the directory of an archive";
            return Err(Report::usage(what, fix).into());
        }
        return Ok(None);
    }

    // A bare directory name becomes a path, so that it is not read as a keyword such as `local`.
    let url = if text.contains('/') { text.into_owned() } else { format!("./{text}") };
    let source = ArchiveSourceArgs { archive: Some(url), within: args.within.clone() };
    Ok(Some((source.archive_settings(global)?, wanted)))
}
