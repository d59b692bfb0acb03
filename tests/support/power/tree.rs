//! [`Tree`]: the names and contents below a directory, as a disk holds them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, SeekFrom, open, seek};

/// The number of an inode.
pub(super) type Inode = u64;

/// The entries of all directories: each maps a directory and a name to an inode.
pub(super) type Names = BTreeMap<(Inode, OsString), Inode>;

/// The user and the group of an inode.
type Owner = (u32, u32);

/// The contents of a file, without its holes.
#[derive(Default)]
pub(super) struct Contents {
    length: u64,
    /// The offsets and the bytes of the ranges that have data.
    extents: Vec<(u64, Vec<u8>)>,
}

impl Contents {
    pub(super) fn read(path: &Path) -> Contents {
        let file = File::open(path).unwrap();
        let mut extents = Vec::new();
        let mut offset = 0;
        while let Ok(start) = seek(&file, SeekFrom::Data(offset)) {
            // The file may have become shorter since the last call.
            let Ok(end) = seek(&file, SeekFrom::Hole(start)) else { break };
            let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
            let count = file.read_at(&mut bytes, start).unwrap();
            bytes.truncate(count);
            extents.push((start, bytes));
            offset = end;
        }
        Contents { length: file.metadata().unwrap().len(), extents }
    }

    /// Returns whether a file has these bytes, and no others but zeros. Space that is allocated
    /// ahead reads as a hole or as zeros, depending on the page cache.
    pub(super) fn equals(&self, path: &Path) -> bool {
        let other = Contents::read(path);
        self.length == other.length && self.covers(&other) && other.covers(self)
    }

    fn covers(&self, other: &Contents) -> bool {
        other.extents.iter().all(|(start, bytes)| self.range(*start, bytes.len()) == *bytes)
    }

    fn range(&self, start: u64, length: usize) -> Vec<u8> {
        let start = usize::try_from(start).unwrap();
        let mut range = vec![0; length];
        for (offset, bytes) in &self.extents {
            let offset = usize::try_from(*offset).unwrap();
            let from = offset.max(start);
            let to = (offset + bytes.len()).min(start + length);
            if from < to {
                range[from - start..to - start].copy_from_slice(&bytes[from - offset..to - offset]);
            }
        }
        range
    }

    fn write(&self, path: &Path) {
        let file = File::create_new(path).unwrap();
        for (start, bytes) in &self.extents {
            file.write_all_at(bytes, *start).unwrap();
        }
        file.set_len(self.length).unwrap();
    }
}

/// Some entries of a directory, and everything below them.
pub(super) struct Tree {
    root: PathBuf,
    /// The entries of `root` that belong to the tree.
    entries: Vec<OsString>,
    /// Every inode that has been seen. It is held open, so that no new file gets its number.
    inodes: BTreeMap<Inode, File>,
    /// The owner of each inode at its last sync, or else when it was first seen.
    synced_owners: BTreeMap<Inode, Owner>,
}

impl Tree {
    pub(super) fn new(root: PathBuf, entries: Vec<OsString>) -> Tree {
        Tree { root, entries, inodes: BTreeMap::new(), synced_owners: BTreeMap::new() }
    }

    pub(super) fn root(&self) -> Inode {
        fs::metadata(&self.root).unwrap().ino()
    }

    /// Returns a path that names an inode, even after its deletion.
    pub(super) fn handle(&self, inode: Inode) -> PathBuf {
        format!("/proc/self/fd/{}", self.inodes[&inode].as_raw_fd()).into()
    }

    pub(super) fn metadata(&self, inode: Inode) -> Metadata {
        self.inodes[&inode].metadata().unwrap()
    }

    /// Holds a file open, and returns its inode.
    pub(super) fn hold(&mut self, file: File) -> Inode {
        let inode = file.metadata().unwrap().ino();
        self.inodes.entry(inode).or_insert(file);
        let owner = self.owner(inode);
        self.synced_owners.entry(inode).or_insert(owner);
        inode
    }

    /// Records that the owner of an inode is durable.
    pub(super) fn sync_owner(&mut self, inode: Inode) {
        self.synced_owners.insert(inode, self.owner(inode));
    }

    pub(super) fn has_synced_owner(&self, inode: Inode) -> bool {
        self.synced_owners[&inode] == self.owner(inode)
    }

    fn owner(&self, inode: Inode) -> Owner {
        let metadata = self.metadata(inode);
        (metadata.uid(), metadata.gid())
    }

    /// Returns the names that exist now.
    pub(super) fn names(&mut self) -> Names {
        // A rename by another thread can hide a file from one scan, but not from two equal ones.
        let mut earlier = None;
        loop {
            let mut names = Names::new();
            self.scan(&self.root.clone(), self.root(), &mut names);
            if earlier.as_ref() == Some(&names) {
                return names;
            }
            earlier = Some(names);
        }
    }

    fn scan(&mut self, path: &Path, directory: Inode, names: &mut Names) {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            if path == self.root && !self.entries.contains(&entry.file_name()) {
                continue;
            }
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let Ok(file) = open(entry.path(), flags, Mode::empty()) else { continue };
            let inode = self.hold(file.into());
            names.insert((directory, entry.file_name()), inode);
            if self.metadata(inode).is_dir() {
                self.scan(&entry.path(), inode, names);
            }
        }
    }

    /// Returns the path of each name that the root leads to, relative to the root.
    pub(super) fn paths(&self, names: &Names) -> BTreeMap<PathBuf, Inode> {
        let mut paths = BTreeMap::new();
        let mut pending = vec![(PathBuf::new(), self.root())];
        while let Some((path, directory)) = pending.pop() {
            let entries =
                names.range((directory, OsString::new())..(directory + 1, OsString::new()));
            for ((_, name), inode) in entries {
                paths.insert(path.join(name), *inode);
                pending.push((path.join(name), *inode));
            }
        }
        paths
    }

    /// Replaces the files by those with these names. A file without contents is empty.
    pub(super) fn rewrite(&self, names: &Names, contents: &BTreeMap<Inode, Contents>) {
        for entry in &self.entries {
            let path = self.root.join(entry);
            fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).ok();
        }

        for (path, inode) in self.paths(names) {
            let path = self.root.join(path);
            let metadata = self.metadata(inode);
            if metadata.is_symlink() {
                let target = rustix::fs::readlinkat(&self.inodes[&inode], "", Vec::new()).unwrap();
                symlink(target.to_str().unwrap(), &path).unwrap();
                continue;
            }
            if metadata.is_dir() {
                fs::create_dir(&path).unwrap();
            } else {
                contents.get(&inode).unwrap_or(&Contents::default()).write(&path);
            }
            let (user, group) = self.synced_owners[&inode];
            lchown(&path, Some(user), Some(group)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(metadata.mode())).unwrap();
        }
    }
}
