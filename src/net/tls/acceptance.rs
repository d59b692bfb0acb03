//! Finds out whether a gRPC server accepts the client certificate, before any request is sent.
//!
//! In TLS 1.3, the client's handshake ends before the server has seen the client certificate. A
//! rejection would otherwise arrive during the first call, as a broken connection.

use std::io;
use std::time::Duration;

use rustls::AlertDescription as Alert;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use crate::filter::{Filter, Filtered};
use crate::io::AnyIo;

/// The suffix of every error message that is caused by a rejected client certificate.
pub const CERTIFICATE_REFUSED: &str = "the server refuses the client certificate, or needs one";

/// The HTTP/2 client preface (RFC 9113 §3.4). Some servers send nothing until they receive it.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How long to wait for the server's first frame. After the timeout, the connection is used anyway.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(2);

/// A filter that drops hyper's copy of the HTTP/2 preface, which was already sent. The field is the
/// number of bytes left to drop.
struct SkipPrefaceFilter(usize);

impl Filter for SkipPrefaceFilter {
    fn skip_sent(&mut self, length: usize) -> usize {
        let skipped = self.0.min(length);
        self.0 -= skipped;
        skipped
    }

    fn allows_vectored(&self) -> bool {
        self.0 == 0
    }
}

/// Sends the HTTP/2 preface and waits for the server's first frame, which shows that the client
/// certificate was accepted. hyper can use the returned connection as if it were new.
pub(crate) async fn await_certificate_acceptance(io: Box<dyn AnyIo>) -> io::Result<Box<dyn AnyIo>> {
    let mut io = BufReader::with_capacity(1, io);
    // A rejection can make the write fail, but only the read returns the TLS alert.
    let sent = io.write_all(HTTP2_PREFACE).await.and(io.flush().await);
    match timeout(FIRST_FRAME_TIMEOUT, io.fill_buf()).await {
        Ok(Ok([_, ..])) | Err(_) => sent?,
        Ok(Err(why)) if why.kind() == io::ErrorKind::InvalidData => return Err(why),
        // Neither etcd nor kat sends an alert for a revoked certificate.
        Ok(_) => {
            let closed = "the connection was closed after the TLS handshake";
            return Err(io::Error::other(format!("{closed}; probably {CERTIFICATE_REFUSED}")));
        }
    }
    Ok(Box::new(Filtered { io, filter: SkipPrefaceFilter(HTTP2_PREFACE.len()) }))
}

/// Whether a handshake has failed by a fault of the server or the link, and not by a setting.
pub fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.get_ref().and_then(|cause| cause.downcast_ref()),
        Some(
            rustls::Error::DecryptError
                | rustls::Error::AlertReceived(
                    Alert::InternalError
                        | Alert::BadRecordMac
                        | Alert::DecodeError
                        | Alert::DecryptError
                        | Alert::CloseNotify
                        | Alert::UserCanceled
                )
        )
    )
}

/// Adds [`CERTIFICATE_REFUSED`] to an error, if it is a TLS alert about the client certificate.
pub(crate) fn explain_certificate_alert(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(
            Alert::AccessDenied
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRequired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate,
        )) => io::Error::new(error.kind(), format!("{error}: {CERTIFICATE_REFUSED}")),
        // Go's alert for a missing certificate in TLS 1.2. It has other causes too.
        Some(rustls::Error::AlertReceived(Alert::HandshakeFailure)) => {
            let hint = "the server may need a client certificate";
            io::Error::new(error.kind(), format!("{error}: {hint}"))
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

    use super::*;

    fn alert(alert: Alert) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, rustls::Error::AlertReceived(alert))
    }

    /// A reader that fails with this kind of error.
    struct FailingReader(io::ErrorKind);

    impl AsyncRead for FailingReader {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Ready(Err(self.0.into()))
        }
    }

    #[tokio::test]
    async fn the_preface_is_sent_once_and_the_first_frame_is_kept() {
        let (near, mut far) = tokio::io::duplex(100);
        far.write_all(b"frame").await.unwrap();
        let mut io = await_certificate_acceptance(Box::new(near)).await.unwrap();
        assert!(!io.is_write_vectored());
        assert_eq!(io.write(&HTTP2_PREFACE[..10]).await.unwrap(), 10);
        io.write_all(&[&HTTP2_PREFACE[10..], b"more"].concat()).await.unwrap();
        assert!(io.is_write_vectored());
        assert_eq!(io.read_u8().await.unwrap(), b'f');

        drop(io);
        let mut sent = Vec::new();
        far.read_to_end(&mut sent).await.unwrap();
        assert_eq!(sent, [HTTP2_PREFACE, b"more"].concat());
    }

    #[tokio::test]
    async fn a_connection_that_ends_without_an_alert_suggests_a_refused_certificate() {
        for (kind, expected) in
            [(io::ErrorKind::InvalidData, false), (io::ErrorKind::ConnectionReset, true)]
        {
            let io = tokio::io::join(FailingReader(kind), tokio::io::sink());
            let why = await_certificate_acceptance(Box::new(io)).await.err().unwrap();
            assert_eq!(why.to_string().ends_with(CERTIFICATE_REFUSED), expected, "{why}");
        }
    }

    #[test]
    fn an_alert_is_about_the_certificate_or_the_link_or_neither() {
        let cases = [
            (Alert::UnknownCA, CERTIFICATE_REFUSED, false),
            (Alert::HandshakeFailure, "may need a client certificate", false),
            (Alert::InternalError, "InternalError", true),
            (Alert::ProtocolVersion, "ProtocolVersion", false),
        ];
        for (received, ending, transient) in cases {
            assert!(
                explain_certificate_alert(alert(received)).to_string().ends_with(ending),
                "{ending}"
            );
            assert_eq!(is_transient(&alert(received)), transient, "{received:?}");
        }
    }
}
