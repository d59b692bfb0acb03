//! TLS: the handshake, the server's certificate, and which certificates of clients and
//! other members are accepted.
//!
//! ```text
//!   TlsOptions     options.rs; flags.rs checks their files at the start
//!    ├ Tls         accept.rs: listeners; then crl.rs (revocation), caller.rs (the peer's
//!    │             address), words.rs (the log)
//!    └ ClientTls   connect.rs: connections to other members
//!
//!   own certificate   certificate.rs, private_key.rs
//!   the other side's  verifier.rs: authorities.rs, names.rs, chain.rs, constraints.rs, policies.rs
//!   formats           file.rs, pem.rs, x509.rs, signature.rs; structure.rs, der.rs, syntax.rs
//! ```
//!
//! `facts.rs` reads names and dates from a certificate, for the agent that renews it.
//! `revocations.rs` enforces the revocations of that agent, on open connections too.
//!
//! rustls runs the protocol, with one more key exchange from `hybrid.rs`. Certificates are verified
//! here, by etcd's rules.
//!
//! - A certificate, key or file is accepted if and only if etcd accepts it. The exceptions are
//!   in `docs/compatibility.md`.
//! - The certificate, the key, the CAs and the revocation list are read for each handshake.
//! - Sessions are not resumed: each connection presents its certificate again.

mod accept;
mod acceptance;
mod authorities;
mod caller;
mod certificate;
mod chain;
mod connect;
mod constraints;
mod crl;
mod der;
mod facts;
mod file;
mod flags;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
#[cfg(feature = "post-quantum")]
mod hybrid;
mod names;
mod options;
mod pem;
mod policies;
mod private_key;
mod revocations;
#[cfg(test)]
mod samples;
mod signature;
mod structure;
mod syntax;
#[cfg(any(test, feature = "testing"))]
mod testing;
mod verifier;
mod words;
mod x509;

pub use self::accept::Tls;
pub use self::accept::is_handshake;
pub use self::acceptance::{CERTIFICATE_REFUSED, is_transient};
pub(crate) use self::acceptance::{await_certificate_acceptance, explain_certificate_alert};
pub use self::connect::ClientTls;
pub use self::facts::CertificateFacts;
pub use self::facts::{certified_key, is_p256_signature};
pub use self::names::common_name;
pub use self::options::{BadTls, ReverseLookup, TlsOptions, TlsVersion};
pub use self::pem::blocks as pem_blocks;
pub use self::revocations::Verdict;
pub use self::revocations::{OnRevoked, Revocations, RevokedCertificate};
#[cfg(any(test, feature = "testing"))]
pub use self::testing::Authority;
