//! Naive models of the API, with random requests for them. They follow `rpc.proto`, and share no
//! code with the store. `tests/wire/guarantees/` uses them too.

pub mod keyspace;
mod operations;
mod role;

pub use keyspace::{Keyspace, check_range};
pub use operations::{OPEN_END, Operations, PREFIX, op};
pub use role::{Role, random_permission};

use super::Rng;
