//! Seeded checkers of the documented guarantees. They judge by a model or an invariant, and never
//! ask stock etcd.
//!
//! | Variable | Effect |
//! |---|---|
//! | `SEED=7` | draws other requests and faults; the timing of the processes is not seeded |
//! | `KAT_CHECKED=etcd` | checks stock etcd; `previous` checks the release in `KAT_PREVIOUS` |
//! | `KAT_HOLDS=100000` | sets the number of holds of locks and elections |

#![allow(clippy::print_stdout, reason = "seeds and counts are for readers")]

mod calls;
mod history;
mod holders;
mod lag;
mod membership;
#[expect(unreachable_pub, reason = "the simulator's files are shared as they are")]
#[path = "../sim/models/mod.rs"]
mod models;
mod permissions;
mod ranges;
mod reads;

use crate::seed::seed;
use crate::support::rng::Rng;
use crate::support::server::{Program, Server};

/// The program that is checked.
fn program() -> Program {
    match std::env::var("KAT_CHECKED").as_deref() {
        Err(_) | Ok("kat") => Program::Kat,
        Ok("previous") => Program::Previous,
        Ok("etcd") => Program::Etcd,
        Ok(_) => panic!("KAT_CHECKED is kat, previous or etcd"),
    }
}

/// Starts a cluster of one member, and waits until it has decided on its storage format.
fn single_member() -> Server {
    let server = Server::quiet(program()).flags(&["--bcrypt-cost=4"]).start();
    server.await_versions();
    server
}

/// Prints the seed, and returns its generator.
fn seeded() -> Rng {
    Rng::new(seed(1))
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is a number")))
}
