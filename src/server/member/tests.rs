//! Fixtures for unit tests: an open member in a temporary directory, and a mock of a peer port.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Router;
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::member::{Member, create, replica_options, transport};
use super::origin::Origin;
use crate::data_dir::DataDir;
use kat_wire::api;

/// The timeout of a request that must succeed, even on a loaded machine.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPTS_MAX: usize = 30;

/// Returns the origin of the only member, `a`, of a new cluster. It has no peer URL to dial.
pub(crate) fn origin(is_compatible: bool) -> Origin {
    Origin { is_compatible, ..Origin::alone("a", Vec::new(), "t") }
}

/// Creates and opens a member that is the only voter, and waits until it leads. It has no
/// listeners and no background tasks. The directory must outlive the member.
pub(super) async fn open_member(origin: &Origin) -> (TempDir, Member) {
    let folder = tempfile::tempdir().unwrap();
    create(&DataDir::new(folder.path()), origin).unwrap();

    let api = api::Options::default();
    let mut options = replica_options(&api, 0);
    options.timings.request_timeout = REQUEST_TIMEOUT;
    let peers = transport(None, None).unwrap();
    let member = Member::open(&DataDir::new(folder.path()), &options, api, peers).unwrap();

    member.replica().ready().await.unwrap();
    (folder, member)
}

/// Serves `routes` on a loopback port until the test ends, and returns the URL.
pub(super) async fn serve_peer(routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, routes).await.unwrap() });
    url
}

/// Repeats a call to a peer while it times out. A loaded machine can exceed the fixed timeouts of
/// such calls.
pub(super) async fn retry_timeouts<T, E>(
    mut call: impl AsyncFnMut() -> Result<T, E>,
    is_timeout: impl Fn(&E) -> bool,
) -> Result<T, E> {
    for _ in 1..ATTEMPTS_MAX {
        match call().await {
            Err(why) if is_timeout(&why) => {}
            outcome => return outcome,
        }
    }
    call().await
}

/// Returns all files below a directory, with their contents.
pub(crate) fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let below = entries.flat_map(|path| match path.is_dir() {
        true => contents(&path),
        false => BTreeMap::from([(path.clone(), fs::read(&path).unwrap())]),
    });
    below.collect()
}
