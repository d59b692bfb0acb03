//! [`Metrics`]: the counters of the API, under the names that etcd's dashboards use, and
//! the text of all metrics.
//!
//! Everything else is read only when a client asks for the metrics (`gauges.rs`).

use std::collections::BTreeSet;

use parking_lot::{Mutex, RwLock};
use prometheus::proto::MetricFamily;
use prometheus::{
    Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, TextEncoder,
};

use crate::api::methods::StreamingKind;
use crate::api::metrics::calls::MethodMetricsTable;
use crate::api::metrics::{gauges, unmeasured};
use crate::api::options::Options;
use kat_core::replica::Replica;
use kat_core::replica::families::{counters, doubling, gauges as gauge_family, histograms};
pub use kat_upkeep::Gauge;

/// The maximum number of client library versions that are counted separately. Further ones count as
/// "other", so that clients cannot fill the memory with names.
const CLIENT_VERSIONS_MAX: usize = 64;

/// A client version string longer than this, in bytes, counts as "other".
const CLIENT_VERSION_BYTES_MAX: usize = 64;

/// The metrics of the API.
pub(crate) struct Metrics {
    registry: Registry,
    /// The metrics of each gRPC method.
    pub(crate) calls: MethodMetricsTable,
    clients: IntCounterVec,
    versions: Mutex<BTreeSet<String>>,
    /// Bytes of the gRPC messages that were received.
    pub(crate) received_bytes: IntCounter,
    /// Bytes of the gRPC messages that were sent.
    pub(crate) sent_bytes: IntCounter,
    /// How often `/health` reported success.
    pub(crate) health_successes: IntCounter,
    /// How often `/health` reported a failure.
    pub(crate) health_failures: IntCounter,
    /// Results of the checks of `/livez` and `/readyz`.
    pub(crate) checks: IntCounterVec,
    /// The last result of each check.
    pub(crate) check_states: IntGaugeVec,
    /// Durations of `Hash`.
    pub(crate) hashes: Histogram,
    /// Durations of `HashKV`.
    pub(crate) revision_hashes: Histogram,
    /// The duration of defragmentations, and whether one is running.
    pub(crate) defragments: DefragmentationMetrics,
    /// Durations of snapshots.
    pub(crate) snapshots: Histogram,
    /// Learners that were promoted.
    pub(crate) promotions: IntCounter,
    /// Learners that could not be promoted, by reason.
    pub(crate) failed_promotions: IntCounterVec,
    /// Requests for the metrics.
    pub(crate) scrapes: ScrapeMetrics,
    /// The functions that each scrape calls for further gauges.
    pub(crate) sources: RwLock<Vec<Box<GaugeSourceFn>>>,
}

type GaugeSourceFn = dyn Fn() -> Vec<Gauge> + Send + Sync;

/// Counts requests for the metrics, under the names of Prometheus' Go library.
pub(crate) struct ScrapeMetrics {
    /// Requests that are being served.
    pub(crate) running: IntGauge,
    /// Requests that were served.
    pub(crate) answered: IntCounter,
}

impl ScrapeMetrics {
    fn new(on: &Registry) -> ScrapeMetrics {
        let name = "promhttp_metric_handler_requests_total";
        let help = "Requests for the metrics, by HTTP status.";
        let by_code = counters(on, name, help, &["code"]);
        // Errors cannot happen here, but dashboards ask for these series.
        for code in ["500", "503"] {
            by_code.with_label_values(&[code]);
        }

        let name = "promhttp_metric_handler_requests_in_flight";
        let help = "Requests for the metrics that are being served.";
        let running = gauge_family(on, name, help, &[]).with_label_values::<&str>(&[]);
        ScrapeMetrics { running, answered: by_code.with_label_values(&["200"]) }
    }
}

impl Metrics {
    /// Registers all metrics.
    pub(crate) fn new(options: &Options) -> Metrics {
        let registry = Registry::new();
        let calls = MethodMetricsTable::new(&registry, options.is_extensive);
        let on = &registry;
        let process = prometheus::process_collector::ProcessCollector::for_self();
        registry.register(Box::new(process)).expect("no other has these names");

        let count = |name, help| counters(on, name, help, &[]).with_label_values::<&str>(&[]);
        // A histogram has `steps` buckets, whose bounds double from `first` seconds.
        let times = |name, help, first, steps| {
            histograms(on, name, help, doubling(first, steps), &[]).with_label_values::<&str>(&[])
        };

        Metrics {
            calls,
            clients: counters(
                on,
                "etcd_server_client_requests_total",
                "Calls by the version of the client library.",
                &["type", "client_api_version"],
            ),
            versions: Mutex::default(),
            received_bytes: count(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes of gRPC messages received from clients.",
            ),
            sent_bytes: count(
                "etcd_network_client_grpc_sent_bytes_total",
                "Bytes of gRPC messages sent to clients.",
            ),
            health_successes: count("etcd_server_health_success", "Successful checks of /health."),
            health_failures: count("etcd_server_health_failures", "Failed checks of /health."),
            checks: counters(
                on,
                "etcd_server_healthchecks_total",
                "Results of the checks of /livez and /readyz.",
                &["type", "name", "status"],
            ),
            check_states: gauge_family(
                on,
                "etcd_server_healthcheck",
                "Last result of a check of /livez or /readyz; 1 is success.",
                &["type", "name"],
            ),
            hashes: times("etcd_mvcc_hash_duration_seconds", "Duration of a hash.", 0.01, 15),
            revision_hashes: times(
                "etcd_mvcc_hash_rev_duration_seconds",
                "Duration of a hash at a revision.",
                0.01,
                15,
            ),
            defragments: DefragmentationMetrics::new(on),
            snapshots: times(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Duration of a snapshot.",
                0.01,
                17,
            ),
            promotions: count("etcd_server_learner_promote_successes", "Promoted learners."),
            failed_promotions: counters(
                on,
                "etcd_server_learner_promote_failures",
                "Learners that could not be promoted, by reason.",
                &["Reason"],
            ),
            scrapes: ScrapeMetrics::new(on),
            sources: RwLock::default(),
            registry,
        }
    }

    /// Returns the request counter for a streaming kind and a client library version. Too many or
    /// too long versions count as `other`.
    pub(crate) fn client_version_counter(&self, kind: StreamingKind, version: &str) -> IntCounter {
        let kind = if kind == StreamingKind::Unary { "unary" } else { "stream" };
        let mut versions = self.versions.lock();
        let is_counted = versions.contains(version)
            || (version.len() <= CLIENT_VERSION_BYTES_MAX && versions.len() < CLIENT_VERSIONS_MAX);
        if !is_counted {
            return self.clients.with_label_values(&[kind, "other"]);
        }

        if !versions.contains(version) {
            versions.insert(version.to_owned());
        }
        self.clients.with_label_values(&[kind, version])
    }

    /// Renders all metrics in Prometheus' text format 0.0.4, including the caller's `families`.
    pub(crate) fn render_text(
        &self,
        replica: &Replica,
        options: &Options,
        mut families: Vec<MetricFamily>,
    ) -> String {
        families.extend(self.registry.gather());
        for (name, help, value) in self.sources.read().iter().flat_map(|read| read()) {
            families.push(gauges::gauge_family(name, help, value));
        }
        families.extend(gauges::collect_gauges(replica, &options.features));
        families.extend(unmeasured::zero_metrics());

        families.sort_by(|a, b| a.name().cmp(b.name()));
        TextEncoder::new().encode_to_string(&families).expect("every family has a metric")
    }
}

/// The metrics of defragmentations: their duration, and whether one is running.
pub(crate) struct DefragmentationMetrics {
    seconds: Histogram,
    running: IntGauge,
}

/// Counts a running defragmentation, until it is dropped.
pub(crate) struct DefragmentationGuard<'a> {
    counts: &'a DefragmentationMetrics,
    /// Observes the duration when it is dropped.
    _timer: prometheus::HistogramTimer,
}

impl DefragmentationMetrics {
    fn new(on: &Registry) -> DefragmentationMetrics {
        let buckets = doubling(0.1, 13);
        let name = "etcd_disk_defrag_inflight";
        let help = "Whether a defragmentation is running.";
        let running = gauge_family(on, name, help, &[]).with_label_values::<&str>(&[]);

        let name = "etcd_disk_backend_defrag_duration_seconds";
        let help = "Duration of a defragmentation.";
        let seconds = histograms(on, name, help, buckets, &[]).with_label_values::<&str>(&[]);
        DefragmentationMetrics { seconds, running }
    }

    /// Counts a defragmentation as running, and times it, until the returned guard is dropped.
    pub(crate) fn start_tracking(&self) -> DefragmentationGuard<'_> {
        self.running.inc();
        DefragmentationGuard { counts: self, _timer: self.seconds.start_timer() }
    }
}

impl Drop for DefragmentationGuard<'_> {
    fn drop(&mut self) {
        self.counts.running.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_number_of_client_versions_is_counted() {
        let metrics = Metrics::new(&Options::default());
        metrics.client_version_counter(StreamingKind::Unary, "3.7.5").inc();
        metrics.client_version_counter(StreamingKind::BidiStream, "3.7.5").inc();
        for version in 0..2 * CLIENT_VERSIONS_MAX {
            metrics.client_version_counter(StreamingKind::Unary, &version.to_string()).inc();
        }
        metrics
            .client_version_counter(StreamingKind::Unary, &"9".repeat(CLIENT_VERSION_BYTES_MAX + 1))
            .inc();
        metrics.client_version_counter(StreamingKind::Unary, "3.7.5").inc();
        let count = |kind, version| metrics.clients.with_label_values(&[kind, version]).get();
        assert_eq!(count("unary", "3.7.5"), 2);
        assert_eq!(count("stream", "3.7.5"), 1);
        assert_eq!(count("unary", "other"), CLIENT_VERSIONS_MAX as u64 + 2);
    }

    #[test]
    fn a_defragmentation_is_counted_when_it_ends() {
        let metrics = Metrics::new(&Options::default());
        let running = metrics.defragments.start_tracking();
        assert_eq!(metrics.defragments.running.get(), 1);
        drop(running);
        assert_eq!(metrics.defragments.running.get(), 0);
        assert_eq!(metrics.defragments.seconds.get_sample_count(), 1);
    }
}
