//! [`DiskUsageMonitor`]: the real size of a member's files, and the files that kat has set aside.
//!
//! `dbSize` counts rows before their compression, and no other file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;

use super::survey::Notes;
use crate::data_dir::{DataDir, Kept, KeptFile, MemberFile, size_on_disk};
use kat_core::store::Reader;
use kat_core::tasks::{next_check, spawn_blocking};
use kat_proto::units::size;
use kat_wire::api::Gauge;

/// How often the files are measured for the metrics, which must not wait for a disk.
const DISK_MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// Measures the disk usage of a member's files, and keeps the last measurement.
pub(in crate::member) struct DiskUsageMonitor {
    data_dir: DataDir,
    /// The directories of kept files outside the data directory.
    elsewhere: Mutex<Vec<(Kept, PathBuf)>>,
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
    pub(super) fn new(data_dir: &DataDir) -> DiskUsageMonitor {
        DiskUsageMonitor {
            data_dir: absolute(data_dir).map_or_else(|_| data_dir.clone(), DataDir::new),
            elsewhere: Mutex::default(),
            last: Mutex::default(),
            measuring: Arc::default(),
        }
    }

    pub(super) fn add_directory(&self, kind: Kept, directory: &Path) {
        self.elsewhere
            .lock()
            .push((kind, absolute(directory).unwrap_or_else(|_| directory.into())));
    }

    /// Measures the files periodically. Never returns.
    pub(super) async fn measure_periodically(self: &Arc<DiskUsageMonitor>, reader: &Reader) {
        loop {
            self.measure(reader).await;
            next_check(DISK_MEASURE_INTERVAL).await;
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
        let elsewhere = self.elsewhere.lock().clone();
        let elsewhere = elsewhere.iter().flat_map(|(kind, directory)| kind.list_in(directory));
        // Through a link, a file may be listed twice.
        let real = |kept: KeptFile| (kept.path.canonicalize().unwrap_or(kept.path), kept.kind);
        let found: BTreeMap<_, _> =
            self.data_dir.kept_files().into_iter().chain(elsewhere).map(real).collect();

        let set_aside = |(path, kind): (PathBuf, Kept)| SetAsideFile {
            bytes: size_on_disk(&path),
            path: path.display().to_string(),
            until: kind.until(),
        };
        let member_dir = self.data_dir.member();
        DiskMeasurement {
            store_bytes: member_dir.stores().iter().map(|store| size_on_disk(store)).sum(),
            log_bytes: size_on_disk(&member_dir.file(MemberFile::Log)),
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
