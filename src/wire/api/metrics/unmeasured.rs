//! Metrics of parts that an etcd has and this server has not: Go's runtime, bbolt, the write-ahead
//! log, the v2 store and the gRPC proxy.
//!
//! Dashboards and alerts name them, and etcd's end-to-end tests expect them. They are always
//! zero, and their help says so.

use prometheus::proto::{Counter, Gauge, Histogram, Metric, MetricFamily, MetricType, Summary};

const ZERO_METRIC_HELP: &str = "Always 0: kat does not measure this.";

/// The names of the etcd metrics that are always zero, by metric type.
const ZERO_METRIC_NAMES: &[(MetricType, &[&str])] = &[
    (
        MetricType::GAUGE,
        &[
            "etcd_debugging_store_watchers",
            "etcd_grpc_proxy_cache_hits_total",
            "etcd_grpc_proxy_cache_keys_total",
            "etcd_grpc_proxy_cache_misses_total",
            "etcd_grpc_proxy_watchers_coalescing_total",
            "etcd_mvcc_db_open_read_transactions",
            "go_gc_gogc_percent",
            "go_gc_gomemlimit_bytes",
            "go_goroutines",
            "go_info",
            "go_memstats_alloc_bytes",
            "go_memstats_buck_hash_sys_bytes",
            "go_memstats_gc_sys_bytes",
            "go_memstats_heap_alloc_bytes",
            "go_memstats_heap_idle_bytes",
            "go_memstats_heap_inuse_bytes",
            "go_memstats_heap_objects",
            "go_memstats_heap_released_bytes",
            "go_memstats_heap_sys_bytes",
            "go_memstats_last_gc_time_seconds",
            "go_memstats_mcache_inuse_bytes",
            "go_memstats_mcache_sys_bytes",
            "go_memstats_mspan_inuse_bytes",
            "go_memstats_mspan_sys_bytes",
            "go_memstats_next_gc_bytes",
            "go_memstats_other_sys_bytes",
            "go_memstats_stack_inuse_bytes",
            "go_memstats_stack_sys_bytes",
            "go_memstats_sys_bytes",
            "go_sched_gomaxprocs_threads",
            "go_threads",
        ],
    ),
    (
        MetricType::COUNTER,
        &[
            "etcd_debugging_store_expires_total",
            "etcd_debugging_store_watch_requests_total",
            "etcd_grpc_proxy_events_coalescing_total",
            "go_memstats_alloc_bytes_total",
            "go_memstats_frees_total",
            "go_memstats_mallocs_total",
        ],
    ),
    (
        MetricType::HISTOGRAM,
        &[
            "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
            "etcd_debugging_disk_backend_commit_spill_duration_seconds",
            "etcd_debugging_disk_backend_commit_write_duration_seconds",
            "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
            "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
            "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
            "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
            "etcd_debugging_snap_save_marshalling_duration_seconds",
            "etcd_debugging_snap_save_total_duration_seconds",
            "etcd_disk_wal_write_duration_seconds",
            "etcd_snap_db_fsync_duration_seconds",
            "etcd_snap_db_save_total_duration_seconds",
            "etcd_snap_fsync_duration_seconds",
        ],
    ),
    (MetricType::SUMMARY, &["go_gc_duration_seconds"]),
];

/// Returns all metrics that are exported as a constant zero.
pub(super) fn zero_metrics() -> impl Iterator<Item = MetricFamily> {
    let of_type = |(kind, names): &'static (MetricType, &'static [&'static str])| {
        names.iter().map(move |name| zero_metric_family(name, *kind))
    };
    ZERO_METRIC_NAMES.iter().flat_map(of_type)
}

fn zero_metric_family(name: &str, kind: MetricType) -> MetricFamily {
    let mut metric = Metric::default();
    match kind {
        MetricType::COUNTER => metric.set_counter(Counter::default()),
        MetricType::HISTOGRAM => metric.set_histogram(Histogram::default()),
        MetricType::SUMMARY => metric.set_summary(Summary::default()),
        MetricType::GAUGE | MetricType::UNTYPED => metric.set_gauge(Gauge::default()),
    }
    super::gauges::metric_family(name, ZERO_METRIC_HELP, kind, vec![metric])
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;

    use super::*;

    #[test]
    fn every_type_is_written_with_a_zero() {
        let text =
            TextEncoder::new().encode_to_string(&zero_metrics().collect::<Vec<_>>()).unwrap();
        for line in [
            "go_threads 0",
            "go_memstats_frees_total 0",
            "etcd_snap_fsync_duration_seconds_count 0",
            "go_gc_duration_seconds_count 0",
        ] {
            assert!(text.lines().any(|other| other == line), "{line}");
        }
    }
}
