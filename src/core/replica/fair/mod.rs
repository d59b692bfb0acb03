//! Shares limited work between connections by its estimated cost.
//!
//! A [`Flow`] names the connection of a call. A [`Lane`] is a semaphore whose waiters are served in
//! turns of their flows, and `schedule.rs` has its rules, without tasks or locks. Proposals pass a
//! lane before the log (`proposals/admission.rs`), long reads and replays of history before they
//! get a thread, and large messages before they get memory. A [`Meter`] measures the work.

mod lane;
mod meter;
mod schedule;
#[cfg(test)]
mod tests;

pub use self::lane::{Lane, Ticket};
pub use self::meter::Meter;
pub use self::schedule::Flow;
