//! Imports the data directory that `etcdutl snapshot restore` has made, and refuses other data of
//! stock etcd.
//!
//! The member is written into `member/import` and moved up (`staging.rs`). The import is committed
//! when etcd's `snap` directory is exchanged for the marker (`marker.rs`). A start after a crash
//! repeats an import that was not committed, since stock etcd may have run in between, and
//! completes one that was. etcd's files are kept, with names that end in `.imported`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::data_dir::{IMPORT, LOG, MEMBER};
use super::marker::{self, SNAP, WAL};
use super::member::{engines, randomize_boot};
use super::{etcd_wal, staging};
use crate::agent::errors::{Kind, Report, disk, quoted};
use crate::replica::found_from;
use crate::store::ImportAs;

/// The database of stock etcd, below [`MEMBER`].
const DATABASE: &str = "snap/db";

/// How the keys of a stock etcd get into a new cluster of kat.
pub(crate) const TAKE_OVER: &str = "\
    etcdctl snapshot save etcd.db\n\
    etcdutl snapshot restore etcd.db --data-dir NEW   with the flags of this member\n\
    kat-agent etcd --data-dir NEW";

/// Refuses a member directory with data of stock etcd, and changes nothing in it.
pub(super) fn refuse(member_dir: &Path) -> Result<(), Report> {
    if !member_dir.join(DATABASE).exists() && !etcd_wal::exists(&member_dir.join(WAL)) {
        return Ok(());
    }
    let has_served = member_dir.join(LOG).exists() && !member_dir.join(IMPORT).exists();
    Err(if has_served { both_stores(member_dir) } else { refusal(member_dir) })
}

/// Refuses to create a member while `--wal-dir` holds the log of a stock etcd.
pub(crate) fn refuse_orphaned_wal(data_dir: &Path, wal_dir: &Path) -> Result<(), Report> {
    if !etcd_wal::exists(wal_dir) {
        return Ok(());
    }
    let what = format!("--wal-dir {} holds the log of a stock etcd", wal_dir.display());
    let fix = "nothing was changed: check --data-dir, and that its volume is mounted. To start a \
               new member on purpose, name an empty --wal-dir";
    let why = format!("{what}, but {} has no member", data_dir.display());
    Err(Kind::STORE.report(what, fix).because(why))
}

fn refusal(member_dir: &Path) -> Report {
    let shown = member_dir.display();
    let what = format!("{shown} holds data of stock etcd, which has served clients");
    let fix = format!(
        "nothing was changed: start stock etcd on it as before, and migrate with a snapshot:\n\
         {TAKE_OVER}"
    );
    Kind::STORE.report(what, fix)
}

/// Reports that stock etcd has run in a directory of kat that had no marker.
fn both_stores(member_dir: &Path) -> Report {
    let aside = member_dir.with_file_name("stock-etcd");
    let parts = [SNAP, WAL].map(|name| member_dir.join(name));
    let parts: Vec<_> = parts.iter().filter(|it| it.is_dir()).map(|it| quoted(it)).collect();
    let (parts, target, aside) = (parts.join(" "), quoted(&aside.join(MEMBER)), quoted(&aside));
    let what = format!("{} holds both kat's store and one of stock etcd", member_dir.display());
    let why = "stock etcd was started on this directory of kat and made a new, empty store, or its \
               files were copied here. The keys from before are intact in kat's store";
    let fix = format!(
        "nothing was changed. To get the keys back, stop stock etcd, move its files aside, and \
         start kat again:\n\
         mkdir -p {target} && mv {parts} {target}\n\
         keys that only stock etcd has stay in those files: it serves them with --data-dir {aside}"
    );
    Kind::STORE.report(what, fix).because(why)
}

/// Makes a member of a directory that `etcdutl` has restored, with its log in `wal_dir` if the
/// operator has named one. Does nothing if there is no data of stock etcd.
pub(crate) fn import_restored(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), Report> {
    let member_dir = data_dir.join(MEMBER);
    let (import, default_wal) = (member_dir.join(IMPORT), member_dir.join(WAL));
    // `etcdutl` may have run without the flag.
    let wal_dir = wal_dir.filter(|_| !etcd_wal::exists(&default_wal)).unwrap_or(&default_wal);
    let has_log = member_dir.join(LOG).exists();
    let cannot_rename = |why: io::Error| disk("rename the files of etcd in", &member_dir, &why);
    if member_dir.join(DATABASE).exists() && (!has_log || import.exists()) {
        write(&member_dir, wal_dir)?;
        marker::replace_directory(&member_dir, "snap.imported").map_err(cannot_rename)?;
    } else if !has_log || !import.exists() {
        return Ok(());
    }
    // A directory that the operator has named, or has mounted, stays where it is.
    let is_renamed =
        wal_dir == default_wal && fs::rename(wal_dir, member_dir.join("wal.imported")).is_ok();
    if !is_renamed {
        rename_wal_files(wal_dir).map_err(|why| disk("rename the files in", wal_dir, &why))?;
    }
    marker::ensure(&member_dir);
    staging::remove(&import)?;
    File::open(&member_dir).and_then(|it| it.sync_all()).map_err(cannot_rename)?;
    let directory = member_dir.display().to_string();
    tracing::info!(directory, "took over a store that etcdutl has restored");
    Ok(())
}

fn rename_wal_files(wal_dir: &Path) -> io::Result<()> {
    for file in etcd_wal::files(wal_dir)? {
        fs::rename(&file, file.with_extension("wal.imported"))?;
        File::open(wal_dir)?.sync_all()?;
    }
    Ok(())
}

/// Writes the new member beside etcd's files.
fn write(member_dir: &Path, wal_dir: &Path) -> Result<(), Report> {
    let log = match etcd_wal::files(wal_dir).map(|files| files.is_empty()) {
        Ok(true) => return Err(no_wal(member_dir, wal_dir)),
        Ok(false) => etcd_wal::read(wal_dir),
        Err(why) => return Err(disk("read", wal_dir, &why)),
    };
    let log = log.map_err(|why| refusal(member_dir).because(format!("the log of etcd: {why}")))?;
    let log = log.ok_or_else(|| refusal(member_dir))?;
    let (path, import) = (member_dir.join(DATABASE), member_dir.join(IMPORT));
    let file = File::open(&path).map_err(|why| disk("read", &path, &why))?;
    if member_dir.join(LOG).exists() {
        // An import that was not committed: it becomes a staged one again.
        let moved = fs::rename(member_dir.join(LOG), import.join(LOG));
        moved.map_err(|why| disk("repeat the import in", member_dir, &why))?;
    }
    staging::write_in_place(member_dir, &import, |directory| {
        let import_as = ImportAs::Member(log.identity.cluster);
        let engines = engines(directory)?;
        let imported = found_from(&engines, log.identity, file, &import_as)?;
        randomize_boot(&engines);
        let is_voter = imported.membership.voters.contains(&log.identity.member);
        if imported.index == log.last && is_voter {
            return Ok(());
        }
        Err(refusal(member_dir).because("its database and its log do not belong together"))
    })
}

fn no_wal(member_dir: &Path, wal_dir: &Path) -> Report {
    let what = format!("{} holds data of stock etcd without its log", member_dir.display());
    let fix = "nothing was changed: give the same --wal-dir as to etcdutl snapshot restore, and \
               check that its volume is mounted";
    Kind::STORE.report(what, fix).because(format!("{} has no .wal file", wal_dir.display()))
}
