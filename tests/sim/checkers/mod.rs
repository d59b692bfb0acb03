//! Checkers of the simulation, one property each.
//!
//! They see calls, answers and the contents of the stores, and nothing of how a store works.

mod agreement;
mod harm;
mod kept;
mod leases;
mod linear;
mod order;
mod sizes;
mod watches;

pub use agreement::Agreement;
pub use harm::Harm;
pub use kept::Kept;
pub use leases::Leases;
pub use linear::{Answer, Call, Linear, Value};
pub use order::Order;
pub use sizes::Sizes;
pub use watches::Watches;
