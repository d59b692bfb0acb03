//! Performs the steps of a CA rotation on the `pki/` files of one node.
//!
//! [`follow`] brings the files to the state that the ledger requires, from any state that a crash
//! may have left. A node never drops the CA that signs for it, and never uses a new CA whose key it
//! lacks: a ledger from a snapshot may be newer than the files.

use std::path::Path;

use jiff::Timestamp;
use rcgen::KeyPair;

use super::authority::{Authority, Subject, key_hash};
use super::bundle::{Bundle, Ca};
use super::files::{PUBLIC, SECRET};
use super::ledger::{CertificateLedger, Phase, Rotation, Step};
use super::pki::{Pki, replace_key};
use super::reports::{
    CA_CERT_FILE, CA_KEY_FILE, EXPIRED_CA_FILE, NEXT_CA_KEY_FILE, bad_authority, delete,
    read_optional, require, write, write_all,
};
use super::signer::{current, hash_of_key};
use kat_server::errors::{Kind, Report};

/// Creates the next CA, and writes its key to `ca-next.key`. Returns the new rotation, for the
/// ledger.
pub(super) fn begin(
    dir: &Path,
    cluster: &str,
    ledger: &CertificateLedger,
) -> Result<Rotation, Report> {
    let now = Timestamp::now();
    let number = ledger.rotation.as_ref().map_or(0, |last| last.number) + 1;
    let own = current(dir)?;
    // Reuse an abandoned rotation's PEM text, because the ledger compares old CAs by their text.
    let is_own = |pem: &&String| Ca::parse(pem).is_ok_and(|ca| ca.key == own.key);
    let abandoned = ledger.open_rotation().map(|it| &it.old).filter(is_own);
    let old = abandoned.unwrap_or(&own.pem).clone();
    let key = KeyPair::generate().map_err(|why| bad_authority(dir, &why))?;
    // Clients find an issuer by its name, so each CA has its own.
    let name = format!("kat cluster {cluster} {}", number + 1);
    let new = Authority::create(name, &key, now).map_err(|why| bad_authority(dir, &why))?;
    write(&dir.join(NEXT_CA_KEY_FILE), &key.serialize_pem(), SECRET)?;
    Ok(Rotation::new(number, now.as_second(), old, new))
}

/// Replaces the retired CA of a cluster's sole member with a new CA, and trusts only the new CA.
pub(super) fn start_over(dir: &Path, cluster: &str, node: &Subject) -> Result<(), Report> {
    let now = Timestamp::now();
    let key = KeyPair::generate().map_err(|why| bad_authority(dir, &why))?;
    let name = format!("kat cluster {cluster} {}", now.as_second());
    let ca = Authority::create(name, &key, now).map_err(|why| bad_authority(dir, &why))?;
    let (key_file, ca_file) = (dir.join(CA_KEY_FILE), dir.join(CA_CERT_FILE));
    write_all(dir, &[(&key_file, &key.serialize_pem(), SECRET), (&ca_file, &ca, PUBLIC)])?;
    let hint = "issue new client certificates, or put back the newest copy of pki/ and restart";
    let text = "created a new CA: a rotation had replaced the one in the files of this node";
    tracing::warn!(event = "ca_created", hint, "{text}");
    [NEXT_CA_KEY_FILE, EXPIRED_CA_FILE].iter().try_for_each(|name| delete(&dir.join(name)))?;
    replace_key(dir, node, now)
}

/// Returns the hash of this node's key if the key predates the last rotation and must be replaced.
pub(super) fn old_key(dir: &Path, ledger: &CertificateLedger) -> Option<String> {
    let (rotation, pki) = (ledger.rotation.as_ref()?, Pki::open(dir).ok()?);
    let (old, key) = (Ca::parse(&rotation.old).ok()?, pki.node_key());
    (pki.node().is_signed_by(&old.facts) || ledger.is_old_key(&key)).then_some(key)
}

/// Stores the key of the new CA, which another node has sent. Any other key is refused.
pub(super) fn receive(dir: &Path, ledger: &CertificateLedger, key: &str) -> Result<(), Report> {
    let new = ledger.open_rotation().and_then(|rotation| Ca::parse(&rotation.new).ok());
    let sent = KeyPair::from_pem(key).ok();
    let Some((new, sent)) = new.zip(sent).filter(|(new, sent)| new.key == key_hash(sent)) else {
        let fix = "kat-agent cert rotate-ca --dry-run   shows the state of the rotation";
        return Err(Kind::CERTIFICATES.report("this node does not expect that key", fix));
    };
    if key_of_new(dir, &new)?.is_some() {
        return Ok(());
    }
    write(&dir.join(NEXT_CA_KEY_FILE), &sent.serialize_pem(), SECRET)
}

/// Reads the private key of the CA `new` as PEM; `None` if this node does not have it.
pub(super) fn key_of_new(dir: &Path, new: &Ca) -> Result<Option<String>, Report> {
    let mut files = [NEXT_CA_KEY_FILE, CA_KEY_FILE].map(|name| dir.join(name)).into_iter();
    let found = files.find(|path| hash_of_key(path).as_ref() == Some(&new.key));
    found.map(|path| require(&path)).transpose()
}

/// Performs the rotation steps that the ledger requires. Returns the last completed step; `None` if
/// there is no rotation, or if it concerns another CA.
pub(super) fn follow(
    dir: &Path,
    ledger: &CertificateLedger,
    node: &Subject,
) -> Result<Option<Step>, Report> {
    let Some(rotation) = &ledger.rotation else { return Ok(None) };
    let parse = |pem: &str| Ca::parse(pem).map_err(|why| bad_authority(dir, &why));
    let (old, new, own) = (parse(&rotation.old)?, parse(&rotation.new)?, current(dir)?);
    let key = key_of_new(dir, &new)?;
    let is_left_behind = rotation.phase == Phase::Done && key.is_none();
    if own.key != old.key && own.key != new.key || is_left_behind {
        return Ok(None);
    }
    trust(dir, ledger, &new)?;
    let Some(key) = key else { return Ok(Some(Step::Trusts)) };
    if rotation.phase < Phase::Switching {
        return Ok(Some(Step::HasKey));
    }
    if own.key != new.key {
        write(&dir.join(CA_KEY_FILE), &key, SECRET)?;
        delete(&dir.join(EXPIRED_CA_FILE))?;
        trust(dir, ledger, &new)?;
        tracing::info!(event = "ca_switched", "the new CA signs for this node");
    }
    // A later rotation may have stored its key already.
    if hash_of_key(&dir.join(NEXT_CA_KEY_FILE)).is_some_and(|next| next == new.key) {
        delete(&dir.join(NEXT_CA_KEY_FILE))?;
    }
    let mut pki = Pki::open(dir)?;
    if ledger.is_old_key(&pki.node_key()) {
        replace_key(dir, node, Timestamp::now())?;
    } else {
        pki.renew_if_due(node)?;
    }
    Ok(Some(if rotation.phase == Phase::Done { Step::Dropped } else { Step::Switched }))
}

/// Adds the new CA to `ca.crt`, and removes retired ones. The CA that signs comes first, where
/// older versions expect it.
fn trust(dir: &Path, ledger: &CertificateLedger, new: &Ca) -> Result<(), Report> {
    let (mut bundle, own, path) = (Bundle::read(dir)?, current(dir)?, dir.join(CA_CERT_FILE));
    let retired: Vec<_> = ledger.retired.iter().filter_map(|pem| Ca::parse(pem).ok()).collect();
    bundle.0.retain(|ca| ca.key == own.key || retired.iter().all(|it| it.key != ca.key));
    if bundle.find(&new.key).is_none() {
        bundle.0.push(new.clone());
    }
    bundle.0.sort_by_key(|ca| ca.key != own.key);
    if read_optional(&path)? == Some(bundle.pem()) {
        return Ok(());
    }
    write(&path, &bundle.pem(), PUBLIC)?;
    let names: Vec<_> = bundle.0.iter().map(|ca| ca.facts.common_name.as_str()).collect();
    tracing::info!(event = "ca_trusted", trusted = names.join(", "), "changed the trusted CAs");
    Ok(())
}
