//! The status page of a node, on its metrics listener: `http://127.0.0.1:2381/`.
//!
//! ```text
//!   browser: page.html, page.css, page.js ─ charts.js, keys.js ─ elements.js
//!      │ GET only
//!   routes.rs ─┬─ samples.rs      the last hour, one sample every ten seconds
//!              ├─ keys.rs         the folders of the keys, page by page
//!              ├─ value.rs        a key: its value and its versions
//!              └─ events.rs       the newest changes below a prefix
//! ```
//!
//! - The page changes nothing, and each request reads a limited part of the store. Without an
//!   open page, the node only takes the samples.
//! - The page has no password. It shows keys only if any user of the machine can read them
//!   anyway (`routes.rs`), and never the tokens with which nodes join (`keys.rs`).
//! - The files are part of the program. The browser loads nothing from elsewhere.

mod events;
mod keys;
mod kubernetes;
mod routes;
mod value;

pub(super) use routes::routes;
