//! Finds the CA that signs, creates the first CA, and renews a CA certificate that has expired.
//!
//! The key decides which certificate in `ca.crt` signs, so the two files need not change at the
//! same moment.

use std::path::Path;

use jiff::Timestamp;
use rcgen::KeyPair;

use super::authority::{Authority, SECONDS_OF_DAY, key_hash};
use super::bundle::{Bundle, Ca};
use super::files::{PUBLIC, SECRET};
use super::reports::{
    CA_CERT_FILE, CA_KEY_FILE, EXPIRED_CA_FILE, bad_authority, delete, read_optional, require,
    unusable, write,
};
use kat_server::errors::{Kind, Report};

/// A CA certificate is renewed when fewer than this many seconds of its validity are left. The
/// status recommends a CA rotation long before that.
const LEFT_SECONDS_MIN: i64 = SECONDS_OF_DAY;

/// Returns the CA whose key is `ca.key`, or the first CA in `ca.crt` if that key cannot be read.
pub(super) fn current(dir: &Path) -> Result<Ca, Report> {
    let bundle = Bundle::read(dir)?;
    let own = hash_of_key(&dir.join(CA_KEY_FILE)).and_then(|key| bundle.find(&key));
    Ok(own.unwrap_or(&bundle.0[0]).clone())
}

/// Returns the public key hash of the key pair in a file; `None` if it is missing or invalid.
pub(super) fn hash_of_key(path: &Path) -> Option<String> {
    Some(key_hash(&KeyPair::from_pem(&read_optional(path).ok()??).ok()?))
}

/// Loads the CA that signs node certificates, with its private key `ca.key`.
pub(super) fn signer(dir: &Path) -> Result<Authority, Report> {
    Ok(signer_with(dir, CA_KEY_FILE)?.0)
}

/// Returns the signer and the certificate of the CA whose private key is in `key_file`.
pub(super) fn signer_with(dir: &Path, key_file: &str) -> Result<(Authority, Ca), Report> {
    let (bundle, key) = (Bundle::read(dir)?, require(&dir.join(key_file))?);
    let pair = KeyPair::from_pem(&key).map_err(|why| bad_authority(dir, &why))?;
    let other =
        || bad_authority(dir, &format!("{key_file} is not the key of a CA in {CA_CERT_FILE}"));
    let ca = bundle.find(&key_hash(&pair)).ok_or_else(other)?;
    let authority = Authority::read(&ca.pem, &key).map_err(|why| bad_authority(dir, &why))?;
    Ok((authority, ca.clone()))
}

/// Creates the CA of a new cluster.
pub(super) fn create(dir: &Path, cluster: &str, now: Timestamp) -> Result<(), Report> {
    let (key, path) = (read_or_create_key(&dir.join(CA_KEY_FILE))?, dir.join(CA_CERT_FILE));
    let certificate = Authority::create(format!("kat cluster {cluster}"), &key, now);
    write(&path, &certificate.map_err(|why| unusable(&path, &why))?, PUBLIC)?;
    let path = dir.display().to_string();
    tracing::info!(event = "ca_created", path, "created a CA for the cluster");
    Ok(())
}

/// Reads a key, or makes one if there is none.
pub(super) fn read_or_create_key(path: &Path) -> Result<KeyPair, Report> {
    if let Some(text) = read_optional(path)? {
        return KeyPair::from_pem(&text).map_err(|why| unusable(path, &why));
    }
    let key = KeyPair::generate().map_err(|why| unusable(path, &why))?;
    write(path, &key.serialize_pem(), SECRET)?;
    Ok(key)
}

/// Returns the certificate that `ca` had before this node renewed it, from `ca-expired.crt`; `None`
/// if it was not renewed.
pub(super) fn original(dir: &Path, ca: &Ca) -> Option<Ca> {
    let original = Ca::parse(&read_optional(&dir.join(EXPIRED_CA_FILE)).ok()??).ok()?;
    (original.key == ca.key).then_some(original)
}

/// Renews a CA certificate that is about to expire, has expired or is not yet valid. The name and
/// key do not change, so each node can renew on its own when the nodes can no longer connect. If a
/// wrong clock was the cause, the original certificate is restored once the clock is right.
pub(super) fn keep_valid(dir: &Path, now: Timestamp) -> Result<(), Report> {
    // Files that cannot be read are reported where they are used.
    let Ok(ca) = current(dir) else { return Ok(()) };
    let original = original(dir, &ca);
    if let Some(original) = original.as_ref().filter(|it| is_valid_at(it, now)) {
        put_first(dir, original)?;
        return delete(&dir.join(EXPIRED_CA_FILE));
    }
    if is_valid_at(&ca, now) {
        return Ok(());
    }
    let renewed = sign_again(dir, &ca, now)?;
    if original.is_none() {
        write(&dir.join(EXPIRED_CA_FILE), &ca.pem, PUBLIC)?;
    }
    put_first(dir, &renewed)?;
    let (event, valid) = ("ca_renewed", validity(&ca));
    let hint = "check the clock; clients elsewhere need the new ca.crt of this node";
    tracing::warn!(event, valid, hint, "the CA is expired or not yet valid, and was renewed");
    Ok(())
}

/// Returns whether [`keep_valid`] would leave the current CA unchanged.
pub(super) fn is_kept_valid(dir: &Path, ca: &Ca, now: Timestamp) -> bool {
    is_valid_at(ca, now) && original(dir, ca).is_none_or(|it| !is_valid_at(&it, now))
}

fn is_valid_at(ca: &Ca, now: Timestamp) -> bool {
    (ca.facts.not_before..ca.facts.not_after - LEFT_SECONDS_MIN).contains(&now.as_second())
}

fn sign_again(dir: &Path, ca: &Ca, now: Timestamp) -> Result<Ca, Report> {
    let failed = |why: &dyn std::fmt::Display| {
        let what = format!("the CA is valid only {}, and cannot be renewed", validity(ca));
        let fix = format!(
            "check the clock; or sign the CA's certificate again with its issuer, and put it \
             into {} on every node",
            dir.join(CA_CERT_FILE).display()
        );
        Kind::CERTIFICATES.report(what, fix).because(why)
    };
    let key = require(&dir.join(CA_KEY_FILE))?;
    let key = KeyPair::from_pem(&key).map_err(|why| failed(&why))?;
    let pem = Authority::create(ca.facts.common_name.clone(), &key, now);
    let renewed = Ca::parse(&pem.map_err(|why| failed(&why))?).map_err(|why| failed(&why))?;
    match ca.facts.is_signed_by(&renewed.facts) {
        true => Ok(renewed),
        false => Err(failed(&"it was made by another program, or ca.key is not its key")),
    }
}

/// Replaces the certificate of a CA in `ca.crt`, and puts it first in the file.
fn put_first(dir: &Path, ca: &Ca) -> Result<(), Report> {
    let mut bundle = Bundle::read(dir)?;
    bundle.0.retain(|other| other.key != ca.key);
    bundle.0.insert(0, ca.clone());
    write(&dir.join(CA_CERT_FILE), &bundle.pem(), PUBLIC)
}

/// Formats a CA's validity period for a message.
pub(super) fn validity(ca: &Ca) -> String {
    let time = |seconds| Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    format!("from {} until {}", time(ca.facts.not_before), time(ca.facts.not_after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_is_renewed_outside_its_period_and_comes_back_with_the_clock() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        let year = |year: i64| Timestamp::from_second((year - 1970) * 365 * SECONDS_OF_DAY);
        create(dir, "home", year(2030).unwrap()).unwrap();
        let first = current(dir).unwrap();
        for (now, is_renewed) in [(2035, false), (2045, true), (2001, true), (2031, false)] {
            keep_valid(dir, year(now).unwrap()).unwrap();
            let ca = current(dir).unwrap();
            assert_eq!(ca.pem != first.pem, is_renewed, "{now}");
            assert_eq!(original(dir, &ca).is_some(), is_renewed, "{now}");
            let period = ca.facts.not_before..ca.facts.not_after;
            assert!(ca.key == first.key && period.contains(&year(now).unwrap().as_second()));
        }
    }
}
