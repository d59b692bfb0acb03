//! Keeps a new, empty cluster from starting over an existing archive, which would hide a data loss.

use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::data_dir::DataDir;
use crate::errors::{Kind, Report, quoted};
use kat_archive::{Archive, Fault, Key, Role, Settings};
use kat_core::tasks::spawn_blocking;

const ARCHIVE_LISTING_TIMEOUT: Duration = Duration::from_secs(5);

/// An archive that already has data when a new cluster is created.
pub struct OldArchive {
    url: String,
    key: Key,
}

/// Checks the archive of a cluster that is about to be created, and returns it if it has objects.
///
/// # Errors
/// Fails if the archive refuses to be listed. An unreachable archive causes only a warning: it must
/// not delay the store, and the archive writer checks it later.
pub async fn old_archive(
    settings: Option<&Settings>,
    data_dir: &DataDir,
) -> Result<Option<OldArchive>, Report> {
    let Some(settings) = settings.map(|it| it.clone().in_data_dir(data_dir)) else {
        return Ok(None);
    };

    let url = settings.location.to_string();
    let stop = CancellationToken::new();
    // The guard interrupts the blocking listing after a timeout.
    let _guard = stop.clone().drop_guard();
    let key = settings.key.clone();
    let list =
        spawn_blocking(move || Archive::open_as(&settings, Role::Writer, stop)?.has_objects());

    // From the outside in, the results are those of the timeout, the thread and the listing.
    let why = match timeout(ARCHIVE_LISTING_TIMEOUT, list).await {
        Ok(Ok(Ok(has_objects))) => return Ok(has_objects.then_some(OldArchive { url, key })),
        Ok(Ok(Err(why))) if !matches!(why.fault, Fault::Unreachable | Fault::Interrupted) => {
            return Err(why.into());
        }
        Ok(Ok(Err(why))) => why.what,
        Ok(Err(_)) | Err(_) => "timed out".to_owned(),
    };
    tracing::warn!(url, why, "a new cluster begins, although its archive may hold an earlier one");
    Ok(None)
}

impl OldArchive {
    /// Returns the error that refuses to start an empty cluster over this archive. `is_node`
    /// selects the restore advice for a KAT node instead of a drop-in or embedded member.
    pub fn refusal(&self, is_node: bool) -> Report {
        let url = quoted(Path::new(&self.url));
        let source = match &self.key {
            Key::File(path) => format!("{url} --key-file {}", quoted(path)),
            Key::None | Key::Unset => url.to_string(),
        };
        let restore = if is_node {
            format!("kat-agent snapshot restore {source}")
        } else {
            format!(
                "kat-agent archive restore {source} --to restored.db\nthen, on the first host: \
                 kat-agent snapshot restore restored.db"
            )
        };

        let fix =
            format!("to get that data back: {restore}\nto begin without it: name another archive");
        let what =
            format!("this cluster would begin empty, but the archive {url} holds an earlier one");
        Kind::OLD_ARCHIVE.report(what, fix)
    }
}
