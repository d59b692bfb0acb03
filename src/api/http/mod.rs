//! HTTP routes: version, metrics, health checks, and the entry to the JSON gateway.
//!
//! - `router.rs` finds the page of a request. The health checks are in `health.rs`, and
//!   `respond.rs` makes responses.
//! - Requests of browsers are checked by host and origin (`guard.rs`).
//! - The body of a refused request is read to its end (`drain.rs`), or the client might
//!   never see the response.

pub(super) mod drain;
pub(super) mod guard;
pub(super) mod health;
pub(super) mod promotion;
pub(super) mod router;
