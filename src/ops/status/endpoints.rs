//! Checks that each endpoint which the operator has named serves clients of this cluster.
//!
//! The members check one another on their peer ports, which shows nothing about the client ports.

use serde::Deserialize;

use super::verdict::Verdict;
use crate::admin::{EndpointErrors, EndpointProbe, cause};
use kat_server::member::status::facts::{Health, Role};
use kat_server::member::status::{Diagnosis, DiagnosisKind, PingResponse, Row, reason};

/// Records in `verdict` which of the operator's endpoints serve its cluster, and adds problems for
/// the other endpoints. `first` is the member through which the status was fetched.
pub(super) fn add_endpoint_problems(
    verdict: &mut Verdict,
    first: &PingResponse,
    probes: &[EndpointProbe],
    refusals: &EndpointErrors,
) {
    let mut foreign = Vec::new();
    let mut failed = Vec::new();
    // A voter with a fault has its own problem already, so its endpoint adds none.
    let is_reported = |row: &Row| row.role == Role::Voter && row.fault.is_some();
    for EndpointProbe { connection, asked, .. } in probes {
        let url = connection.url.clone();
        // Two clusters can have the same IDs, so the member's start time is compared too.
        let is_same = |row: &&Row| {
            let started = row.extra.notes.details.get("started");
            let started = started.and_then(|it| Deserialize::deserialize(it).ok());
            let listed = PingResponse { member: row.member.clone(), started, ..first.clone() };
            row.member == asked.member && !listed.contradicts(asked)
        };
        match verdict.nodes.iter().find(is_same) {
            None => foreign.push(url),
            // A learner serves no linearizable read, so it passes without one.
            Some(row) if asked.is_current || (row.role == Role::Learner && row.fault.is_none()) => {
                verdict.endpoints.push((url, row.member.clone()));
            }
            Some(row) if is_reported(row) || !verdict.has_quorum => {}
            Some(_) => failed.push(format!("{url} (a linearizable read fails)")),
        }
    }
    if verdict.endpoints.is_empty() {
        verdict.endpoints.extend(first.url.clone().map(|url| (url, first.member.clone())));
    }

    for (url, why) in refusals {
        if !verdict.nodes.iter().any(|row| is_reported(row) && row.extra.client_urls.contains(url))
        {
            failed.push(format!("{url} ({})", reason(&cause(why))));
        }
    }

    if !foreign.is_empty() {
        let urls = foreign.join(", ");
        let name = &verdict.seen_by;
        let text = format!("the endpoints are of different clusters: {name} has no peer at {urls}");
        let fix = "clients that use them all see different data: run this command for each \
                   endpoint alone, and give the clients those of one cluster";
        verdict.add_problems(vec![Diagnosis::new(
            DiagnosisKind::Network,
            Health::Critical,
            text,
            fix,
        )]);
    }
    if !failed.is_empty() {
        let text = format!("no client is served at {}", failed.join(", "));
        let fix = "check the URL, the firewall, the certificate and the log of the member there";
        verdict.add_problems(vec![Diagnosis::new(
            DiagnosisKind::Network,
            Health::Degraded,
            text,
            fix,
        )]);
    }
}
