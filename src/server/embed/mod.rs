//! Runs a member of an etcd cluster inside a Rust program.
//!
//! | function | starts |
//! |---|---|
//! | [`Server::builder`] | a replicated member, with client and peer URLs and TLS |
//! | [`start`] | a single member that needs no port |
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kat::embed::Server;
//! use kat::state::StateStore as _;
//!
//! let server = Server::builder("a", "/var/lib/app/store")
//!     .client_urls(["http://192.0.2.1:2379"])
//!     .peer_urls(["http://192.0.2.1:2380"])
//!     .initial_cluster([
//!         ("a", "http://192.0.2.1:2380"),
//!         ("b", "http://192.0.2.2:2380"),
//!         ("c", "http://192.0.2.3:2380"),
//!     ])
//!     .start()
//!     .await?;
//! server.ready().await?;
//! server.state().put("greeting", b"hello").await?;
//! server.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The program calls its member through memory, on the same API that serves the network. Users
//! and roles do not apply to those calls. One process at a time uses a data directory, and
//! `kat-agent etcd --data-dir` can serve it later.
//!
//! The library installs no global allocator, panic hook, signal handler or log subscriber, and
//! never exits the process. It logs through `tracing`. A disk failure or a removal from the
//! cluster stops the member, and [`Server::stopped`] reports it. A disk failure unwinds a thread
//! of the member, so a program that is built with `panic = "abort"` aborts.

mod builder;
mod server;
mod store;

pub use self::builder::{Builder, Tls};
pub use self::server::Server;
pub use self::store::{Options, Store, start};
#[doc(inline)]
pub use crate::errors::{Failure, Report};
