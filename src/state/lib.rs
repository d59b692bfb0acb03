//! A client of the store: keys, watches and leader election.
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
//! The module does not depend on the server's code. It adds four guarantees to a plain client:
//!
//! - Every call returns within the request timeout, and an error says who must act.
//! - A failed read is retried on another endpoint. A write that may have arrived is not sent
//!   twice, and its error says so.
//! - A watch survives reconnects without missing or repeating an event.
//! - The holder of a [`Leadership`] learns of its loss before the store can elect another
//!   candidate, unless its process was paused. [`Leadership::fence`] covers that case.
//!
//! The agent, not this module, defines what is stored under `/kat/`.

mod connection;
mod election;
mod error;
mod etcd;
mod observer;
mod session;
mod store;
mod types;
mod watch;

pub use connection::{Credentials, Options, client};
pub use election::Leadership;
pub use error::{Denial, Error, Fault, Obstacle, Result};
pub use etcd::EtcdStore;
pub use etcd_client::Client as EtcdClient;
pub use observer::{Leader, LeaderStream};
pub use session::LostReason;
pub use store::StateStore;
pub use types::{
    Compare, EventKind, KV, LEADER_ELECTION, Listing, Op, OpResult, OpType, TxnResult, WatchEvent,
};
pub use watch::WatchStream;

#[doc(inline)]
pub use kat_proto::ids::{LeaseId, Revision};
