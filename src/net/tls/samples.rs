//! Inputs for the unit tests of this folder: a notation for DER, certificates and keys.
//!
//! The notation is hexadecimal bytes. `(..)` is a length followed by more of the notation, and
//! `'..'` is a length followed by text. So `30(82'a')` is the bytes 30 03 82 01 61.

use std::cell::RefCell;
use std::fmt::{Debug, Write as _};
use std::str::Chars;
use std::sync::Once;

use base64::Engine as _;
use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
use rsa::BoxedUint;
use rustls::pki_types::CertificateDer;
use tracing::{Event, Metadata, span};

/// The algorithm identifier of Ed25519.
pub(super) const ED25519: &str = "30(06(2b6570))";

/// The private key of all sample certificates, as PKCS#8.
pub(super) const PRIVATE_KEY: &str =
    "30(02(00) 30(06(2b6570)) 04(04'the 32 bytes of a key for tests.'))";

/// The extension that makes a certificate a CA.
pub(super) const CA: &str = "30(06(551d13) 04(30(01(ff))))";

/// Encodes the notation.
pub(super) fn der(notation: &str) -> Vec<u8> {
    encode_until_parenthesis(&mut notation.chars())
}

fn encode_until_parenthesis(rest: &mut Chars<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let content = match rest.next() {
            None | Some(')') => return bytes,
            Some(' ') => continue,
            Some('(') => encode_until_parenthesis(rest),
            Some('\'') => rest.take_while(|c| *c != '\'').collect::<String>().into_bytes(),
            Some(high) => {
                bytes.extend(hex::decode(format!("{high}{}", rest.next().unwrap())).unwrap());
                continue;
            }
        };
        match u16::try_from(content.len()).unwrap().to_be_bytes() {
            [0, low @ 0..0x80] => bytes.push(low),
            [0, low] => bytes.extend([0x81, low]),
            [high, low] => bytes.extend([0x82, high, low]),
        }
        bytes.extend(content);
    }
}

/// Returns the notation of the extension `2.5.29.arc`, which is not critical.
pub(super) fn extension(arc: u8, value: &str) -> String {
    format!("30(06(551d{arc:02x}) 04({value}))")
}

/// Returns the notation of a distinguished name that has only a common name.
pub(super) fn name(common: &str) -> String {
    format!("30(31(30(06(550403) 0c'{common}')))")
}

/// Returns the notation of the `SubjectPublicKeyInfo` of [`PRIVATE_KEY`].
pub(super) fn public_key() -> String {
    let key = KeyPair::try_from(der(PRIVATE_KEY)).unwrap();
    format!("30({ED25519} 03(00{}))", hex::encode(key.der_bytes()))
}

/// Returns the notation of a certificate's signed part. It has the serial number 7, and is valid
/// from 2020 to 2120.
pub(super) fn unsigned(subject: &str, issuer: &str, extensions: &str) -> String {
    let head = format!("a0(02(02)) 02(07) {ED25519} {}", name(issuer));
    let validity = "30(17'200101000000Z' 18'21200101000000Z')";
    let tail = if extensions.is_empty() { String::new() } else { format!("a3(30({extensions}))") };
    format!("30({head} {validity} {} {} {tail})", name(subject), public_key())
}

/// Makes a certificate from the notation of its signed part.
pub(super) fn sign(unsigned: &str) -> CertificateDer<'static> {
    let key = KeyPair::try_from(der(PRIVATE_KEY)).unwrap();
    let signature = hex::encode(key.sign(&der(unsigned)).unwrap());
    der(&format!("30({unsigned} {ED25519} 03(00{signature}))")).into()
}

/// Makes a certificate with the notation of its extensions.
pub(super) fn certificate(
    subject: &str,
    issuer: &str,
    extensions: &str,
) -> CertificateDer<'static> {
    sign(&unsigned(subject, issuer, extensions))
}

/// Returns the notation of a revocation list with one serial number.
pub(super) fn revocation_list(issuer: &str, serial: &str) -> String {
    let time = "17'200101000000Z'";
    let entries = format!("30(30(02({serial}) {time}))");
    format!("30(30(02(01) {ED25519} {} {time} {entries}) {ED25519} 03(00))", name(issuer))
}

/// Encodes one PEM block.
pub(super) fn pem_block(label: &str, content: &[u8]) -> String {
    let body = base64::engine::general_purpose::STANDARD.encode(content);
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

/// Returns an RSA key of 1280 or 2048 bits. Its primes are fixed, because a search is slow.
pub(super) fn rsa_key(bits: usize) -> rsa::PrivateKey {
    let prime = |fill: u8, last: u16| {
        let bytes = [&vec![fill; bits / 16 - 2][..], &last.to_be_bytes()].concat();
        BoxedUint::from_be_slice_vartime(&bytes)
    };
    let (p, q) = if bits == 1280 { (353, 271) } else { (151, 797) };
    rsa::PrivateKey::from_p_q(prime(0xee, p), prime(0xdd, q), 65537_u32.into()).unwrap()
}

thread_local!(static LOG: RefCell<String> = const { RefCell::new(String::new()) });

/// Returns the lines that this thread has logged since the last call. A test calls it first to
/// start the recording.
pub(super) fn take_log() -> String {
    static START: Once = Once::new();
    // With a subscriber for each thread, `tracing` may cache another thread's lack of interest.
    START.call_once(|| {
        tracing::subscriber::set_global_default(LogRecorder).unwrap();
        tracing::callsite::rebuild_interest_cache();
    });
    LOG.take()
}

struct LogRecorder;

impl tracing::Subscriber for LogRecorder {
    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &tracing::field::Field, value: &dyn Debug| {
            write!(line, " {field}={value:?}").unwrap();
        });
        LOG.with_borrow_mut(|log| writeln!(log, "{line}").unwrap());
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("kat_net::tls")
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
