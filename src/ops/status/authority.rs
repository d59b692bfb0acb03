//! Finds the status problems of the cluster's CA, from what each node reports about it.

use jiff::Timestamp;

use kat_proto::units::duration;
use kat_server::member::status::facts::{AuthorityFacts, Health};
use kat_server::member::status::{Diagnosis, DiagnosisKind, Part, Sentence};

const SECONDS_PER_DAY: i64 = 24 * 3600;
/// The CA's expiry is shown as a notice when fewer than this many seconds are left. The warning is
/// early because every client needs new files.
const CA_EXPIRY_NOTICE_SECONDS: i64 = 365 * SECONDS_PER_DAY;
/// The cluster's health is degraded when the CA expires in fewer than this many seconds.
const CA_EXPIRY_DEGRADED_SECONDS: i64 = 90 * SECONDS_PER_DAY;

/// Finds the problems of the CA. `nodes` has each node's name and its report about the CA.
pub(super) fn ca_problems(nodes: &[(&str, &AuthorityFacts)], now: Timestamp) -> Vec<Diagnosis> {
    let mut found = Vec::new();
    let mut add = |health, text: Sentence, fix: &str| {
        found.push(Diagnosis::new(DiagnosisKind::Certificate, health, text, fix));
    };
    let rotate = "replace it, and give clients new files: kat-agent cert rotate-ca";

    // The nodes may have different certificates of the CA, so the earliest expiry counts.
    let first_end = nodes.iter().filter_map(|(_, facts)| facts.ends).min();
    if let Some(left) = first_end.map(|end| end.as_second() - now.as_second()) {
        let time = duration(left.unsigned_abs());
        let expires = format!("the CA expires in {time}").into();
        match left {
            ..0 => {
                let text = format!("the CA expired {time} ago, and no TLS connection works");
                let fix = "check the clock, and restart the node: it renews it";
                add(Health::Critical, text.into(), fix);
            }
            0..CA_EXPIRY_DEGRADED_SECONDS => add(Health::Degraded, expires, rotate),
            CA_EXPIRY_DEGRADED_SECONDS..CA_EXPIRY_NOTICE_SECONDS => {
                add(Health::Ok, expires, rotate);
            }
            _ => {}
        }
    }

    if nodes.iter().any(|(_, facts)| facts.is_renewed) {
        let text = "the CA had expired or was not yet valid, and the nodes have renewed it: \
                    clients with the old ca.crt cannot connect";
        let fix = "give them the ca.crt of a node; to clear this notice: kat-agent cert rotate-ca";
        add(Health::Ok, text.into(), fix);
    }
    if nodes.iter().any(|(_, facts)| facts.is_rotating) {
        let text = "a rotation of the CA is not complete, and the old CA is still trusted";
        add(Health::Ok, text.into(), "see why: kat-agent cert rotate-ca --dry-run");
    }

    // A node that is behind may see a gap that has closed, and is open through it.
    let unchecked = nodes.iter().map(|(_, facts)| facts).filter(|facts| facts.admits_unchecked);
    if let Some(until) = unchecked.map(|facts| facts.unchecked_until).min() {
        let gap = "certificates of kat 0.7.0 cannot be checked, so a removed machine with the CA's \
                   key can get in";
        match until.map(|until| duration(until.duration_since(now).as_secs().unsigned_abs())) {
            Some(left) => {
                let fix = "to end that now, and give clients new files: kat-agent cert rotate-ca";
                add(Health::Ok, format!("{gap} for another {left}").into(), fix);
            }
            None => {
                add(Health::Ok, gap.into(), "upgrade all nodes, then: kat-agent cert rotate-ca");
            }
        }
    }
    if nodes.iter().any(|(_, facts)| facts.trusts_former_nodes) {
        let text = "the keys of the nodes from before the restore still give access";
        let fix = "unless they are under your control: kat-agent cert rotate-ca";
        add(Health::Ok, text.into(), fix);
    }

    for (name, facts) in nodes {
        if let Some((what, fix)) = &facts.failure {
            let values = [Part::member(name), Part::words(what)];
            add(Health::Degraded, Sentence::new("certificates of {}: {}", values), fix);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_ca_is_reported_long_before() {
        let urgency = |days: i64| {
            let ends = Timestamp::from_second(days * SECONDS_PER_DAY).ok();
            let facts = AuthorityFacts { ends, ..AuthorityFacts::default() };
            ca_problems(&[("a", &facts)], Timestamp::UNIX_EPOCH).first().map(|found| found.health)
        };
        let expected = [None, Some(Health::Ok), Some(Health::Degraded), Some(Health::Critical)];
        assert_eq!([400, 300, 80, -1].map(urgency), expected);
    }
}
