//! [`Counters`]: the counters of a member, with the names and the buckets of etcd's metrics.

use std::time::Duration;

use prometheus::core::Collector as _;
use prometheus::proto::MetricFamily;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntGauge};

use super::families::{bucket_counts, doubling};

/// Declares [`Counters`] from a table. The doc comment of a row is the help of its metric.
macro_rules! counters {
    ($(#[doc = $help:literal] $field:ident: $kind:ty = $new:ident($($argument:expr),*);)*) => {
        /// Counters and histograms of a member.
        #[derive(Clone, Debug)]
        pub struct Counters {
            $(#[doc = $help] pub $field: $kind,)*
        }

        impl Counters {
            /// Creates all counters and histograms at zero.
            pub(super) fn new() -> Counters {
                Counters { $($field: $new($($argument,)* $help.trim()),)* }
            }

            /// Returns the metric families that have at least one series.
            pub fn gather(&self) -> Vec<MetricFamily> {
                let families = [$(self.$field.collect()),*].into_iter().flatten();
                families.filter(|family| !family.get_metric().is_empty()).collect()
            }
        }
    };
}

counters! {
    /// Proposals that were not applied.
    proposals_failed: IntCounter = counter("etcd_server_proposals_failed_total");
    /// Raft leader changes seen by this member.
    leader_changes: IntCounter = counter("etcd_server_leader_changes_seen_total");
    /// Heartbeats that were sent too late: the member is overloaded.
    late_heartbeats: IntCounter = counter("etcd_server_heartbeat_send_failures_total");
    /// Snapshots of another member that are being imported.
    imports: IntGauge = gauge("etcd_server_snapshot_apply_in_progress_total");
    /// Duration of a sync of the raft log.
    log_syncs: Histogram = histogram("etcd_disk_wal_fsync_duration_seconds", 0.001, 14);
    /// Bytes written to the raft log.
    log_bytes: IntCounter = counter("etcd_disk_wal_write_bytes_total");
    /// Duration of applying a log entry to the store.
    applies: Histogram = histogram("etcd_disk_backend_commit_duration_seconds", 0.001, 14);
    /// Number of puts.
    puts: IntCounter = counter("etcd_mvcc_put_total");
    /// Number of deletions.
    deletes: IntCounter = counter("etcd_mvcc_delete_total");
    /// Number of txns.
    txns: IntCounter = counter("etcd_mvcc_txn_total");
    /// Number of ranges.
    // Counted by the API.
    ranges: IntCounter = counter("etcd_mvcc_range_total");
    /// Number of leases that were granted.
    leases_granted: IntCounter = counter("etcd_debugging_lease_granted_total");
    /// Number of leases that were revoked.
    leases_revoked: IntCounter = counter("etcd_debugging_lease_revoked_total");
    /// Number of lease renewals.
    leases_renewed: IntCounter = counter("etcd_debugging_lease_renewed_total");
    /// Number of leases that expired.
    leases_expired: IntCounter = counter("etcd_debugging_server_lease_expired_total");
    /// Size of all keys and values that were put, in bytes.
    put_bytes: IntCounter = counter("etcd_debugging_mvcc_total_put_size_in_bytes");
    /// Time to live of granted leases.
    lease_ttls: Histogram = histogram("etcd_debugging_lease_ttl_total", 1.0, 24);
    /// Duration of applying the log entry of an operation.
    operations: HistogramVec = operations("etcd_server_apply_duration_seconds");
    /// Operations that were slow to apply.
    // The operator sets the limit.
    slow_applies: IntCounter = counter("etcd_server_slow_apply_total");
    /// Read index requests that timed out.
    slow_reads: IntCounter = counter("etcd_server_slow_read_indexes_total");
    /// Linearizable reads that failed.
    reads_failed: IntCounter = counter("etcd_server_read_indexes_failed_total");
    /// Duration of one step of a compaction.
    purge_slices: Histogram =
        histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", 1.0, 13);
    /// Duration of a compaction.
    purges: Histogram =
        histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", 100.0, 14);
    /// Rows that compactions removed.
    purged_rows: IntCounter = counter("etcd_debugging_mvcc_db_compaction_keys_total");
    /// End of the last compaction, in seconds since 1970.
    last_purge: IntGauge = gauge("etcd_debugging_mvcc_db_compaction_last");
}

impl Counters {
    /// Returns the histogram of the log's sync durations: each bucket's upper bound in seconds,
    /// with its cumulative count. The last count is the total number of syncs.
    pub fn log_sync_times(&self) -> Vec<(f64, u64)> {
        bucket_counts(&self.log_syncs)
    }
}

/// Records the apply durations of operations, and caches the histogram of each operation's name.
pub(super) struct ApplyDurations {
    family: HistogramVec,
    known: Vec<(&'static str, [Histogram; 2])>,
}

impl ApplyDurations {
    /// Creates a recorder with an empty cache of histograms.
    pub(super) fn new(counters: &Counters) -> ApplyDurations {
        ApplyDurations { family: counters.operations.clone(), known: Vec::new() }
    }

    /// Records how long the operation `name` took to apply.
    pub(super) fn observe(&mut self, name: &'static str, is_success: bool, took: Duration) {
        let known_at = self.known.iter().position(|(known, _)| *known == name);
        let at = known_at.unwrap_or_else(|| {
            let histogram_for = |success| self.family.with_label_values(&["v3", name, success]);
            self.known.push((name, ["false", "true"].map(histogram_for)));
            self.known.len() - 1
        });
        let (_, by_success) = &self.known[at];
        by_success[usize::from(is_success)].observe(took.as_secs_f64());
    }
}

fn counter(name: &str, help: &str) -> IntCounter {
    IntCounter::new(name, help).expect("the name is one of ours")
}

fn gauge(name: &str, help: &str) -> IntGauge {
    IntGauge::new(name, help).expect("the name is one of ours")
}

fn operations(name: &str, help: &str) -> HistogramVec {
    let options = HistogramOpts::new(name, help).buckets(doubling(0.0001, 20));
    let labels = ["version", "op", "success"];
    HistogramVec::new(options, &labels).expect("the names are ours")
}

fn histogram(name: &str, first: f64, count: usize, help: &str) -> Histogram {
    Histogram::with_opts(HistogramOpts::new(name, help).buckets(doubling(first, count)))
        .expect("the name is one of ours")
}
