//! Unusual certificate chains, such as client certificates that are CAs: kat accepts
//! those that stock etcd accepts.

use getrandom::SysRng;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rsa::pkcs1v15::SigningKey;
use rsa::pkcs8::{EncodePrivateKey as _, LineEnding};
use rsa::signature::{SignatureEncoding as _, Signer as _};
use sha1::Sha1;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::client::{Client, with};
use super::compare;
use crate::support::certificates::{Certificates, Issuer, named};

pub(super) const MUTUAL: [&str; 4] = [
    "--cert-file=server.pem",
    "--key-file=server.key",
    "--client-cert-auth",
    "--trusted-ca-file=ca.pem",
];

/// The OID of an RSA signature algorithm, without its last byte.
const RSA: [u8; 8] = [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
const SHA256_WITH_RSA: u8 = 11;
const SHA1_WITH_RSA: u8 = 5;
const SIGNATURE_BYTES: usize = 256;

fn ca(name: &str, change: impl Fn(&mut CertificateParams)) -> CertificateParams {
    let mut params = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    params
}

fn client(name: &str, purpose: ExtendedKeyUsagePurpose) -> CertificateParams {
    let mut params = named(name);
    params.extended_key_usages = vec![purpose];
    params
}

fn root(params: CertificateParams) -> Issuer {
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn below(params: CertificateParams, issuer: &Issuer) -> Issuer {
    CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap()
}

/// Writes a client's certificate with its chain of issuers, the nearest first.
fn show(certificates: &Certificates, file: &str, chain: &[&Issuer]) {
    let key = KeyPair::generate().unwrap();
    let params = client("root", ExtendedKeyUsagePurpose::ClientAuth);
    let certificate = params.signed_by(&key, chain[0]).unwrap();
    let others: String = chain.iter().map(|issuer| issuer.pem()).collect();
    certificates.write(&format!("{file}.pem"), certificate.pem() + &others);
    certificates.write(&format!("{file}.key"), key.serialize_pem());
}

/// A certificate authority with an RSA key, which signs with SHA-256 or with SHA-1.
struct OldAuthority {
    key: rsa::PrivateKey,
    issuer: Issuer,
}

impl OldAuthority {
    fn new() -> OldAuthority {
        let key = rsa::PrivateKey::new(&mut SysRng, 8 * SIGNATURE_BYTES).unwrap();
        let pem = key.to_pkcs8_pem(LineEnding::LF).unwrap();
        let pair = KeyPair::from_pem(&pem).unwrap();
        let issuer = CertifiedIssuer::self_signed(ca("old", |_| {}), pair).unwrap();
        OldAuthority { key, issuer }
    }

    fn sign(
        &self,
        certificates: &Certificates,
        file: &str,
        params: &CertificateParams,
        is_weak: bool,
    ) {
        let key = KeyPair::generate().unwrap();
        let mut der = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        if is_weak {
            self.sign_with_sha1(&mut der);
        }
        certificates.write(&format!("{file}.pem"), pem(&der));
        certificates.write(&format!("{file}.key"), key.serialize_pem());
    }

    /// Replaces the algorithm by SHA-1 in both places, and signs again.
    fn sign_with_sha1(&self, der: &mut [u8]) {
        let named: Vec<_> = (0..der.len() - RSA.len())
            .filter(|at| der[*at..].starts_with(&RSA) && der[at + RSA.len()] == SHA256_WITH_RSA)
            .collect();
        assert_eq!(named.len(), 2);
        named.iter().for_each(|at| der[at + RSA.len()] = SHA1_WITH_RSA);
        let (_, certificate) = X509Certificate::from_der(der).unwrap();
        let signed = certificate.tbs_certificate.as_ref();
        let signature = SigningKey::<Sha1>::new(self.key.clone()).sign(signed);
        let begin = der.len() - SIGNATURE_BYTES;
        der[begin..].copy_from_slice(&signature.to_vec());
    }
}

fn pem(der: &[u8]) -> String {
    use base64::Engine as _;

    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

fn prepare(certificates: &Certificates) {
    certificates.server(7);
    let old = OldAuthority::new();
    let any = client("alice", ExtendedKeyUsagePurpose::Any);
    let client_ca = ca("alice", |_| {});
    for (is_weak, kind) in [(false, "sha256"), (true, "sha1")] {
        old.sign(certificates, &format!("{kind}-any"), &any, is_weak);
        old.sign(certificates, &format!("{kind}-ca"), &client_ca, is_weak);
        let usual = client("alice", ExtendedKeyUsagePurpose::ClientAuth);
        old.sign(certificates, &format!("{kind}-usual"), &usual, is_weak);
    }
    // Chains through certificates that may not sign, or not sign for clients.
    let signs = |params: &mut CertificateParams| {
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    };
    let signs_nothing = |params: &mut CertificateParams| {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    };
    let middle = below(ca("middle", signs), certificates.ca());
    show(certificates, "through-middle", &[&middle]);
    show(certificates, "through-client", &[&below(ca("alice", signs_nothing), certificates.ca())]);
    let any = |params: &mut CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
    };
    show(certificates, "through-any", &[&below(ca("any", any), certificates.ca())]);
    let short = root(ca("short", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    }));
    show(certificates, "short", &[&short]);
    show(certificates, "too-long", &[&below(ca("alice", signs), &short)]);
    let servers = root(ca("servers", |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    }));
    show(certificates, "servers", &[&servers]);
    let mute = root(ca("mute", signs_nothing));
    show(certificates, "mute", &[&mute]);
    certificates.trust(&[&old.issuer, &short, &servers, &mute]);
}

#[test]
fn chains_are_accepted_as_by_etcd() {
    compare(&MUTUAL, prepare, |server| {
        for name in [
            "sha256-any",
            "sha256-ca",
            "sha256-usual",
            "sha1-any",
            "sha1-ca",
            "sha1-usual",
            "through-middle",
            "through-client",
            "through-any",
            "short",
            "too-long",
            "servers",
            "mute",
        ] {
            server.get(name, &with(name), "GET /version");
        }
        let accepted = server.answers.iter().filter(|line| line.contains("200 OK")).count();
        assert_eq!(accepted, 6, "{:?}", server.answers);
    });
}

/// Every listener demands a certificate, for pages too.
#[test]
fn pages_are_refused_without_a_certificate() {
    let flags =
        [&MUTUAL[..], &["--listen-metrics-urls=https://127.0.0.1:EXTRA", "--metrics=extensive"]];
    let prepare = |certificates: &Certificates| {
        certificates.server(7);
        certificates.client("alice");
        certificates.signed_by_other_ca("other-client");
    };
    compare(&flags.concat(), prepare, |server| {
        for port in [0, 2] {
            for page in ["metrics", "health", "livez", "readyz", "version", "debug/vars", "nothing"]
            {
                let what = format!("GET /{page}");
                for name in ["", "other-client", "alice"] {
                    let certificate = Some(name).filter(|name| !name.is_empty());
                    let client = Client { certificate, port, ..Client::default() };
                    let answer = client.ask(server, &what, "");
                    // `pages.rs` compares the bodies.
                    let status = answer.split(['{', '(']).next().unwrap_or_default();
                    server.note(&format!("{port} {name} {page}"), status);
                }
            }
        }
    });
}
