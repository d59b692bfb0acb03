//! HTTP routes: version, metrics, health checks, and the entry to the JSON gateway.
//!
//! - `router.rs` routes requests. `health.rs` has the health checks, and `promotion.rs` promotes
//!   learners. `crate::net::respond` builds the responses.
//! - `standby.rs` has the routes of a member that is closed for a repair.
//! - `guard.rs` checks the host and origin of requests from browsers.
//! - `drain.rs` reads the body of a rejected request to its end; otherwise the client might
//!   never see the response.

pub(super) mod drain;
pub(super) mod guard;
pub(super) mod health;
pub(super) mod promotion;
pub(super) mod router;
pub(super) mod standby;
