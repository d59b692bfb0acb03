//! The archive: every change of the store, in a directory or a bucket, and the code that reads it.
//!
//! ```text
//!   write   writer ─ base, lineage, survey ────┐
//!   read    restore, verify ─ replay ──────────┼─ objects ─ codec
//!           history, undo ─ past ─ replay ─────┘          └ storage ─ directory, bucket
//! ```
//!
//! The archive holds rows, which are equal on all members. Objects never change, and their names
//! (`names.rs`) say all that a reader needs to choose them (`timeline.rs`). So two writers may
//! overlap, and no request is conditional.
//!
//! - All functions block. The caller has the threads and decides which member writes.
//! - No reader returns a state for which an object is missing or damaged.
//! - Nothing here delays the store: the writer reads what `Journal` and the history still have.
//!
//! This crate is a part of `kat`, and promises nothing by itself. The format is promised.

#![allow(missing_docs, reason = "no user reads it; fields and getters explain themselves")]
#![cfg_attr(not(feature = "full"), allow(unused, reason = "only buckets use some items"))]

mod base;
#[cfg(feature = "full")]
mod bucket;
#[cfg(feature = "full")]
mod codec;
#[cfg(not(feature = "full"))]
#[path = "no_codec.rs"]
mod codec;
#[cfg(feature = "full")]
mod credentials;
mod directory;
mod error;
#[cfg(all(feature = "full", any(test, fuzzing)))]
pub mod fuzz;
pub mod history;
pub mod kubernetes;
mod lineage;
mod moment;
mod names;
mod namespace;
mod objects;
mod past;
mod replay;
mod restore;
mod retention;
mod room;
mod settings;
mod storage;
mod survey;
#[cfg(test)]
#[cfg(feature = "full")]
mod tests;
mod timeline;
pub mod undo;
pub mod verify;
mod writer;

pub use codec::new_key;
pub use error::{Error, Fault};
pub use moment::{Moment, now_millis, short_time, show_time};
pub use objects::Archive;
pub use past::Past;
pub use restore::{Point, Restored, Wanted, files, restore};
pub use room::Scratch;
pub use settings::{Credentials, Key, Location, Settings, VARIABLES};
pub use timeline::{Check, Span, Summary, Timeline};
pub use writer::{Files, Writer};
