//! `kat-agent cert list`: reads the files of the node, which need not run.

use jiff::Timestamp;
use serde::Serialize;

use crate::data_dir::place;
use crate::pki::{Ledger, Pki, read_ledger};
use kat_server::config::Inputs;
use kat_server::errors::Failure;

/// A certificate, or a name whose certificates are revoked.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CertificateRow {
    pub(crate) name: String,
    /// `ca`, `node` or `client`.
    pub(crate) kind: &'static str,
    /// `valid`, `expired`, `revoked`, `untrusted` (its CA was replaced), or `removed` (a node
    /// whose certificate could not be revoked).
    pub(crate) state: &'static str,
    pub(crate) expires: Option<Timestamp>,
    pub(crate) serial: Option<String>,
}

/// The certificates, and the removed nodes that have had the key of the newest CA.
pub(crate) fn list_certificates(
    inputs: Inputs,
) -> Result<(Vec<CertificateRow>, Vec<String>), Failure> {
    let dir = place::of(inputs)?.paths.pki_dir;
    let (pki, ledger) = (Pki::open(&dir)?, read_ledger(&dir)?);
    let trusted = pki.trusted()?;
    let authorities = trusted.iter().map(|ca| ("ca", &ca.facts));
    let own = authorities.chain([("node", pki.node())]);
    let mut rows: Vec<_> =
        own.map(|(kind, it)| row(&it.common_name, kind, Some(it.not_after), None)).collect();
    for node in ledger.removed.values() {
        let state = if node.is_ambiguous { "removed" } else { "revoked" };
        rows.push(row(&node.name, "node", None, Some(state)));
    }
    let is_trusted = |key: &str| trusted.iter().any(|ca| ca.key == key);
    rows.extend(clients(&ledger, is_trusted));
    Ok((rows, ledger.exposed_to()))
}

fn clients(ledger: &Ledger, is_trusted: impl Fn(&str) -> bool) -> Vec<CertificateRow> {
    let mut rows = Vec::new();
    for (serial, client) in &ledger.clients {
        let state = match ledger.revokes_client(&client.name, client.issued) {
            true => Some("revoked"),
            false => (!is_trusted(&client.authority)).then_some("untrusted"),
        };
        let row = row(&client.name, "client", Some(client.expires), state);
        rows.push(CertificateRow { serial: Some(serial.clone()), ..row });
    }
    for name in ledger.revoked.keys() {
        if !rows.iter().any(|row| row.name == *name && row.state == "revoked") {
            rows.push(row(name, "client", None, Some("revoked")));
        }
    }
    rows.sort_by(|a, b| (&a.name, a.expires).cmp(&(&b.name, b.expires)));
    rows
}

fn row(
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
