//! Registers families of metrics, such as all counters with the same name.

use prometheus::core::Metric as _;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry,
};

/// Creates a Prometheus counter vector with the given `labels`, and adds it to the registry `on`.
pub fn counters(on: &Registry, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    let family = IntCounterVec::new(Opts::new(name, help), labels).expect("the name is good");
    on.register(Box::new(family.clone())).expect("no other has this name");
    family
}

/// Creates a Prometheus histogram vector with the given `labels`, and adds it to the registry `on`.
pub fn histograms(
    on: &Registry,
    name: &str,
    help: &str,
    buckets: Vec<f64>,
    labels: &[&str],
) -> HistogramVec {
    let options = HistogramOpts::new(name, help).buckets(buckets);
    let family = HistogramVec::new(options, labels).expect("the name is good");
    on.register(Box::new(family.clone())).expect("no other has this name");
    family
}

/// Creates a Prometheus gauge vector with the given `labels`, and adds it to the registry `on`.
pub fn gauges(on: &Registry, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    let family = IntGaugeVec::new(Opts::new(name, help), labels).expect("the name is good");
    on.register(Box::new(family.clone())).expect("no other has this name");
    family
}

/// Returns `count` histogram bucket bounds, starting at `first` and doubling each time.
pub fn doubling(first: f64, count: usize) -> Vec<f64> {
    prometheus::exponential_buckets(first, 2.0, count).expect("the bounds rise")
}

/// Returns the upper bound of each bucket with its cumulative count. The last bound is infinite.
pub fn bucket_counts(histogram: &Histogram) -> Vec<(f64, u64)> {
    let metric = histogram.metric();
    let histogram = metric.get_histogram();
    let counts = histogram.get_bucket().iter().map(|it| (it.upper_bound(), it.cumulative_count()));
    counts.chain([(f64::INFINITY, histogram.get_sample_count())]).collect()
}
