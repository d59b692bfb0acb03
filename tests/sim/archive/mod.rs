//! The product's archive under simulated clusters, on a bucket in memory.
//!
//! - `cluster.rs`: members with their own clocks, and the record of each revision.
//! - `bucket.rs`: is slow, refuses, and checks each deletion against the retention.
//! - `world.rs`: the accidents. `checks.rs`: compares what the status offers with the record.
//! - `disk.rs`: a scenario of its own, in which the archive shares a small disk with the store.
//!
//! The raft leader writes, or every member as in a shared directory. A wrong clock is off by a
//! month: stamps cannot show an error that is shorter than the time for which it lasts.

mod bucket;
mod checks;
mod cluster;
mod disk;
mod world;

pub use disk::run_on_small_disk;
pub use world::run;
