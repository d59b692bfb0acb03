//! A client for kat and etcd: keys, watches, views, sessions, locks and elections.
//!
//! The agent accesses its data through the trait [`StateStore`]. Its one implementation,
//! [`EtcdStore`], is an ordinary etcd client. The connection decides whether it reaches a store
//! in this process, another member or stock etcd:
//!
//! ```text
//!   agent ── StateStore ── EtcdStore ─┬─ in-memory duplex ── our own api
//!                                     ├─ tcp ── another member
//!                                     └─ tcp ── stock etcd
//! ```
//!
//! The crate `kat-state` has no server code; `kat::state` re-exports it. Its guarantees:
//!
//! - Every request ends within the request timeout, and an error says who must act.
//! - A failed or late read also goes to another endpoint. A write that may have arrived is not
//!   sent twice, and its error says so.
//! - A watch survives reconnects without missing or repeating an event. Watches share their
//!   streams, and an unread watch delays no other watch.
//! - A [`WatchStream`], [`View`], [`Session`], [`Lock`] or [`Leadership`] lives until it is
//!   dropped, or until the client is closed. Dropping the client does not end it.
//! - The holder of a leadership or a lock learns of its loss before another candidate can win,
//!   unless its process was paused, or another client or a restore removed its key.
//!   [`Leadership::fence`] covers those cases.
//!
//! The agent, not this module, defines what is stored under `/kat/`.

mod attempts;
mod backlog;
mod checks;
mod connection;
mod duplex;
mod election;
mod endpoints;
mod error;
mod etcd;
mod keep_alive;
mod keys;
mod leadership;
mod lease;
mod login;
mod multiplexer;
mod observer;
mod pages;
mod queue;
mod raw;
mod route;
mod scope;
mod send_once;
mod session;
mod source;
mod store;
mod traffic;
mod types;
mod view;
mod watch;

pub use connection::Options;
pub use election::Election;
pub use endpoints::TlsFiles;
pub use error::{Denial, Error, Fault, Obstacle, Result};
pub use etcd::EtcdStore;
pub use etcd_client;
pub use etcd_client::Client as EtcdClient;
pub use leadership::{Elected, Leadership, Lock};
pub use lease::LostReason;
pub use login::Credentials;
pub use observer::LeaderStream;
pub use pages::Pages;
pub use queue::Leader;
pub use route::client;
#[doc(hidden)]
pub use scope::Scope;
pub use session::Session;
pub use store::StateStore;
pub use types::{
    Compare, EventKind, EventType, KV, LEADER_ELECTION, Listing, Op, OpResult, OpType, TxnResult,
    WatchEvent,
};
pub use view::View;
pub use watch::WatchStream;

#[doc(inline)]
pub use kat_proto::ids::{LeaseId, Revision};
