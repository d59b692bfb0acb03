//! Finds the problems that come from a change of a node's address.
//!
//! Nodes handle most address changes by themselves (`crate::moves`). This module reports the rest.

use std::net::IpAddr;

use super::tally::is_responding_voter;
use super::verdict::Verdict;
use kat_proto::endpoint::Endpoint;
use kat_server::member::status::facts::{Health, NodeFacts};
use kat_server::member::status::{Diagnosis, DiagnosisKind, Part, Row, Sentence};

/// Explains a missing quorum if this node's address has changed. The other nodes have then probably
/// moved too, so the usual advice to start them or to recover would be wrong.
pub(super) fn address_change_problems(status: &Verdict) -> Option<Vec<Diagnosis>> {
    let answering = status.nodes.iter().filter(|node| is_responding_voter(node)).count();
    if status.has_quorum || answering > status.voters / 2 {
        return None;
    }

    let this = status.nodes.iter().find(|node| node.is_this)?;
    // `now` has the URLs that the node reports; `this.peer_urls` has those in the member list.
    let now = &this.fresh()?.peer_urls;
    let parsed = |urls: &[String]| urls.iter().map(|it| Endpoint::parse(it)).collect::<Vec<_>>();
    if now.is_empty() || this.peer_urls.is_empty() || parsed(now) == parsed(&this.peer_urls) {
        return None;
    }

    let old = this.peer_urls.join(", ");
    let new = now.join(", ");
    let text = format!(
        "no quorum: the address of {} has changed from {old} to {new}, and too few voters answer \
         at the addresses that it knows",
        this.name
    );
    let fix = "if the others have moved too, name the new address of one of them: kat-agent \
               reconnect ADDRESS";
    let down = status.nodes.iter().filter(|node| !node.is_up());
    let mut problems = vec![Diagnosis::new(DiagnosisKind::Quorum, Health::Critical, text, fix)];
    problems.extend(down.map(unreachable_member_problem));
    Some(problems)
}

fn unreachable_member_problem(node: &Row) -> Diagnosis {
    let urls = node.peer_urls.join(", ");
    let reason = node.reason.as_deref().unwrap_or("unknown");
    let name = node.name();
    let health = node.health_without();
    let fix = "see there whether it runs, and at which address: kat-agent status";
    Diagnosis::new(
        DiagnosisKind::Member,
        health,
        format!("{name} does not answer at {urls}: {reason}"),
        fix,
    )
}

/// Finds a node that listens on, or advertises, an address that its machine does not have.
pub(super) fn wrong_address_problem(facts: &NodeFacts, has_quorum: bool) -> Option<Diagnosis> {
    let name = &facts.name;
    if let Some(ip) = facts.lost_address {
        let values = [Part::member(name), Part::figure(ip)];
        let text = Sentence::new("{} listens on {}, which its machine does not have", values);
        let fix = "bring its network up; if advertiseAddress or etcdPeerURLs names an old address, \
                   change it there and restart the node";
        return Some(Diagnosis::new(DiagnosisKind::Network, Health::Degraded, text, fix));
    }

    // A different address is correct behind a port-forwarding router, so report it only on a
    // failure.
    if has_quorum && !facts.is_unreached {
        return None;
    }
    let listening = facts.listen_address?;
    let url = Endpoint::parse(facts.peer_urls.first()?).ok()?;
    let host = url.host()?;
    let is_other = match host.parse::<IpAddr>() {
        Ok(ip) => ip != listening,
        // A host name cannot be compared, so it is suspect only if no peer can connect to it.
        Err(_) => facts.is_unreached,
    };
    if !is_other {
        return None;
    }

    let text = format!("{name} advertises {host}, and its machine has the address {listening}");
    let fix = format!(
        "unless {host} leads to that machine, set advertiseAddress to auto or to {listening} \
         there, and restart the node"
    );
    Some(Diagnosis::new(DiagnosisKind::Network, Health::Degraded, text, fix))
}
