//! Refuses data of stock etcd where it is not taken over (`server/migration/`), and a new member
//! where the settings overlook such data.

use std::path::Path;

use super::data_dir::{DATABASE, IMPORT, LOG, MEMBER, NODE_RECORD, has_wal};
use super::marker::{ETCD_SNAP_DIR, ETCD_WAL_DIR, has_etcd_database};
use crate::errors::{Kind, Report, quoted};
use kat_proto::paths::with_suffix;

/// Refuses a member directory with data of stock etcd, and changes nothing in it.
pub(super) fn refuse_stock_etcd_data(member_dir: &Path) -> Result<(), Report> {
    if !has_etcd_database(&member_dir.join(ETCD_SNAP_DIR))
        && !has_wal(&member_dir.join(ETCD_WAL_DIR))
    {
        return Ok(());
    }
    let has_served = member_dir.join(LOG).exists() && !member_dir.join(IMPORT).exists();
    Err(if has_served { both_stores_error(member_dir) } else { stock_etcd_data_error(member_dir) })
}

/// Refuses to create a member while `--wal-dir` holds the log of a stock etcd.
pub(crate) fn refuse_orphaned_wal(data_dir: &Path, wal_dir: &Path) -> Result<(), Report> {
    if !has_wal(wal_dir) {
        return Ok(());
    }
    let what = format!("--wal-dir {} holds the log of a stock etcd", wal_dir.display());
    let fix = "nothing was changed: check --data-dir, and that its volume is mounted. To start a \
               new member on purpose, name an empty --wal-dir";
    let why = format!("{what}, but {} has no member", data_dir.display());
    Err(Kind::STORE.report(what, fix).because(why))
}

/// Refuses to create a member in the default directory of `deploy/etcd.service` if kat has taken
/// over that of Debian's unit: the operator has changed the unit, and expects the keys.
pub(crate) fn refuse_beside_migrated_member(data_dir: &Path) -> Result<(), Report> {
    let migrated = data_dir.with_file_name("default");
    if !data_dir.ends_with("var/lib/etcd/kat") || !migrated.join(MEMBER).join(LOG).exists() {
        return Ok(());
    }

    let migrated = quoted(&migrated);
    let what =
        format!("{} is empty, but this machine has a member in {migrated}", quoted(data_dir));
    let fix = format!(
        "set ETCD_DATA_DIR={migrated} in /etc/default/etcd. To start a new member on purpose, \
         name a third directory"
    );
    Err(Kind::OLD_CLUSTER.report(what, fix))
}

fn stock_etcd_data_error(member_dir: &Path) -> Report {
    let shown = member_dir.display();
    if !member_dir.join(DATABASE).exists() {
        let what = format!("{shown} holds the WAL of stock etcd, but no {DATABASE}");
        return Kind::STORE.report(what, "nothing was changed: check that its volumes are mounted");
    }
    let what = format!("{shown} holds data of stock etcd");
    let fix = "nothing was changed: `kat-agent etcd` takes it over, with the flags of that etcd";
    Kind::STORE.report(what, fix)
}

/// Returns the error for a member directory that holds both kat's store and one of stock etcd,
/// because etcd has run there while kat's marker was missing.
fn both_stores_error(member_dir: &Path) -> Report {
    let mut aside = member_dir.with_file_name("stock-etcd");
    // The advice must name a directory that has no files of etcd yet.
    while aside.join(MEMBER).join(ETCD_SNAP_DIR).exists()
        || aside.join(MEMBER).join(ETCD_WAL_DIR).exists()
    {
        aside = with_suffix(&aside, "+");
    }

    let database = quoted(&aside.join(MEMBER).join(DATABASE));
    let reading = if has_wal(&member_dir.join(ETCD_WAL_DIR)) {
        format!("it serves them with --data-dir {}", quoted(&aside))
    } else {
        format!("etcdutl snapshot restore --skip-hash-check {database}")
    };

    let parts = [ETCD_SNAP_DIR, ETCD_WAL_DIR].map(|name| member_dir.join(name));
    let parts: Vec<_> = parts.iter().filter(|it| it.is_dir()).map(|it| quoted(it)).collect();
    let parts = parts.join(" ");
    let target = quoted(&aside.join(MEMBER));

    let what = format!("{} holds both kat's store and one of stock etcd", member_dir.display());
    let why = "stock etcd was started on this directory of kat and made a new, empty store, or its \
               files were copied here. The keys from before are intact in kat's store";
    let restoring = if member_dir.with_file_name(NODE_RECORD).exists() {
        "then run kat-agent snapshot restore FILE"
    } else {
        "restore it into an empty data directory, on every member"
    };
    let fix = format!(
        "nothing was changed. To get the keys back, stop stock etcd, move its files aside, and \
         start kat again:\n\
         mkdir -p {target} && mv {parts} {target}\n\
         keys that only stock etcd has stay in those files: {reading}\n\
         if you meant to restore a snapshot: {restoring}"
    );
    Kind::STORE.report(what, fix).because(why)
}
