//! The log of the process: the format of its lines, and where they are written.
//!
//! - `lines.rs` formats events: for people, as JSON, as etcd does, or for journald.
//! - `printable.rs` escapes control characters in text that comes from clients.
//! - `rotation.rs` starts a new log file when the current one is full.

mod lines;
mod printable;
mod rotation;

pub(super) use lines::{
    FATAL, Form, Output, change_level, filter, start, write_to, write_to_journal,
};
pub(crate) use printable::printable;
pub(super) use rotation::{Rotating, Rotation};
