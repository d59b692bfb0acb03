//! Changes files only in the directories that this process has opened.
//!
//! A volume that is mounted over a running member's directory has files with the same names. So the
//! member holds a [`Pin`] for each of its directories, and changes files through this module. Below
//! a pinned path, the functions work in the pinned directory, and fail once the path names another
//! directory. Elsewhere they equal those of `std::fs`, which `tests/tidy.rs` bans in code where a
//! member writes.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::ops::Deref;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags, statvfs, statx};

use super::directory::Directory;
pub use super::directory::DirectoryChanged;

static PINNED_DIRECTORIES: Mutex<Vec<Weak<Directory>>> = Mutex::new(Vec::new());

/// Binds a path to the directory that it named when opened, until the last clone is dropped.
pub type Pin = Arc<Directory>;

/// A path that goes through the descriptor of a pinned (held open) directory, so that a rename or a
/// mount cannot redirect it. It is valid for as long as this value lives.
pub struct PinnedPath {
    path: PathBuf,
    pin: Option<Pin>,
}

impl PinnedPath {
    /// Replaces the `/proc/self/fd/N` path in an error with the configured path. Errors of
    /// `tempfile` include the path.
    pub fn explain(&self, why: io::Error) -> io::Error {
        match &self.pin {
            Some(pin) if why.get_ref().is_some() => {
                io::Error::new(why.kind(), pin.with_configured_path(&why.to_string()))
            }
            _ => why,
        }
    }
}

impl Deref for PinnedPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// Remembers the identity of a backup or archive directory between uses. Unlike a [`Pin`], it holds
/// no descriptor, so the operator can unmount the disk.
#[derive(Clone, Debug, Default)]
pub struct DirectoryBookmark(Arc<Mutex<Option<DirectoryIdentity>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DirectoryIdentity {
    /// The device, mount ID and file system ID of the directory, or of its nearest existing
    /// ancestor. A later mount can reuse the first two.
    mount: [u64; 3],
    inode: Option<u64>,
}

impl DirectoryBookmark {
    /// Checks that a path names the same directory as at the last call, and pins the directory if
    /// it exists. A different directory passes if `is_own` finds this member's files there, or if
    /// it is new, empty and on the same mount.
    pub fn check(&self, path: &Path, is_own: impl FnOnce() -> bool) -> io::Result<Option<Pin>> {
        check(path)?;
        let pin = if path.is_dir() { Some(pin(path)?) } else { None };

        let mut last = self.0.lock();
        let now = DirectoryIdentity::of_path(path)?;
        let is_empty = || !fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
        let follows = |last: DirectoryIdentity| {
            last == now || (last.mount == now.mount && (last.inode.is_none() || is_empty()))
        };
        if !last.is_none_or(follows) && !is_own() {
            return Err(DirectoryChanged(path.to_owned()).into());
        }
        *last = Some(now);
        Ok(pin)
    }
}

impl DirectoryIdentity {
    fn of_path(path: &Path) -> io::Result<DirectoryIdentity> {
        let existing =
            path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("."));
        let found = fs::metadata(existing)?;
        // Bind mounts share a device. Linux reports the mount ID from 5.8 on.
        let mount_id = statx(CWD, existing, AtFlags::empty(), StatxFlags::MNT_ID)
            .map_or(0, |stat| stat.stx_mnt_id);
        let file_system_id = statvfs(existing).map_or(0, |stat| stat.f_fsid);
        let mount = [found.dev(), mount_id, file_system_id];
        Ok(DirectoryIdentity { mount, inode: (existing == path).then(|| found.ino()) })
    }
}

/// Pins an existing directory: holds it open, so that this module's writes below `path` reach only
/// that directory. Returns the current pin if there is one.
pub fn pin(path: &Path) -> io::Result<Pin> {
    let via = inside(path)?;
    if let Some(pin) = find_enclosing_pin(path).filter(|pin| pin.path == path) {
        return Ok(pin);
    }
    let pin = Arc::new(Directory::open(path, &via)?);
    let mut pins = PINNED_DIRECTORIES.lock();
    pins.retain(|pin| pin.strong_count() > 0);
    pins.push(Arc::downgrade(&pin));
    Ok(pin)
}

/// Checks that the pinned directory above a path, if there is one, has not been replaced.
pub fn check(path: &Path) -> Result<(), DirectoryChanged> {
    find_enclosing_pin(path).map_or(Ok(()), |pin| pin.check())
}

/// Returns the path to use for creating, renaming or removing `path`. Below a pinned directory, the
/// result goes through that directory's descriptor.
pub fn resolve(path: &Path) -> io::Result<PinnedPath> {
    check(path)?;
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return inside(path) };
    let mut resolved = inside(parent)?;
    resolved.path.push(name);
    Ok(resolved)
}

/// Returns the path to use for working inside `directory`. At or below a pinned directory, the
/// result goes through the pinned directory's descriptor.
pub fn inside(directory: &Path) -> io::Result<PinnedPath> {
    let Some(pin) = find_enclosing_pin(directory) else {
        return Ok(PinnedPath { path: directory.to_owned(), pin: None });
    };
    pin.check()?;
    let rest = directory.strip_prefix(&pin.path).expect("the pin is an ancestor");
    Ok(PinnedPath { path: pin.stable.join(rest), pin: Some(pin) })
}

/// Creates a directory and its missing ancestors, with mode 0700.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    if let Some(deleted) =
        find_enclosing_pin(path).filter(|pin| pin.check().is_ok() && !pin.path.exists())
    {
        deleted.path.parent().map_or(Ok(()), create_dir_all)?;
        deleted.recreate_if_deleted(&resolve(&deleted.path)?)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&*inside(path)?)
}

/// Opens a file for writing. `options` sets further flags, such as `create`. Fails for a symbolic
/// link, with which the directory's owner could make root write elsewhere.
pub fn open(path: &Path, options: impl Fn(&mut OpenOptions) -> &OpenOptions) -> io::Result<File> {
    let no_follow = OFlags::NOFOLLOW.bits().cast_signed();
    options(File::options().write(true).custom_flags(no_follow)).open(&*resolve(path)?)
}

/// Creates or overwrites a file, without a sync.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    open(path, |it| it.create(true).truncate(true))?.write_all(bytes.as_ref())
}

/// Renames a file or a directory, without a sync.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    fs::rename(&*resolve(from.as_ref())?, &*resolve(to.as_ref())?)
}

/// Removes a file like `std::fs::remove_file`, but fails if its pinned directory was replaced.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    fs::remove_file(&*resolve(path.as_ref())?)
}

/// Removes an empty directory, but fails if a pinned directory at or above it was replaced.
pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    fs::remove_dir(&*resolve(path.as_ref())?)
}

/// Removes a directory with its contents, but fails if a pinned directory at or above it was
/// replaced.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    fs::remove_dir_all(&*resolve(path.as_ref())?)
}

/// Returns the innermost pin at or above a path.
fn find_enclosing_pin(path: &Path) -> Option<Pin> {
    let pins: Vec<_> = PINNED_DIRECTORIES.lock().iter().filter_map(Weak::upgrade).collect();
    let above = pins.into_iter().filter(|pin| path.starts_with(&pin.path));
    above.max_by_key(|pin| pin.path.components().count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_path_that_the_operator_knows() {
        let folder = tempfile::tempdir().unwrap();
        let _pin = pin(folder.path()).unwrap();
        let missing = inside(&folder.path().join("missing")).unwrap();
        let why = missing.explain(tempfile::NamedTempFile::new_in(&*missing).unwrap_err());
        assert!(why.to_string().contains(folder.path().to_str().unwrap()), "{why}");
        assert_eq!(why.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_change_between_the_check_and_the_write_does_not_redirect_it() {
        let folder = tempfile::tempdir().unwrap();
        let [own, moved] = ["own", "moved"].map(|name| folder.path().join(name));
        fs::create_dir(&own).unwrap();
        let pin = pin(&own).unwrap();
        let file = own.join("file");
        let resolved = resolve(&file).unwrap();
        fs::rename(&own, &moved).unwrap();
        assert!(create_dir_all(&own.join("below")).is_err() && !own.exists());
        fs::create_dir(&own).and_then(|()| fs::write(&file, "theirs")).unwrap();
        fs::write(&*resolved, "ours").unwrap();
        assert!(write(&file, "ours").is_err() && remove_file(&file).is_err());
        assert!(remove_dir_all(&own).is_err() && rename(&own, moved.join("it")).is_err());
        assert_eq!(fs::read(&file).unwrap(), b"theirs");
        assert_eq!(fs::read(moved.join("file")).unwrap(), b"ours");
        drop((pin, resolved));
        remove_file(&file).unwrap();
    }

    #[test]
    fn a_deleted_directory_is_created_again_unless_another_program_was_first() {
        let folder = tempfile::tempdir().unwrap();
        let outer = folder.path().join("a");
        let inner = folder.path().join("a/b");
        fs::create_dir_all(&inner).unwrap();
        let _pins = [&outer, &inner].map(|path| pin(path).unwrap());
        fs::remove_dir_all(&outer).unwrap();
        create_dir_all(&inner).and_then(|()| write(&inner.join("file"), "")).unwrap();
        assert!(inner.join("file").exists());
        fs::remove_dir_all(&outer).and_then(|()| fs::create_dir(&outer)).unwrap();
        assert!(create_dir_all(&inner).is_err() && !inner.exists());
    }

    #[test]
    fn a_bookmark_follows_only_to_an_empty_directory_or_to_its_own_files() {
        let folder = tempfile::tempdir().unwrap();
        let bookmark = DirectoryBookmark::default();
        let path = folder.path().join("own");
        let passes = |is_own| bookmark.check(&path, || is_own).is_ok();
        let exchange = |name: &str, content: &str| {
            fs::rename(&path, folder.path().join(name)).ok();
            fs::create_dir_all(path.join(content)).unwrap();
        };
        assert!(passes(false));
        exchange("none", "of a peer");
        assert!(passes(false));
        exchange("first", "");
        assert!(passes(false));
        exchange("second", "files");
        assert!(!passes(false) && passes(true) && passes(false));
    }
}
