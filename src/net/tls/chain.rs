//! Verifies the chain from a certificate to a trusted CA, by the rules of Go's `crypto/x509`,
//! which etcd uses.
//!
//! rustls has a verifier, but its rules are those of the web. It refuses certificates that are
//! common with etcd (version 1, a CA's own, any purpose), and it ignores the dates, key usage and
//! path length of a CA, which etcd enforces. So every chain is verified here.

use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use x509_parser::time::ASN1Time;

use super::authorities::CaCertificates;
use super::signature::{PublicKey, SigningScheme};
use super::x509::Certificate;
use super::{constraints, policies};

/// The maximum number of candidate issuers tried for one certificate before it is rejected.
const ISSUER_CANDIDATES_MAX: usize = 100;

/// An error for which rustls sends the alert `bad_certificate`.
const BAD_CERTIFICATE_ALERT: CertificateError = CertificateError::BadEncoding;

const UNKNOWN_AUTHORITY_MESSAGE: &str = "x509: certificate signed by unknown authority";

/// The role of a certificate's owner in a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertificatePurpose {
    /// The side that opens the connection.
    Client,
    /// The side that accepts the connection.
    Server,
}

/// The reason why a certificate is refused.
#[derive(Debug)]
pub(super) struct CertificateRejection {
    /// The rustls error that determines which TLS alert the other side receives.
    pub(super) alert: CertificateError,
    /// The explanation for the log.
    pub(super) text: String,
}

impl CertificateRejection {
    /// Creates a rejection with the TLS alert `bad_certificate`.
    pub(super) fn bad_certificate(text: impl Into<String>) -> CertificateRejection {
        CertificateRejection { alert: BAD_CERTIFICATE_ALERT, text: text.into() }
    }

    fn unknown_authority(hint: &str) -> CertificateRejection {
        let text = format!("{UNKNOWN_AUTHORITY_MESSAGE} ({hint})");
        CertificateRejection { alert: CertificateError::UnknownIssuer, text }
    }
}

/// Verifies that the certificate `der` chains to a trusted CA through `intermediates`, and may be
/// used for `purpose`. `now` is in seconds since 1970.
pub(super) fn verify(
    der: &[u8],
    purpose: CertificatePurpose,
    intermediates: &[CertificateDer<'_>],
    authorities: &CaCertificates,
    now: i64,
) -> Result<(), CertificateRejection> {
    let leaf = Certificate::parse(der).map_err(CertificateRejection::bad_certificate)?;
    let intermediates = intermediates.iter().map(|der| Certificate::parse(der));
    let intermediates = intermediates
        .collect::<Result<Vec<_>, _>>()
        .map_err(CertificateRejection::bad_certificate)?;

    // The other side chooses these keys, so their size is limited before any signature is
    // verified with them.
    let mut keys = intermediates.iter().chain([&leaf]).flat_map(|certificate| &certificate.key);
    if keys.any(PublicKey::is_too_large) {
        return Err(CertificateRejection::bad_certificate(
            "a certificate has an RSA key larger than 8192 bits",
        ));
    }

    // A leaf that is itself among the trusted CAs needs no issuer. Its dates still count, so
    // they are checked first.
    check_validity(&leaf, now)?;
    if authorities.contains(der) {
        return check_chain_constraints(&[&leaf], purpose);
    }

    // Only CAs that can be part of the chain are parsed.
    let issuers =
        intermediates.iter().chain([&leaf]).map(|certificate| certificate.x509.issuer().as_raw());
    let roots = authorities.find_by_subjects(&issuers.collect::<Vec<_>>());
    let mut search =
        ChainSearch { purpose, roots: &roots, intermediates: &intermediates, now, tried: 0 };
    search.extend_to_root(&mut vec![&leaf])
}

/// A depth-first search for a chain that passes all checks.
struct ChainSearch<'a> {
    purpose: CertificatePurpose,
    roots: &'a [Certificate<'a>],
    intermediates: &'a [Certificate<'a>],
    now: i64,
    tried: usize,
}

impl<'a> ChainSearch<'a> {
    /// Extends a partial chain, which begins with the leaf, to a trusted CA by trying each possible
    /// issuer of its last certificate.
    fn extend_to_root(
        &mut self,
        chain: &mut Vec<&'a Certificate<'a>>,
    ) -> Result<(), CertificateRejection> {
        let last = chain[chain.len() - 1];

        // Trusted CAs are tried first, because they end the chain.
        let roots = self.roots.iter().map(|issuer| (issuer, true));
        let candidates = roots.chain(self.intermediates.iter().map(|issuer| (issuer, false)));

        let mut refusal: Option<CertificateRejection> = None;
        for (issuer, is_root) in candidates {
            // A certificate is used only once, or CAs that sign each other would form a loop.
            let is_named_issuer = issuer.x509.subject().as_raw() == last.x509.issuer().as_raw();
            if !is_named_issuer || chain.iter().any(|used| used.has_same_names_and_key(issuer)) {
                continue;
            }

            // The count covers the whole search: the other side can send intermediates that
            // form very many chains, and each candidate costs a signature check.
            self.tried += 1;
            if self.tried > ISSUER_CANDIDATES_MAX {
                return Err(CertificateRejection::bad_certificate(
                    "x509: the chain has too many possible issuers",
                ));
            }

            let Err(why) = self.try_issuer(chain, issuer, is_root) else { return Ok(()) };
            // Prefer the error of an issuer that did sign the certificate: it explains more.
            if refusal.as_ref().is_none_or(|known| known.alert == CertificateError::UnknownIssuer) {
                refusal = Some(why);
            }
        }

        Err(refusal.unwrap_or_else(|| {
            let issuer = last.x509.issuer().to_string();
            CertificateRejection::unknown_authority(&format!(
                "the issuer {issuer:?} is not a trusted CA"
            ))
        }))
    }

    /// Checks that `issuer` may sign the last certificate of `chain`, and goes on from it to a
    /// trusted CA. `is_root` says that `issuer` is one itself.
    fn try_issuer(
        &mut self,
        chain: &mut Vec<&'a Certificate<'a>>,
        issuer: &'a Certificate<'a>,
        is_root: bool,
    ) -> Result<(), CertificateRejection> {
        let name = || issuer.quoted_subject();

        // The signature comes first. A CA that only has the right name must fail as an unknown
        // authority, so that `extend_to_root` prefers the error of the real issuer.
        check_signature(chain[chain.len() - 1], issuer).map_err(|why| {
            CertificateRejection::unknown_authority(&format!("issuer {}: {why}", name()))
        })?;

        check_validity(issuer, self.now)?;
        // The first check lets a certificate of version 1 sign, but only a trusted CA may lack
        // the CA flag.
        if !is_root && !issuer.is_ca() {
            let text = "x509: certificate is not authorized to sign other certificates";
            return Err(CertificateRejection::bad_certificate(format!("{text}: {}", name())));
        }
        if !issuer.allows_intermediates(chain.len() - 1) {
            let text = "x509: too many intermediates for path length constraint";
            return Err(CertificateRejection::bad_certificate(format!("{text} of {}", name())));
        }

        // Usage, policies and name constraints depend on the whole chain, so they are checked
        // at its root. The issuer is removed again for the caller's next candidate.
        chain.push(issuer);
        let verdict = if is_root {
            check_chain_constraints(chain, self.purpose)
        } else {
            self.extend_to_root(chain)
        };
        chain.pop();
        verdict
    }
}

/// Checks that `issuer` may sign certificates, and has signed `subject`.
fn check_signature(
    subject: &Certificate<'_>,
    issuer: &Certificate<'_>,
) -> Result<(), &'static str> {
    issuer.check_may_sign()?;
    let scheme = SigningScheme::from_algorithm_id(&subject.x509.signature_algorithm)?;
    let key = issuer.key.as_ref().ok_or("its type of key is not supported")?;
    let signed = subject.x509.tbs_certificate.as_ref();
    if key.is_valid_signature(scheme, signed, &subject.x509.signature_value.data) {
        return Ok(());
    }
    Err("the signature is by another key, or by an RSA key of less than 1024 bits")
}

/// Checks the dates and the critical extensions of one certificate.
fn check_validity(certificate: &Certificate<'_>, now: i64) -> Result<(), CertificateRejection> {
    if let Some(oid) = certificate.unhandled_critical_extension() {
        let name = certificate.quoted_subject();
        return Err(CertificateRejection::bad_certificate(format!(
            "x509: unhandled critical extension {oid} in {name}"
        )));
    }

    let refuse = |alert, words: &str, time: ASN1Time| {
        let time = jiff::Timestamp::from_second(time.timestamp()).unwrap_or_default();
        let text = "x509: certificate has expired or is not yet valid";
        Err(CertificateRejection {
            alert,
            text: format!("{text}: {} {words} {time}", certificate.quoted_subject()),
        })
    };
    let validity = certificate.x509.validity();
    if now < validity.not_before.timestamp() {
        return refuse(CertificateError::NotValidYet, "is valid from", validity.not_before);
    }
    if now > validity.not_after.timestamp() {
        return refuse(CertificateError::Expired, "expired at", validity.not_after);
    }
    Ok(())
}

/// Checks the extended key usage, policies and name constraints of a whole chain, which is ordered
/// from the leaf to the CA.
fn check_chain_constraints(
    chain: &[&Certificate<'_>],
    purpose: CertificatePurpose,
) -> Result<(), CertificateRejection> {
    // A CA's extended key usage restricts the certificates below it. A certificate without the
    // extension serves any purpose.
    let serves = |certificate: &Certificate<'_>| {
        certificate.x509.extended_key_usage().ok().flatten().is_none_or(|usage| match purpose {
            CertificatePurpose::Client => usage.value.any || usage.value.client_auth,
            CertificatePurpose::Server => usage.value.any || usage.value.server_auth,
        })
    };
    if let Some(unfit) = chain.iter().find(|certificate| !serves(certificate)) {
        let needed =
            if purpose == CertificatePurpose::Client { "clientAuth" } else { "serverAuth" };
        let text = "x509: certificate specifies an incompatible key usage";
        return Err(CertificateRejection::bad_certificate(format!(
            "{text}: {} lacks {needed}",
            unfit.quoted_subject()
        )));
    }

    if !policies::chain_meets_policies(chain) {
        return Err(CertificateRejection::bad_certificate(
            "x509: the chain lacks a certificate policy that it requires",
        ));
    }

    constraints::check_name_constraints(chain).map_err(|why| {
        let text =
            "x509: a root or intermediate certificate is not authorized to sign for this name";
        CertificateRejection::bad_certificate(format!("{text}: {why}"))
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose,
        IsCa, KeyPair, KeyUsagePurpose, date_time_ymd,
    };

    use super::*;
    use crate::tls::samples::{CA, certificate, extension, sign, unsigned};

    const NOW: i64 = 1_767_225_600;

    type Issuer = CertifiedIssuer<'static, KeyPair>;

    fn params(name: &str, is_ca: IsCa) -> CertificateParams {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params
    }

    fn ca(name: &str) -> CertificateParams {
        params(name, IsCa::Ca(BasicConstraints::Unconstrained))
    }

    fn root(params: CertificateParams) -> Issuer {
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn below(params: CertificateParams, issuer: &Issuer) -> Issuer {
        CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap()
    }

    fn ask(
        client: &Issuer,
        intermediates: &[&Issuer],
        authorities: &[&Issuer],
    ) -> Result<(), CertificateError> {
        let der = |list: &[&Issuer]| list.iter().map(|one| one.der().clone()).collect::<Vec<_>>();
        let authorities = CaCertificates::from_certificates(der(authorities));
        verify(client.der(), CertificatePurpose::Client, &der(intermediates), &authorities, NOW)
            .map_err(|refusal| refusal.alert)
    }

    #[test]
    fn an_authority_may_be_a_client() {
        let root = root(ca("root"));
        let middle = below(ca("middle"), &root);
        let client = below(ca("client"), &middle);
        assert_eq!(ask(&root, &[], &[&root]), Ok(()));
        assert_eq!(ask(&middle, &[], &[&root]), Ok(()));
        assert_eq!(ask(&client, &[&middle], &[&root]), Ok(()));
        assert_eq!(ask(&client, &[], &[&root]), Err(CertificateError::UnknownIssuer));
        assert_eq!(ask(&client, &[&middle], &[]), Err(CertificateError::UnknownIssuer));
    }

    #[test]
    fn an_issuer_needs_more_than_the_right_name() {
        let good = root(ca("root"));
        let evil = root(ca("root"));
        let client = below(ca("client"), &evil);
        assert_eq!(ask(&client, &[], &[&good]), Err(CertificateError::UnknownIssuer));
        assert_eq!(ask(&client, &[&evil], &[&good]), Err(CertificateError::UnknownIssuer));
        assert_eq!(ask(&client, &[], &[&good, &evil]), Ok(()));
    }

    #[test]
    fn only_cas_issue_certificates_and_only_within_their_path_length() {
        let top = root(ca("root"));
        let client = below(params("not a ca", IsCa::NoCa), &top);
        let under = below(ca("under"), &client);
        assert_eq!(ask(&under, &[&client], &[&top]), Err(CertificateError::UnknownIssuer));
        let short = root(params("short", IsCa::Ca(BasicConstraints::Constrained(0))));
        let middle = below(ca("middle"), &short);
        let client = below(ca("client"), &middle);
        assert_eq!(ask(&middle, &[], &[&short]), Ok(()));
        assert_eq!(ask(&client, &[&middle], &[&short]), Err(BAD_CERTIFICATE_ALERT));
        let mut silent = ca("silent");
        silent.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let silent = root(silent);
        let client = below(ca("client"), &silent);
        assert_eq!(ask(&client, &[], &[&silent]), Err(CertificateError::UnknownIssuer));
    }

    #[test]
    fn dates_and_purposes_are_checked_in_the_whole_chain() {
        let mut old = ca("old");
        old.not_after = date_time_ymd(2020, 1, 1);
        let old = root(old);
        let client = below(ca("client"), &old);
        assert_eq!(ask(&client, &[], &[&old]), Err(CertificateError::Expired));
        assert_eq!(ask(&old, &[], &[&old]), Err(CertificateError::Expired));
        let mut early = ca("early");
        early.not_before = date_time_ymd(2040, 1, 1);
        assert_eq!(ask(&root(early), &[], &[]), Err(CertificateError::NotValidYet));
        let mut server = ca("server");
        server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let server = root(server);
        let client = below(ca("client"), &server);
        assert_eq!(ask(&server, &[], &[&server]), Err(BAD_CERTIFICATE_ALERT));
        assert_eq!(ask(&client, &[], &[&server]), Err(BAD_CERTIFICATE_ALERT));
        let authorities = CaCertificates::from_certificates(vec![server.der().clone()]);
        assert!(verify(client.der(), CertificatePurpose::Server, &[], &authorities, NOW).is_ok());
    }

    #[test]
    fn a_certificate_for_any_purpose_is_accepted() {
        let root = root(ca("root"));
        let mut any = ca("client");
        any.is_ca = IsCa::NoCa;
        any.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
        let any = below(any, &root);
        assert_eq!(ask(&any, &[], &[&root]), Ok(()));
    }

    #[test]
    fn a_certificate_with_any_changed_byte_is_refused() {
        let root = root(ca("root"));
        let authorities = CaCertificates::from_certificates(vec![root.der().clone()]);
        let good = below(ca("client"), &root).der().to_vec();
        for (at, bit) in (0..good.len()).flat_map(|at| [(at, 0x01), (at, 0x80)]) {
            let mut bad = good.clone();
            bad[at] ^= bit;
            let verdict = verify(&bad, CertificatePurpose::Client, &[], &authorities, NOW);
            assert!(verdict.is_err(), "byte {at}, bit {bit:#x}");
        }
    }

    #[test]
    fn a_cycle_of_issuers_is_refused() {
        let one = root(ca("a"));
        let two = root(ca("a"));
        let client = below(ca("a"), &root(ca("a")));
        let refused = ask(&client, &[&one, &two, &client], &[&root(ca("b"))]);
        assert_eq!(refused, Err(CertificateError::UnknownIssuer));
    }

    #[test]
    fn the_search_gives_up_after_too_many_possible_issuers() {
        let top = root(ca("root"));
        let middle = below(ca("middle"), &top);
        let client = below(ca("client"), &middle);
        let namesake = root(ca("middle"));
        // The real issuer and the root are the last two candidates.
        let ask_with = |candidates: usize| {
            let mut intermediates = vec![&namesake; candidates - 2];
            intermediates.push(&middle);
            ask(&client, &intermediates, &[&top])
        };

        assert_eq!(ask_with(ISSUER_CANDIDATES_MAX), Ok(()));
        assert_eq!(ask_with(ISSUER_CANDIDATES_MAX + 1), Err(BAD_CERTIFICATE_ALERT));
    }

    /// Returns the reason why a sample is refused; empty if it is accepted.
    fn refusal(
        leaf: &[u8],
        roots: &[CertificateDer<'static>],
        purpose: CertificatePurpose,
        now: i64,
    ) -> String {
        let authorities = CaCertificates::from_certificates(roots.to_vec());
        verify(leaf, purpose, &[], &authorities, now).err().map(|it| it.text).unwrap_or_default()
    }

    #[test]
    fn the_first_and_the_last_second_of_validity_count() {
        let own = [certificate("a", "b", "")];
        let at = |now| refusal(&own[0], &own, CertificatePurpose::Client, now);
        let first = 1_577_836_800;
        let last = 4_733_510_400;
        assert_eq!([at(first), at(last)], ["", ""]);
        assert!(at(first - 1).ends_with("is valid from 2020-01-01T00:00:00Z"));
        assert!(at(last + 1).ends_with("expired at 2120-01-01T00:00:00Z"));
    }

    #[test]
    fn a_refusal_names_the_extension_that_causes_it() {
        let roots = [certificate("root", "root", CA)];
        let only = |arc: u8| extension(37, &format!("30(06(2b060105050703{arc:02x}))"));
        let cases = [
            (only(1), CertificatePurpose::Client, "lacks clientAuth"),
            (only(2), CertificatePurpose::Server, "lacks serverAuth"),
            (extension(36, "30(80(00))"), CertificatePurpose::Client, "lacks a certificate policy"),
            (
                "30(06(2a03) 01(ff) 04())".to_owned(),
                CertificatePurpose::Client,
                "critical extension 1.2.3",
            ),
        ];
        for (extension, purpose, expected) in cases {
            let why = refusal(&certificate("a", "root", &extension), &roots, purpose, NOW);
            assert!(why.contains(expected), "{why}");
        }
    }

    #[test]
    fn the_refusal_is_about_the_issuer_that_has_signed() {
        let leaf = certificate("a", "root", "");
        let expired = sign(&unsigned("root", "root", CA).replace("18'2120", "18'2021"));
        let namesake = certificate("root", "root", "");
        for roots in [[expired.clone(), namesake.clone()], [namesake, expired]] {
            assert!(refusal(&leaf, &roots, CertificatePurpose::Client, NOW).contains("expired at"));
        }
    }
}
