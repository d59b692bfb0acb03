//! Power cuts at the steps of a procedure, on a [`VolatileDisk`].

mod order;
mod owners;
mod synced;
mod tree;
mod volatile;

pub(crate) use order::END;
pub(crate) use owners::{assert_owned_by_user, give_to_user};
pub(crate) use volatile::{Cut, Loss, VolatileDisk, with_parallel_power_cuts, with_power_cuts};
