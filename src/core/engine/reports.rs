//! Turns engine errors into reports for the operator: a file system problem, or a damaged store.
//!
//! The advice for damage is to replace the member, which is wrong for intact data on a read-only
//! or disconnected volume.

use super::Damage;
use super::pinned::DirectoryChanged;
use kat_proto::report::{Kind, Report, damaged};

/// OS error messages that indicate a file system problem, and say nothing about a file's data.
const FILE_SYSTEM_ERRORS: [&str; 8] = [
    "Read-only file system",
    "Operation not permitted",
    "Operation not supported",
    "Function not implemented",
    "No locks available",
    "Stale file handle",
    "Transport endpoint is not connected",
    "Cannot allocate memory",
];

/// Returns the operator's report for a storage engine that cannot be opened.
pub fn engine_failure(why: &Damage) -> Report {
    match why {
        Damage::Io(text) if FILE_SYSTEM_ERRORS.iter().any(|refusal| text.contains(refusal)) => {
            let fix = "check the mount and the kernel's log: the store needs a writable file \
                       system with locks and fsync. Its data may be intact";
            Kind::IO.report("the file system cannot host the store", fix).because(text)
        }
        Damage::Locked(path) => {
            let what = format!("{path} is in use by another process");
            Kind::LOCKED.report(what, "stop the process that uses it")
        }
        // A `Damage::Locked` error that was turned into text on its way through `UnusableMember`.
        Damage::Io(text) if text.ends_with(&Damage::Locked(String::new()).to_string()) => {
            Kind::LOCKED.report(text, "stop the process that uses it")
        }
        Damage::Io(text) if is_disk_full_error(text) => {
            let fix = "free space on that file system; nothing was overwritten";
            Kind::NO_SPACE.report("the store's disk is full", fix).because(text)
        }
        Damage::Io(text) if text.contains("Permission denied") => {
            let fix = "give this user read and write permission there";
            Kind::NO_ACCESS.report("cannot access the store's files", fix).because(text)
        }
        Damage::Io(text) if text.contains("Too many open files") => {
            let fix = "raise the limit of open files (LimitNOFILE= in a service unit)";
            Kind::IO.report("the open file limit is too low", fix).because(text)
        }
        // RocksDB reports a missing or truncated file as a failed read.
        Damage::Corrupt(text) | Damage::Io(text) => damaged(text),
    }
}

/// The advice to the operator after a directory of a running member was replaced, for example by a
/// mount.
pub const CHECK_MOUNT: &str = "nothing was written to the directory that has this path now. Check \
                               that it is the right one, and start the member again";

impl From<&DirectoryChanged> for Report {
    fn from(changed: &DirectoryChanged) -> Report {
        Kind::DIRECTORY_CHANGED.report("the member has stopped", CHECK_MOUNT).because(changed)
    }
}

/// Returns whether an error message means that the disk is full or the quota is exceeded.
fn is_disk_full_error(text: &str) -> bool {
    text.contains("No space left") || text.contains("Disk quota exceeded")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_on_a_read_only_volume_is_not_damaged() {
        let read_only = engine_failure(&Damage::Io("log/LOG: Read-only file system".into()));
        assert!(!read_only.is_damage() && !read_only.fix.contains("remove"), "{read_only}");
        assert!(engine_failure(&Damage::Io("log/000004.sst: No such file".into())).is_damage());
    }

    #[test]
    fn a_lock_is_no_damage_in_any_form() {
        let locked = Damage::Locked("member/state".into());
        for why in [Damage::Io(format!("member: {locked}")), locked] {
            assert!(engine_failure(&why).is(Kind::LOCKED), "{why}");
        }
    }
}
