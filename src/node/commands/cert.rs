//! `kat-agent cert issue` and `cert list`: they work on the files of the node, which need not run.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;

use crate::data_dir::place;
use crate::data_dir::refusals::removed_node_error;
use crate::data_dir::state_file::{DataDirContents, NodeState};
use crate::pki::{CertificateLedger, CertificateSubject, NewClientCertificate, Pki, read_ledger};
use kat_core::engine::{planted, synced};
use kat_proto::endpoint::Endpoint;
use kat_proto::paths::with_suffix;
use kat_server::config::Inputs;
use kat_server::data_dir::FileOwner;
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::member::repair::read_peers;
use kat_upkeep::repair::KnownPeers;
use kat_wire::api::MONITORING_DNS_NAME;

/// The file name of the CA's certificate, without the extension.
const CA_FILE_STEM: &str = "ca";

/// The files that `cert issue` has written, with which a client connects over the network.
#[derive(Clone, Debug)]
pub struct ClientFiles {
    /// The path of the CA's certificate.
    pub authority: PathBuf,
    /// The path of the client's certificate.
    pub certificate: PathBuf,
    /// The path of the client's private key.
    pub key: PathBuf,
    /// A client URL of this node, for clients on other machines.
    pub endpoint: String,
    /// For how many days the certificate is valid.
    pub days: u32,
}

/// Issues a client certificate for the store user `name`, and writes it to `directory` with its key
/// and the CA certificate.
///
/// # Errors
/// Fails if this machine has no CA, `name` is not allowed, or one of the files exists.
pub fn write_certificate(
    inputs: Inputs,
    name: &str,
    directory: &Path,
) -> Result<ClientFiles, Failure> {
    issue_certificate(inputs, name, directory, CertificateTerms::default())
        .map(|issued| issued.files)
}

/// A newly issued client certificate: its files, serial number and expiry time.
pub struct IssuedCertificate {
    pub files: ClientFiles,
    pub serial: String,
    pub expires: Option<Timestamp>,
}

/// The operator's choices for a client certificate.
#[derive(Clone, Copy, Debug, Default)]
pub struct CertificateTerms {
    /// The lifetime, in place of the configured one.
    pub ttl: Option<Duration>,
    /// Whether the certificate is limited to metrics, probes and the status.
    pub is_monitoring: bool,
}

/// Issues a client certificate like [`write_certificate`], on these terms.
pub fn issue_certificate(
    inputs: Inputs,
    name: &str,
    directory: &Path,
    CertificateTerms { ttl, is_monitoring }: CertificateTerms,
) -> Result<IssuedCertificate, Failure> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.is_empty() || name.starts_with(['.', '-']) || !name.chars().all(is_plain) {
        let what = format!("\"{name}\" cannot be the name of a file");
        return Err(Report::usage(what, "use letters, digits, and -_.@").into());
    }
    if name == CA_FILE_STEM {
        let what = format!("{CA_FILE_STEM}.crt is the certificate of the CA, not that of a client");
        return Err(Report::usage(what, "choose another name").into());
    }

    // Under sudo, the files go to the user who has called it, unless the directory is the system's.
    let caller = FileOwner::sudo_user_in(directory);
    let place = place::of(inputs)?;
    if let DataDirContents::Node(record) = &place.contents
        && record.state == NodeState::Removed
    {
        return Err(removed_node_error(record, &place.paths.data_dir).into());
    }

    let days = place.config.spec.cert_lifetime_days;
    let hosts = if is_monitoring { vec![MONITORING_DNS_NAME.to_owned()] } else { Vec::new() };
    let subject = CertificateSubject { name: name.to_owned(), hosts, days };
    let new = NewClientCertificate::sign(&place.paths.pki_dir, &subject, ttl)?;
    let whole_days = |ttl: Duration| u32::try_from(ttl.as_secs() / (24 * 3600)).unwrap_or(u32::MAX);
    let days = ttl.map_or(days, whole_days);

    let urls = place.config.advertised_client_urls();
    let files = ClientFiles {
        authority: directory.join(format!("{CA_FILE_STEM}.crt")),
        certificate: directory.join(format!("{name}.crt")),
        key: directory.join(format!("{name}.key")),
        endpoint: urls.first().map(Endpoint::to_string).unwrap_or_default(),
        days,
    };

    // `found` is the text of an existing `ca.crt`, which may be replaced only if it is this
    // cluster's.
    check_no_overwrite(&files, |found| new.recognises_all_cas(found))?;
    write_client_files(&new, &files, directory, caller)?;

    // If `pki/` is read-only, the node records the certificate at the client's first connection.
    if let Ok(spooled) = new.spool_for_ledger(&place.paths.pki_dir) {
        // Root's umask may keep the node's user from reading root's file.
        FileOwner::of_path(&place.paths.pki_dir).and_then(|user| user.chown_entry(&spooled)).ok();
    }

    let expires = Timestamp::from_second(new.record.expires).ok();
    Ok(IssuedCertificate { files, serial: new.serial, expires })
}

/// Refuses to replace a key or a certificate. An existing `ca.crt` of this cluster is accepted,
/// because all clients share that file.
fn check_no_overwrite(files: &ClientFiles, is_ours: impl Fn(&str) -> bool) -> Result<(), Report> {
    let taken = |path: &Path| {
        let fix = "name another directory with --out, or move the file away";
        Kind::NAME_TAKEN.report(format!("{} exists", path.display()), fix)
    };
    if let Some(path) = [&files.key, &files.certificate].into_iter().find(|path| path.exists()) {
        return Err(taken(path));
    }
    planted::check_links(&files.authority)?;
    // Reading a pipe would block.
    if fs::metadata(&files.authority).is_ok_and(|found| !found.is_file()) {
        return Err(taken(&files.authority));
    }
    match fs::read(&files.authority) {
        Ok(found) if is_ours(&String::from_utf8_lossy(&found)) => Ok(()),
        Ok(_) => Err(taken(&files.authority).because("it is the certificate of another CA")),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(why) => Err(disk("read", &files.authority, &why)),
    }
}

/// Writes a client's files, and hands them to `caller`, the user of sudo, who has to read the key.
fn write_client_files(
    new: &NewClientCertificate,
    files: &ClientFiles,
    directory: &Path,
    caller: Option<FileOwner>,
) -> Result<(), Report> {
    let created = match caller {
        Some(caller) => absolute(directory).and_then(|path| caller.create_owned_dir(&path)),
        None => synced::create_dir_all_with(directory, |path| fs::create_dir_all(path)),
    };
    created.map_err(|why| disk("create", directory, &why))?;

    for (path, text, mode) in [
        (&files.key, &new.key, 0o600),
        (&files.certificate, &new.certificate, 0o644),
        (&files.authority, &new.authorities, 0o644),
    ] {
        // Root may write into a user's directory here, so it must follow no link.
        let temporary = with_suffix(path, &format!(".{}", std::process::id()));
        synced::create(&temporary, text.as_bytes(), mode)
            .and_then(|()| fs::rename(&temporary, path))
            .and_then(|()| synced::sync_parent(path))
            .map_err(|why| disk("write", path, &why))?;
        if let Some(caller) = caller {
            // A file system without owners refuses this, and the files are usable all the same.
            caller.chown_tree(path).ok();
        }
    }
    Ok(())
}

/// A row of `cert list`: a certificate, or a name whose certificates are revoked.
#[derive(Clone, Debug, Serialize)]
pub struct CertificateRow {
    pub name: String,
    /// The kind of certificate: `ca`, `node` or `client`.
    pub kind: &'static str,
    /// `valid`, `expired`, `revoked`, `untrusted` (its CA was replaced), `removed` (a node whose
    /// certificate could not be revoked), or `member` (the node that has a removed one's name now).
    pub state: &'static str,
    pub expires: Option<Timestamp>,
    pub serial: Option<String>,
}

/// Returns the rows of `cert list`, and the names of the removed nodes that can still get in with
/// the newest CA's private key.
pub fn list_certificates(inputs: Inputs) -> Result<(Vec<CertificateRow>, Vec<String>), Failure> {
    let paths = place::of(inputs)?.paths;
    let pki = Pki::open(&paths.pki_dir)?;
    let ledger = read_ledger(&paths.pki_dir)?;
    let trusted = pki.trusted_cas()?;

    let mut rows = Vec::new();
    for ca in &trusted {
        rows.push(certificate_row(&ca.facts.common_name, "ca", Some(ca.facts.not_after), None));
    }
    let own = pki.node_certificate();
    rows.push(certificate_row(&own.common_name, "node", Some(own.not_after), None));
    for node in ledger.removed.values() {
        let state = if node.is_ambiguous { "removed" } else { "revoked" };
        rows.push(certificate_row(&node.name, "node", None, Some(state)));
    }
    // A node that has taken the name of a removed one must not seem revoked.
    let removed = BTreeSet::from_iter(ledger.removed.values().map(|node| &node.name));
    for name in read_peers(&paths.data_dir).iter().flat_map(KnownPeers::names) {
        if removed.contains(name) && *name != own.common_name {
            rows.push(certificate_row(name, "node", None, Some("member")));
        }
    }
    let is_trusted = |key: &str| trusted.iter().any(|ca| ca.key == key);
    rows.extend(client_certificate_rows(&ledger, is_trusted));

    let authorities: Vec<_> = trusted.into_iter().map(|ca| ca.key).collect();
    let is_open = ledger.last_unchecked_expiry(&authorities) > Some(Timestamp::now().as_second());
    Ok((rows, if is_open { ledger.removed_nodes_with_ca_key() } else { Vec::new() }))
}

/// Returns the rows of the client certificates and the revoked names, sorted by name and expiry.
/// `is_trusted` takes the key hash of a CA.
fn client_certificate_rows(
    ledger: &CertificateLedger,
    is_trusted: impl Fn(&str) -> bool,
) -> Vec<CertificateRow> {
    let mut rows = Vec::new();
    for (serial, client) in &ledger.clients {
        // With `None`, the expiry time decides between `valid` and `expired`.
        let state = if ledger.is_client_revoked(&client.name, client.issued) {
            Some("revoked")
        } else if !is_trusted(&client.authority) || ledger.is_orphaned(client) {
            Some("untrusted")
        } else {
            None
        };
        let row = certificate_row(&client.name, "client", Some(client.expires), state);
        rows.push(CertificateRow { serial: Some(serial.clone()), ..row });
    }

    // A name can be revoked although the ledger has no certificate for it.
    for name in ledger.revoked.keys() {
        if !rows.iter().any(|row| row.name == *name && row.state == "revoked") {
            rows.push(certificate_row(name, "client", None, Some("revoked")));
        }
    }

    rows.sort_by(|a, b| (&a.name, a.expires).cmp(&(&b.name, b.expires)));
    rows
}

fn certificate_row(
    name: &str,
    kind: &'static str,
    expires: Option<i64>,
    state: Option<&'static str>,
) -> CertificateRow {
    let expires = expires.and_then(|seconds| Timestamp::from_second(seconds).ok());
    let by_time =
        if expires.is_some_and(|end| end < Timestamp::now()) { "expired" } else { "valid" };
    let state = state.unwrap_or(by_time);
    CertificateRow { name: name.to_owned(), kind, state, expires, serial: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::TestDirectory;

    #[test]
    fn no_certificate_is_replaced_by_another_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let refused = write_certificate(Inputs::default(), "ca", folder.path()).unwrap_err();
        assert!(refused.exit() == 2 && refused.to_string().contains("ca.crt"), "{refused}");
        let files = ClientFiles {
            authority: path("ca.crt"),
            certificate: path("alice.crt"),
            key: path("alice.key"),
            endpoint: String::new(),
            days: 90,
        };
        assert_eq!(check_no_overwrite(&files, |it| it == "ours"), Ok(()));
        fs::write(&files.authority, "ours").unwrap();
        assert_eq!(
            check_no_overwrite(&files, |it| it == "ours"),
            Ok(()),
            "another client has it too"
        );
        let refused = check_no_overwrite(&files, |it| it == "other").unwrap_err();
        assert!(refused.exit == 8 && refused.what.contains("ca.crt exists"), "{refused}");
        fs::write(&files.key, "").unwrap();
        assert!(check_no_overwrite(&files, |it| it == "ours").is_err());
    }

    #[test]
    fn the_name_of_a_client_is_a_plain_file_name() {
        let directory = TestDirectory::new(NodeState::Initialised);
        let out = directory.path("out");
        let write = |name| write_certificate(directory.inputs.clone(), name, &out);

        for name in ["", ".hidden", "-flag", "a/../../b", "a b", "a\n", "é"] {
            let refused = write(name).unwrap_err();
            let is_about_name = refused.to_string().contains("cannot be the name of a file");
            assert!(refused.exit() == 2 && is_about_name, "{name:?}: {refused}");
        }
        assert!(!out.exists());
        assert!(write("a-1_b@example.org").unwrap().key.exists());
    }
}
