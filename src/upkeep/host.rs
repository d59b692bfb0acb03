//! [`Host`]: the disk and the process of a member, as the procedures use them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use kat_core::engine::Panic;
use kat_core::replica::{Clock, Engines, Identity, Replica, ScrubResult};
use kat_core::store::ScrubMark;
use kat_proto::report::Report;

/// The name, help text and value of a Prometheus gauge.
pub type Gauge = (&'static str, &'static str, i64);

/// Names one of a member's directories or side files. A side file is a small JSON file with repair
/// or scrub state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberPath {
    /// The directory with the raft log and the stores.
    Member,
    /// The directory of the raft log.
    Log,
    /// The directory of the member's first store. A store that replaces it adds a generation number
    /// to this path.
    Store,
    /// A file with a copy of the member list, for use when the store is unavailable.
    Peers,
    /// The file that records the latest repairs. It outlives a replaced member.
    Repairs,
    /// The file that records damage which the next startup must repair, even if the member opens.
    Pending,
    /// The file with the outcome of the last scrub.
    Scrub,
    /// The file that records a call from a cluster to which this member belonged earlier.
    OldCluster,
    /// A file that exists if the operator has confirmed a new cluster with `--force-new-cluster`.
    Forced,
    /// The file with the cluster and member IDs of a pod's member that its cluster has removed.
    Removed,
    /// The directory to which a removed member's files are moved when its pod returns.
    Former,
}

/// The files that a repair replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// The store directory with this generation number.
    Store(u64),
    /// All store directories of the member.
    Stores,
    /// The raft log and all stores.
    Member,
}

/// The disk, clock and process of a member, as repairs, scrubs and scaling use them. A method that
/// is not `async` may block.
#[async_trait]
pub trait Host: Send + Sync {
    /// Returns the member's clock, which is simulated in the simulator.
    fn clock(&self) -> &dyn Clock;
    /// Tells whether the member will be started again after it has closed.
    fn can_restart(&self) -> bool;
    /// Runs work on a thread that may block. A panic of the work is returned as an error.
    async fn run(&self, work: Box<dyn FnOnce() + Send>) -> Result<(), Panic>;
    /// Runs [`Replica::scrub`] at a rate that clients do not notice. `done` counts the bytes read.
    async fn scrub(
        &self,
        replica: Replica,
        mark: Option<ScrubMark>,
        done: Arc<AtomicU64>,
    ) -> ScrubResult;

    /// Returns the path of a member's directory or side file.
    fn path(&self, place: MemberPath) -> PathBuf;
    /// Returns whether a member's directory or side file exists.
    fn exists(&self, place: MemberPath) -> bool;
    /// Reads a side file: one of the small JSON files with repair or scrub state.
    fn load(&self, file: MemberPath) -> io::Result<Vec<u8>>;
    /// Atomically replaces a side file, or removes it if `content` is `None`, and fsyncs.
    fn save(&self, file: MemberPath, content: Option<&[u8]>) -> Result<(), Report>;

    /// Checks that the data directory was not replaced since startup, and that no member's files
    /// have appeared in it.
    fn check_unchanged(&self) -> Result<(), Report>;
    /// Checks that the disk accepts a write, and that `files` can be moved.
    fn check_writable(&self, files: Files) -> Result<(), Report>;
    /// Checks that a store of `bytes` would fit on the disk after deleting the `spare` files, and
    /// the old files that were kept for the operator. Deletes nothing.
    fn check_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report>;
    /// Frees disk space for a store of `bytes`. Deletes, as far as needed, the old files that were
    /// kept for the operator, and the `spare` files.
    fn make_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report>;

    /// Opens the raft log and the stores of a member that is not running, read-only.
    fn inspect(&self) -> Result<Engines, Report>;
    /// Moves damaged files aside for the repair that started at Unix time `began`, and returns
    /// their new directory. Deletes them if the disk lacks space. Safe to repeat after a crash.
    fn set_aside(&self, files: Files, began: i64) -> Result<Option<PathBuf>, Report>;
    /// Moves aside the files of a cluster that was bootstrapped by accident. They are never
    /// deleted.
    fn keep_new_cluster(&self) -> Result<(), Report>;
    /// Atomically moves a removed member's directory and side files into [`MemberPath::Former`],
    /// and replaces any earlier contents.
    fn keep_removed_member(&self) -> Result<(), Report>;
    /// Atomically creates the files of a new learner with these IDs and an empty raft log.
    fn create(&self, identity: Identity) -> Result<(), Report>;
}

impl dyn Host + '_ {
    /// Returns the wall-clock time.
    pub(crate) fn wall_clock_time(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH.checked_add(self.clock().time()).unwrap_or(Timestamp::MAX)
    }

    /// Runs blocking work like [`Host::run`], and returns its result.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Panic> {
        let (respond, mut response) = oneshot::channel();
        self.run(Box::new(move || drop(respond.send(work())))).await?;
        Ok(response.try_recv().expect("the work has returned"))
    }

    /// Parses a side file. One that cannot be read counts as missing.
    pub(crate) fn read_json<T: DeserializeOwned>(&self, file: MemberPath) -> Option<T> {
        let value = self.load(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        if let Err(error) = &value
            && self.exists(file)
        {
            let path = self.path(file).display().to_string();
            tracing::warn!(path, %error, "ignoring a file that cannot be read");
        }
        value.ok()
    }

    /// Replaces a side file with `value` as JSON.
    pub(crate) fn write_json(
        &self,
        file: MemberPath,
        value: &impl Serialize,
    ) -> Result<(), Report> {
        let text = serde_json::to_string_pretty(value).expect("numbers and text are JSON") + "\n";
        self.save(file, Some(text.as_bytes()))
    }
}
