//! Metrics in Prometheus' format, under the names that etcd's dashboards use.
//!
//! The API counts its calls (`calls.rs`) and a few events (`registry.rs`). The state of the
//! replica and of the machine is read when a client asks for the metrics (`gauges.rs`).
//! `replica/families.rs` registers metrics. `unmeasured.rs` lists those that are always zero.
//! `prefixes.rs` has the sizes and quotas of prefixes.

pub(super) mod calls;
pub(super) mod gauges;
pub(super) mod prefixes;
pub(super) mod registry;
mod unmeasured;
