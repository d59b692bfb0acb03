//! Limits the memory of requests and responses.
//!
//! A large response waits for a share of the budget (`budget.rs`). Small ones are counted until
//! their client has read them (`unsent.rs`). `chunks.rs` holds the bytes of a response in chunks.
//!
//! Under a memory limit, `pool.rs` adds up the memory of all clients. Requests wait before they are
//! read (`intake.rs`), and a request that is too large is refused (`services/fit.rs`). Every wait
//! is fair between connections (`turns.rs`). Long lines of JSON wait in `lines.rs`.

pub(super) mod budget;
pub(super) mod chunks;
pub(super) mod intake;
pub(super) mod lines;
pub(super) mod pool;
pub(super) mod turns;
pub(super) mod unsent;
