//! The status page: of a node on its metrics listener (`routes.rs`), and of any cluster through
//! `kat-agent dashboard` (`standalone.rs`).
//!
//! ```text
//!   browser: page.html, page.css, page.js ─ charts.js, tables.js, keys.js ─ elements.js
//!      │ GET only
//!   both ───┬─ responses.rs   these files, and the headers that protect them
//!           └─ tables.rs      the samples of all members, `du` and `top`
//!   a node ─┬─ keys.rs        keys grouped by prefix, paginated
//!           ├─ value.rs       the value and the versions of a key
//!           └─ events.rs      the latest changes under a prefix
//! ```
//!
//! - The dashboard is read-only, and each request reads a bounded part of the store. While no
//!   browser has it open, the node only takes the samples.
//! - A node's page has no login. It shows keys only if any local user can read them anyway
//!   (`routes.rs`), and never shows join tokens (`keys.rs`).
//! - The assets are embedded in the binary. The browser loads nothing from other hosts.

mod events;
mod keys;
mod responses;
mod routes;
mod standalone;
mod tables;
mod value;

pub(super) use routes::status_page_router;
pub use standalone::serve;
