//! The same requests to stock etcd and to kat: every field of every answer must be equal.
//!
//! A comparison is a function that sends requests to one server through a [`Wire`], which
//! records the answers. `comparison!(its_name);` above the function makes a test of it.
//! Error codes and texts must be equal too. Ignored are only the raft term, the raft index,
//! sizes on disk and ids that a server draws at random; cluster and member ids follow from
//! the flags, so they must be equal.
//!
//! Where etcd is wrong, a comparison names an entry of the list in `differences/faults.rs`. It then
//! sends etcd an equivalent request (`workarounds.rs`), masks a field, or avoids an input.
//!
//! Stock etcd has races that change an answer now and then. So after a difference it runs the
//! script again, and all of kat's answers must equal those of one run. kat runs it only once.
//!
//! A failed test prints the requests before the first difference, and both answers.
//! `KAT_TALK=1` prints all answers of stock etcd.

/// Makes tests of the function with this name: one compares stock etcd with kat; the other
/// runs with `KAT_SLOW` and compares two stock etcds, because answers that differ from run
/// to run prove nothing. Both servers get the flags behind the name.
macro_rules! comparison {
    ($subject:ident $(, $flag:literal)* $(,)?) => {
        mod $subject {
            use crate::comparison::compare;
            use crate::support::server::Program;

            #[test]
            fn kat_answers_as_etcd() {
                compare(Program::Kat, &[$($flag),*], &super::$subject);
            }

            #[test]
            fn etcd_answers_as_etcd() {
                compare(Program::Etcd, &[$($flag),*], &super::$subject);
            }
        }
    };
}

pub(crate) mod accounts;
mod accounts_edges;
mod accounts_http;
mod bytes;
mod commands;
mod compactions;
mod connections;
mod errors;
mod etcdctl;
mod etcdctl_accounts;
mod gateway;
mod imports;
mod leases;
mod maintenance;
mod members;
mod random;
mod ranges;
mod recipes;
pub(crate) mod requests;
mod snapshots;
mod tokens;
mod txns;
mod watches;
pub(crate) mod wire;
mod workarounds;
mod writes;

use std::cell::Cell;
use std::panic::catch_unwind;
use std::time::Duration;

use tokio::time::timeout;

use crate::support::process::peer;
use crate::support::server::{Program, Server};
use crate::support::wait::{POLL_INTERVAL, block_on, until};
use wire::{Exchange, SCRIPT_ERROR, Wire};

/// How long one comparison may take. The longest start a thousand processes, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(280);

/// How often stock etcd runs a script again after a difference.
const STOCK_RERUNS: usize = 2;

/// Differences that are printed; later ones usually follow from the first.
const PRINTED_MAX: usize = 5;
/// Requests that are printed before the first difference.
const CONTEXT: usize = 6;

/// Sends requests to stock etcd and kat, in a script that knows both.
fn with_both(flags: &[&str], script: impl AsyncFnOnce(&mut Wire, &mut Wire)) {
    let ours = Server::kat_with(flags);
    with_one(Server::etcd_with(flags), async |stock: &mut Wire| {
        script(stock, &mut Wire::new(ours)).await;
    });
}

/// Sends requests to one server, and compares nothing.
fn with_one(server: Server, script: impl AsyncFnOnce(&mut Wire)) {
    let in_time = block_on(async {
        let mut wire = Wire::new(server);
        timeout(TIMEOUT, script(&mut wire)).await.is_ok()
    });
    assert!(in_time, "the script did not end");
}

/// Runs a script with stock etcd and with another server at the same time, and compares
/// the answers.
fn compare(other: Program, flags: &[&str], script: &impl AsyncFn(&mut Wire)) {
    let stock = Server::etcd_with(flags);
    let ours = Server::quiet(other).flags(flags).start();
    let (mut stock, ours, in_time) = block_on(async {
        let (mut stock, mut ours) = (Wire::new(stock), Wire::new(ours));
        let scripts = async { tokio::join!(script(&mut stock), script(&mut ours)) };
        let in_time = timeout(TIMEOUT, scripts).await.is_ok();
        (stock.exchanges, ours.exchanges, in_time)
    });
    for _ in 0..STOCK_RERUNS {
        if in_time && !other.is_stock() && stock != ours {
            with_one(Server::etcd_with(flags), async |wire: &mut Wire| {
                script(wire).await;
                stock = std::mem::take(&mut wire.exchanges);
            });
        }
    }
    if std::env::var_os("KAT_TALK").is_some() {
        print(&stock);
    }
    let error = stock.iter().find(|exchange| exchange.answered.contains(SCRIPT_ERROR));
    assert!(error.is_none(), "the script expects what stock etcd does not send: {error:?}");
    let report = differences(&stock, &ours).unwrap_or_default();
    let last = stock.last().map(|exchange| &exchange.asked);
    assert!(in_time, "the script did not end; etcd's last request was {last:?}\n{report}");
    assert!(report.is_empty(), "{report}");
}

/// Compares with a script in which one program gives an unusual answer in its first run.
fn compare_with_one_deviation(deviating: Program) {
    let is_first = Cell::new(true);
    compare(Program::Kat, &[], &async |wire: &mut Wire| {
        let deviates = wire.server.program() == deviating && is_first.replace(false);
        wire.write("a request", if deviates { "unusual" } else { "usual" });
    });
    assert!(!is_first.get());
}

#[test]
fn an_unusual_answer_of_stock_etcd_is_no_difference() {
    compare_with_one_deviation(Program::Etcd);
}

#[test]
fn an_unusual_answer_of_kat_is_a_difference() {
    let failure = catch_unwind(|| compare_with_one_deviation(Program::Kat)).unwrap_err();
    let report = failure.downcast::<String>().unwrap();
    assert!(report.starts_with("1 of 1 answers differ"), "{report}");
}

#[allow(clippy::print_stdout, reason = "KAT_TALK asks for it")]
fn print(exchanges: &[Exchange]) {
    for Exchange { asked, answered } in exchanges {
        println!("Q {asked}\nA {answered}");
    }
}

/// The differences between two records, as a report.
fn differences(stock: &[Exchange], ours: &[Exchange]) -> Option<String> {
    let nothing = Exchange { asked: "(nothing more)".into(), answered: "(nothing more)".into() };
    let mut report = String::new();
    let mut found = 0;
    for i in 0..stock.len().max(ours.len()) {
        let (theirs, mine) = (stock.get(i).unwrap_or(&nothing), ours.get(i).unwrap_or(&nothing));
        if theirs == mine {
            continue;
        }
        if found == 0 {
            for before in &stock[i.saturating_sub(CONTEXT).min(stock.len())..i.min(stock.len())] {
                report += &format!("before: {}\n", before.asked);
            }
        }
        found += 1;
        if found <= PRINTED_MAX {
            report += &format!("\nasked:  {}\n", theirs.asked);
            if theirs.asked != mine.asked {
                report += &format!("asked:  {} (ours)\n", mine.asked);
            }
            report += &format!("etcd:   {}\nours:   {}\n", theirs.answered, mine.answered);
        }
    }
    (found > 0).then(|| format!("{found} of {} answers differ\n{report}", stock.len()))
}
