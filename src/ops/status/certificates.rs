//! Warns of client certificates that expire soon. No member renews them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;

use super::setup::ClusterSetup;
use kat_proto::units::duration;
use kat_server::member::status::facts::Health;
use kat_server::member::status::{Diagnosis, DiagnosisKind, EXPIRES_SOON_SECONDS, Row};

/// A certificate's renewal counts as overdue when fewer than this many seconds of its validity are
/// left.
const RENEWAL_OVERDUE_SECONDS: i64 = 14 * 24 * 3600;
/// The maximum number of expiring client certificates that a status lists.
const LISTED_CERTIFICATES_MAX: usize = 10;
/// The maximum number of client addresses that a status shows for one expiring certificate.
const LISTED_ADDRESSES_MAX: usize = 3;

/// Returns the remaining validity, in seconds, below which a certificate's renewal is overdue.
/// Renewal usually happens when a third of `lifetime` is left. A `lifetime` of 0 means unknown.
pub(super) fn overdue_threshold_seconds(lifetime: i64) -> i64 {
    if lifetime > 0 { RENEWAL_OVERDUE_SECONDS.min(lifetime / 4) } else { RENEWAL_OVERDUE_SECONDS }
}

/// Returns a problem for each client certificate known to the members that expires soon, the most
/// urgent first.
pub(super) fn client_expiry_problems(
    rows: &[Row],
    now: Timestamp,
    setup: ClusterSetup,
) -> Vec<Diagnosis> {
    // Several members report one certificate, so it is keyed by its expiry and its name.
    let mut found = BTreeMap::<_, (i64, BTreeSet<IpAddr>)>::new();
    for certificate in rows.iter().flat_map(|row| &row.extra.notes.certificates) {
        let entry = found.entry((certificate.ends, &certificate.name));
        let (_, addresses) = entry.or_insert((certificate.begins, BTreeSet::new()));
        addresses.extend(certificate.address);
    }

    let mut problems = Vec::new();
    for ((ends, name), (begins, addresses)) in found {
        let left = ends - now.as_second();
        if EXPIRES_SOON_SECONDS <= left {
            continue;
        }

        let from = describe_addresses(&addresses);
        let time = duration(left.unsigned_abs());
        let when =
            if left < 0 { format!("expired {time} ago") } else { format!("expires in {time}") };
        let text = format!("the client certificate of {name}{from} {when}");
        let fix = setup.choose_advice(
            "give that client a new one: kat-agent cert NAME; if it is unused: kat-agent cert \
             revoke NAME",
            "renew it, and restart the client: it cannot connect again after that time",
        );
        let is_overdue = left < overdue_threshold_seconds(ends - begins);
        let health = if is_overdue { Health::Degraded } else { Health::Ok };
        problems.push(Diagnosis::new(DiagnosisKind::Certificate, health, text, fix));
    }

    problems.sort_by_key(|problem| std::cmp::Reverse(problem.health));
    problems.truncate(LISTED_CERTIFICATES_MAX);
    problems
}

/// Returns the words that name a client's addresses after its name; empty if none is known.
fn describe_addresses(addresses: &BTreeSet<IpAddr>) -> String {
    let shown: Vec<String> =
        addresses.iter().take(LISTED_ADDRESSES_MAX).map(ToString::to_string).collect();
    match addresses.len() {
        0 => String::new(),
        1..=LISTED_ADDRESSES_MAX => format!(" at {}", shown.join(", ")),
        all => format!(" at {} and {} more", shown.join(", "), all - LISTED_ADDRESSES_MAX),
    }
}
