//! The simulator's checkers that see only what clients see, for tests with real processes.

#![expect(unreachable_pub, reason = "the simulator's files are shared as they are")]

#[path = "../sim/checkers/linear.rs"]
mod linear;
#[path = "../sim/checkers/order.rs"]
mod order;
#[path = "../sim/checkers/watches.rs"]
mod watches;

pub(crate) use linear::{Answer, Call, Linear, Value};
pub(crate) use order::Order;
pub(crate) use watches::Watches;
