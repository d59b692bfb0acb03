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
use kat_core::replica::{Clock, Engines, Identity, Replica, Scrubbed};
use kat_core::store::Mark;
use kat_proto::report::Report;

/// The name, the help and the value of a metric.
pub type Gauge = (&'static str, &'static str, i64);

/// A directory of a member, or a side file. Earlier releases ignore the side files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The directory with the raft log and the stores.
    Member,
    /// The raft log.
    Log,
    /// The first store. The paths of later generations begin with its path.
    Store,
    /// The member list, for a member without its store.
    Peers,
    /// The latest repairs. This file outlives a replaced member.
    Repairs,
    /// Damage that the next start must repair, even if the member would open.
    Pending,
    /// The outcome of the last scrub.
    Scrub,
    /// The old cluster that has called this member.
    OldCluster,
    /// Exists if the operator has confirmed a new cluster with `--force-new-cluster`.
    Forced,
    /// The ids of a pod's member that its cluster has removed.
    Removed,
    /// The directory with the files of such a member, after its pod has returned.
    Former,
}

/// The files that a repair replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// One generation of the store.
    Store(u64),
    /// All generations.
    Stores,
    /// The raft log and all stores.
    Member,
}

/// The machine of a member. A method that is not `async` may block.
#[async_trait]
pub trait Host: Send + Sync {
    /// Returns the clock.
    fn clock(&self) -> &dyn Clock;
    /// Tells whether the member will be started again after it has closed.
    fn can_restart(&self) -> bool;
    /// Runs work where it may block.
    async fn run(&self, work: Box<dyn FnOnce() + Send>) -> Result<(), Panic>;
    /// Runs [`Replica::scrub`] at a pace that clients do not notice, and counts its bytes.
    async fn scrub(&self, replica: Replica, mark: Option<Mark>, done: Arc<AtomicU64>) -> Scrubbed;

    /// Returns the path of a place.
    fn path(&self, place: Place) -> PathBuf;
    /// Tells whether a place exists.
    fn exists(&self, place: Place) -> bool;
    /// Reads a side file.
    fn load(&self, file: Place) -> io::Result<Vec<u8>>;
    /// Replaces a side file atomically or removes it, and waits for the disk.
    fn save(&self, file: Place, content: Option<&[u8]>) -> Result<(), Report>;

    /// Checks that the data directory is that of the start, and that no member has appeared in it.
    fn check_unchanged(&self) -> Result<(), Report>;
    /// Checks that the disk takes a write, and that these files can be moved.
    fn check_writable(&self, files: Files) -> Result<(), Report>;
    /// Checks that a store of this size fits, if kept files and the `spare` ones are deleted.
    fn check_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report>;
    /// Deletes as many of those files as the store needs.
    fn make_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report>;

    /// Opens the engines of the closed member, and changes no file.
    fn inspect(&self) -> Result<Engines, Report>;
    /// Moves files aside for the repair that began at a time, and returns their new directory.
    /// Without room it deletes them. It may be repeated after a crash.
    fn set_aside(&self, files: Files, began: i64) -> Result<Option<PathBuf>, Report>;
    /// Moves the files of a cluster that began by accident aside. They are never deleted.
    fn keep_new_cluster(&self) -> Result<(), Report>;
    /// Moves the directory of a removed member into [`Place::Former`], atomically and with its side
    /// files. It replaces the one that is there.
    fn keep_removed_member(&self) -> Result<(), Report>;
    /// Creates a learner with an empty log, atomically.
    fn create(&self, identity: Identity) -> Result<(), Report>;
}

impl dyn Host + '_ {
    /// Returns the time of day.
    pub(crate) fn time(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH.checked_add(self.clock().time()).unwrap_or(Timestamp::MAX)
    }

    /// Does the same as [`Host::run`] for work with a result.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Panic> {
        let (respond, mut response) = oneshot::channel();
        self.run(Box::new(move || drop(respond.send(work())))).await?;
        Ok(response.try_recv().expect("the work has returned"))
    }

    /// Parses a side file. One that cannot be read counts as missing.
    pub(crate) fn read<T: DeserializeOwned>(&self, file: Place) -> Option<T> {
        let value = self.load(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        if let Some(error) = value.as_ref().err().filter(|_| self.exists(file)) {
            let path = self.path(file).display().to_string();
            tracing::warn!(path, %error, "ignoring a file that cannot be read");
        }
        value.ok()
    }

    /// Replaces a side file.
    pub(crate) fn write(&self, file: Place, value: &impl Serialize) -> Result<(), Report> {
        let text = serde_json::to_string_pretty(value).expect("numbers and text are JSON") + "\n";
        self.save(file, Some(text.as_bytes()))
    }
}
