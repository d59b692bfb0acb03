//! The state that the features of a running node share.
//!
//! - `node.rs`: `NodeContext`, the handle that each task and route receives.
//! - `facts.rs`: the status types, as nodes exchange them and as `status -o json` prints them.
//! - `memory.rs`: observations over time, for the status.
//! - `samples.rs`: the time series for the dashboard's charts.
//! - `sync_times.rs`: percentiles of the raft log's fsync latency.
//! - `location.rs`: the current address of the node.

pub(super) mod facts;
pub(super) mod location;
pub(super) mod memory;
pub(super) mod node;
pub(super) mod samples;
pub(super) mod sync_times;
