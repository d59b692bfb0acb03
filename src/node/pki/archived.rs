//! Copies the CA and the revocations to and from an encrypted archive, so that a new machine can be
//! restored from the archive alone.
//!
//! The node's own key is not archived: a restored node creates a new key and certificate.

use std::path::Path;

use super::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, read_if_exists};
use super::ledger::CertificateLedger;
use super::reports::{
    CA_CERT_FILE, CA_KEY_FILE, EXPIRED_CA_FILE, NEXT_CA_KEY_FILE, write_atomically,
};
use super::saved::{AccessFile, read_ledger};
use kat_proto::kat::archive::Row;
use kat_server::errors::{Kind, Report};

/// The archived CA files with their modes, in the order of a restore. `ca.crt` comes last, because
/// a node that has it creates no new CA.
const ARCHIVED_CA_FILES: [(&str, u32); 4] = [
    (NEXT_CA_KEY_FILE, SECRET_FILE_MODE),
    (CA_KEY_FILE, SECRET_FILE_MODE),
    (EXPIRED_CA_FILE, PUBLIC_FILE_MODE),
    (CA_CERT_FILE, PUBLIC_FILE_MODE),
];
const LEDGER_ROW_KEY: &str = "ledger.json";

/// Reads the CA files and the ledger as archive rows; `None` if there is no CA, or if the files
/// change during the read.
pub(crate) fn pki_to_archive_rows(dir: &Path) -> Option<Vec<Row>> {
    let row = |name: &'static str, text: String| Row { key: name.into(), value: text.into() };
    let read_all = || {
        let mut rows = Vec::new();
        for (name, _) in ARCHIVED_CA_FILES {
            rows.extend(read_if_exists(&dir.join(name)).ok()?.map(|text| row(name, text)));
        }
        // `ca.crt` is read last, and without it there is no CA.
        if rows.last()?.key != CA_CERT_FILE {
            return None;
        }
        rows.push(row(LEDGER_ROW_KEY, serde_json::to_string(&read_ledger(dir).ok()?).ok()?));
        Some(rows)
    };

    // A second read shows whether a file has changed during the first.
    let rows = read_all()?;
    if read_all()? == rows { Some(rows) } else { None }
}

fn row_text(rows: &[Row], name: &str) -> Option<String> {
    let row = rows.iter().find(|row| row.key == name)?;
    Some(String::from_utf8_lossy(&row.value).into_owned())
}

/// Merges the archived revocations into the ledger in `dir`, and restores the archived CA unless
/// `dir` has a CA.
pub(crate) fn restore_pki_from_archive(dir: &Path, rows: &[Row]) -> Result<(), Report> {
    let ledger = serde_json::from_str::<CertificateLedger>(
        &row_text(rows, LEDGER_ROW_KEY).unwrap_or_default(),
    );
    let ledger = ledger.map_err(|why| {
        let fix = "restore with a new CA, from the file of: kat-agent archive restore --to FILE";
        let what = "the revocations in the archive cannot be read";
        Kind::ARCHIVE_DAMAGED.report(what, fix).because(why)
    })?;

    // The revocations are written first, so that the CA is never restored without them.
    let mut saved = AccessFile::read(dir).unwrap_or_default();
    saved.ledger.merge(ledger);
    saved.write(dir)?;

    if dir.join(CA_CERT_FILE).exists() {
        return Ok(());
    }
    for (name, mode) in ARCHIVED_CA_FILES {
        if let Some(text) = row_text(rows, name) {
            write_atomically(&dir.join(name), &text, mode)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::signer;

    #[test]
    fn a_directory_gets_the_ca_of_the_archive_only_if_it_has_none() {
        let folder = tempfile::tempdir().unwrap();
        let timelines = ["first", "second"].map(|name| {
            let dir = folder.path().join(name);
            signer::create_cluster_ca(&dir, name, jiff::Timestamp::now()).unwrap();
            pki_to_archive_rows(&dir).unwrap()
        });
        for rows in &timelines {
            restore_pki_from_archive(&folder.path().join("new"), rows).unwrap();
            let restored = pki_to_archive_rows(&folder.path().join("new")).unwrap();
            assert_eq!(row_text(&restored, CA_KEY_FILE), row_text(&timelines[0], CA_KEY_FILE));
        }
    }
}
