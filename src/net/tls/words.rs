//! [`handshake_error_text`]: why a handshake failed, in the words of Go's TLS library.
//!
//! Operators look for these words in the log of an etcd: they are in its guides, and in its
//! end-to-end tests.

use std::io;

use rustls::{AlertDescription, Error};

/// Formats a handshake error for the log, with Go's wording for received TLS alerts.
pub(super) fn handshake_error_text(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match inner {
        Some(Error::AlertReceived(alert)) => match alert_text(*alert) {
            Some(words) => format!("remote error: tls: {words}"),
            None => format!("remote error: tls: alert({})", u8::from(*alert)),
        },
        _ => error.to_string(),
    }
}

/// Returns Go's text for the alerts about certificates and versions; `None` for other alerts.
fn alert_text(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_certificate_is_told_as_by_go() {
        let say =
            |error: Error| handshake_error_text(&io::Error::new(io::ErrorKind::InvalidData, error));
        let alert = |alert| say(Error::AlertReceived(alert));
        assert_eq!(alert(AlertDescription::BadCertificate), "remote error: tls: bad certificate");
        assert_eq!(alert(AlertDescription::RecordOverflow), "remote error: tls: alert(22)");
        assert_eq!(say(Error::NoCertificatesPresented), "peer sent no certificates");
    }

    #[test]
    fn the_alerts_about_certificates_and_versions_have_go_texts() {
        let texts = [
            (40, "handshake failure"),
            (43, "unsupported certificate"),
            (44, "revoked certificate"),
            (45, "expired certificate"),
            (46, "unknown certificate"),
            (48, "unknown certificate authority"),
            (49, "access denied"),
            (70, "protocol version not supported"),
            (80, "internal error"),
            (116, "certificate required"),
            (120, "no application protocol"),
        ];
        for (code, text) in texts {
            assert_eq!(alert_text(AlertDescription::from(code)), Some(text));
        }
    }
}
