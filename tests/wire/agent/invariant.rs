//! The invariant of `kat-agent status`, as a check that any test can run after its fault: if a node
//! says that N failures are tolerated, writes go on after any N nodes have stopped.
//!
//! Nodes are stopped with SIGSTOP and then continued, so the cluster is the same afterwards.

use std::process::Output;

use rustix::process::Signal;
use serde_json::Value;

use super::access::etcdctl;
use super::{Host, Process, until};

/// Runs a program with these arguments, on the machine of a node and for that node.
pub(super) type Run<'a> = Box<dyn Fn(&[&str]) -> Output + 'a>;

/// A node that runs.
pub(super) struct Running<'a> {
    pub(super) process: &'a Process,
    /// Runs `kat-agent` with the node's data directory.
    pub(super) agent: Run<'a>,
    /// Runs `etcdctl` with the node's client endpoint.
    pub(super) etcdctl: Run<'a>,
}

impl<'a> Running<'a> {
    /// A node on loopback, with its data directory in the host's folder and its port offset.
    pub(super) fn on(host: &'a Host, process: &'a Process, data: &str, offset: u16) -> Running<'a> {
        let data = host.path(data).display().to_string();
        let endpoint = format!("http://127.0.0.1:{}", host.client_port + offset);
        Running {
            process,
            agent: Box::new(move |words| host.output(&[words, &["--data-dir", &data]].concat())),
            etcdctl: Box::new(move |words| etcdctl(&endpoint, words)),
        }
    }

    /// The output of `status -o json`.
    pub(super) fn status(&self) -> Value {
        let output = (self.agent)(&["status", "-o", "json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|why| panic!("{why}: {output:?}"))
    }

    /// Waits until the text of `status` contains these words, and returns it.
    pub(super) fn await_status(&self, words: &str) -> String {
        until(words, || {
            let text = String::from_utf8((self.agent)(&["status"]).stdout).unwrap();
            text.contains(words).then_some(text)
        })
    }

    pub(super) fn takes_write(&self) -> bool {
        let put = ["--command-timeout=1s", "put", "invariant", "1"];
        (self.etcdctl)(&put).status.success()
    }
}

/// Checks the invariant for the highest number that any of the running nodes claims, and returns
/// that number. If no node claims that writes are served, there is nothing to check.
pub(super) fn check_invariant(nodes: &[Running<'_>]) -> u64 {
    let claims = nodes.iter().map(Running::status).filter(|status| {
        status["hasQuorum"] == true && (status["health"] != "critical" || status["tolerates"] != 0)
    });
    let Some(claim) = claims.max_by_key(|status| status["tolerates"].as_u64()) else { return 0 };
    let tolerates = claim["tolerates"].as_u64().unwrap();
    for set in (0..1_u32 << nodes.len()).filter(|set| u64::from(set.count_ones()) == tolerates) {
        let (stopped, others): (Vec<_>, Vec<_>) =
            (0..nodes.len()).partition(|at| set >> at & 1 == 1);
        stopped.iter().for_each(|at| nodes[*at].process.signal(Signal::STOP));
        let what = format!("a write without the nodes {stopped:?}, after {claim}");
        until(&what, || others.iter().any(|at| nodes[*at].takes_write()).then_some(()));
        stopped.iter().for_each(|at| nodes[*at].process.signal(Signal::CONT));
    }
    tolerates
}
