//! [`Pki`]: the directory with the certificates and keys of a node.
//!
//! | file | content |
//! |---|---|
//! | `ca.crt`, `ca.key` | the trusted CAs, and the key of the one that signs for this node |
//! | `ca-next.key` | the key of the new CA, during a rotation |
//! | `ca-expired.crt` | the original certificate of a CA that this node had to renew |
//! | `node.crt`, `node.key` | this node |
//! | `access.json` | the ledger: issued and revoked certificates |
//! | `issued-*.json` | client certificates that the node has not put into the ledger yet |

use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use rcgen::KeyPair;
use sha2::{Digest as _, Sha256};

use super::authority::{CertificateTimes, Subject, key_hash, requester};
use super::bundle::{Bundle, Ca};
use super::files::{PUBLIC, SECRET, staged};
use super::identity::{NODE_DNS_NAME, key_of};
use super::reports::{
    ACCESS_FILE, CA_CERT_FILE, CA_KEY_FILE, EXPIRED_CA_FILE, NEXT_CA_KEY_FILE, NODE_CERT_FILE,
    NODE_KEY_FILE, bad_request, delete, log_failure, read_optional, require, unusable, write,
    write_all,
};
use super::saved::{AccessFile, spooled};
use super::signer::{self, hash_of_key, read_or_create_key, signer};
use kat_core::engine::pinned;
use kat_proto::paths::unless_missing;
use kat_server::errors::{Report, disk};
use kat_wire::api::{BadTls, CertificateFacts, ClientTls, Tls, TlsOptions};

/// The files of a node with their modes, the most valuable first.
const FILES: [(&str, u32); 7] = [
    (NEXT_CA_KEY_FILE, SECRET),
    (CA_KEY_FILE, SECRET),
    (NODE_KEY_FILE, SECRET),
    (CA_CERT_FILE, PUBLIC),
    (EXPIRED_CA_FILE, PUBLIC),
    (NODE_CERT_FILE, PUBLIC),
    (ACCESS_FILE, PUBLIC),
];

/// A node's `pki/` directory, with its parsed node and CA certificates. Private keys stay on disk.
#[derive(Clone, Debug)]
pub(crate) struct Pki {
    dir: PathBuf,
    /// The CA that signs for this node.
    authority: Ca,
    node: CertificateFacts,
}

/// The TLS configurations for a node's listeners and its outgoing connections.
pub(crate) struct NodeTls {
    /// The server TLS for the client ports. A client certificate's common name is its user name.
    pub(crate) clients: Tls,
    /// The server TLS for the peer port, which accepts only node certificates.
    pub(crate) members: Tls,
    /// The server TLS for the join port, whose callers have no certificate yet.
    pub(crate) joining: Tls,
    /// The client TLS for connections that this node opens to other nodes.
    pub(crate) others: ClientTls,
}

impl Pki {
    /// Reads the certificates of a node.
    pub(crate) fn open(dir: &Path) -> Result<Pki, Report> {
        let (authority, path) = (signer::current(dir)?, dir.join(NODE_CERT_FILE));
        let node = CertificateFacts::of_pem(require(&path)?.as_bytes());
        let node = node.map_err(|why| unusable(&path, &why))?;
        Ok(Pki { dir: dir.to_owned(), authority, node })
    }

    /// Returns whether [`Pki::prepare`] would write no file.
    pub(crate) fn is_prepared(dir: &Path, subject: &Subject) -> bool {
        let now = Timestamp::now();
        Pki::open(dir).is_ok_and(|pki| {
            !pki.is_due(subject, now) && signer::is_kept_valid(dir, &pki.authority, now)
        })
    }

    /// Creates missing certificates, and renews the node certificate if it is due. Only a cluster's
    /// sole member may set `may_create`: other nodes would not accept certificates from a new CA.
    pub(crate) fn prepare(
        dir: &Path,
        cluster: &str,
        subject: &Subject,
        may_create: bool,
    ) -> Result<Pki, Report> {
        let now = Timestamp::now();
        if may_create && !dir.join(CA_CERT_FILE).exists() {
            signer::create(dir, cluster, now)?;
        }
        if let Err(why) = signer::keep_valid(dir, now) {
            log_failure(&why);
        }
        let pki = Pki::open(dir);
        if pki.as_ref().is_ok_and(|pki| !pki.is_due(subject, now)) {
            return pki;
        }
        match (renew(dir, subject, now), pki) {
            (Ok(()), _) => Pki::open(dir),
            // The old certificate may still be valid.
            (Err(why), Ok(pki)) if pki.node.not_after > now.as_second() => {
                log_failure(&why);
                Ok(pki)
            }
            (Err(why), _) => Err(why),
        }
    }

    /// Renews the certificate of the node if two thirds of its life are over, or if its names
    /// have changed. Connections that are open stay open.
    pub(crate) fn renew_if_due(&mut self, subject: &Subject) -> Result<(), Report> {
        let now = Timestamp::now();
        if self.is_due(subject, now) {
            renew(&self.dir, subject, now)?;
            *self = Pki::open(&self.dir)?;
        }
        Ok(())
    }

    fn is_due(&self, subject: &Subject, now: Timestamp) -> bool {
        let CertificateFacts { not_before, not_after, .. } = self.node;
        let is_old = now.as_second() >= not_before + (not_after - not_before) / 3 * 2;
        // Issued while the clock was ahead: other nodes do not accept it yet.
        let is_early = now.as_second() < not_before;
        let has_hosts = subject.hosts.iter().all(|host| self.node.hosts.contains(host));
        is_old || is_early || !has_hosts || !self.may_keep_key(subject)
    }

    /// Returns whether a renewal may reuse the node key: the current CA must have certified it for
    /// this node. Any other key may be in a leaked copy of the files that a rotation should
    /// invalidate.
    fn may_keep_key(&self, subject: &Subject) -> bool {
        self.node.common_name == subject.name
            && self.node.is_signed_by(&self.authority.facts)
            && hash_of_key(&self.dir.join(NODE_KEY_FILE)).is_none_or(|key| key == self.node_key())
    }

    /// Returns the CA that signs this node's certificates.
    pub(crate) fn ca(&self) -> &Ca {
        &self.authority
    }

    /// All CAs that this node trusts.
    pub(crate) fn trusted(&self) -> Result<Vec<Ca>, Report> {
        Ok(Bundle::read(&self.dir)?.0)
    }

    /// The certificate of this node.
    pub(crate) fn node(&self) -> &CertificateFacts {
        &self.node
    }

    /// Returns the hash of this node's public key.
    pub(crate) fn node_key(&self) -> String {
        key_of(&self.node)
    }

    /// When the certificate of the node expires.
    pub(crate) fn not_after(&self) -> Timestamp {
        Timestamp::from_second(self.node.not_after).unwrap_or(Timestamp::MAX)
    }

    /// The SHA-256 of the CA's certificate, with which a new node recognises the cluster.
    pub(crate) fn authority_hash(&self) -> String {
        hex::encode(Sha256::digest(&self.authority.facts.der))
    }

    /// The certificate of the CA that signs for this node, as PEM.
    pub(crate) fn authority(&self) -> Result<String, Report> {
        Ok(signer::current(&self.dir)?.pem)
    }

    /// Reads the CA's private key as PEM, to send it to a joining node.
    pub(crate) fn authority_key(&self) -> Result<String, Report> {
        require(&self.dir.join(CA_KEY_FILE))
    }

    /// Signs a certificate for a certificate signing request, and returns it as PEM.
    pub(crate) fn sign_request(&self, request: &str, subject: &Subject) -> Result<String, Report> {
        let terms = terms(&self.dir, subject, Timestamp::now());
        let certificate = signer(&self.dir)?.sign_request(request, subject, terms);
        certificate.map_err(|why| bad_request(&why))
    }

    /// Verifies a certificate signing request, and returns the hash of its public key.
    pub(crate) fn request_key_hash(request: &str) -> Result<String, Report> {
        requester(request).map_err(|why| bad_request(&why))
    }

    /// Returns client TLS for a command that calls other nodes while this node is stopped. The node
    /// certificate may have expired, and the command must not change `dir`, so a temporary
    /// certificate is written to `file`.
    pub(crate) fn for_command(
        dir: &Path,
        subject: &Subject,
        file: &Path,
    ) -> Result<ClientTls, Report> {
        let make = |why: rcgen::Error| unusable(dir, &why);
        let key_file = dir.join(NODE_KEY_FILE);
        let key = KeyPair::from_pem(&require(&key_file)?).map_err(make)?;
        let terms = terms(dir, subject, Timestamp::now());
        let certificate = signer(dir)?.sign(subject, &key, terms).map_err(make)?;
        write(file, &certificate, PUBLIC)?;
        let options = TlsOptions {
            cert_file: file.to_owned(),
            key_file,
            ca_file: Some(dir.join(CA_CERT_FILE)),
            ..TlsOptions::default()
        };
        let tls = ClientTls::new(&options).map_err(|why| unusable(dir, &why))?;
        Ok(tls.for_name(NODE_DNS_NAME))
    }

    /// The files with which clients on this machine connect over TLS: the CA, a certificate and
    /// its key.
    pub(crate) fn client_files(dir: &Path) -> [PathBuf; 3] {
        [CA_CERT_FILE, NODE_CERT_FILE, NODE_KEY_FILE].map(|name| dir.join(name))
    }

    /// Loads the TLS configurations for the node's listeners and outgoing connections.
    pub(crate) fn tls(&self) -> Result<NodeTls, Report> {
        let clients = TlsOptions {
            cert_file: self.dir.join(NODE_CERT_FILE),
            key_file: self.dir.join(NODE_KEY_FILE),
            ca_file: Some(self.dir.join(CA_CERT_FILE)),
            client_cert_auth: true,
            rejection: "rejected connection of a client",
            ..TlsOptions::default()
        };
        let members = TlsOptions {
            allowed_hosts: vec![NODE_DNS_NAME.to_owned()],
            rejection: "rejected connection of a member",
            ..clients.clone()
        };
        let joining = TlsOptions {
            ca_file: None,
            client_cert_auth: false,
            rejection: "rejected connection of a joining node",
            ..clients.clone()
        };
        let load = || -> Result<NodeTls, BadTls> {
            Ok(NodeTls {
                others: ClientTls::new(&members)?.for_name(NODE_DNS_NAME),
                clients: Tls::new(clients)?,
                members: Tls::new(members)?,
                joining: Tls::new(joining)?,
            })
        };
        load().map_err(|why| unusable(&self.dir, &why))
    }
}

/// The key of a node that joins, before it has a certificate.
pub(crate) struct JoiningNodeKey {
    key: KeyPair,
}

impl JoiningNodeKey {
    /// Reuses the key of an earlier join attempt under the same CA, or generates a key. Writes
    /// nothing.
    pub(crate) fn begin(dir: &Path, authority: &str) -> Result<JoiningNodeKey, Report> {
        let path = dir.join(NODE_KEY_FILE);
        let known = read_optional(&path)?;
        let theirs = Ca::parse(authority).map_err(|why| unusable(dir, &why))?;
        let known = known.filter(|_| signer::current(dir).is_ok_and(|ours| ours.key == theirs.key));
        let key = match known.and_then(|text| KeyPair::from_pem(&text).ok()) {
            Some(key) => key,
            None => KeyPair::generate().map_err(|why| unusable(&path, &why))?,
        };
        Ok(JoiningNodeKey { key })
    }

    /// Generates a new key, without reusing that of an earlier join attempt.
    pub(crate) fn fresh() -> Option<JoiningNodeKey> {
        KeyPair::generate().ok().map(|key| JoiningNodeKey { key })
    }

    /// Returns the hash of the node's public key, by which the cluster recognises the node.
    pub(crate) fn id(&self) -> String {
        key_hash(&self.key)
    }

    /// Returns a certificate signing request for the node's key, as PEM.
    pub(crate) fn request(&self) -> Result<String, Report> {
        let params = rcgen::CertificateParams::default();
        let request = params.serialize_request(&self.key).and_then(|request| request.pem());
        request.map_err(|why| bad_request(&why))
    }

    /// Writes the node key and the CA certificate, before the cluster learns of the key. Files of
    /// another cluster are moved into a subdirectory.
    pub(crate) fn write_key(&self, dir: &Path, authority: &str) -> Result<(), Report> {
        // A certificate of the same CA differs if one of the nodes has renewed it.
        let theirs = Ca::parse(authority).map_err(|why| unusable(dir, &why))?;
        let known = read_optional(&dir.join(CA_CERT_FILE))?;
        let is_same = signer::current(dir).is_ok_and(|ours| ours.key == theirs.key);
        if known.is_some() && !is_same {
            set_aside(dir).map_err(|why| disk("move files in", dir, &why))?;
        }
        write(&dir.join(NODE_KEY_FILE), &self.key.serialize_pem(), SECRET)?;
        let kept = known.filter(|_| is_same).and_then(|text| Bundle::parse(&text).ok());
        let others = kept.into_iter().flat_map(|it| it.0).filter(|ca| ca.key != theirs.key);
        let bundle = Bundle(std::iter::once(theirs.clone()).chain(others).collect());
        write(&dir.join(CA_CERT_FILE), &bundle.pem(), PUBLIC)
    }

    /// Writes the node certificate and the CA's private key that the cluster has sent.
    pub(crate) fn write_certificate(
        &self,
        dir: &Path,
        certificate: &str,
        authority_key: &str,
    ) -> Result<(), Report> {
        write(&dir.join(CA_KEY_FILE), authority_key, SECRET)?;
        write(&dir.join(NODE_CERT_FILE), certificate, PUBLIC)
    }
}

/// Returns the SHA-256, in hex, of the first certificate in a PEM text.
pub(crate) fn hash_of(certificate: &str) -> Result<String, Report> {
    let facts = CertificateFacts::of_pem(certificate.as_bytes());
    let facts = facts.map_err(|why| unusable(Path::new(CA_CERT_FILE), &why))?;
    Ok(hex::encode(Sha256::digest(&facts.der)))
}

/// Copies the keys, certificates and ledger of a node, skipping the files that do not exist.
pub(crate) fn copy_certificates(from: &Path, to: &Path) -> Result<(), Report> {
    for (name, mode) in FILES {
        if let Some(text) = read_optional(&from.join(name))? {
            write(&to.join(name), &text, mode)?;
        }
    }
    Ok(())
}

/// Moves a removed node's `pki/` files into a subdirectory. Returns the subdirectory; `None` if
/// there were no files.
pub(crate) fn retire(dir: &Path) -> Result<Option<PathBuf>, Report> {
    let has_files = FILES.iter().any(|(name, _)| dir.join(name).exists());
    has_files.then(|| set_aside(dir).map_err(|why| disk("move the keys in", dir, &why))).transpose()
}

/// Deletes the `pki/` files of a node whose join has failed.
pub(crate) fn remove(dir: &Path) -> Result<(), Report> {
    for (name, _) in FILES {
        delete(&dir.join(name))?;
        // A crash may have left a copy; up to 0.2.0, under the second name.
        delete(&staged(&dir.join(name)))?;
        delete(&dir.join(name).with_extension("new"))?;
    }
    spooled(dir).iter().try_for_each(|(path, _)| delete(path))?;
    // The directory stays if it holds files of an earlier cluster.
    pinned::remove_dir(dir).ok();
    Ok(())
}

fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let old = dir.join(format!("old-{}", Timestamp::now().as_second()));
    pinned::create_dir_all(&old)?;
    for (name, _) in FILES {
        unless_missing(pinned::rename(dir.join(name), old.join(name)))?;
    }
    Ok(old)
}

/// Signs a new certificate for the node. The node keeps its key, unless the key must be replaced.
pub(super) fn renew(dir: &Path, subject: &Subject, now: Timestamp) -> Result<(), Report> {
    if !Pki::open(dir).is_ok_and(|pki| pki.may_keep_key(subject)) {
        return replace_key(dir, subject, now);
    }
    let certificate = sign(dir, subject, &read_or_create_key(&dir.join(NODE_KEY_FILE))?, now)?;
    write(&dir.join(NODE_CERT_FILE), &certificate, PUBLIC)?;
    log_certificate(dir, subject);
    Ok(())
}

/// Gives the node a new key and certificate. After a crash between the two files, the certificate
/// is due for renewal.
pub(super) fn replace_key(dir: &Path, subject: &Subject, now: Timestamp) -> Result<(), Report> {
    let key = KeyPair::generate().map_err(|why| unusable(dir, &why))?;
    let (certificate, key) = (sign(dir, subject, &key, now)?, key.serialize_pem());
    let (key_file, cert_file) = (dir.join(NODE_KEY_FILE), dir.join(NODE_CERT_FILE));
    write_all(dir, &[(&key_file, &key, SECRET), (&cert_file, &certificate, PUBLIC)])?;
    log_certificate(dir, subject);
    Ok(())
}

fn sign(dir: &Path, subject: &Subject, key: &KeyPair, now: Timestamp) -> Result<String, Report> {
    let certificate = signer(dir)?.sign(subject, key, terms(dir, subject, now));
    certificate.map_err(|why| unusable(&dir.join(NODE_CERT_FILE), &why))
}

fn log_certificate(dir: &Path, subject: &Subject) {
    let (path, days) = (dir.join(NODE_CERT_FILE).display().to_string(), subject.days);
    tracing::info!(event = "certificate", path, days, "issued a new certificate for this node");
}

/// Returns the times for a new node certificate, issued after every revocation of its name.
fn terms(dir: &Path, subject: &Subject, now: Timestamp) -> CertificateTimes {
    let ledger = AccessFile::read(dir).unwrap_or_default().ledger;
    CertificateTimes {
        issued: ledger.issue_time(&subject.name, now.as_second()),
        ..CertificateTimes::of(subject, now)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn subject(hosts: &[&str]) -> Subject {
        let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
        Subject { name: "node-a".into(), hosts, days: 90 }
    }

    #[test]
    fn certificates_are_made_once_and_follow_the_names() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("pki");
        assert_eq!(Pki::prepare(&dir, "home", &subject(&["a"]), false).unwrap_err().exit, 9);
        let prepare = |hosts: &[&str]| Pki::prepare(&dir, "home", &subject(hosts), true).unwrap();
        let first = prepare(&["a", "192.0.2.1"]);
        let days = first.not_after().duration_since(Timestamp::now()).as_hours() / 24;
        assert!((89..=90).contains(&days), "{days}");
        assert_eq!(prepare(&["192.0.2.1", "a"]).node, first.node);
        let second = prepare(&["a", "b"]);
        assert_eq!(second.authority_hash(), first.authority_hash());
        assert_eq!(second.node.hosts, ["a", "b"]);
        second.tls().unwrap();
        for name in [CA_KEY_FILE, NODE_KEY_FILE] {
            let mode = fs::metadata(dir.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
    }

    #[test]
    fn a_damaged_ca_is_copied_from_another_node() {
        let folder = tempfile::tempdir().unwrap();
        let (dir, owner) = (folder.path(), subject(&["a"]));
        Pki::prepare(dir, "home", &owner, true).unwrap();
        for name in [CA_KEY_FILE, CA_CERT_FILE] {
            let whole = fs::read(dir.join(name)).unwrap();
            fs::write(dir.join(name), &whole[..whole.len() / 2]).unwrap();
            let report = renew(dir, &owner, Timestamp::now()).unwrap_err();
            assert!(report.fix.starts_with("copy ca.crt and ca.key from another node"), "{report}");
            if name == CA_CERT_FILE {
                assert_eq!(Pki::open(dir).unwrap_err().fix, report.fix);
            }
            fs::write(dir.join(name), whole).unwrap();
            renew(dir, &owner, Timestamp::now()).unwrap();
        }
    }

    #[test]
    fn a_certificate_is_renewed_after_two_thirds_of_its_life() {
        let folder = tempfile::tempdir().unwrap();
        let owner = subject(&["a"]);
        Pki::prepare(folder.path(), "home", &owner, true).unwrap();
        let before = Timestamp::now().as_second();
        for (days, is_due) in [(59, false), (61, true), (120, true)] {
            let then = Timestamp::from_second(before - days * 24 * 3600).unwrap();
            renew(folder.path(), &owner, then).unwrap();
            let mut pki = Pki::open(folder.path()).unwrap();
            let old = pki.not_after();
            pki.renew_if_due(&owner).unwrap();
            assert_eq!(pki.not_after() > old, is_due, "{days}");
        }
    }

    #[test]
    fn a_new_node_gets_a_certificate_for_its_key() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| folder.path().join(name));
        let pki = Pki::prepare(&first, "home", &subject(&["a"]), true).unwrap();
        // The second node was in another cluster before.
        Pki::prepare(&second, "garden", &subject(&["b"]), true).unwrap();
        let node = JoiningNodeKey::begin(&second, &pki.authority().unwrap()).unwrap();
        let request = node.request().unwrap();
        assert_eq!(Pki::request_key_hash(&request).unwrap(), node.id());
        let certificate = pki.sign_request(&request, &subject(&["b", NODE_DNS_NAME])).unwrap();
        node.write_key(&second, &pki.authority().unwrap()).unwrap();
        node.write_certificate(&second, &certificate, &pki.authority_key().unwrap()).unwrap();
        let again = JoiningNodeKey::begin(&second, &pki.authority().unwrap()).unwrap();
        assert_eq!(again.id(), node.id(), "it can go on");
        let joined = Pki::open(&second).unwrap();
        assert_eq!(joined.authority_hash(), pki.authority_hash());
        assert!(joined.node.is_signed_by(&pki.authority.facts));
        joined.tls().unwrap();
        assert!(Pki::request_key_hash("nonsense").is_err());
        remove(&second).unwrap();
        assert!(Pki::open(&second).is_err() && second.exists(), "the old files stay");
    }
}
