//! The dashboard: a node's status page, on its metrics listener (`http://127.0.0.1:2381/`).
//!
//! ```text
//!   browser: page.html, page.css, page.js ─ charts.js, keys.js ─ elements.js
//!      │ GET only
//!   routes.rs ─┬─ context/samples.rs   the last hour, one sample every ten seconds
//!              ├─ keys.rs              keys grouped by prefix, paginated
//!              ├─ value.rs             the value and the versions of a key
//!              └─ events.rs            the latest changes under a prefix
//! ```
//!
//! `kubernetes.rs` identifies the Kubernetes object in a value.
//!
//! - The dashboard is read-only, and each request reads a bounded part of the store. While no
//!   browser has it open, the node only takes the samples.
//! - It has no authentication. It shows keys only if any local user can read them anyway
//!   (`routes.rs`), and never shows join tokens (`keys.rs`).
//! - The assets are embedded in the binary. The browser loads nothing from other hosts.

mod events;
mod keys;
mod kubernetes;
mod routes;
mod value;

pub(super) use routes::routes;
