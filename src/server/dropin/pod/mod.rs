//! The drop-in as a pod of a StatefulSet. `kat_upkeep::scale` has the procedures.
//!
//! - `variables.rs`: the variables that turn it on, and those that commands in the pod use.
//! - `kubernetes.rs`: reads the StatefulSet and its claims from Kubernetes' API.
//! - `start.rs`: bootstraps or joins, with `restore.rs` for a restored cluster and
//!   `compatible.rs` for one whose migration from etcd is not finished.

mod compatible;
mod kubernetes;
mod restore;
pub(super) mod start;
pub(super) mod variables;
