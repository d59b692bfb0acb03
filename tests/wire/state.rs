//! The contract of `StateStore`, over stock etcd and over kat.
//!
//! A case is a function that gets a server of its own; `contract!(its_name);` above it makes
//! a test for each of the two servers. `everywhere!` does the same for the three kinds of `Rig`.
//! Tests that need one certain server are ordinary tests.

/// Makes two tests of the function with this name.
macro_rules! contract {
    ($case:ident) => {
        mod $case {
            use crate::support::server::Server;
            use crate::support::wait::block_on;

            #[test]
            fn passes_against_stock_etcd() {
                block_on(async { super::$case(&mut Server::etcd()).await });
            }

            #[test]
            fn passes_against_kat() {
                block_on(async { super::$case(&mut Server::kat()).await });
            }
        }
    };
}

/// Makes three tests of the function with this name. A constant with its `Needs` may follow.
macro_rules! everywhere {
    ($case:ident $(, $needs:ident)?) => {
        everywhere!($case $(, $needs)?: embedded, three_over_tls, stock_etcd);
    };
    ($case:ident: $($rig:ident),*) => {
        everywhere!(@ $case, <_>::default(), $($rig),*);
    };
    ($case:ident, $needs:ident: $($rig:ident),*) => {
        everywhere!(@ $case, super::$needs, $($rig),*);
    };
    (@ $case:ident, $needs:expr, $($rig:ident),*) => {
        mod $case {$(
            #[test]
            fn $rig() {
                let case = async {
                    let mut rig = super::Rig::$rig($needs).await;
                    super::$case(&mut rig).await;
                    rig.stop().await;
                };
                crate::support::wait::block_on(Box::pin(case));
            }
        )*}
    };
}

mod accounts;
mod calls;
mod connections;
mod controller;
mod errors;
mod keys;
mod leadership;
mod ownership;
mod proxy;
mod recipes;
mod rig;
mod slow;
mod streams;
mod unreachable;
mod watches;

use futures::StreamExt;
use kat::state::{EtcdStore, Options, WatchEvent, WatchStream};

use self::rig::Rig;
use crate::support::server::{Server, connect};
use crate::support::wait::{block_on, in_time, until_async};

/// A TTL that outlasts a test, so that no expiry hides a key that was left behind.
const FOREVER: i64 = 900;

/// A store with the options of the agent.
fn store(server: &Server) -> EtcdStore {
    store_at(&server.endpoint())
}

fn store_at(endpoint: &str) -> EtcdStore {
    let endpoints = [endpoint.to_owned()];
    EtcdStore::connect(&endpoints, Options::default()).expect("the endpoint is a URL")
}

/// Connects with a client that knows nothing of `StateStore`.
async fn client(server: &Server) -> etcd_client::Client {
    connect(&server.endpoint()).await
}

/// The next event of a watch, which must not end.
async fn next(watch: &mut WatchStream) -> WatchEvent {
    let event = in_time("an event", watch.next()).await;
    event.expect("the watch does not end").expect("the watch has no error")
}
