//! Prepares the takeover of a directory from `etcdutl snapshot restore` that was copied over kat's.
//!
//! kwokctl restores with `docker cp`, which overwrites etcd's files, but leaves kat's. Only a
//! member without peers decides by itself: it cannot know whether the others were restored too.
//!
//! The old member moves into `member/replaced.new/member`, because `member` may be a mount point.
//! That directory records the decision, so a start after a crash completes the move.

use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::files::MigrationPaths;
use super::plan::{TakeoverPlan, read_etcd_wal};
use crate::data_dir::{DataDir, DataFile, Kept, MemberFile};
use crate::errors::{Kind, Report, disk, quoted};
use crate::member::read_members;
use kat_core::replica::Options;
use kat_core::store::stock::Limits;

/// Whether a data directory has the stores of both kat and etcd, or a half-moved one of kat.
pub(crate) fn may_have_copied_restore(data_dir: &DataDir) -> bool {
    let files = MigrationPaths::new(data_dir, None);
    files.has_etcd_database() && (is_decided(data_dir) || !files.belongs_to_etcd())
}

/// Returns whether an earlier start has begun to set the member aside.
fn is_decided(data_dir: &DataDir) -> bool {
    data_dir.unfinished_dir(Kept::Overwritten, "").exists()
}

/// Sets kat's member aside, if etcd's files beside it are an intact restore. This blocks. The
/// caller holds the lock of the directory.
pub(crate) fn set_aside_for_copied_restore(
    data_dir: &DataDir,
    wal_dir: Option<&Path>,
    options: &Options,
    limits: Limits,
) -> Result<(), Report> {
    let files = MigrationPaths::new(data_dir, wal_dir);
    let time = Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ").to_string();
    let aside = data_dir.kept_dir(Kept::Overwritten, &time);
    let parts = list_own_parts(&files).map_err(|why| disk("read", &files.member_dir, &why))?;

    if !is_decided(data_dir) {
        // Other files of etcd are refused when the member opens, with their own advice.
        if !read_etcd_wal(&files).is_ok_and(|log| log.is_restored()) {
            return Ok(());
        }
        let fix = "nothing was changed: copy the restored directory here again, completely";
        let incomplete = |why: Report| Report { fix: fix.to_owned(), ..why };
        let plan = TakeoverPlan::from_files(files.clone(), limits).map_err(incomplete)?;
        plan.measure_database().map_err(incomplete)?;
        plan.check_free_space()?;

        let count = read_members(&files.member_dir, options).map(|(_, members)| members.len());
        let obstacle = match count {
            Ok(1) if plan.takeover.members().len() == 1 => None,
            Ok(_) => Some("the cluster has other members, which need the same restore".to_owned()),
            Err(why) => {
                Some(format!("its own store does not show whether it has peers: {}", why.what))
            }
        };
        if let Some(why) = obstacle {
            return Err(unfinished_restore_error(&files, &parts, &aside, &why));
        }
    }

    data_dir
        .set_aside(Kept::Overwritten, &time, &parts)
        .map_err(|why| disk("set the old store aside in", &files.member_dir, &why))?;
    let path = aside.display().to_string();
    let text = "a restored directory was copied over this member: its old store is set aside";
    tracing::warn!(event = "store_set_aside", path, "{text}");
    Ok(())
}

/// Lists the files and directories of kat's member.
fn list_own_parts(files: &MigrationPaths) -> io::Result<Vec<PathBuf>> {
    let mut parts = Vec::new();
    for entry in files.member_dir.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let stays = [
            MemberFile::EtcdSnap.name(),
            MemberFile::EtcdWal.name(),
            MemberFile::Lock.name(),
            DataFile::LostAndFound.name(),
        ]
        .contains(&&*name)
            || Kept::Overwritten.has_name(&name)
            || files.wal_dir.starts_with(entry.path());
        if !stays {
            parts.push(entry.path());
        }
    }
    parts.sort();
    Ok(parts)
}

/// Returns the error for a copied restore that kat does not finish by itself, with the commands
/// that keep either store.
fn unfinished_restore_error(
    files: &MigrationPaths,
    parts: &[PathBuf],
    aside: &DataDir,
    why: &str,
) -> Report {
    let target = quoted(&aside.member());
    let move_aside = |paths: &[PathBuf]| {
        let paths = Vec::from_iter(paths.iter().filter(|it| it.exists()).map(|it| quoted(it)));
        format!("mkdir -p {target} && mv {} {target}", paths.join(" "))
    };

    let what = format!("a restored directory was copied over {}", files.member_dir.display());
    let fix = format!(
        "nothing was changed. To finish the restore, stop all members, and restore each from the \
         same snapshot. Before you start this one, move its old store aside:\n{}\n\
         To keep the old keys instead, move the restored files aside:\n{}",
        move_aside(parts),
        move_aside(
            &[MemberFile::EtcdSnap, MemberFile::EtcdWal].map(|name| files.member_path(name))
        ),
    );
    Kind::STORE.report(&what, fix).because(format!("{what}, and {why}"))
}
