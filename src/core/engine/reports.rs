//! Turns engine errors into reports for the operator: a file system problem, or a damaged store.
//!
//! The advice for damage is to replace the member, which is wrong for intact data on a read-only
//! or disconnected volume.

use super::Damage;
use super::messages::{SystemError, is_locked_damage};
use super::pinned::DirectoryChanged;
use kat_proto::report::{Kind, Report, damaged};

const STOP_LOCK_HOLDER_HINT: &str = "stop the process that uses it";

/// Returns the operator's report for a storage engine that cannot be opened.
pub fn engine_failure(why: &Damage) -> Report {
    let text = match why {
        Damage::Locked(_) => return Kind::LOCKED.report(why.to_string(), STOP_LOCK_HOLDER_HINT),
        Damage::Corrupt(text) => return damaged(text),
        Damage::Io(text) => text,
    };
    if is_locked_damage(text) {
        return Kind::LOCKED.report(text, STOP_LOCK_HOLDER_HINT);
    }

    match SystemError::named_in(text) {
        Some(SystemError::Unfit) => {
            let fix = "check the mount and the kernel's log: the store needs a writable file \
                       system with locks and fsync. Its data may be intact";
            Kind::IO.report("the file system cannot host the store", fix).because(text)
        }
        Some(SystemError::DiskFull) => {
            let fix = "free space on that file system; nothing was overwritten";
            Kind::NO_SPACE.report("the store's disk is full", fix).because(text)
        }
        Some(SystemError::Denied) => {
            let fix = "give this user read and write permission there";
            Kind::NO_ACCESS.report("cannot access the store's files", fix).because(text)
        }
        Some(SystemError::NoDescriptor) => {
            let fix = "raise the limit of open files (LimitNOFILE= in a service unit)";
            Kind::IO.report("the open file limit is too low", fix).because(text)
        }
        // RocksDB reports a missing or truncated file as a failed read.
        Some(SystemError::Missing | SystemError::Device) | None => damaged(text),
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
