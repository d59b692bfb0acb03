//! [`ClientCertificates`]: the certificates that clients use, for the warning before one expires.
//!
//! A connection outlives its certificate, so its client notices nothing until it connects again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The maximum number of certificates in the table. Beyond it, the certificate that expires last is
/// dropped, preferring those without a connection.
const CERTIFICATES_MAX: usize = 1024;
/// How long a client certificate counts as in use after its last connection has closed. The time is
/// capped at a quarter of the certificate's lifetime, because a client may get a short-lived
/// certificate for each run.
const UNUSED_CERTIFICATE_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The certificate of a client. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// The certificate's common name.
    pub name: String,
    /// The IP address of the client that presented the certificate.
    pub address: Option<IpAddr>,
    /// The start of the certificate's validity, in seconds since 1970.
    pub begins: i64,
    /// The certificate's expiry time, in seconds since 1970.
    pub ends: i64,
}

/// The latest certificate of each client, by common name and IP address.
#[derive(Default)]
pub(crate) struct ClientCertificates(Mutex<BTreeMap<(String, Option<IpAddr>), CertificateRecord>>);

struct CertificateRecord {
    certificate: ClientCertificate,
    connections: Weak<()>,
    /// The last time at which the certificate was known to have a connection.
    last: Instant,
}

impl ClientCertificates {
    /// Records the certificate of a TLS handshake. The connection counts as open until the returned
    /// guard is dropped.
    pub(crate) fn record_handshake(&self, certificate: ClientCertificate, now: Instant) -> Arc<()> {
        let mut table = self.0.lock();
        let key = (certificate.name.clone(), certificate.address);
        // All connections of a client share one guard, whose strong count is their number.
        let open = table.get(&key).and_then(|seen| seen.connections.upgrade()).unwrap_or_default();
        table.insert(
            key,
            CertificateRecord { certificate, connections: Arc::downgrade(&open), last: now },
        );

        if table.len() > CERTIFICATES_MAX {
            let rank = |seen: &CertificateRecord| {
                (seen.connections.strong_count() == 0, seen.certificate.ends)
            };
            let dropped = table.iter().max_by_key(|(_, seen)| rank(seen));
            if let Some(key) = dropped.map(|(key, _)| key.clone()) {
                table.remove(&key);
            }
        }
        open
    }

    /// Returns the client certificates that are in use, and forgets the renewed and long unused
    /// ones. A certificate without a connection counts as renewed if a certificate with the same
    /// name and a later expiry was seen afterwards, even from another address.
    pub(crate) fn in_use(&self, now: Instant) -> Vec<ClientCertificate> {
        let mut table = self.0.lock();

        // For each name: the latest expiry, and when that certificate was last in use.
        let mut latest = BTreeMap::new();
        for seen in table.values_mut() {
            if seen.connections.strong_count() > 0 {
                seen.last = now;
            }
            let known = latest.entry(seen.certificate.name.clone()).or_insert((i64::MIN, now));
            *known = (*known).max((seen.certificate.ends, seen.last));
        }

        table.retain(|(name, _), seen| {
            let (ends, last) = latest[name];
            let is_renewed = ends > seen.certificate.ends && last > seen.last;
            let ClientCertificate { begins, ends, .. } = seen.certificate;
            let kept_for =
                UNUSED_CERTIFICATE_RETENTION.min(Duration::from_secs(ends.abs_diff(begins) / 4));
            !is_renewed && now.saturating_duration_since(seen.last) <= kept_for
        });

        table.values().map(|seen| seen.certificate.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(name: &str, host: u8, ends: i64) -> ClientCertificate {
        let address = Some([10, 0, 0, host].into());
        ClientCertificate { name: name.to_owned(), address, begins: -365 * 24 * 3600, ends }
    }

    #[test]
    fn a_certificate_counts_until_it_is_renewed_or_unused() {
        let table = ClientCertificates::default();
        let begin = Instant::now();
        let at = |hours: u64| begin + Duration::from_secs(hours * 3600);
        let ends = |hours| table.in_use(at(hours)).iter().map(|it| it.ends).collect::<Vec<_>>();
        let old = table.record_handshake(certificate("api", 1, 10), at(0));
        drop(table.record_handshake(certificate("job", 1, 30), at(0)));
        let _new = table.record_handshake(certificate("api", 2, 20), at(1));
        assert_eq!(ends(2), [10, 20, 30]);
        assert_eq!(ends(100), [10, 20], "a connection is open");
        drop(old);
        assert_eq!(ends(101), [20]);
        drop(table.record_handshake(certificate("api", 2, 40), at(102)));
        assert_eq!(ends(102), [40]);
    }

    #[test]
    fn a_short_lived_certificate_is_forgotten_before_it_is_late() {
        let table = ClientCertificates::default();
        let begin = Instant::now();
        let of_an_hour = |name| ClientCertificate { begins: 0, ..certificate(name, 1, 3600) };
        drop(table.record_handshake(of_an_hour("once"), begin));
        let _open = table.record_handshake(of_an_hour("open"), begin);
        let count = |minutes: u64| table.in_use(begin + Duration::from_secs(minutes * 60)).len();
        assert_eq!((count(10), count(20)), (2, 1));
    }

    #[test]
    fn a_full_table_keeps_the_certificates_that_expire_first() {
        let table = ClientCertificates::default();
        let now = Instant::now();
        for ends in (0..1100).rev() {
            drop(table.record_handshake(certificate(&format!("client-{ends}"), 1, ends), now));
        }
        let kept = table.in_use(now);
        assert_eq!(kept.len(), CERTIFICATES_MAX);
        assert!(kept.iter().all(|it| it.ends < 1024));
    }
}
