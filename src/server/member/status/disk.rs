//! [`DiskUsageMonitor`]: the real size of a member's files, and the files that kat has set aside.
//!
//! `dbSize` counts rows before their compression, and no other file. Code that leaves a file behind
//! adds its name to [`SET_ASIDE_FILE_PATTERNS`], so that the status accounts for all disk space.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::sleep;

use super::survey::Notes;
use crate::member::data_dir::{LOG, MEMBER, STATE};
use crate::member::kept;
use kat_core::store::Reader;
use kat_core::tasks::spawn_blocking;
use kat_proto::units::size;
use kat_wire::api::Gauge;

/// The status text after "until", for set-aside files that kat never deletes.
pub const UNTIL_DELETED: &str = "you delete it";
/// The status text after "until", for etcd's old files, which stay until the migration is finished.
pub const UNTIL_FINISHED: &str = "the migration is finished";
const UNTIL_SPACE_NEEDED_TEXT: &str = "the disk needs the space";

/// The patterns of files that may stay in a data directory, each with the condition on which it is
/// deleted. Unfinished files that the next start removes are not listed.
const SET_ASIDE_FILE_PATTERNS: [(&str, &str); 14] = [
    ("member/superseded*", "it is a week old, or the disk needs the space"),
    ("member/damaged-*", UNTIL_SPACE_NEEDED_TEXT),
    ("member.removed*", UNTIL_SPACE_NEEDED_TEXT),
    ("member/*.imported", UNTIL_FINISHED),
    ("member/wal/*.imported", UNTIL_FINISHED),
    ("member/forked-*", UNTIL_DELETED),
    ("member/replaced-*", UNTIL_DELETED),
    ("member/new-cluster-*", UNTIL_DELETED),
    // The store of a node before its `join`, and of any member before a restore.
    ("member-*", UNTIL_DELETED),
    // An interrupted first start, if the member has come from elsewhere since.
    ("member.new*", UNTIL_DELETED),
    ("member/new*", UNTIL_DELETED),
    // The manual tells the operator to create these two.
    ("restored*", UNTIL_DELETED),
    ("stock-etcd*", UNTIL_DELETED),
    ("uploaded.db*", UNTIL_DELETED),
];

/// How often the files are measured for the metrics, which must not wait for a disk.
const DISK_MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// Measures the disk usage of a member's files, and keeps the last measurement.
pub(in crate::member) struct DiskUsageMonitor {
    member_dir: PathBuf,
    patterns: Mutex<Vec<(PathBuf, &'static str)>>,
    last: Mutex<Option<DiskMeasurement>>,
    /// Held during a measurement, so that a disk that hangs blocks only one thread.
    measuring: Arc<tokio::sync::Mutex<()>>,
}

/// One measurement of the disk usage of a member's files.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct DiskMeasurement {
    /// The size of all store directories, in bytes. A second store directory exists while a
    /// snapshot is received.
    store_bytes: u64,
    log_bytes: u64,
    conversion_waits: bool,
    set_aside: Vec<SetAsideFile>,
}

/// A file or a directory that the member keeps but does not use.
#[derive(Clone, Serialize)]
struct SetAsideFile {
    path: String,
    bytes: u64,
    until: &'static str,
}

impl DiskUsageMonitor {
    pub(super) fn new(data_dir: &Path) -> DiskUsageMonitor {
        let disk = DiskUsageMonitor {
            member_dir: data_dir.join(MEMBER),
            patterns: Mutex::default(),
            last: Mutex::default(),
            measuring: Arc::default(),
        };
        for (pattern, until) in SET_ASIDE_FILE_PATTERNS {
            disk.add_set_aside_pattern(&data_dir.join(pattern), until);
        }
        disk
    }

    pub(super) fn add_set_aside_pattern(&self, pattern: &Path, until: &'static str) {
        self.patterns.lock().push((absolute(pattern).unwrap_or_else(|_| pattern.into()), until));
    }

    /// Measures the files periodically. Never returns.
    pub(super) async fn measure_periodically(self: &Arc<DiskUsageMonitor>, reader: &Reader) {
        loop {
            self.measure(reader).await;
            sleep(DISK_MEASURE_INTERVAL).await;
        }
    }

    /// Measures the member's files on a blocking thread, and keeps the result as the last
    /// measurement.
    pub(super) async fn measure(self: &Arc<DiskUsageMonitor>, reader: &Reader) {
        let turn = Arc::clone(&self.measuring).lock_owned().await;
        let disk = Arc::clone(self);
        let conversion_waits = reader.conversion_waits();
        let measured = spawn_blocking(move || {
            let sizes = disk.read_file_sizes(conversion_waits);
            *disk.last.lock() = Some(sizes);
            drop(turn);
        });
        measured.await.ok();
    }

    /// Measures the store, the raft log and the set-aside files. This blocks.
    fn read_file_sizes(&self, conversion_waits: bool) -> DiskMeasurement {
        let patterns = self.patterns.lock().clone();
        let mut found = BTreeMap::new();
        // `until` is the status text that says how long the matching files are kept.
        for (pattern, until) in patterns {
            for path in list_matching_paths(&pattern) {
                // Through a link, two patterns may reach the same file.
                found.entry(path.canonicalize().unwrap_or(path)).or_insert(until);
            }
        }

        let set_aside = |(path, until): (PathBuf, _)| SetAsideFile {
            bytes: path_size_bytes(&path),
            path: path.display().to_string(),
            until,
        };
        // A second store directory exists while a snapshot is received.
        let stores = list_matching_paths(&self.member_dir.join(format!("{STATE}*")));
        DiskMeasurement {
            store_bytes: stores.iter().map(|store| path_size_bytes(store)).sum(),
            log_bytes: path_size_bytes(&self.member_dir.join(LOG)),
            conversion_waits,
            set_aside: found.into_iter().map(set_aside).collect(),
        }
    }

    /// Adds the last measurement to a status.
    pub(super) fn add_to_status(&self, notes: &mut Notes) {
        let Some(sizes) = self.last.lock().clone() else { return };
        notes.fact("disk", &sizes);
        let store = size(sizes.store_bytes);
        let log = size(sizes.log_bytes);
        let waits = " (the conversion that compresses older values waits for free disk space)";
        let waits = if sizes.conversion_waits { waits } else { "" };
        notes.line("Disk", format!("store {store} + log {log}{waits}"));
        for SetAsideFile { path, bytes, until } in sizes.set_aside {
            notes.line("Kept", format!("{path} ({}) until {until}", size(bytes)));
        }
    }

    pub(super) fn gauges(&self) -> Vec<Gauge> {
        let Some(sizes) = self.last.lock().clone() else { return Vec::new() };
        let set_aside: u64 = sizes.set_aside.iter().map(|it| it.bytes).sum();
        let gauges = [
            ("kat_disk_store_bytes", "Size of the store's files.", sizes.store_bytes),
            ("kat_disk_log_bytes", "Size of the raft log's files.", sizes.log_bytes),
            ("kat_disk_set_aside_bytes", "Size of the files that kat has set aside.", set_aside),
            (
                "kat_disk_conversion_waits",
                "Whether the compression of older values waits for disk space.",
                sizes.conversion_waits.into(),
            ),
        ];
        gauges.map(|(name, help, value)| (name, help, value.cast_signed())).into()
    }
}

/// Lists the paths that match a pattern. The last `*` in its file name stands for any text.
fn list_matching_paths(pattern: &Path) -> Vec<PathBuf> {
    let name = pattern.file_name().unwrap_or_default().to_string_lossy();
    let Some((start, end)) = name.rsplit_once('*') else { return Vec::new() };
    let entries = pattern.with_file_name("").read_dir().into_iter().flatten().flatten();
    let is_match = |name: &str| name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end));
    entries
        .filter(|entry| is_match(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .collect()
}

/// Returns the size of a file, or the total size of the files below a directory, in bytes.
fn path_size_bytes(path: &Path) -> u64 {
    path.metadata().map_or(0, |found| {
        if found.is_dir() { kept::directory_size_bytes(path) } else { found.len() }
    })
}
