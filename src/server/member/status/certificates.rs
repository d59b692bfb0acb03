//! [`OwnCertificates`]: the expiry of the certificates that a member presents.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use kat_core::tasks::{next_check, spawn_blocking};
use kat_wire::api::{CertificateFacts, Gauge, Listener, Tls};

/// How often the files are read for the metrics, which must not wait for a disk.
const CERTIFICATE_READ_INTERVAL: Duration = Duration::from_secs(5);

/// A method of [`Tls`] that reads one of its certificate files.
type ReadCertificate = fn(&Tls) -> Option<CertificateFacts>;

/// The certificate files of a member, and the last known expiry.
#[derive(Default)]
pub struct OwnCertificates {
    files: Mutex<Vec<(Tls, ReadCertificate)>>,
    files_added: Notify,
    expiry: Mutex<Option<i64>>,
}

impl OwnCertificates {
    /// Adds the certificate that `read` selects, for each listener with TLS.
    pub(super) fn track(&self, listeners: &[Listener], read: ReadCertificate) {
        let tls = listeners.iter().filter_map(|listener| listener.config().tls.clone());
        self.files.lock().extend(tls.map(|tls| (tls, read)));
        self.files_added.notify_one();
    }

    /// Sets the expiry in seconds since 1970, for a node that has just read its certificate.
    pub fn set_expiry(&self, seconds: i64) {
        *self.expiry.lock() = Some(seconds);
    }

    /// Reads the certificate that expires first. This blocks.
    pub(super) fn read_first_to_expire(&self) -> Option<CertificateFacts> {
        let files = self.files.lock().clone();
        files.iter().filter_map(|(tls, read)| read(tls)).min_by_key(|it| it.not_after)
    }

    /// Follows the files, which the operator replaces without a restart. Never returns.
    pub(super) async fn read_periodically(self: &Arc<OwnCertificates>) {
        loop {
            let own = Arc::clone(self);
            if let Ok(Some(first)) = spawn_blocking(move || own.read_first_to_expire()).await {
                self.set_expiry(first.not_after);
            }
            tokio::select! {
                () = self.files_added.notified() => {}
                () = next_check(CERTIFICATE_READ_INTERVAL) => {}
            }
        }
    }

    pub(super) fn gauges(&self) -> Vec<Gauge> {
        let name = "kat_certificate_expiration_timestamp_seconds";
        let help = "Earliest expiry time of this member's certificates; absent without TLS.";
        Vec::from_iter(self.expiry.lock().map(|seconds| (name, help, seconds)))
    }
}
