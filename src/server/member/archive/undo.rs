//! The query `undo`: has `kat_archive` plan it, and proposes the txns of the plan.
//!
//! Each txn checks the quota and the alarms first, because the agent's own writes would pass both.

use std::sync::Arc;

use super::archiver::Archiver;
use kat_archive::{Error, Fault, Past, undo};
use kat_core::store::{Caller, Reply, Request};

/// The keys that a node keeps for itself.
const NODE_KEYS: &str = "/kat/";

impl Archiver {
    pub(super) async fn undo(
        self: Arc<Self>,
        arguments: undo::Arguments,
    ) -> Result<undo::Report, Error> {
        let again = "run the same command again: it changes no key twice";
        let stopped = |why: &dyn std::fmt::Display| {
            Fault::Unreachable.error(format!("the undo has stopped: {why}"), again)
        };
        self.replica.linearize().await.map_err(|why| stopped(&why))?;
        let (target, internal) = (arguments.target, self.files.as_ref().map(|_| NODE_KEYS));
        let plan = move |past: &Past, problem: Option<Error>| {
            let plan = undo::plan(past, &target, internal);
            plan.map_err(|why| problem.filter(|_| why.fault == Fault::NotCovered).unwrap_or(why))
        };
        let undo::Plan { mut report, txns } = self.with_past(plan).await?;
        let (caller, reader) =
            (Caller { user: "undo".to_owned(), ..Caller::agent() }, self.replica.reader());
        for steps in &txns {
            if !arguments.confirm {
                report.count(steps, None);
                continue;
            }
            let request = Request::Txn(undo::txn(steps));
            if reader.exceeds_quota(&request) || !reader.alarms().is_empty() {
                let fix =
                    format!("see kat-agent status; make room and clear the alarm; then {again}");
                return Err(Fault::Full
                    .error("the undo has stopped: the store is full, or has an alarm", fix));
            }
            let reply =
                self.replica.propose(&caller, request).await.map_err(|why| stopped(&why))?;
            let Reply::Txn(response) = reply else { return Err(stopped(&"a txn has no response")) };
            report.count(steps, Some(&response));
            report.revision_after = response.header.map(|header| header.revision);
        }
        if arguments.confirm && !txns.is_empty() {
            let (from, to, after) =
                (report.to_revision + 1, report.until_revision, report.revision_after);
            tracing::info!(
                event = "undo",
                from,
                to,
                after,
                "an administrator has undone revisions"
            );
        }
        Ok(undo::Report { done: arguments.confirm, ..report })
    }
}
