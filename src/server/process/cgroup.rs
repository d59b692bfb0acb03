//! Finds the memory limit of this process in its control groups, of version 1 or 2.
//!
//! `/proc/self/cgroup` names the group in each hierarchy, and `/proc/self/mountinfo` says which
//! part of a hierarchy is mounted where: a container sees its own group as the root. The limits of
//! all groups above also apply, so the lowest counts. Nothing is written.

use std::fmt::Display;
use std::path::{Component, Path, PathBuf};

use procfs::process::MountInfo;
use procfs::{FromRead as _, ProcessCGroup, ProcessCGroups};

use super::mount_table::read_mounts;
use kat_proto::small_file::{SECRET_BYTES_MAX, read_text};

/// The default mount points of cgroup file systems. They are read even if `mountinfo` lists no
/// cgroup mount, as in sandboxes that imitate the files.
const DEFAULT_CGROUP_MOUNT_POINTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/memory"];
/// The cgroup files with memory limits: the limit of version 1, the limit of version 2, and the
/// size above which version 2 throttles a group.
const MEMORY_LIMIT_FILES: [&str; 3] = ["memory.limit_in_bytes", "memory.max", "memory.high"];
/// A memory limit at or above this number of bytes means unlimited. cgroup version 1 writes about
/// 2^63 for no limit.
const UNLIMITED_MEMORY_THRESHOLD: u64 = 1 << 62;

/// The cgroups of a process that can limit its memory.
#[derive(Debug)]
pub(crate) struct Cgroups {
    /// Each cgroup's mount point, and the group's path below that mount point.
    places: Vec<(PathBuf, PathBuf)>,
}

impl Cgroups {
    /// Finds the cgroups of this process.
    pub(crate) fn of_current_process() -> Cgroups {
        Cgroups::new(&groups_of("self"), &read_mounts(), &DEFAULT_CGROUP_MOUNT_POINTS)
    }

    /// Finds the `groups` that can limit memory. `usual` lists mount points that are tried in any
    /// case.
    fn new(groups: &[ProcessCGroup], mounts: &[MountInfo], usual: &[&str]) -> Cgroups {
        let mut places = Vec::new();
        for ProcessCGroup { controllers, pathname, .. } in groups {
            // A group outside the namespace begins with `/..`, and no mount shows it.
            let is_v2 = controllers.is_empty();
            let group = Path::new(pathname);
            let is_outside = group.components().any(|part| part == Component::ParentDir);
            if is_outside || !(is_v2 || controllers.iter().any(|name| name == "memory")) {
                continue;
            }

            let mounted = mounts.iter().filter(|mount| match &*mount.fs_type {
                "cgroup2" => is_v2,
                "cgroup" => !is_v2 && mount.super_options.contains_key("memory"),
                _ => false,
            });
            let mounted = mounted.map(|mount| (&*mount.root, mount.mount_point.clone()));
            let assumed = usual.iter().map(|point| ("/", PathBuf::from(point)));
            for (root, point) in mounted.chain(assumed) {
                places.extend(group.strip_prefix(root).map(|below| (point, below.to_owned())));
            }
        }

        places.sort();
        places.dedup();
        Cgroups { places }
    }

    /// Reads the lowest memory limit of the cgroups and their ancestors, in bytes; `None` if
    /// unlimited.
    pub(crate) fn memory_limit(&self) -> Option<u64> {
        let limits = self.places.iter().flat_map(|(point, group)| {
            let levels = group.ancestors().map(move |at| (point.join(at), at == group));
            levels.filter(|(at, _)| at.is_dir()).flat_map(|(at, own)| read_memory_limits(&at, own))
        });
        limits.filter(|bytes| (1..UNLIMITED_MEMORY_THRESHOLD).contains(bytes)).min()
    }
}

/// Reads the memory limits of one cgroup, in bytes. Version 2 writes `max` for no limit.
fn read_memory_limits(group: &Path, is_own: bool) -> Vec<u64> {
    let read = |file| read_text(group.join(file), SECRET_BYTES_MAX).unwrap_or_default();

    // In version 1, a group may leave its children out of its count.
    if !is_own && read("memory.use_hierarchy").trim() == "0" {
        return Vec::new();
    }

    // In version 1, this includes the groups above the mount.
    let statistics = read("memory.stat");
    let above = statistics.lines().find_map(|it| it.strip_prefix("hierarchical_memory_limit "));
    let texts = MEMORY_LIMIT_FILES.map(read);
    texts.iter().map(|text| text.trim()).chain(above).filter_map(|it| it.parse().ok()).collect()
}

/// Returns the cgroups of a process, which is a number or `self`; none if they are hidden.
fn groups_of(process: impl Display) -> Vec<ProcessCGroup> {
    ProcessCGroups::from_file(format!("/proc/{process}/cgroup")).map_or(Vec::new(), |all| all.0)
}

/// Returns the name of the systemd service to which this process belongs.
pub(crate) fn own_service() -> Option<String> {
    let mut names = groups_of("self")
        .into_iter()
        .filter_map(|group| Some(Path::new(&group.pathname).file_name()?.to_str()?.to_owned()));
    names.find(|name| name.ends_with(".service"))
}

/// Returns whether a process, which is a number or `self`, belongs to a systemd unit.
pub fn is_in_unit(process: impl Display, unit: &str) -> bool {
    groups_of(process).iter().any(|group| Path::new(&group.pathname).ends_with(unit))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::mount_table::parse_mount;
    use super::*;

    const V2: &str = "30 24 0:26 / POINT rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
    const V1: &str = "40 36 0:36 / POINT rw - cgroup cgroup rw,cpu,memory";
    const DOCKER: &str = "40 36 0:36 /docker/a POINT ro master:9 - cgroup cgroup rw,memory";

    fn limit(groups: &str, mount: &str, files: &[(&str, &str)]) -> Option<u64> {
        let folder = tempfile::tempdir().unwrap();
        let point = folder.path().join("c groups");
        for (path, text) in files {
            fs::create_dir_all(point.join(path).parent().unwrap()).unwrap();
            fs::write(point.join(path), format!("{text}\n")).unwrap();
        }
        let mounts = mount.replace("POINT", &point.to_str().unwrap().replace(' ', "\\040"));
        let groups = ProcessCGroups::from_read(groups.as_bytes()).ok()?.0;
        Cgroups::new(&groups, parse_mount(&mounts).as_slice(), &[]).memory_limit()
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_counts() {
        let files = [
            ("pods/memory.max", "900"),
            ("pods/a:1/memory.max", "max"),
            ("pods/b/memory.max", "700"),
            ("pods/b/memory.high", "600"),
            ("other/memory.max", "1"),
        ];
        assert_eq!(limit("0::/pods/a:1\n", V2, &files), Some(900));
        assert_eq!(limit("0::/pods/b\n", V2, &files), Some(600));
        assert_eq!(limit("0::/\n", V2, &files), None);
    }

    #[test]
    fn a_container_finds_its_group_at_the_mount_point() {
        assert_eq!(limit("0::/\n", V2, &[("memory.max", "500")]), Some(500));
        assert_eq!(limit("0::/../host\n", V2, &[("memory.max", "500")]), None);
        let files = [("memory.limit_in_bytes", "500")];
        assert_eq!(limit("4:memory:/docker/a\n0::/\n", DOCKER, &files), Some(500));
        assert_eq!(limit("4:memory:/docker/ab\n", DOCKER, &files), None);
    }

    #[test]
    fn version_one_has_its_own_words_for_a_hierarchy() {
        let groups = "5:pids:/other\n4:cpu,memory:/a/b\n";
        let none = ("a/b/memory.limit_in_bytes", "9223372036854771712");
        let parent = ("a/memory.limit_in_bytes", "800");
        assert_eq!(limit(groups, V1, &[none, ("other/memory.limit_in_bytes", "1")]), None);
        assert_eq!(limit(groups, V1, &[none, parent]), Some(800));
        assert_eq!(limit(groups, V1, &[none, parent, ("a/memory.use_hierarchy", "0")]), None);
        let hidden = ("a/b/memory.stat", "rss 1\nhierarchical_memory_limit 300");
        assert_eq!(limit(groups, V1, &[none, hidden]), Some(300));
        assert_eq!(limit("nonsense\n", "- -", &[parent]), None);
    }
}
