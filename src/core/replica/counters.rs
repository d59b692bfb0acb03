//! [`Counters`]: the counters of a member. The API publishes them under the names of etcd's
//! metrics (`api/metrics/gauges.rs`).

use std::time::Duration;

use prometheus::core::Metric as _;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntGauge, exponential_buckets,
};

/// Counters and histograms of a member.
#[derive(Clone, Debug)]
pub struct Counters {
    /// Proposals that ended without being applied.
    pub proposals_failed: IntCounter,
    /// Changes of the raft leader that this member saw.
    pub leader_changes: IntCounter,
    /// Heartbeats that this member sent too late as raft leader.
    pub late_heartbeats: IntCounter,
    /// Snapshots of another member that are being imported.
    pub imports: IntGauge,
    /// Seconds that a sync of the log takes.
    pub log_syncs: Histogram,
    /// Bytes written to the log.
    pub log_bytes: IntCounter,
    /// Seconds that applying an entry takes.
    pub applies: Histogram,
    /// Puts.
    pub puts: IntCounter,
    /// Deletions.
    pub deletes: IntCounter,
    /// Txns.
    pub txns: IntCounter,
    /// Ranges, counted by the api.
    pub ranges: IntCounter,
    /// Leases granted.
    pub leases_granted: IntCounter,
    /// Leases revoked.
    pub leases_revoked: IntCounter,
    /// Leases renewed.
    pub leases_renewed: IntCounter,
    /// Leases expired.
    pub leases_expired: IntCounter,
    /// Bytes of keys and values that were put.
    pub put_bytes: IntCounter,
    /// Seconds that leases were granted for.
    pub lease_ttls: Histogram,
    /// Seconds until a command was applied, by operation and success.
    pub operations: HistogramVec,
    /// Operations whose application took longer than the operator set as a limit.
    pub slow_applies: IntCounter,
    /// Requests for a read index that timed out and were repeated.
    pub slow_reads: IntCounter,
    /// Linearizable reads that failed.
    pub reads_failed: IntCounter,
    /// Milliseconds that one step of a compaction takes.
    pub purge_slices: Histogram,
    /// Milliseconds that a compaction takes until its rows are removed.
    pub purges: Histogram,
    /// Rows that compactions removed.
    pub purged_rows: IntCounter,
    /// End of the last compaction, in seconds since 1970.
    pub last_purge: IntGauge,
}

impl Counters {
    /// How many syncs of the log took at most so many seconds, by seconds. Each number includes
    /// those before it, and the last one is that of all syncs.
    pub fn log_sync_times(&self) -> Vec<(f64, u64)> {
        let metric = self.log_syncs.metric();
        let histogram = metric.get_histogram();
        let times = histogram.get_bucket().iter();
        let times = times.map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
        times.chain([(f64::INFINITY, histogram.get_sample_count())]).collect()
    }

    /// Counters at zero. The buckets of the histograms are etcd's.
    pub(super) fn new() -> Counters {
        Counters {
            proposals_failed: counter("proposals_failed"),
            leader_changes: counter("leader_changes"),
            late_heartbeats: counter("late_heartbeats"),
            imports: gauge("imports"),
            log_syncs: histogram("log_syncs", 0.001, 14),
            log_bytes: counter("log_bytes"),
            applies: histogram("applies", 0.001, 14),
            puts: counter("puts"),
            deletes: counter("deletes"),
            txns: counter("txns"),
            ranges: counter("ranges"),
            leases_granted: counter("leases_granted"),
            leases_revoked: counter("leases_revoked"),
            leases_renewed: counter("leases_renewed"),
            leases_expired: counter("leases_expired"),
            put_bytes: counter("put_bytes"),
            lease_ttls: histogram("lease_ttls", 1.0, 24),
            operations: operations(),
            slow_applies: counter("slow_applies"),
            slow_reads: counter("slow_reads"),
            reads_failed: counter("reads_failed"),
            purge_slices: histogram("purge_slices", 1.0, 13),
            purges: histogram("purges", 100.0, 14),
            purged_rows: counter("purged_rows"),
            last_purge: gauge("last_purge"),
        }
    }
}

/// Durations of operations. The histogram of each is looked up once.
pub(super) struct Operations {
    family: HistogramVec,
    known: Vec<(&'static str, [Histogram; 2])>,
}

impl Operations {
    /// No histogram is looked up yet.
    pub(super) fn new(counters: &Counters) -> Operations {
        Operations { family: counters.operations.clone(), known: Vec::new() }
    }

    /// Adds the duration of an operation.
    pub(super) fn observe(&mut self, name: &'static str, is_success: bool, took: Duration) {
        let at = self.known.iter().position(|(known, _)| *known == name).unwrap_or_else(|| {
            let by = |success| self.family.with_label_values(&["v3", name, success]);
            self.known.push((name, ["false", "true"].map(by)));
            self.known.len() - 1
        });
        self.known[at].1[usize::from(is_success)].observe(took.as_secs_f64());
    }
}

fn counter(name: &str) -> IntCounter {
    IntCounter::new(name, name).expect("the name is one of ours")
}

fn gauge(name: &str) -> IntGauge {
    IntGauge::new(name, name).expect("the name is one of ours")
}

fn operations() -> HistogramVec {
    let buckets = exponential_buckets(0.0001, 2.0, 20).expect("the bounds rise");
    let options = HistogramOpts::new("operations", "operations").buckets(buckets);
    let labels = ["version", "op", "success"];
    HistogramVec::new(options, &labels).expect("the names are ours")
}

/// Buckets from `first` seconds on, each twice as wide as the one before.
fn histogram(name: &str, first: f64, count: usize) -> Histogram {
    let buckets = exponential_buckets(first, 2.0, count).expect("the bounds rise");
    Histogram::with_opts(HistogramOpts::new(name, name).buckets(buckets))
        .expect("the name is one of ours")
}
