//! The metrics of the largest prefixes and of their quotas, read when a client asks for them.

use prometheus::proto::{MetricFamily, MetricType};

use super::gauges::{gauge_sample, metric_family};
use kat_core::store::{QuotaState, RangeSize, Reader, key_text};

/// How many of the largest prefixes are exported as metrics.
const EXPORTED_PREFIXES_MAX: usize = 20;
const PREFIX_CLOSED_METRIC: &str = "kat_prefix_closed";
const PREFIX_CLOSED_METRIC_HELP: &str = "Whether a prefix takes no new keys.";

/// Collects the metrics of key prefix sizes and quotas. Unless `may_name` is set, the prefixes'
/// names are hidden, and the only metric is whether any prefix refuses new keys.
pub(crate) fn collect_prefix_metrics(reader: &Reader, may_name: bool) -> Vec<MetricFamily> {
    let quotas = reader.prefix_quotas();
    let mut families = Vec::new();
    if may_name {
        families.extend(prefix_size_metrics(reader));
        families.extend(prefix_quota_metrics(&quotas));
        families.retain(|family| !family.get_metric().is_empty());
    }

    // Without a series for each prefix, one with an empty name keeps the metric present.
    if !may_name || quotas.is_empty() {
        let is_any_closed = quotas.iter().any(QuotaState::is_closed);
        let any = gauge_sample(&[("prefix", String::new())], is_any_closed);
        families.push(metric_family(
            PREFIX_CLOSED_METRIC,
            PREFIX_CLOSED_METRIC_HELP,
            MetricType::GAUGE,
            vec![any],
        ));
    }
    families
}

/// Returns the key count, live size and history size of the largest prefixes.
fn prefix_size_metrics(reader: &Reader) -> [MetricFamily; 3] {
    // The empty prefix lists the top level of the keyspace.
    let mut rows = reader.list_prefixes(&[]).rows;
    rows.retain(|row| !row.is_key);
    rows.truncate(EXPORTED_PREFIXES_MAX);

    let of = |name, help, value: fn(RangeSize) -> u64| {
        let series = rows
            .iter()
            .map(|row| gauge_sample(&[("prefix", key_text(&row.prefix))], value(row.sums)));
        metric_family(name, help, MetricType::GAUGE, series.collect())
    };

    [
        of("kat_prefix_keys", "Number of keys in one of the 20 largest prefixes.", |sums| {
            sums.keys
        }),
        of(
            "kat_prefix_live_bytes",
            "Size of the current keys in one of the 20 largest prefixes.",
            |sums| sums.live,
        ),
        of(
            "kat_prefix_history_bytes",
            "Size of the history in one of the 20 largest prefixes.",
            |sums| sums.history,
        ),
    ]
}

/// Returns the limit and the usage of each prefix quota, and whether it refuses new keys.
fn prefix_quota_metrics(quotas: &[QuotaState]) -> [MetricFamily; 3] {
    let of = |name, help, value: fn(&QuotaState) -> u64| {
        let series = quotas.iter().map(|state| {
            let by = if state.is_auto { "auto" } else { "quota" };
            gauge_sample(
                &[("by", by.to_owned()), ("prefix", key_text(&state.prefix))],
                value(state),
            )
        });
        metric_family(name, help, MetricType::GAUGE, series.collect())
    };

    [
        of("kat_prefix_quota_bytes", "Quota of a prefix.", |it| it.quota),
        of(
            "kat_prefix_quota_used_bytes",
            "Size of the current keys in a prefix that has a quota.",
            |it| it.live,
        ),
        of(PREFIX_CLOSED_METRIC, PREFIX_CLOSED_METRIC_HELP, |it| it.is_closed().into()),
    ]
}
