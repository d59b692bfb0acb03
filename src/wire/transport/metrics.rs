//! [`TransportMetrics`]: the Prometheus metrics of this member's peer connections, under etcd's
//! names.

use std::time::Instant;

use prometheus::core::{Collector as _, MetricVec, MetricVecBuilder};
use prometheus::proto::{LabelPair, MetricFamily};
use prometheus::{HistogramVec, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use kat_core::replica::families::{counters, doubling, gauges, histograms};

/// The Prometheus metrics of the peer connections. Their labels are member IDs.
pub(crate) struct TransportMetrics {
    registry: Registry,
    /// Bytes of messages sent.
    pub(super) sent_bytes: IntCounterVec,
    /// Bytes of messages received.
    pub(super) received_bytes: IntCounterVec,
    /// Counts the raft messages that could not be sent to each peer, and the outgoing streams that
    /// ended.
    pub(super) sent_failures: IntCounterVec,
    /// Messages that could not be read.
    pub(super) received_failures: IntCounterVec,
    /// The smoothed round-trip time to each peer, in seconds.
    pub(super) round_trips: HistogramVec,
    /// 1 for each peer that is connected, and otherwise 0. The labels are this member's ID
    /// (`Local`) and the peer's ID (`Remote`).
    pub(super) active: IntGaugeVec,
    /// Counts how often an active peer has become inactive.
    pub(super) disconnected: IntCounterVec,
    /// The metrics of snapshots sent to peers.
    pub(super) sent_snapshots: SnapshotMetrics,
    /// The metrics of snapshots received from peers.
    pub(super) received_snapshots: SnapshotMetrics,
    pub(super) migration: MigrationGauges,
}

/// The gauges that show the state of a migration from etcd.
pub(super) struct MigrationGauges {
    pub(super) compatible: IntGauge,
    pub(super) stock_members: IntGauge,
    pub(super) equal_revision: IntGauge,
    pub(super) differing_members: IntGauge,
}

/// The metrics of snapshot transfers in one direction.
pub(super) struct SnapshotMetrics {
    succeeded: IntCounterVec,
    failed: IntCounterVec,
    running: IntGaugeVec,
    seconds: HistogramVec,
}

/// A guard that counts a running snapshot transfer. On drop, the transfer counts as failed unless
/// `mark_succeeded` was called.
pub(super) struct SnapshotTransferGuard<'a> {
    counts: &'a SnapshotMetrics,
    member: String,
    running: IntGauge,
    begin: Instant,
    has_succeeded: bool,
}

impl TransportMetrics {
    /// Creates all metrics in a new registry.
    pub(super) fn new() -> TransportMetrics {
        let registry = Registry::new();
        let on = &registry;
        let name = |name: &str| format!("etcd_network_{name}");
        let count = |of: &str, help, label| counters(on, &name(of), help, &[label]);
        let pair = ["Local", "Remote"];

        TransportMetrics {
            sent_bytes: count("peer_sent_bytes_total", "Bytes sent to members.", "To"),
            received_bytes: count(
                "peer_received_bytes_total",
                "Bytes received from members.",
                "From",
            ),
            sent_failures: count("peer_sent_failures_total", "Failures to send.", "To"),
            received_failures: count(
                "peer_received_failures_total",
                "Failures to receive.",
                "From",
            ),
            round_trips: histograms(
                on,
                &name("peer_round_trip_time_seconds"),
                "Round-trip time to a member.",
                doubling(0.0001, 16),
                &["To"],
            ),
            active: gauges(on, &name("active_peers"), "Members that are connected.", &pair),
            disconnected: counters(
                on,
                &name("disconnected_peers_total"),
                "Times that a member was disconnected.",
                &pair,
            ),
            sent_snapshots: SnapshotMetrics::new(on, "send", "To"),
            received_snapshots: SnapshotMetrics::new(on, "receive", "From"),
            migration: MigrationGauges::new(on),
            registry,
        }
    }

    /// Removes the time series of members that are not in the member list. Each replacement of a
    /// member brings a new ID, so the series would otherwise accumulate for the life of the
    /// process.
    pub(super) fn retain_listed_members(&self, is_listed: &dyn Fn(&str) -> bool) {
        let TransportMetrics {
            sent_bytes, received_bytes, sent_failures, received_failures, ..
        } = self;
        for family in [sent_bytes, received_bytes, sent_failures, received_failures] {
            retain_member_series(family, is_listed);
        }
        retain_member_series(&self.disconnected, is_listed);
        retain_member_series(&self.round_trips, is_listed);
        for snapshots in [&self.sent_snapshots, &self.received_snapshots] {
            retain_member_series(&snapshots.succeeded, is_listed);
            retain_member_series(&snapshots.failed, is_listed);
            retain_member_series(&snapshots.running, is_listed);
            retain_member_series(&snapshots.seconds, is_listed);
        }
    }

    /// Returns the bytes that were sent to all peers. A snapshot counts once it has arrived.
    pub(super) fn total_sent_bytes(&self) -> f64 {
        let families = self.sent_bytes.collect();
        families
            .iter()
            .flat_map(MetricFamily::get_metric)
            .map(|it| it.get_counter().get_value())
            .sum()
    }

    /// Whether a snapshot is being sent to any peer.
    pub(super) fn is_sending_snapshot(&self) -> bool {
        let families = self.sent_snapshots.running.collect();
        families
            .iter()
            .flat_map(MetricFamily::get_metric)
            .any(|it| it.get_gauge().get_value() > 0.0)
    }

    /// Returns the metric families that have at least one time series.
    pub(super) fn gather(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }
}

/// Removes the series whose last label names no listed member.
fn retain_member_series<T: MetricVecBuilder>(
    family: &MetricVec<T>,
    is_listed: &dyn Fn(&str) -> bool,
) {
    for metric in family.collect().iter().flat_map(MetricFamily::get_metric) {
        let values: Vec<_> = metric.get_label().iter().map(LabelPair::value).collect();
        if values.last().is_some_and(|member| !is_listed(member)) {
            family.remove_label_values(&values).ok();
        }
    }
}

impl MigrationGauges {
    fn new(on: &Registry) -> MigrationGauges {
        let gauge = |name: &str, help| {
            let family = gauges(on, name, help, &[]);
            family.with_label_values::<&str>(&[])
        };
        MigrationGauges {
            compatible: gauge(
                "kat_migration_compatible",
                "Whether a migration from etcd is unfinished.",
            ),
            stock_members: gauge(
                "kat_migration_stock_members",
                "Number of members that run stock etcd.",
            ),
            equal_revision: gauge(
                "kat_migration_equal_revision",
                "Last revision at which the members of a migration had equal keys.",
            ),
            differing_members: gauge(
                "kat_migration_differing_members",
                "Number of members whose member list, leases or users differ from this member's.",
            ),
        }
    }
}

impl SnapshotMetrics {
    fn new(on: &Registry, verb: &str, label: &str) -> SnapshotMetrics {
        let name = |rest: &str| format!("etcd_network_snapshot_{verb}_{rest}");
        let label = [label];
        SnapshotMetrics {
            succeeded: counters(on, &name("success"), "Snapshots that arrived.", &label),
            failed: counters(on, &name("failures"), "Snapshot transfers that failed.", &label),
            running: gauges(on, &name("inflights_total"), "Snapshots under way.", &label),
            seconds: histograms(
                on,
                &name("total_duration_seconds"),
                "Duration of a snapshot transfer.",
                doubling(0.1, 10),
                &label,
            ),
        }
    }

    /// Counts a snapshot transfer to or from `member` as running, until the returned guard is
    /// dropped.
    pub(super) fn begin_transfer(&self, member: &str) -> SnapshotTransferGuard<'_> {
        let member = member.to_owned();
        let running = self.running.with_label_values(&[&member]);
        running.inc();
        SnapshotTransferGuard {
            counts: self,
            member,
            running,
            begin: Instant::now(),
            has_succeeded: false,
        }
    }
}

impl SnapshotTransferGuard<'_> {
    /// Counts the transfer as successful.
    pub(super) fn mark_succeeded(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for SnapshotTransferGuard<'_> {
    fn drop(&mut self) {
        let counts = self.counts;
        let label = [&self.member];
        self.running.dec();
        if self.has_succeeded {
            counts.succeeded.with_label_values(&label).inc();
            let seconds = self.begin.elapsed().as_secs_f64();
            counts.seconds.with_label_values(&label).observe(seconds);
        } else {
            counts.failed.with_label_values(&label).inc();
        }
    }
}
