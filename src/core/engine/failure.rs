//! [`Panic`]: the failure that stops a member, with a type for its cause.
//!
//! An engine turns the first error of its disk into a panic, and remembers it.

use std::any::Any;
use std::cell::Cell;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::messages::{SystemError, is_failed_read};
use super::pinned;

thread_local! {
    /// Whether this thread is inside [`tolerate`].
    static IS_INSIDE_TOLERATE: Cell<bool> = const { Cell::new(false) };
}

/// The latest panics with a cause, newest first, so that `Panic::of` can look up a cause by its
/// message. The panic payload stays a `String`, which tokio and the hook of an embedding program
/// can print.
static RECENT_PANICS: Mutex<Vec<Panic>> = Mutex::new(Vec::new());
/// The capacity of `RECENT_PANICS`. A further panic replaces the oldest.
const RECENT_PANICS_MAX: usize = 64;

/// The reason for which a member has crashed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panic {
    /// The kind of failure.
    pub cause: Cause,
    /// The message for the operator.
    pub text: String,
}

/// The kinds of [`Panic`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A path no longer names the directory that the member opened.
    DirectoryChanged,
    /// The disk is full.
    DiskFull,
    /// The process has no file descriptor left.
    NoDescriptor,
    /// A file of the engine at this path is corrupt.
    Damaged(PathBuf),
    /// A file of the engine at this path is missing, or cannot be read.
    Unreadable(PathBuf),
    /// Any other error of the disk, such as a failed write. No data is lost.
    Disk,
    /// A file of the store was deleted, and a rescue copy of the store was saved for the next
    /// startup.
    FileLost,
    /// A record of the raft log is damaged. The store may already have applied its entries.
    RecordLost,
    /// This follower's raft log lacks entries that it has acknowledged.
    EntriesLost,
    /// This leader's raft log lacks entries that a follower has committed.
    LeaderLostEntries,
    /// A failed assertion, or a member that is stuck.
    Other,
}

impl Cause {
    /// Returns a `Panic` with this cause and a message.
    pub fn with(self, text: impl Display) -> Panic {
        Panic { cause: self, text: text.to_string() }
    }
}

impl Panic {
    /// Recovers the cause and message from the payload of any panic, in the panic hook or after the
    /// panic was caught.
    pub fn of(payload: &(dyn Any + Send)) -> Panic {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
        let typed = RECENT_PANICS.lock().iter().find(|raised| Some(&*raised.text) == text).cloned();
        typed.unwrap_or_else(|| Cause::Other.with(text.unwrap_or("no reason")))
    }

    /// Records the cause, and panics with the text.
    pub(crate) fn raise(self) -> ! {
        RECENT_PANICS.lock().insert(0, self.clone());
        RECENT_PANICS.lock().truncate(RECENT_PANICS_MAX);
        panic!("{}", self.text)
    }
}

/// The payload that carries a failure to [`tolerate`].
struct ToleratedPanic(Panic);

/// Runs read-only work, and returns an engine failure as an error instead of stopping the member.
///
/// # Errors
/// Returns the failure if an engine fails during `read`.
pub fn tolerate<T>(read: impl FnOnce() -> T) -> Result<T, Panic> {
    let before = IS_INSIDE_TOLERATE.replace(true);
    let done = catch_unwind(AssertUnwindSafe(read));
    IS_INSIDE_TOLERATE.set(before);
    done.map_err(|payload| match payload.downcast::<ToleratedPanic>() {
        Ok(failure) => failure.0,
        Err(other) => resume_unwind(other),
    })
}

/// The first disk failure of a storage engine, recorded when it panics.
#[derive(Default)]
pub(super) struct FirstFailure(OnceLock<Panic>);

impl FirstFailure {
    /// Derives the cause from the disk error `why`, records it and panics. The contents of a failed
    /// disk are unknown, so the member must stop; the next start replays the raft log. `is_damage`
    /// means that the error reports corrupt data.
    pub(super) fn classify_and_panic(&self, path: &Path, why: &dyn Display, is_damage: bool) -> ! {
        // If the directory was replaced, the error says nothing about this engine's own files.
        if let Err(changed) = pinned::check(path) {
            self.record_and_panic(Cause::DirectoryChanged.with(changed));
        }

        let why = why.to_string();
        let error = SystemError::named_in(&why);
        // In the first two cases the disk is healthy, and a later restart can succeed.
        let (cause, what) = match error {
            Some(SystemError::NoDescriptor) => (Cause::NoDescriptor, "no file descriptor left for"),
            Some(SystemError::DiskFull) => (Cause::DiskFull, "disk full:"),
            _ if is_damage => (Cause::Damaged(path.to_owned()), "damaged data in"),
            _ if is_failed_read(&why) || error == Some(SystemError::Missing) => {
                (Cause::Unreadable(path.to_owned()), "disk failure in")
            }
            _ => (Cause::Disk, "disk failure in"),
        };
        self.record_and_panic(cause.with(format!("{what} {}: {why}", path.display())))
    }

    /// Records a failure whose cause is already known, and panics. Inside `tolerate`, only unwinds.
    pub(super) fn record_and_panic(&self, panic: Panic) -> ! {
        if IS_INSIDE_TOLERATE.get() {
            // This does not run the panic hook, which ends the process.
            resume_unwind(Box::new(ToleratedPanic(panic)));
        }
        self.0.get_or_init(|| panic.clone());
        panic.raise()
    }

    pub(super) fn get(&self) -> Option<Panic> {
        self.0.get().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_follows_from_the_error_and_never_from_the_path() {
        let path = Path::new("/spread/No space left");
        for (why, is_damage, cause) in [
            ("No space left on device", true, Cause::DiskFull),
            ("Too many open files", false, Cause::NoDescriptor),
            ("checksum mismatch", true, Cause::Damaged(path.to_owned())),
            ("IO error: While pread offset 0", false, Cause::Unreadable(path.to_owned())),
            (
                "While pread offset 0: 1.sst: Transport endpoint is not connected",
                false,
                Cause::Disk,
            ),
            ("While fsync: /spread/1.sst: Read-only file system", false, Cause::Disk),
        ] {
            let raised =
                catch_unwind(|| FirstFailure::default().classify_and_panic(path, &why, is_damage));
            assert_eq!(Panic::of(&*raised.unwrap_err()).cause, cause);
        }
    }
}
