//! Runs a member of an etcd cluster inside a Rust program.
//!
//! | function | starts |
//! |---|---|
//! | [`Server::builder`] | a replicated member, with client and peer URLs and TLS |
//! | [`start`] | a single member that needs no port |
//! | [`temporary`] | the same for a test, in a directory that is deleted afterwards |
//!
#![doc = include_str!("cluster.md")]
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
mod closing;
mod server;
mod settings;
mod store;

pub use self::builder::{Builder, Tls};
pub use self::server::Server;
pub use self::settings::Archive;
pub use self::store::{Options, Store, StoreBuilder, start, temporary};
#[doc(inline)]
pub use crate::config::Repair;
#[doc(inline)]
pub use crate::errors::{Failure, Report};
