//! [`History`]: distinguishes clusters that have the same ids.
//!
//! Raft treats two logs with the same index and term as equal. That holds only within one lifetime
//! of one cluster. Ids are derived from the flags, so every bootstrap and every `etcdutl snapshot
//! restore` with the same flags produces the same ids, indexes and terms again. Before they
//! exchange messages, members therefore compare their origins: the initial store, and the first
//! command.

use std::fmt;
use std::ops::ControlFlow;

use super::rows::{ENTRIES_FAMILY, META_FAMILY, decode_entry, encode_u64_pair, read_meta_pair};
use crate::engine::{Batch, Engine};
use kat_proto::ids::LogIndex;

/// A fingerprint of how a cluster began: its initial store and its first command. It tells apart
/// clusters that were created with the same ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct History {
    /// The revision of the restored snapshot; 0 for a cluster that began without data.
    pub revision: u64,
    /// A checksum of the keys, leases, users and members in the snapshot that the cluster was
    /// restored from.
    pub checksum: u64,
    /// A checksum of the first committed command, or 0 while that is unknown. It differs between
    /// bootstraps, because a command contains its proposer's boot number, which starts at random.
    pub run: u64,
}

impl History {
    /// The fingerprint of a cluster that began with an empty store, before its first command.
    pub(crate) const EMPTY: History = History { revision: 0, checksum: 0, run: 0 };

    /// Whether two members are known to come from different bootstraps or restores of a cluster.
    pub fn conflicts_with(self, other: History) -> bool {
        (self.revision, self.checksum) != (other.revision, other.checksum)
            || self.run != 0 && other.run != 0 && self.run != other.run
    }

    /// Reads the cluster's fingerprint from a raft log. Logs of earlier releases have none, and a
    /// new member's log has none until the leader contacts that member.
    pub fn read_from_log(log: &dyn Engine) -> Option<History> {
        let (revision, checksum) = read_meta_pair(log, b"history").ok()?;
        let (_, run) = read_meta_pair(log, b"run").ok()?;
        Some(History { revision, checksum, run })
    }

    /// Writes the cluster's fingerprint into a raft log, and syncs the log. `start` is the index
    /// before the cluster's first entry, if this member knows that index.
    pub(crate) fn write_to_log(self, log: &dyn Engine, start: Option<LogIndex>) {
        let mut batch = Batch::default();
        batch.put(META_FAMILY, b"history", &encode_u64_pair(self.revision, self.checksum));
        batch.put(
            META_FAMILY,
            b"run",
            &encode_u64_pair(start.map_or(0, |start| start.0), self.run),
        );
        log.write_synced(batch);
    }

    /// Computes the checksum of the cluster's first command, for [`History::run`]; `None` unless
    /// that command is applied and still in the log.
    pub(crate) fn first_command_checksum(log: &dyn Engine, applied: LogIndex) -> Option<u64> {
        // The row begins with the index before the cluster's first entry, or 0 if that is unknown.
        let (mut last, _) = read_meta_pair(log, b"run").ok().filter(|(start, _)| *start > 0)?;
        let mut run = None;
        log.scan(ENTRIES_FAMILY, &(last + 1).to_be_bytes(), None, &mut |key, row| {
            let Ok(entry) = decode_entry(key, row) else { return ControlFlow::Break(()) };
            if entry.index != last + 1 || applied.0 < entry.index {
                return ControlFlow::Break(());
            }
            last = entry.index;

            // A leader begins its term with an empty entry, which is no command.
            if entry.data.is_empty() {
                return ControlFlow::Continue(());
            }

            // The checksum is at least 1, because 0 means that it is unknown.
            let sum = crc32c::crc32c_append(crc32c::crc32c(&entry.data), &entry.context);
            run = Some(u64::from(sum.max(1)));
            ControlFlow::Break(())
        });
        run
    }
}

/// Sets and syncs the initial boot number of a new raft log. The number rises at each start of the
/// member, so that proposal ids never repeat.
pub fn set_first_boot(log: &dyn Engine, boot: u64) {
    let mut batch = Batch::default();
    batch.put(META_FAMILY, b"boot", &boot.to_be_bytes());
    log.write_synced(batch);
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let History { revision, checksum, run } = *self;
        match revision {
            0 => f.write_str("an empty store")?,
            _ => write!(f, "a snapshot at revision {revision} (checksum {checksum:08x})")?,
        }
        if run == 0 { Ok(()) } else { write!(f, " in run {run:08x}") }
    }
}
