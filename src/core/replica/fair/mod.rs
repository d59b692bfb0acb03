//! Shares limited work between connections by its estimated cost.
//!
//! A [`Flow`] identifies the connection of a call. A [`Lane`] is a semaphore whose waiting flows
//! take turns; `schedule.rs` has its rules, without tasks or locks. Proposals pass a lane before
//! they enter the log (`proposals/admission.rs`), long reads and history replays before they get a
//! thread, and large messages before they get memory. A [`Meter`] measures the work.

mod lane;
mod meter;
mod schedule;
#[cfg(test)]
mod tests;

pub use self::lane::{Lane, Ticket};
pub use self::meter::Meter;
pub use self::schedule::Flow;
