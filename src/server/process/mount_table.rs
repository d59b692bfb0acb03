//! The mounts of this process, from `/proc/self/mountinfo`. No file system is accessed.

use procfs::process::MountInfo;

/// Returns the mounts, in the order in which they were made.
pub(crate) fn read_mounts() -> Vec<MountInfo> {
    // `Process::mountinfo` fails as a whole if one path is not UTF-8.
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(parse_mount).collect()
}

/// Parses one line, and decodes the kernel's escapes in its paths, which `procfs` leaves.
pub(super) fn parse_mount(line: &str) -> Option<MountInfo> {
    // `procfs` would miss the field of an empty source.
    let mount = MountInfo::from_line(&line.replace("  ", " none ")).ok()?;
    let mount_point = unescape(mount.mount_point.to_str()?).into();
    Some(MountInfo { root: unescape(&mount.root), mount_point, ..mount })
}

/// Decodes a path of the mount table or of `fstab`.
pub(crate) fn unescape(path: &str) -> String {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    escapes.iter().fold(path.to_owned(), |path, (from, to)| path.replace(from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_may_have_escapes_and_no_source() {
        let mount = parse_mount("9 8 0:7 /a\\134b /c\\040d ro - tmpfs  rw").unwrap();
        assert_eq!((&*mount.root, mount.mount_point.to_str()), ("/a\\b", Some("/c d")));
        assert!(mount.super_options.contains_key("rw"));
    }
}
