//! [`SyncedState`]: what a disk has promised to keep, by the syncs that it has seen.
//!
//! The sync of a file covers its contents, and not its name. The sync of a directory covers the
//! names in it, and not its own. A rename is atomic, so a sync of either directory covers both.
//! An owner is covered only by the sync of its own file or directory.
//! POSIX promises no more. ext4 does, and so hides a missing sync of a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::order::{Order, Verb, matches};
use super::tree::{Contents, Inode, Names, Tree};

/// The beginnings of the names of files that a start writes again, and that need no sync.
const DISPOSABLE_FILES: [&str; 4] = ["LOG", "LOCK", "lock", "backups.json"];

/// The directory of an unfinished checkpoint. RocksDB syncs it after its rename, and before kat
/// gives it the name that counts.
const UNFINISHED_CHECKPOINT: &str = "new.tmp";

/// The part of a [`Tree`] that survives every power cut.
pub(super) struct SyncedState {
    tree: Tree,
    names: Names,
    contents: BTreeMap<Inode, Contents>,
    /// The files that were not synced when they, or a directory above them, were renamed.
    pub(super) renamed_unsynced: BTreeSet<PathBuf>,
    /// The files that were durable until they moved into a directory without a durable name.
    pub(super) lost_by_move: BTreeSet<PathBuf>,
    pub(super) orders: Vec<Order>,
}

impl SyncedState {
    /// Takes everything that the tree has now as synced.
    pub(super) fn new(mut tree: Tree) -> SyncedState {
        let names = tree.names();
        let files = names.values().filter(|inode| tree.metadata(**inode).is_file());
        let contents = files.map(|inode| (*inode, Contents::read(&tree.handle(*inode)))).collect();
        SyncedState {
            tree,
            names,
            contents,
            renamed_unsynced: BTreeSet::new(),
            lost_by_move: BTreeSet::new(),
            orders: Vec::new(),
        }
    }

    /// Records the sync of a file or a directory.
    pub(super) fn on_sync(&mut self, path: &Path) {
        self.observe_orders(None, false);

        // The program may have been killed meanwhile.
        let Ok(file) = File::open(path) else { return };
        let inode = self.tree.hold(file);
        self.tree.sync_owner(inode);
        if self.tree.metadata(inode).is_dir() {
            let now = self.tree.names();
            let before = self.durable_inodes();
            self.keep_names(inode, &now);
            self.find_lost_by_move(&before, &now);
        } else {
            self.contents.insert(inode, Contents::read(&self.tree.handle(inode)));
        }
    }

    fn durable_inodes(&self) -> BTreeSet<Inode> {
        self.tree.paths(&self.names).into_values().collect()
    }

    fn find_lost_by_move(&mut self, durable_before: &BTreeSet<Inode>, now: &Names) {
        let durable = self.durable_inodes();
        for (path, inode) in self.tree.paths(now) {
            // A checkpoint links to tables, and the store may then delete its own names for them.
            let is_table = path.extension().is_some_and(|it| it == "sst");
            let is_lost = durable_before.contains(&inode) && !durable.contains(&inode);
            if is_lost && !is_table && !is_disposable(&path) {
                self.lost_by_move.insert(path);
            }
        }
    }

    /// Shows the unsynced changes to the orders, including the removal that is about to be made.
    /// A change is seen at the latest when the sync that covers it begins.
    pub(super) fn observe_orders(&mut self, removing: Option<&Path>, is_end: bool) {
        if self.orders.is_empty() {
            return;
        }
        let now = self.tree.names();
        let mut now = self.tree.paths(&now);
        if let Some(removed) = removing.and_then(|path| path.metadata().ok()) {
            now.retain(|_, inode| *inode != removed.ino());
        }
        let durable = self.tree.paths(&self.names);

        let mut orders = std::mem::take(&mut self.orders);
        let find_unsynced = |verb, pattern: &str| {
            let is_unsynced = |path: &&PathBuf| match verb {
                Verb::Create | Verb::Remove => durable.get(*path) != now.get(*path),
                Verb::Write => {
                    durable.get(*path) != now.get(*path) || !self.has_contents(now[*path])
                }
            };
            let paths = if verb == Verb::Remove { durable.keys() } else { now.keys() };
            paths.filter(|path| matches(pattern, path)).find(is_unsynced).cloned()
        };
        for order in &mut orders {
            order.observe(is_end, find_unsynced);
        }
        self.orders = orders;
    }

    /// Makes the names of a directory durable, with both ends of each rename that involves it.
    fn keep_names(&mut self, directory: Inode, now: &Names) {
        let is_here = |name: &(Inode, _)| name.0 == directory;
        let removed = difference(&self.names, now);
        let added = difference(now, &self.names);

        let changed_here = removed.iter().chain(&added).filter(|(name, _)| is_here(name));
        let mut moved: BTreeSet<_> = changed_here.map(|(_, inode)| *inode).collect();
        moved.retain(|inode| removed.values().any(|it| it == inode));

        for (name, inode) in removed {
            if is_here(&name) || moved.contains(&inode) {
                self.names.remove(&name);
            }
        }
        for (name, inode) in added {
            if is_here(&name) || moved.contains(&inode) {
                self.names.insert(name, inode);
            }
        }
    }

    /// Checks a file or a directory that is about to be renamed.
    pub(super) fn on_rename(&mut self, path: &Path) {
        self.observe_orders(None, false);

        let Ok(metadata) = path.metadata() else { return };
        let now = self.tree.names();
        let paths = self.tree.paths(&now);
        let Some((renamed, _)) = paths.iter().find(|(_, inode)| **inode == metadata.ino()) else {
            return;
        };

        for (path, inode) in paths.iter().filter(|(path, _)| path.starts_with(renamed)) {
            let has_name = path == renamed || self.has_name(path, &paths);
            let is_synced = has_name && self.has_contents(*inode);
            if !is_synced && !is_disposable(path) {
                self.renamed_unsynced.insert(path.clone());
            }
        }
    }

    /// Returns the files and directories that a power cut could lose or change.
    pub(super) fn unsynced(&mut self) -> BTreeSet<PathBuf> {
        let now = self.tree.names();
        let now = self.tree.paths(&now);
        let durable = self.tree.paths(&self.names);

        let is_synced =
            |path: &PathBuf| durable.get(path) == now.get(path) && self.has_contents(durable[path]);
        now.keys().filter(|path| !is_disposable(path) && !is_synced(path)).cloned().collect()
    }

    /// Returns whether the last name of a path is durable in its directory.
    fn has_name(&self, path: &Path, paths: &BTreeMap<PathBuf, Inode>) -> bool {
        let name = (paths[path.parent().unwrap()], path.file_name().unwrap().to_owned());
        self.names.get(&name) == Some(&paths[path])
    }

    /// Returns whether the owner of an inode is durable, and the bytes if it is a file.
    fn has_contents(&self, inode: Inode) -> bool {
        if !self.tree.has_synced_owner(inode) {
            return false;
        }
        if !self.tree.metadata(inode).is_file() {
            return true;
        }
        self.contents.get(&inode).unwrap_or(&Contents::default()).equals(&self.tree.handle(inode))
    }

    /// Replaces the files by those that a power cut leaves. `was_written` is asked for each
    /// directory with unsynced names, whether the kernel has happened to write them.
    pub(super) fn cut_power(mut self, mut was_written: impl FnMut() -> bool) {
        let now = self.tree.names();
        let changed = [difference(&self.names, &now), difference(&now, &self.names)];
        let changed: BTreeSet<_> = changed.iter().flatten().map(|(name, _)| name.0).collect();

        // The order of the paths is the same in each run, unlike that of the inodes.
        let directories = self.tree.paths(&now).into_values();
        for directory in [self.tree.root()].into_iter().chain(directories) {
            if changed.contains(&directory) && was_written() {
                self.keep_names(directory, &now);
            }
        }
        self.tree.rewrite(&self.names, &self.contents);
    }
}

/// Returns the entries of `one` that `other` lacks, or has with another inode.
fn difference(one: &Names, other: &Names) -> Names {
    let mut names = one.clone();
    names.retain(|name, inode| other.get(name) != Some(inode));
    names
}

fn is_disposable(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy();
    DISPOSABLE_FILES.iter().any(|it| name.starts_with(it))
        || path.iter().any(|part| part == UNFINISHED_CHECKPOINT)
}
