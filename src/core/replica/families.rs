//! Registers families of metrics, such as all counters with the same name.

use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry};

/// Registers a family of counters.
pub fn counters(on: &Registry, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    let family = IntCounterVec::new(Opts::new(name, help), labels).expect("the name is good");
    on.register(Box::new(family.clone())).expect("no other has this name");
    family
}

/// Registers a family of histograms.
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

/// Registers a family of gauges.
pub fn gauges(on: &Registry, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    let family = IntGaugeVec::new(Opts::new(name, help), labels).expect("the name is good");
    on.register(Box::new(family.clone())).expect("no other has this name");
    family
}
