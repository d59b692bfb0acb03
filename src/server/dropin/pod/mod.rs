//! The drop-in as a pod of a StatefulSet. `kat_upkeep::scale` has the procedures.
//!
//! - `variables.rs`: the variables that turn this mode on, and those for commands in the pod.
//! - `kubernetes.rs`: reads the StatefulSet and its volume claims from the Kubernetes API.
//! - `start.rs`: bootstraps or joins, with `restore.rs` for a restored cluster and `compatible.rs`
//!   for a cluster whose migration from etcd is not finished.

mod compatible;
mod kubernetes;
mod restore;
pub(super) mod start;
pub(super) mod variables;
