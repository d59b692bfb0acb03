//! The invariant of `kat-agent status`, as a check that any test can run after its fault: if a node
//! says that N failures are tolerated, writes go on after any N nodes have stopped.
//!
//! Nodes are stopped with SIGSTOP and then continued, so the cluster is the same afterwards.

use rustix::process::Signal;
use serde_json::Value;

use super::{Process, until};
use crate::support::node::Node;

/// A node that runs.
pub(super) struct Running<'a> {
    pub(super) node: Node<'a>,
    pub(super) process: &'a Process,
}

impl Running<'_> {
    /// The output of `status -o json`.
    pub(super) fn status(&self) -> Value {
        let output = self.node.output(&["status", "-o", "json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|why| panic!("{why}: {output:?}"))
    }

    /// Waits until the text of `status` contains these words, and returns it.
    pub(super) fn await_status(&self, words: &str) -> String {
        until(words, || {
            let text = String::from_utf8(self.node.output(&["status"]).stdout).unwrap();
            text.contains(words).then_some(text)
        })
    }

    pub(super) fn takes_write(&self) -> bool {
        let put = ["--command-timeout=1s", "put", "invariant", "1"];
        self.node.etcdctl(&put).status.success()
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
