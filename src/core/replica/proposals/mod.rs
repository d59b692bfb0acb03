//! A proposal from its caller to the log, and its outcome back to the caller.
//!
//! `propose` makes it, `admission` decides when, `pending` keeps its caller, and `batches` packs it
//! into an entry.
//! `forwarded` holds those of other members while this one takes none.

pub(super) mod admission;
pub(super) mod batches;
pub(super) mod forwarded;
pub(super) mod pending;
mod propose;
mod round_trips;
