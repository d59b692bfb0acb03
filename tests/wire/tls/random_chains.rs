//! Random chains of client certificates: kat accepts exactly those that stock etcd accepts.
//!
//! A seed determines one [`Chain`], except for its keys. The properties of its certificates come
//! from one or two of the `TOPICS`, so that they often affect each other.

use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, CodeSigning, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use super::chains::MUTUAL;
use super::client::{Client, with};
use super::compare;
use crate::seed::seeds;
use crate::support::certificates::{Certificates, Issuer, named};
use crate::support::rng::Rng;
use crate::support::slow::is_full;
use Name::{Dns, Email, Ip, Uri};
use Property::{
    Ca, Constraints, Ed25519Key, Expired, InhibitsAnyPolicyAfter, InhibitsMappingAfter, KeyUsage,
    MapsPolicy, Names, NoBasicConstraints, NoCa, NotYetValid, P384Key, PathLength, Policies,
    Purposes, RequiresPolicyAfter, SelfIssued, UnknownCriticalExtension, UnknownExtension,
};

/// A server names all its CAs in one handshake message, whose size is limited.
const CHAINS_PER_SERVER: usize = 250;

const SEQUENCE: u8 = 0x30;
/// Stands for the OID of `anyPolicy`. Any other number N stands for the policy 1.2.N.
const ANY_POLICY: u8 = 0;

/// A deviation from a plain certificate. A later one replaces an earlier one of its extension.
#[derive(Debug)]
enum Property {
    Ca,
    NoCa,
    NoBasicConstraints,
    PathLength(u8),
    Expired,
    NotYetValid,
    P384Key,
    Ed25519Key,
    /// The subject is that of the issuer, as after a change of keys.
    SelfIssued,
    UnknownExtension,
    UnknownCriticalExtension,
    KeyUsage(&'static [KeyUsagePurpose]),
    Purposes(&'static [ExtendedKeyUsagePurpose]),
    Names(&'static [Name]),
    /// The permitted and the excluded names.
    Constraints(&'static [Name], &'static [Name]),
    Policies(&'static [u8]),
    MapsPolicy(u8, u8),
    RequiresPolicyAfter(u8),
    InhibitsMappingAfter(u8),
    InhibitsAnyPolicyAfter(u8),
}

/// An alternative name or a name constraint. In a constraint, a mask follows the address.
#[derive(Debug)]
enum Name {
    Dns(&'static str),
    Email(&'static str),
    Uri(&'static str),
    Ip(&'static [u8]),
}

const TOPICS: [&[Property]; 6] = [
    &[Ca, NoCa, NoBasicConstraints, PathLength(0), PathLength(1), PathLength(2), SelfIssued],
    &[Expired, NotYetValid, P384Key, Ed25519Key, UnknownExtension, UnknownCriticalExtension],
    &[
        KeyUsage(&[KeyCertSign]),
        KeyUsage(&[DigitalSignature]),
        KeyUsage(&[DigitalSignature, KeyCertSign]),
        KeyUsage(&[CrlSign]),
        Purposes(&[ClientAuth]),
        Purposes(&[ServerAuth]),
        Purposes(&[ServerAuth, ClientAuth]),
        Purposes(&[CodeSigning]),
        Purposes(&[CodeSigning, Any]),
    ],
    &[
        Names(&[Dns("a.test")]),
        Names(&[Dns("x.A.test")]),
        Names(&[Dns("xa.test")]),
        Names(&[Dns("*.a.test")]),
        Names(&[Dns("y.a.test"), Dns("b.test")]),
        Names(&[Ip(&[10, 0, 0, 1])]),
        Names(&[Ip(&[10, 1, 0, 1]), Dns("a.test")]),
        Names(&[Ip(&[0xfd; 16])]),
        Constraints(&[Dns("a.test")], &[]),
        Constraints(&[Dns(".a.test"), Dns("b.test")], &[]),
        Constraints(&[Dns("test")], &[Dns("x.a.test")]),
        Constraints(&[], &[Dns(".a.test")]),
        Constraints(&[Ip(&[10, 0, 0, 0, 255, 255, 0, 0])], &[]),
        Constraints(&[Dns("")], &[Ip(&[10, 0, 0, 0, 255, 0, 0, 0])]),
    ],
    &[
        Names(&[Email("me@a.test")]),
        Names(&[Email("Me@A.test")]),
        Names(&[Email("me@x.a.test"), Dns("b.test")]),
        Names(&[Uri("spiffe://a.test/me")]),
        Names(&[Uri("https://x.a.test:1/")]),
        Names(&[Uri("https://10.0.0.1/")]),
        Names(&[Uri("urn:me")]),
        Constraints(&[Email("a.test")], &[]),
        Constraints(&[Email("me@a.test")], &[]),
        Constraints(&[], &[Email(".a.test")]),
        Constraints(&[Uri("a.test")], &[Email("me@a.test")]),
        Constraints(&[Uri(".a.test")], &[]),
        Constraints(&[], &[Uri("a.test")]),
    ],
    &[
        Policies(&[1]),
        Policies(&[2]),
        Policies(&[1, 2]),
        Policies(&[ANY_POLICY]),
        Policies(&[ANY_POLICY, 1]),
        MapsPolicy(1, 2),
        // No mapping has `anyPolicy`: RFC 5280 forbids that, and only kat always refuses it.
        MapsPolicy(2, 1),
        RequiresPolicyAfter(0),
        RequiresPolicyAfter(1),
        RequiresPolicyAfter(2),
        InhibitsMappingAfter(0),
        InhibitsAnyPolicyAfter(0),
        InhibitsAnyPolicyAfter(1),
        SelfIssued,
    ],
];

/// The way in which the client's list of issuers, or the server's CA, differs from the usual one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Layout {
    Usual,
    /// The client sends the root too, and sends it first.
    ReversedWithRoot,
    /// The client omits the issuer of its certificate.
    Incomplete,
    /// The server trusts the leaf's issuer instead of the root.
    IssuerTrusted,
    /// The server trusts the leaf instead of the root.
    LeafTrusted,
    /// The server trusts a CA with the root's name and another key.
    NamesakeTrusted,
    /// The client also sends a plain certificate from the root for the name and key of its issuer.
    CrossSigned,
}

const UNUSUAL_LAYOUTS: [Layout; 6] = [
    Layout::ReversedWithRoot,
    Layout::Incomplete,
    Layout::IssuerTrusted,
    Layout::LeafTrusted,
    Layout::NamesakeTrusted,
    Layout::CrossSigned,
];

/// The description of a chain.
#[derive(Debug)]
struct Chain {
    seed: u64,
    layout: Layout,
    /// The properties of each certificate, from the root to the leaf.
    certificates: Vec<Vec<&'static Property>>,
}

impl Chain {
    fn random(seed: u64) -> Chain {
        let mut rng = Rng::new(seed);
        let topics: Vec<_> =
            (0..rng.between(1, 2)).map(|_| TOPICS[rng.place(TOPICS.len())]).collect();
        let properties: Vec<_> = topics.into_iter().flatten().collect();

        let mut certificates: Vec<Vec<_>> = Vec::new();
        for _ in 0..rng.between(2, 5) {
            let count = rng.between(0, 3);
            certificates
                .push((0..count).map(|_| properties[rng.place(properties.len())]).collect());
        }
        // The test's client cannot load such a leaf.
        certificates.last_mut().unwrap().retain(|it| !matches!(it, UnknownCriticalExtension));

        let unusual = UNUSUAL_LAYOUTS[rng.place(UNUSUAL_LAYOUTS.len())];
        let layout = if rng.chance(350) { unusual } else { Layout::Usual };
        Chain { seed, layout, certificates }
    }

    /// Returns the parameters and a new key for each certificate, from the root to the leaf.
    fn params_and_keys(&self) -> Vec<(CertificateParams, KeyPair)> {
        let mut all: Vec<(CertificateParams, KeyPair)> = Vec::new();
        for (depth, properties) in self.certificates.iter().enumerate() {
            let mut params = named(&format!("{}-{depth}", self.seed));
            if depth + 1 < self.certificates.len() {
                Ca.apply(&mut params);
            }
            let mut algorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
            for property in properties {
                match (property, all.last()) {
                    (P384Key, _) => algorithm = &rcgen::PKCS_ECDSA_P384_SHA384,
                    (Ed25519Key, _) => algorithm = &rcgen::PKCS_ED25519,
                    (SelfIssued, Some((issuer, _))) => {
                        params.distinguished_name = issuer.distinguished_name.clone();
                    }
                    _ => property.apply(&mut params),
                }
            }
            all.push((params, KeyPair::generate_for(algorithm).unwrap()));
        }
        all
    }

    /// Writes the client's files, `SEED.pem` and `SEED.key`. Returns the CA that the server trusts.
    fn write(&self, files: &Certificates) -> Issuer {
        let mut subjects = Vec::new();
        let mut issuers: Vec<Issuer> = Vec::new();
        for (params, key) in self.params_and_keys() {
            let mut plain = named("");
            plain.distinguished_name = params.distinguished_name.clone();
            Ca.apply(&mut plain);
            subjects.push(plain);
            let signed = match issuers.last() {
                Some(issuer) => Issuer::signed_by(params, key, issuer),
                None => Issuer::self_signed(params, key),
            };
            issuers.push(signed.unwrap());
        }
        let leaf = issuers.pop().unwrap();
        let nearest = issuers.len() - 1;

        let mut sent: Vec<_> = issuers[1..].iter().rev().map(Issuer::pem).collect();
        match self.layout {
            Layout::ReversedWithRoot => sent = issuers.iter().map(Issuer::pem).collect(),
            Layout::Incomplete if !sent.is_empty() => drop(sent.remove(0)),
            Layout::CrossSigned => {
                let second = subjects[nearest].signed_by(issuers[nearest].key(), &issuers[0]);
                sent.push(second.unwrap().pem());
            }
            _ => {}
        }
        files.write(&format!("{}.pem", self.seed), leaf.pem() + &sent.concat());
        files.write(&format!("{}.key", self.seed), leaf.key().serialize_pem());

        match self.layout {
            Layout::IssuerTrusted => issuers.remove(nearest),
            Layout::LeafTrusted => leaf,
            Layout::NamesakeTrusted => {
                Issuer::self_signed(subjects.remove(0), KeyPair::generate().unwrap()).unwrap()
            }
            _ => issuers.remove(0),
        }
    }
}

impl Property {
    fn apply(&self, params: &mut CertificateParams) {
        match *self {
            Ca => params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            NoCa => params.is_ca = IsCa::ExplicitNoCa,
            NoBasicConstraints => params.is_ca = IsCa::NoCa,
            PathLength(length) => params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length)),
            Expired => params.not_after = date_time_ymd(2020, 1, 1),
            NotYetValid => params.not_before = date_time_ymd(2200, 1, 1),
            P384Key | Ed25519Key | SelfIssued => {}
            UnknownExtension => set_extension(params, 99, vec![5, 0]),
            UnknownCriticalExtension => {
                set_extension(params, 99, vec![5, 0]);
                params.custom_extensions.last_mut().unwrap().set_criticality(true);
            }
            KeyUsage(usages) => params.key_usages = usages.to_vec(),
            Purposes(purposes) => params.extended_key_usages = purposes.to_vec(),
            Names(names) => set_extension(params, 17, der(SEQUENCE, names.iter().map(Name::der))),
            Constraints(permitted, excluded) => {
                let lists = [(0xa0, permitted), (0xa1, excluded)].into_iter();
                let lists = lists.filter(|(_, names)| !names.is_empty()).map(|(tag, names)| {
                    der(tag, names.iter().map(|name| der(SEQUENCE, [name.der()])))
                });
                set_extension(params, 30, der(SEQUENCE, lists));
            }
            Policies(policies) => {
                let policies = policies.iter().map(|it| der(SEQUENCE, [policy_oid(*it)]));
                set_extension(params, 32, der(SEQUENCE, policies));
            }
            MapsPolicy(from, to) => {
                let mapping = der(SEQUENCE, [from, to].map(policy_oid));
                set_extension(params, 33, der(SEQUENCE, [mapping]));
            }
            RequiresPolicyAfter(count) => {
                set_extension(params, 36, der(SEQUENCE, [[0x80, 1, count]]));
            }
            InhibitsMappingAfter(count) => {
                set_extension(params, 36, der(SEQUENCE, [[0x81, 1, count]]));
            }
            InhibitsAnyPolicyAfter(count) => set_extension(params, 54, vec![2, 1, count]),
        }
    }
}

impl Name {
    fn der(&self) -> Vec<u8> {
        match self {
            Email(address) => der(0x81, [address]),
            Dns(host) => der(0x82, [host]),
            Uri(uri) => der(0x86, [uri]),
            Ip(bytes) => der(0x87, [bytes]),
        }
    }
}

/// Adds or replaces the extension with the OID `2.5.29.arc`.
fn set_extension(params: &mut CertificateParams, arc: u64, value: Vec<u8>) {
    let oid = [2, 5, 29, arc];
    params.custom_extensions.retain(|extension| !extension.oid_components().eq(oid));
    params.custom_extensions.push(CustomExtension::from_oid_content(&oid, value));
}

fn policy_oid(policy: u8) -> Vec<u8> {
    if policy == ANY_POLICY { der(6, [[0x55, 0x1d, 32, 0]]) } else { der(6, [[0x2a, policy]]) }
}

/// Encodes a DER element of less than 128 bytes.
fn der(tag: u8, parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let content: Vec<u8> = parts.into_iter().flat_map(|part| part.as_ref().to_vec()).collect();
    assert!(content.len() < 128);
    [vec![tag, u8::try_from(content.len()).unwrap()], content].concat()
}

fn compare_chains(chains: &[Chain]) {
    let prepare = |files: &Certificates| {
        files.server(7);
        // The client reads its CAs for each connection, so it gets a file without the others.
        files.write("server-ca.pem", files.ca().pem());
        let trusted: Vec<_> = chains.iter().map(|chain| chain.write(files)).collect();
        files.trust(&trusted.iter().collect::<Vec<_>>());
    };
    compare(&MUTUAL, prepare, |server| {
        let client = Client { trusts: "server-ca.pem", ..with("client") };
        let mut accepted = 0;
        for chain in chains {
            for ending in ["pem", "key"] {
                let own = server.path(&format!("{}.{ending}", chain.seed));
                std::fs::rename(own, server.path(&format!("client.{ending}"))).unwrap();
            }
            let is_accepted = client.ask(server, "GET /version", "").contains("200 OK");
            server.note(&format!("{chain:?}"), if is_accepted { "accepted" } else { "refused" });
            accepted += usize::from(is_accepted);
        }

        // The comparison shows little unless both outcomes are frequent.
        let percent = 100 * accepted / chains.len();
        assert!(chains.len() < 100 || (25..75).contains(&percent), "{percent}% are accepted");
    });
}

#[test]
fn random_chains_are_accepted_as_by_etcd() {
    let seeds = seeds(0..if is_full() { 5000 } else { 250 });
    let chains: Vec<_> = seeds.map(Chain::random).collect();
    chains.chunks(CHAINS_PER_SERVER).for_each(compare_chains);
}
