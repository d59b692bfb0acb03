//! Reads the metrics that are not counted by the API, when a client asks for them: the
//! counters of the replica, and the state of the member and the machine.

use prometheus::core::{Collector as _, Desc};
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};

use crate::api::memory::intake::memory_refusal_count;
use crate::api::options::Feature;
use crate::net::version::ETCD_VERSION;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::AlarmType;

/// Collects the current metrics of the replica, the store, the features, memory and the machine.
pub(crate) fn collect_gauges(replica: &Replica, features: &[Feature]) -> Vec<MetricFamily> {
    let mut families = replica_counter_metrics(replica);
    families.extend(raft_metrics(replica));
    families.extend(store_metrics(replica));
    families.extend(identity_metrics(replica));
    families.extend(feature_gate_metric(features));
    families.extend(memory_metrics(replica));
    families.extend(os_metrics());
    families
}

/// Collects the replica's counters. Two of them are exported as gauges, as in etcd.
fn replica_counter_metrics(replica: &Replica) -> Vec<MetricFamily> {
    let counters = replica.counters();
    let mut families = counters.gather();
    for counter in [&counters.put_bytes, &counters.log_bytes] {
        let Desc { fq_name, help, .. } = counter.desc()[0];
        families.retain(|family| family.name() != fq_name);
        families.push(gauge_family(fq_name, help, counter.get()));
    }
    families
}

/// The raft state of this member.
fn raft_metrics(replica: &Replica) -> Vec<MetricFamily> {
    let standing = replica.status();
    let is_learner = replica.reader().is_learner(replica.identity().member);
    let pending = u64::try_from(replica.pending()).unwrap_or(u64::MAX);
    vec![
        gauge_family(
            "etcd_server_has_leader",
            "Whether a raft leader is known.",
            standing.leader.is_some(),
        ),
        gauge_family(
            "etcd_server_is_leader",
            "Whether this member is the raft leader.",
            standing.is_leader,
        ),
        gauge_family("etcd_server_is_learner", "Whether this member is a learner.", is_learner),
        gauge_family(
            "etcd_server_proposals_committed_total",
            "Index of the last committed log entry.",
            standing.commit.0,
        ),
        gauge_family(
            "etcd_server_proposals_applied_total",
            "Index of the last applied log entry.",
            standing.applied.0,
        ),
        gauge_family(
            "etcd_server_proposals_pending",
            "Proposals that are not applied yet.",
            pending,
        ),
    ]
}

/// The state of the store.
fn store_metrics(replica: &Replica) -> Vec<MetricFamily> {
    let reader = replica.reader();
    let sizes = reader.sizes();
    let (watchers, streams) = replica.watchers();
    let (behind, waiting) = replica.watchers_lag();
    let alarms = alarm_metric(replica);
    let events_sent = replica.events_sent();

    let mut families = vec![
        counter_family(
            "etcd_debugging_mvcc_events_total",
            "Events that were sent to watchers.",
            events_sent,
        ),
        gauge_family(
            "etcd_server_quota_backend_bytes",
            "Quota of the store, in bytes.",
            sizes.quota,
        ),
        gauge_family(
            "etcd_mvcc_db_total_size_in_bytes",
            "Size of the store on disk, in bytes.",
            sizes.total,
        ),
        gauge_family(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of the store without free space, in bytes.",
            sizes.in_use,
        ),
        gauge_family("etcd_debugging_mvcc_keys_total", "Number of keys.", reader.keys_total()),
        gauge_family(
            "etcd_debugging_mvcc_current_revision",
            "Current revision of the store.",
            reader.revision(),
        ),
        gauge_family(
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction.",
            reader.compact_revision(),
        ),
        gauge_family("etcd_debugging_mvcc_watcher_total", "Number of watchers.", watchers),
        gauge_family(
            "etcd_debugging_mvcc_slow_watcher_total",
            "Watchers that are behind and read old events.",
            behind,
        ),
        gauge_family(
            "etcd_debugging_mvcc_pending_events_total",
            "Revisions that are not sent to their watchers yet.",
            waiting,
        ),
        gauge_family("etcd_debugging_mvcc_watch_stream_total", "Number of watch streams.", streams),
        gauge_family(
            "etcd_debugging_auth_revision",
            "Current revision of users and roles.",
            reader.auth_revision(),
        ),
    ];
    families.extend(alarms);
    families
}

/// Returns the metric of the active alarms; `None` if there are none.
fn alarm_metric(replica: &Replica) -> Option<MetricFamily> {
    let mut samples = Vec::new();
    for alarm in replica.reader().alarms() {
        let kind = match AlarmType::try_from(alarm.alarm) {
            Ok(kind) => kind.as_str_name().to_owned(),
            Err(_) => alarm.alarm.to_string(),
        };
        let labels = [("server_id", format!("{:x}", alarm.member_id)), ("alarm_type", kind)];
        samples.push(gauge_sample(&labels, 1_u64));
    }
    if samples.is_empty() {
        return None;
    }

    let name = "etcd_debugging_server_alarms";
    Some(metric_family(name, "Active alarms.", MetricType::GAUGE, samples))
}

/// The ids and versions of this member and its cluster.
fn identity_metrics(replica: &Replica) -> Vec<MetricFamily> {
    let id = format!("{:x}", replica.identity().member.0);
    // Such a gauge is always 1; its label carries the information.
    let named = |name, help, label, value: String| {
        metric_family(name, help, MetricType::GAUGE, vec![gauge_sample(&[(label, value)], 1_u64)])
    };

    let mut families = vec![
        named("etcd_server_id", "Id of this member.", "server_id", id.clone()),
        named(
            "etcd_server_go_version",
            "Go version; kat does not use Go.",
            "server_go_version",
            "none".to_owned(),
        ),
        named(
            "etcd_server_version",
            "Version of etcd whose API is served.",
            "server_version",
            ETCD_VERSION.to_owned(),
        ),
    ];

    let known = replica.reader().members().into_iter().map(|peer| {
        let peer = format!("{:x}", peer.id);
        gauge_sample(&[("Local", id.clone()), ("Remote", peer)], 1_u64)
    });
    let name = "etcd_network_known_peers";
    let help = "Members of the cluster, by id.";
    families.push(metric_family(name, help, MetricType::GAUGE, known.collect()));

    if let Some(version) = replica.reader().cluster_version() {
        // The label has only the major and the minor version.
        let short = version.rsplit_once('.').map_or(&version[..], |(short, _)| short);
        families.push(named(
            "etcd_cluster_version",
            "Version of the cluster.",
            "cluster_version",
            short.to_owned(),
        ));
    }
    families
}

/// Returns the metric of the feature gates' states; `None` if there are no feature gates.
fn feature_gate_metric(features: &[Feature]) -> Option<MetricFamily> {
    if features.is_empty() {
        return None;
    }

    let states = features.iter().map(|feature| {
        let labels = [("name", feature.name.to_owned()), ("stage", feature.stage.to_owned())];
        gauge_sample(&labels, feature.is_on)
    });
    let name = "etcd_server_feature_enabled";
    let help = "Whether a feature is enabled.";
    Some(metric_family(name, help, MetricType::GAUGE, states.collect()))
}

/// The limits and the traffic that the kernel reports.
fn os_metrics() -> Vec<MetricFamily> {
    let mut families = Vec::new();
    let limit = |resource| rustix::process::getrlimit(resource).current;
    if let Some(limit) = limit(rustix::process::Resource::Nofile) {
        families.push(gauge_family("os_fd_limit", "Limit of open files.", limit));
    }

    // `None` means that there is no limit.
    let memory = limit(rustix::process::Resource::As).unwrap_or(u64::MAX);
    let name = "process_virtual_memory_max_bytes";
    let help = "Limit of virtual memory, in bytes.";
    families.push(gauge_family(name, help, memory));

    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        let open = u64::try_from(open.count()).unwrap_or(u64::MAX);
        families.push(gauge_family("os_fd_used", "Number of open files.", open));
    }

    let traffic = std::fs::read_to_string("/proc/self/net/netstat").unwrap_or_default();
    for (name, help, octets) in [
        ("process_network_receive_bytes_total", "Bytes received by the machine.", "InOctets"),
        ("process_network_transmit_bytes_total", "Bytes sent by the machine.", "OutOctets"),
    ] {
        if let Some(bytes) = parse_netstat_counter(&traffic, octets) {
            families.push(counter_family(name, help, bytes));
        }
    }
    families
}

/// Collects the metrics of the memory limit, the key index's memory, and the requests refused for
/// lack of memory.
fn memory_metrics(replica: &Replica) -> [MetricFamily; 3] {
    let limit = kat_core::budget::limit().unwrap_or(0);
    let index = replica.reader().index_bytes();
    [
        gauge_family("kat_memory_limit_bytes", "Memory limit of the process, or 0.", limit),
        gauge_family("kat_memory_index_bytes", "Estimated memory of the key index.", index),
        counter_family(
            "kat_memory_refusals_total",
            "Requests refused for lack of memory.",
            memory_refusal_count(),
        ),
    ]
}

/// Returns the `IpExt` counter `name` from the text of `/proc/self/net/netstat`, which has a line
/// of names and a line of numbers.
fn parse_netstat_counter(table: &str, name: &str) -> Option<u64> {
    let mut lines = table.lines().filter(|line| line.starts_with("IpExt:"));
    let names = lines.next()?;
    let numbers = lines.next()?;
    let at = names.split_whitespace().position(|other| other == name)?;
    numbers.split_whitespace().nth(at)?.parse().ok()
}

/// A number that can be the value of a metric.
pub(super) trait MetricValue {
    fn float(self) -> f64;
}

impl MetricValue for bool {
    fn float(self) -> f64 {
        f64::from(u8::from(self))
    }
}

impl MetricValue for u64 {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus has no other numbers")]
    fn float(self) -> f64 {
        self as f64
    }
}

impl MetricValue for i64 {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus has no other numbers")]
    fn float(self) -> f64 {
        self as f64
    }
}

pub(super) fn gauge_family(name: &str, help: &str, value: impl MetricValue) -> MetricFamily {
    metric_family(name, help, MetricType::GAUGE, vec![gauge_sample(&[], value)])
}

fn counter_family(name: &str, help: &str, value: impl MetricValue) -> MetricFamily {
    let mut counter = prometheus::proto::Counter::default();
    counter.set_value(value.float());
    let mut metric = Metric::default();
    metric.set_counter(counter);
    metric_family(name, help, MetricType::COUNTER, vec![metric])
}

pub(super) fn gauge_sample(labels: &[(&str, String)], value: impl MetricValue) -> Metric {
    let mut pairs: Vec<_> = labels
        .iter()
        .map(|(name, value)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value(value.clone());
            pair
        })
        .collect();
    pairs.sort_by(|a, b| a.name().cmp(b.name()));

    let mut gauge = prometheus::proto::Gauge::default();
    gauge.set_value(value.float());
    let mut metric = Metric::from_label(pairs);
    metric.set_gauge(gauge);
    metric
}

pub(super) fn metric_family(
    name: &str,
    help: &str,
    kind: MetricType,
    metrics: Vec<Metric>,
) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;

    use super::*;

    #[test]
    fn a_gauge_is_written_with_name_type_and_value() {
        let labels = [("server_id", "8e9e05c52164694d".to_owned())];
        let families = [
            gauge_family("etcd_server_has_leader", "Known.", true),
            metric_family(
                "etcd_server_id",
                "This member.",
                MetricType::GAUGE,
                vec![gauge_sample(&labels, 1_u64)],
            ),
        ];
        let text = TextEncoder::new().encode_to_string(&families).unwrap();
        let wanted = "# HELP etcd_server_has_leader Known.\n\
            # TYPE etcd_server_has_leader gauge\n\
            etcd_server_has_leader 1\n\
            # HELP etcd_server_id This member.\n\
            # TYPE etcd_server_id gauge\n\
            etcd_server_id{server_id=\"8e9e05c52164694d\"} 1\n";
        assert_eq!(text, wanted);
    }

    #[test]
    fn traffic_is_found_by_name() {
        let table = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 7 8 9\n";
        assert_eq!(parse_netstat_counter(table, "InOctets"), Some(8));
        assert_eq!(parse_netstat_counter(table, "OutOctets"), Some(9));
        assert_eq!(
            (parse_netstat_counter(table, "B"), parse_netstat_counter("", "InOctets")),
            (None, None)
        );
    }
}
