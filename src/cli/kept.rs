//! `kat-agent forget kept`: deletes a store, a file or a timeline that the status lists as `Kept`.
//!
//! It finds out again that kat has set the path aside, and deletes nothing else.

use std::path::{Path, absolute};

use serde_json::json;

use crate::global::GlobalArgs;
use crate::source::{ArchiveSourceArgs, open_archive};
use kat_archive::Archive;
use kat_node::place_of;
use kat_proto::units::size;
use kat_server::data_dir::{DataDir, Kept, KeptFile, member_exists};
use kat_server::errors::{Failure, Report, disk, quoted};
use kat_server::log::printable;
use kat_server::member::Lock;
use kat_server::snapshot::Progress;

/// Deletes what `name` names if `is_confirmed`, and prints its size.
pub(crate) fn forget_kept(
    name: &str,
    is_confirmed: bool,
    global: &GlobalArgs,
) -> Result<(), Failure> {
    let name = name.trim_end_matches('/');
    let in_archive =
        |(url, _): &(&str, &str)| url.contains("://") || Archive::is_in(Path::new(url));
    let bytes = match name.rsplit_once('/').filter(in_archive) {
        Some((url, timeline)) => {
            let source = ArchiveSourceArgs { archive: Some(url.to_owned()), ..<_>::default() };
            let archive = open_archive(&source.archive_settings(global)?, &Progress::default());
            let deleted =
                archive.and_then(|it| it.delete_replaced_timeline(timeline, !is_confirmed));
            deleted.map_err(Report::from)?
        }
        None => delete_file(Path::new(name), is_confirmed, global)?,
    };

    let shown = format!("{} ({})", printable(name), size(bytes));
    let text = match is_confirmed {
        true => format!("Deleted   {shown}"),
        false => format!("Would delete {shown}. Nothing was changed: add --confirm."),
    };
    global.print_result(&json!({"found": true, "changed": is_confirmed, "bytes": bytes}), text);
    Ok(())
}

fn delete_file(path: &Path, is_confirmed: bool, global: &GlobalArgs) -> Result<u64, Report> {
    let path = absolute(path).map_err(|why| disk("find", path, &why))?;
    let Some(kept) = find_kept(&path, global) else {
        let what = format!("{} is nothing that a member has set aside", quoted(&path));
        return Err(Report::usage(what, "name a path that the status lists as Kept"));
    };

    // A kept store is a data directory, in which the operator may have started a member.
    let _lock = path.is_dir().then(|| Lock::hold(&DataDir::new(&path))).transpose()?;
    let bytes = kept.bytes();
    if is_confirmed {
        kept.delete().map_err(|why| disk("delete", &path, &why))?;
    }
    Ok(bytes)
}

/// Finds `path` among the kept files of a member. Without a member, it may be the only store.
fn find_kept(path: &Path, global: &GlobalArgs) -> Option<KeptFile> {
    let node = place_of(global.config_inputs()).ok().map(|place| place.paths);
    let mut data_dirs = DataDir::possible_keepers(path);
    data_dirs.extend(global.data_dir().map(DataDir::new));
    data_dirs.extend(node.iter().map(|paths| paths.data_dir.clone()));
    data_dirs.retain(|data_dir| member_exists(data_dir) == Ok(true));

    let mut all = Vec::from_iter(data_dirs.iter().flat_map(DataDir::kept_files));
    all.extend(node.iter().flat_map(|paths| Kept::Keys.list_in(&paths.pki_dir)));
    // Only a takeover gives this extension to a file, which may be in any `--wal-dir`.
    if path.to_string_lossy().ends_with(".wal.imported") {
        all.extend(path.parent().iter().flat_map(|wal_dir| Kept::Imported.list_in(wal_dir)));
    }

    let real = path.canonicalize().ok()?;
    all.into_iter().find(|kept| kept.path.canonicalize().is_ok_and(|it| it == real))
}
