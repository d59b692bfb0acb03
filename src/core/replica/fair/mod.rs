//! Shares limited work between connections by its estimated cost.
//!
//! A [`Flow`] names the connection of a call. A [`Lane`] is a semaphore whose waiters are served in
//! turns of their flows, and `schedule.rs` has its rules, without tasks or locks. Proposals pass a
//! lane before the log (`proposals/admission.rs`), and long reads before they get a thread.

mod lane;
mod schedule;
#[cfg(test)]
mod tests;

pub use self::lane::{Lane, Ticket};
pub use self::schedule::Flow;
