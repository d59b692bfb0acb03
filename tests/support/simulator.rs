//! What tests with real processes share with the simulator: the checkers that see only what
//! clients see, and the source of randomness.

#![expect(unreachable_pub, reason = "the simulator's files are shared as they are")]

#[path = "../sim/checkers/linear.rs"]
mod linear;
#[path = "../sim/checkers/order.rs"]
mod order;
#[path = "../sim/rng.rs"]
mod rng;
#[path = "../sim/checkers/watches.rs"]
mod watches;

pub(crate) use linear::{Answer, Call, Linear, Value};
pub(crate) use order::Order;
pub(crate) use rng::Rng;
pub(crate) use watches::Watches;
