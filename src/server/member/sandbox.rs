//! Finds the setting of a systemd unit that withholds a directory from the member.
//!
//! systemd builds a service's sandbox from bind mounts, which `/proc/self/mountinfo` lists. The
//! operator's shell has none of them, so a plain "read-only file system" would mislead.

use std::env;
use std::path::Path;

use procfs::process::MountInfo;

use crate::errors::{Kind, Report};
use crate::process::is_inside_service;
use crate::process::mount_table::read_mounts;

/// The directories that `ProtectHome=` covers (systemd.exec(5)).
const HOME_DIRS: [&str; 3] = ["/home", "/root", "/run/user"];
/// The beginnings of the names of kat's units. Another service, such as a test runner, may want a
/// temporary store in its private `/tmp`.
const OWN_UNITS: [&str; 2] = ["kat-agent", "etcd"];

/// Refuses a directory that the service cannot write, or that systemd deletes when the service
/// stops. `name` is its setting, and `directory` has no links.
pub(super) fn check_sandbox(name: &str, directory: &Path) -> Result<(), Report> {
    // systemd sets this variable for every service.
    if env::var_os("INVOCATION_ID").is_none() {
        return Ok(());
    }
    let Some(mount) = enclosing_mount(directory) else { return Ok(()) };
    let shown = directory.display();

    if is_private_tmp(&mount) {
        let what = format!("{name} {shown} would be deleted when the service stops");
        let fix = "choose a directory outside /tmp and /var/tmp";
        return Err(Kind::NO_ACCESS.report(what, fix).because("its unit has PrivateTmp=yes"));
    }

    // The mount is read-only although its file system is writable.
    if mount.mount_options.contains_key("ro") && mount.super_options.contains_key("rw") {
        let is_home = HOME_DIRS.iter().any(|home| directory.starts_with(home));
        let setting = if is_home { "ProtectHome=" } else { "ProtectSystem= or ReadOnlyPaths=" };
        let what = format!("{name} {shown} is read-only for the service");
        let fix = format!(
            "choose a directory below /var/lib or /srv; or create this one, and with systemctl \
             edit, add ReadWritePaths=\"{shown}\" to the section [Service] of the unit"
        );
        return Err(Kind::NO_ACCESS
            .report(what, fix)
            .because(format!("see {setting} in its unit")));
    }
    Ok(())
}

/// Returns whether a mount point only shows its own directory, as `ReadWritePaths=` makes it.
pub(super) fn is_bound_to_itself(path: &Path) -> bool {
    let above = path.parent().and_then(enclosing_mount);
    let Some((mount, above)) = enclosing_mount(path).zip(above) else { return false };
    let relative = path.strip_prefix(&above.mount_point).unwrap_or(path);
    Path::new(&mount.root) == Path::new(&above.root).join(relative)
}

/// Returns the mount that contains a path. Of several at one mount point, the last is on top.
fn enclosing_mount(path: &Path) -> Option<MountInfo> {
    let above = read_mounts().into_iter().filter(|mount| path.starts_with(&mount.mount_point));
    above.max_by_key(|mount| mount.mount_point.components().count())
}

/// Recognizes the directory `systemd-private-BOOT_ID-UNIT-RANDOM` of one of kat's units.
fn is_private_tmp(mount: &MountInfo) -> bool {
    // Newer versions of systemd mount a plain tmpfs instead.
    let is_tmp = matches!(mount.mount_point.to_str(), Some("/tmp" | "/var/tmp"));
    if is_tmp && mount.fs_type == "tmpfs" && is_inside_service() {
        return true;
    }
    let Some((_, name)) = mount.root.split_once("/systemd-private-") else { return false };
    let Some((_, unit)) = name.split_once('-') else { return false };
    OWN_UNITS.iter().any(|own| unit.starts_with(own))
}
