//! Finds out whether a directory belongs on a disk that is not mounted.
//!
//! Without its disk, a mount point is an ordinary directory, usually on the root file system. Files
//! that are written there fill the root file system, and are hidden when the disk returns.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kat_proto::small_file;
use kat_server::member::is_mount_point;

const FSTAB: &str = "/etc/fstab";
const SYSTEMD_UNIT_DIR: &str = "/etc/systemd/system";
/// The directories whose subdirectories are mount points by convention.
const MOUNT_PARENTS: [&str; 2] = ["/mnt", "/media"];

/// A mount point at which a disk is expected, but not mounted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AbsentMount {
    pub(crate) path: PathBuf,
    pub(crate) evidence: MountEvidence,
}

/// The reason to expect a disk at a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MountEvidence {
    /// The given system file, `/etc/fstab` or a systemd mount unit, lists the mount point.
    Listed(PathBuf),
    /// The node has seen a disk mounted at the path before.
    Seen,
    /// The path is below `/mnt` or `/media`, and the directory does not exist.
    Convention,
}

/// Returns the unmounted mount point that contains `directory`, if any. `seen` is an earlier result
/// of [`separate_mount_point`]. A mount point that contains `data_dir` never counts as unmounted.
pub(crate) fn find_absent_mount(
    directory: &Path,
    data_dir: &Path,
    seen: Option<&Path>,
) -> Option<AbsentMount> {
    let (directory, data_dir) =
        (canonicalize_existing_part(directory), canonicalize_existing_part(data_dir));
    let listed = configured_mount_points()
        .into_iter()
        .map(|(path, file)| (canonicalize_existing_part(&path), MountEvidence::Listed(file)));
    let seen = seen.map(|path| (path.to_owned(), MountEvidence::Seen));
    let usual = conventional_mount_point(&directory).map(|path| (path, MountEvidence::Convention));
    let is_absent = |path: &Path| {
        directory.starts_with(path) && !data_dir.starts_with(path) && !is_mounted(path)
    };
    let (path, evidence) = listed.chain(seen).chain(usual).find(|(path, _)| is_absent(path))?;
    Some(AbsentMount { path, evidence })
}

/// Returns the mount point of a directory's file system, unless that is the root or holds the
/// store. Bind mounts within a file system do not count: systemd makes them for a service only.
pub(crate) fn separate_mount_point(directory: &Path, data_dir: &Path) -> Option<PathBuf> {
    let directory = fs::canonicalize(directory).ok()?;
    let own = device_id(&directory).filter(|own| Some(*own) != device_id(data_dir))?;
    let top = directory.ancestors().take_while(|at| device_id(at) == Some(own)).last()?;
    top.parent().map(|_| top.to_owned())
}

fn device_id(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.dev())
}

fn is_mounted(path: &Path) -> bool {
    is_mount_point(path)
        || device_id(path).is_some_and(|own| Some(own) != path.parent().and_then(device_id))
}

/// Resolves the links in the part of a path that exists.
fn canonicalize_existing_part(path: &Path) -> PathBuf {
    let resolved = |at: &Path| Some(fs::canonicalize(at).ok()?.join(path.strip_prefix(at).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.to_owned()).components().collect()
}

/// Returns the presumed mount point, such as `/mnt/NAME`, of a missing directory below `/mnt` or
/// `/media`; `None` if a disk is mounted at one of its ancestors.
fn conventional_mount_point(directory: &Path) -> Option<PathBuf> {
    let is_usual =
        |at: &Path| MOUNT_PARENTS.iter().any(|parent| at.parent() == Some(parent.as_ref()));
    let mount = directory.ancestors().skip(1).find(|at| is_usual(at))?;
    let has_disk = directory.ancestors().any(|at| at.parent().is_some() && is_mounted(at));
    (!directory.exists() && !has_disk).then(|| mount.to_owned())
}

/// Returns the mount points of `fstab` and of systemd's units, each with the file that lists it.
fn configured_mount_points() -> Vec<(PathBuf, PathBuf)> {
    let read = |file: &Path| {
        let bytes = small_file::read(file, small_file::CONFIG_BYTES_MAX).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let in_table = parse_fstab_mount_points(&read(Path::new(FSTAB)))
        .into_iter()
        .map(|path| (path, FSTAB.into()));
    let units =
        fs::read_dir(SYSTEMD_UNIT_DIR).into_iter().flatten().flatten().map(|entry| entry.path());
    let units = units.filter(|unit| unit.extension().is_some_and(|ending| ending == "mount"));
    in_table
        .chain(units.filter_map(|unit| Some((parse_unit_mount_point(&read(&unit))?, unit))))
        .collect()
}

fn parse_fstab_mount_points(text: &str) -> Vec<PathBuf> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let paths = lines.filter_map(|line| line.split_whitespace().nth(1));
    let unescaped = |path: &str| path.replace("\\040", " ").replace("\\011", "\t").into();
    paths.filter(|path| path.starts_with('/')).map(unescaped).collect()
}

fn parse_unit_mount_point(text: &str) -> Option<PathBuf> {
    let mut settings = text.lines().filter_map(|line| line.split_once('='));
    let (_, path) = settings.rfind(|(name, _)| name.trim() == "Where")?;
    Some(PathBuf::from(path.trim())).filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_from_the_files_of_the_system() {
        let fstab =
            "# a /old x\nUUID=1 / ext4\n/swap none swap\n\n nas:/b\t/mnt/a\\040b/ nfs nofail\r\n";
        assert_eq!(parse_fstab_mount_points(fstab), [Path::new("/"), Path::new("/mnt/a b")]);
        assert_eq!(
            parse_unit_mount_point("[Mount]\n#Where=/a\nWhat=x\nWhere = /b\n"),
            Some("/b".into())
        );
    }

    #[test]
    fn a_new_directory_needs_a_disk_only_where_one_is_expected() {
        let folder = tempfile::tempdir().unwrap();
        let top = fs::canonicalize(folder.path()).unwrap();
        let (disk, store) = (top.join("disk"), top.join("store"));
        fs::create_dir(&disk).unwrap();
        std::os::unix::fs::symlink(&disk, top.join("link")).unwrap();
        let absent = |below: &str, seen| find_absent_mount(&top.join(below), &store, seen);
        assert_eq!(absent("disk/new/backups", None), None);
        for below in ["disk", "disk/new/backups", "link/backups"] {
            let expected = AbsentMount { path: disk.clone(), evidence: MountEvidence::Seen };
            assert_eq!(absent(below, Some(&*disk)), Some(expected), "{below}");
        }
        assert_eq!(absent("disk2", Some(&*disk)), None);
        assert_eq!(absent("disk", Some(&*top)), None, "the store is there");
        assert_eq!(conventional_mount_point(Path::new("/mnt/kat-test-backups")), None);
        if !is_mounted(Path::new("/media")) {
            let found = conventional_mount_point(Path::new("/media/kat-test-disk/a/b"));
            assert_eq!(found, Some("/media/kat-test-disk".into()));
        }
    }
}
