//! Converts between the files of a stock etcd member and the engines of a kat member.
//!
//! Raft requires a member to keep its term, its vote and the entries that it has acknowledged.
//! Both directions keep all three and commit nothing, so to the other members a conversion is a
//! restart. Raft decides about uncommitted entries as it always does.
//!
//! - `wal.rs` reads and writes the records of etcd's WAL, and `snap.rs` its `.snap` files.
//! - `log.rs` resolves the records into entries, and aligns those with the database.
//! - `members.rs` finds the member list and the raft configuration of a database.
//! - `takeover.rs` writes a member of kat, and `back.rs` the files of etcd.
//! - `releases.rs` keeps entries out of a takeover whose result depends on the release of etcd.
//! - `in_memory.rs` runs both without files, for tests.
//!
//! Paths, locks and the order of renames are in `server/migration/`.

mod back;
pub mod in_memory;
mod log;
mod members;
mod releases;
mod snap;
mod takeover;
#[cfg(test)]
mod tests;
mod unfit;
mod wal;

pub use self::back::{EtcdExport, NoWayBack};
pub use self::log::{EtcdLog, wal_owner};
pub use self::members::SnapMembership;
#[cfg(any(test, feature = "testing"))]
pub use self::snap::read_snap;
pub use self::snap::{SNAP_BYTES_MAX, read_base};
pub use self::takeover::Takeover;
pub use self::unfit::TakeoverError;
#[cfg(any(test, feature = "testing"))]
pub use self::wal::Writer as WalWriter;
