//! Classifies the error messages of RocksDB, which reports every failed system call as `IOError`.
//!
//! Only the message has the system's error, in the words of glibc's `strerror`. Rust prints the
//! errors of the log's segments in the same words. No other file looks into such a message.

use super::Damage;

/// The system's error in a message, as far as kat reacts to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemError {
    /// The file system is read-only or disconnected, or lacks a feature. Its data may be intact.
    Unfit,
    /// The disk is full, or the user's quota on it.
    DiskFull,
    /// The user lacks a permission.
    Denied,
    /// The process has no file descriptor left.
    NoDescriptor,
    /// A file does not exist.
    Missing,
    /// The device has failed to read or to write.
    Device,
}

/// The words of each error, with the errors that say nothing about the data first.
const SYSTEM_ERRORS: [(&str, SystemError); 14] = [
    ("Read-only file system", SystemError::Unfit),
    ("Operation not permitted", SystemError::Unfit),
    ("Operation not supported", SystemError::Unfit),
    ("Function not implemented", SystemError::Unfit),
    ("No locks available", SystemError::Unfit),
    ("Stale file handle", SystemError::Unfit),
    ("Transport endpoint is not connected", SystemError::Unfit),
    ("Cannot allocate memory", SystemError::Unfit),
    ("No space left", SystemError::DiskFull),
    ("Disk quota exceeded", SystemError::DiskFull),
    ("Permission denied", SystemError::Denied),
    ("Too many open files", SystemError::NoDescriptor),
    ("No such file", SystemError::Missing),
    ("Input/output error", SystemError::Device),
];

impl SystemError {
    /// Returns the system's error that a message of an engine names, if any.
    pub fn named_in(message: &str) -> Option<SystemError> {
        SYSTEM_ERRORS.iter().find(|(words, _)| message.contains(words)).map(|(_, error)| *error)
    }
}

/// Returns whether one of RocksDB's files is unreadable on a file system that works.
pub(super) fn is_failed_read(message: &str) -> bool {
    message.contains("While pread") && !is_file_system_unfit(message)
}

/// Returns whether RocksDB has found its lock held, by this process or another.
pub(super) fn is_failed_lock(message: &str) -> bool {
    (message.contains("While lock file") && !is_file_system_unfit(message))
        || message.contains("lock hold by current process")
}

/// Returns whether the file system is to blame. RocksDB names the call whatever its error was.
fn is_file_system_unfit(message: &str) -> bool {
    SystemError::named_in(message) == Some(SystemError::Unfit)
}

/// Returns whether a message is that of a [`Damage::Locked`]. `UnusableMember` carries only the
/// message.
pub(super) fn is_locked_damage(message: &str) -> bool {
    message.ends_with(&Damage::Locked(String::new()).to_string())
}

/// Returns whether an error means that the database has lost data. That includes a missing or
/// unreadable file, which RocksDB reports as an I/O error.
pub(super) fn is_data_loss(damage: &Damage) -> bool {
    match damage {
        Damage::Corrupt(_) => true,
        Damage::Io(message) => matches!(
            SystemError::named_in(message),
            Some(SystemError::Missing | SystemError::Device)
        ),
        Damage::Locked(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_file_system_without_locks_has_no_lock_holder() {
        let message = |number| format!("While lock file: LOCK: {}", io::Error::from(number));
        assert!(is_failed_lock(&message(Errno::AGAIN)));
        assert!(!is_failed_lock(&message(Errno::NOLCK)));
    }

    #[test]
    fn the_words_are_those_of_this_system() {
        for (number, expected) in [
            (Errno::ROFS, Some(SystemError::Unfit)),
            (Errno::PERM, Some(SystemError::Unfit)),
            (Errno::OPNOTSUPP, Some(SystemError::Unfit)),
            (Errno::NOSYS, Some(SystemError::Unfit)),
            (Errno::NOLCK, Some(SystemError::Unfit)),
            (Errno::STALE, Some(SystemError::Unfit)),
            (Errno::NOTCONN, Some(SystemError::Unfit)),
            (Errno::NOMEM, Some(SystemError::Unfit)),
            (Errno::NOSPC, Some(SystemError::DiskFull)),
            (Errno::DQUOT, Some(SystemError::DiskFull)),
            (Errno::ACCESS, Some(SystemError::Denied)),
            (Errno::MFILE, Some(SystemError::NoDescriptor)),
            (Errno::NFILE, Some(SystemError::NoDescriptor)),
            (Errno::NOENT, Some(SystemError::Missing)),
            (Errno::IO, Some(SystemError::Device)),
            (Errno::ISDIR, None),
        ] {
            let message = format!("IO error: While open: 1.sst: {}", io::Error::from(number));
            assert_eq!(SystemError::named_in(&message), expected, "{message}");

            let is_loss = matches!(number, Errno::NOENT | Errno::IO);
            assert_eq!(is_data_loss(&Damage::Io(message)), is_loss, "{number}");
        }
    }
}
