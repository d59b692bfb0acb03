//! TLS and listeners: the same flags and the same clients, with stock etcd and with kat.
//!
//! A test makes certificates in the folder of a server, starts the server, and records
//! what clients get. Both records must be the same, and both logs must list the clients that
//! were refused.

mod authentication;
mod chains;
mod client;
mod endpoints;
mod files;
mod listeners;
mod matrix;
mod openssl;
mod peers;
mod random_chains;
mod reload;
mod startup;
mod trust;
mod versions;

use std::path::PathBuf;
use std::thread;

use serde_json::Value;

use crate::support::certificates::Certificates;
use crate::support::server::{Builder, PORTS, Program, Server};
use crate::support::wait::until;

/// A server, its certificates, and what clients got from it.
struct RecordedServer {
    server: Server,
    certificates: Certificates,
    answers: Vec<String>,
}

/// A server that speaks TLS with clients, unless the flags say otherwise.
fn builder(program: Program, flags: &[&str]) -> Builder {
    Server::builder(program)
        .default_flag("--listen-client-urls=https://127.0.0.1:CLIENT")
        .default_flag("--advertise-client-urls=https://127.0.0.1:CLIENT")
        .flags(flags)
        .ready_when("serving client traffic")
}

impl RecordedServer {
    /// Records an answer, with names in the place of ports.
    fn note(&mut self, asked: &str, answered: impl Into<String>) {
        let mut answered = answered.into();
        for (i, name) in PORTS.iter().enumerate() {
            answered = answered.replace(&format!(":{}", self.port(i)), &format!(":{name}"));
        }
        self.answers.push(format!("{asked}: {answered}"));
    }

    fn port(&self, port: usize) -> u16 {
        self.server.port(port)
    }

    /// A file in the server's folder.
    fn path(&self, below: &str) -> PathBuf {
        self.server.path(below)
    }

    /// Records which servers the refused clients asked for, once the log has so many
    /// refusals. The reasons are in the words of the TLS libraries.
    fn note_rejections(&mut self, count: usize) {
        let text = "rejected connection on client endpoint";
        let mut rejections = until("the log has the refused clients", || {
            let text = self.server.log();
            let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let of = |line: Value| {
                let is_one = line["msg"] == "rejected connection on client endpoint";
                assert!(!is_one || line["remote-addr"].is_string(), "{line}");
                let field = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
                // Some clients hang up before they read why they are refused.
                let is_gone = field("error").contains("reset by peer");
                (is_one && !is_gone).then(|| format!("{:?}", field("server-name")))
            };
            let found: Vec<_> = lines.filter_map(of).collect();
            (found.len() >= count).then_some(found)
        });
        rejections.sort_unstable();
        rejections.dedup();
        self.note(text, rejections.join("\n"));
    }
}

/// Runs the same clients against both servers, and compares what they get.
fn compare(
    flags: &[&str],
    prepare: impl Fn(&Certificates) + Sync,
    run: impl Fn(&mut RecordedServer) + Sync,
) {
    let record = |program: Program| {
        let builder = builder(program, flags);
        let certificates = builder.certificates();
        prepare(&certificates);
        let server = builder.start();
        let mut recorded = RecordedServer { server, certificates, answers: Vec::new() };
        run(&mut recorded);
        recorded.answers
    };
    let (stock, ours) = thread::scope(|scope| {
        let stock = scope.spawn(|| record(Program::Etcd));
        let ours = record(Program::Kat);
        (stock.join().expect("the clients of stock etcd do not panic"), ours)
    });
    assert!(!stock.is_empty(), "nothing was recorded");
    if std::env::var_os("KAT_TALK").is_some() {
        print(&stock);
    }
    let mut report = String::new();
    for (i, theirs) in stock.iter().enumerate() {
        let mine = ours.get(i).map_or("(nothing)", String::as_str);
        if theirs != mine {
            report += &format!("etcd:  {theirs}\nours:  {mine}\n\n");
        }
    }
    assert!(report.is_empty() && ours.len() == stock.len(), "{report}");
}

#[allow(clippy::print_stdout, reason = "KAT_TALK asks for it")]
fn print(answers: &[String]) {
    answers.iter().for_each(|line| println!("{line}"));
}
