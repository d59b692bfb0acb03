//! Limits the memory of requests and responses.
//!
//! A large response waits for a share of the budget (`budget.rs`). Small ones are counted until
//! their client has read them (`unsent.rs`). `chunks.rs` holds the bytes of a response in chunks.
//!
//! Under a memory limit, requests wait before they are read (`intake.rs`), and one that is too
//! large is refused (`fit.rs`).

pub(super) mod budget;
pub(super) mod chunks;
pub(super) mod fit;
pub(super) mod intake;
pub(super) mod unsent;
