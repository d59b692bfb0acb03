//! Tells a file system that refuses the store from a store that is damaged.
//!
//! The advice for damage is to replace the member, which is wrong for intact data on a read-only
//! or disconnected volume.

use crate::errors::{Kind, Report, damage};
use kat_core::engine::Damage;

/// Errors of the system that say nothing about the data in a file.
const REFUSALS: [&str; 8] = [
    "Read-only file system",
    "Operation not permitted",
    "Operation not supported",
    "Function not implemented",
    "No locks available",
    "Stale file handle",
    "Transport endpoint is not connected",
    "Cannot allocate memory",
];

/// Reports a storage engine that does not open.
pub(crate) fn engine_failure(why: &Damage) -> Report {
    match why {
        Damage::Io(text) if REFUSALS.iter().any(|refusal| text.contains(refusal)) => {
            let fix = "check the mount and the kernel's log: the store needs a writable file \
                       system with locks and fsync. Its data may be intact";
            Kind::IO.report("the file system cannot host the store", fix).because(text)
        }
        _ => damage(why),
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
}
