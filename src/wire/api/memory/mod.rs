//! Limits the memory of responses.
//!
//! A large response waits for a share of the budget (`budget.rs`). Small ones are counted until
//! their client has read them (`unsent.rs`). `chunks.rs` holds the bytes of a response in chunks.

pub(super) mod budget;
pub(super) mod chunks;
pub(super) mod unsent;
