//! The path of a proposal from its caller to the log, and of its outcome back to the caller.
//!
//! `propose` creates a proposal, `admission` decides when it may enter the log, `pending` tracks
//! its caller, and `batches` packs it into an entry. `forwarded` holds the proposals of other
//! members while this member accepts none.

pub(super) mod admission;
pub(super) mod batches;
pub(super) mod forwarded;
pub(super) mod pending;
pub(super) mod propose;
