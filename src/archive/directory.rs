//! [`DirectoryStorage`]: an archive in a file system, which several members may share.

use std::fs::{self, DirEntry, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tempfile::TempPath;

use crate::error::{Error, Result};
use crate::names::{Entry, Name, ObjectKind, parse_timeline_name};
use crate::room::SpaceLimitedFile;
use crate::storage::{SkipAhead, Storage, Upload};
use kat_core::engine::pinned::{self, DirectoryBookmark, Pin, PinnedPath};
use kat_core::engine::synced::{self, sync_directory};
use kat_proto::paths::unless_missing;

/// The name prefix of a file that is still being written.
const PARTIAL_FILE_PREFIX: &str = ".partial-";
/// The time without a change after which a partial file counts as left by a crash.
const PARTIAL_FILE_AGE_MAX: Duration = Duration::from_secs(600);
/// The bytes written between two fsyncs of an archive file, so that the raft log's fsyncs do not
/// wait for a whole snapshot.
const BYTES_BETWEEN_FSYNCS: u64 = 8 << 20;

pub(crate) struct DirectoryStorage {
    path: PathBuf,
    /// The disk space, in bytes, that new objects must leave free.
    reserve: Arc<AtomicU64>,
    bookmark: DirectoryBookmark,
    /// The newest object that was seen or written, by which a remounted archive is recognised.
    newest: Mutex<Option<PathBuf>>,
}

struct PartialFile<'a> {
    file: SpaceLimitedFile,
    temporary: TempPath,
    /// The pinned path of the timeline's directory. Dropped after `temporary`, whose path leads
    /// through it.
    _timeline: PinnedPath,
    archive: &'a DirectoryStorage,
    path: PathBuf,
    /// Whether another member's object with the same name is equivalent, so a collision is no
    /// error.
    is_shared: bool,
    bytes: u64,
}

/// Lists a directory, which need not exist.
fn read_dir_if_exists(
    path: &Path,
) -> io::Result<impl Iterator<Item = io::Result<DirEntry>> + use<>> {
    match fs::read_dir(path) {
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(None.into_iter().flatten()),
        entries => Ok(Some(entries?).into_iter().flatten()),
    }
}

fn object_read_error(name: &Name, why: &io::Error) -> Error {
    match why.kind() {
        ErrorKind::NotFound => Error::damaged_object(name, "it is gone"),
        _ => Error::io(format_args!("read {name}"), why),
    }
}

impl DirectoryStorage {
    pub(crate) fn new(path: PathBuf, reserve: Arc<AtomicU64>) -> DirectoryStorage {
        DirectoryStorage {
            path,
            reserve,
            bookmark: DirectoryBookmark::default(),
            newest: Mutex::default(),
        }
    }

    /// Holds the archive's directory open, so that writes cannot reach another one. Fails if its
    /// path now names a different directory.
    fn pin_directory(&self) -> io::Result<Option<Pin>> {
        let newest = self.newest.lock().clone();
        self.bookmark.check(&self.path, || newest.is_some_and(|object| object.exists()))
    }

    /// Visits the files of all timelines. There may be a million, so they are not collected.
    fn visit_files(&self, mut visit: impl FnMut(&str, DirEntry) -> Result<()>) -> Result<()> {
        let failed = |why| self.io_error("list", &why);
        let _pin = self.pin_directory().map_err(failed)?;
        for timeline in read_dir_if_exists(&self.path).map_err(failed)? {
            let timeline = timeline.map_err(failed)?;
            let name = timeline.file_name().to_string_lossy().into_owned();
            if parse_timeline_name(&name).is_some() {
                for file in read_dir_if_exists(&timeline.path()).map_err(failed)? {
                    let file = file.map_err(failed)?;
                    visit(&format!("{name}/{}", file.file_name().display()), file)?;
                }
            }
        }
        Ok(())
    }

    /// Creates the temporary file that becomes the object `name` when it is finished.
    fn create_partial_file(&self, name: &Name) -> io::Result<PartialFile<'_>> {
        let directory = self.path.join(&*name.timeline);
        // A killed writer may have left the directory empty, with a name that is not synced.
        if !fs::read_dir(&directory).is_ok_and(|mut entries| entries.next().is_some()) {
            // The pin fails if the archive's path now names a different directory.
            let _pin = self.pin_directory()?;
            synced::create_dir_all(&directory)?;
        }

        let _pin = self.pin_directory()?;
        let timeline = pinned::inside(&directory)?;
        let created = tempfile::Builder::new().prefix(PARTIAL_FILE_PREFIX).tempfile_in(&*timeline);
        let (file, temporary) = created.map_err(|why| timeline.explain(why))?.into_parts();
        let file = SpaceLimitedFile::new(file, self.reserve.load(Ordering::Relaxed));

        let path = self.path.join(name.to_string());
        // Except for a base and its state, another member's object of this name is equivalent.
        let is_shared = name.kind > ObjectKind::State || name.is_damage;
        Ok(PartialFile {
            file,
            temporary,
            _timeline: timeline,
            archive: self,
            path,
            is_shared,
            bytes: 0,
        })
    }

    fn io_error(&self, action: &str, why: &io::Error) -> Error {
        let mut error =
            Error::io(format_args!("{action} the archive {}", self.path.display()), why);
        if why
            .get_ref()
            .is_some_and(<dyn std::error::Error + Send + Sync>::is::<pinned::DirectoryChanged>)
        {
            error.fix = "check its mount; to use the directory that is there now, restart".into();
        }
        error
    }
}

impl Storage for DirectoryStorage {
    fn list(&self, _: &mut SkipAhead<'_>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.visit_files(|name, file| {
            let Some(name) = Name::parse(name) else { return Ok(()) };
            match fs::metadata(file.path()) {
                Ok(metadata) => {
                    Entry { name, bytes: metadata.len() }.append_to_listing(&mut entries);
                }
                // The file has just been deleted. Any other error fails the listing: with an object
                // omitted, an older state would look newest.
                Err(why) if why.kind() == ErrorKind::NotFound && !file.path().is_symlink() => {}
                Err(why) => return Err(object_read_error(&name, &why)),
            }
            Ok(())
        })?;

        // `pin_directory` recognises a remounted archive by this object.
        let newest = entries.iter().max_by_key(|entry| (&entry.name.timeline, entry.name.index));
        *self.newest.lock() = newest.map(|entry| self.path.join(entry.name.to_string()));
        Ok(entries)
    }

    fn has_objects(&self) -> Result<bool> {
        let mut has_any = false;
        self.visit_files(|name, _| {
            has_any = has_any || Name::parse(name).is_some();
            Ok(())
        })?;
        Ok(has_any)
    }

    fn open(&self, Entry { name, .. }: &Entry) -> Result<Box<dyn Read + '_>> {
        let file = File::open(self.path.join(name.to_string()));
        Ok(Box::new(file.map_err(|why| object_read_error(name, &why))?))
    }

    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>> {
        let read = |entry: &&Entry| {
            let mut bytes = Vec::new();
            let read = self.open(entry)?.take(entry.bytes).read_to_end(&mut bytes);
            read.map(|_| bytes.into()).map_err(|why| object_read_error(&entry.name, &why))
        };
        entries.iter().map(read).collect()
    }

    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>> {
        Ok(Box::new(self.create_partial_file(name).map_err(|why| self.io_error("write to", &why))?))
    }

    /// Deletes objects, and also the partial files that crashes have left.
    fn delete(&self, names: &[Name]) -> Result<()> {
        let _pin = self.pin_directory().map_err(|why| self.io_error("delete from", &why))?;

        let mut partial = Vec::new();
        let note = |name: &str, file| {
            if name.contains(PARTIAL_FILE_PREFIX) {
                partial.push(file);
            }
            Ok(())
        };
        self.visit_files(note).ok();

        // Use the file system's clock, which may differ from this member's clock.
        let now = || {
            let file = tempfile::tempfile_in(&*pinned::inside(&self.path).ok()?).ok()?;
            file.metadata().ok()?.modified().ok()
        };
        let modified = |file: &DirEntry| file.metadata().ok()?.modified().ok();
        let partial = partial.iter().filter(|file| {
            let age =
                now().zip(modified(file)).and_then(|(now, then)| now.duration_since(then).ok());
            age.is_some_and(|age| age > PARTIAL_FILE_AGE_MAX)
        });

        let paths = names.iter().map(|name| self.path.join(name.to_string()));
        for path in paths.chain(partial.map(DirEntry::path)) {
            unless_missing(pinned::remove_file(path))
                .map_err(|why| self.io_error("delete from", &why))?;
        }
        Ok(())
    }
}

impl Write for PartialFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let before = self.bytes;
        let written = self.file.write(bytes)?;
        self.bytes += written as u64;
        if self.bytes / BYTES_BETWEEN_FSYNCS > before / BYTES_BETWEEN_FSYNCS {
            // This sync only spreads the writes, so no test misses it. `finish` makes them durable.
            synced::sync_data(&self.file.file)?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for PartialFile<'_> {
    fn finish(self: Box<Self>) -> Result<u64> {
        let PartialFile { file, temporary, _timeline, archive, path, is_shared, mut bytes } = *self;

        // The content is synced before the file gets its name, so that a crash leaves no listed
        // object that is incomplete. Syncing the directory then makes the name durable.
        let publish = || {
            synced::sync_all(&file.file)?;
            match temporary.persist_noclobber(&*pinned::resolve(&path)?) {
                Err(why) if is_shared && why.error.kind() == ErrorKind::AlreadyExists => {
                    bytes = fs::metadata(&path)?.len();
                }
                persisted => persisted?,
            }
            path.parent().map_or(Ok(()), sync_directory)
        };

        publish().map_err(|why| Error::io(format_args!("write {}", path.display()), &why))?;
        *archive.newest.lock() = Some(path);
        Ok(bytes)
    }
}
