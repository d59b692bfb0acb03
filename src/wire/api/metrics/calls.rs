//! [`MethodMetricsTable`]: all gRPC methods by their path, with their metrics.
//!
//! The counters of a method are looked up once, at the start, under the names that etcd's
//! dashboards use. During a call they only have to be increased.

use std::sync::Arc;
use std::time::Duration;

use prometheus::{DEFAULT_BUCKETS, Histogram, HistogramVec, IntCounter, IntCounterVec, Registry};

use crate::api::methods::{self, DirectMethod, METHODS, Method, StreamingKind};
use kat_core::replica::families::{bucket_counts, counters, doubling, histograms};

/// The names of gRPC's codes in metrics, by number.
const GRPC_CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// A gRPC method with its metrics.
#[derive(Debug)]
pub(crate) struct MethodMetrics {
    /// The method's path, streaming kind and message types.
    pub(crate) method: &'static Method,
    /// Calls that have begun.
    pub(crate) started: IntCounter,
    /// Messages received.
    pub(crate) received: IntCounter,
    /// Messages sent.
    pub(crate) sent: IntCounter,
    handled: Vec<IntCounter>,
    /// The latency histograms: for each metric, one for failures and one for successes.
    seconds: Vec<[Histogram; 2]>,
    /// How long calls were open, with extensive metrics only.
    open_seconds: Option<Histogram>,
}

impl MethodMetrics {
    /// Counts a call that ended with this code.
    pub(crate) fn count_ended(&self, code: tonic::Code) {
        let at = usize::try_from(code as i32).unwrap_or(0);
        self.handled[at].inc();
    }

    /// Whether the method has one of etcd's request duration histograms.
    pub(crate) fn measures_latency(&self) -> bool {
        !self.seconds.is_empty()
    }

    /// Whether the method has the `grpc_server_handling_seconds` histogram of extensive metrics.
    pub(crate) fn measures_open_time(&self) -> bool {
        self.open_seconds.is_some()
    }

    /// Records how long a call was open, if extensive metrics are enabled.
    pub(crate) fn observe_open_time(&self, duration: Duration) {
        if let Some(seconds) = &self.open_seconds {
            seconds.observe(duration.as_secs_f64());
        }
    }

    /// Records a call's duration in etcd's latency histograms. As in etcd, an applied write counts
    /// as a success even if its result is an error. Invalid and unauthenticated calls are not
    /// recorded.
    pub(crate) fn observe_latency(&self, duration: Duration, code: tonic::Code) {
        use tonic::Code::{
            Cancelled, DeadlineExceeded, Internal, InvalidArgument, Ok, Unauthenticated,
            Unavailable, Unknown,
        };
        let is_success = match code {
            Ok => true,
            InvalidArgument | Unauthenticated => return,
            Unavailable | DeadlineExceeded | Cancelled | Internal | Unknown => false,
            _ => self.method.direct != Some(DirectMethod::Range),
        };
        for seconds in &self.seconds {
            seconds[usize::from(is_success)].observe(duration.as_secs_f64());
        }
    }
}

/// The metrics of all gRPC methods, looked up by path.
pub(crate) struct MethodMetricsTable(Vec<Arc<MethodMetrics>>);

/// The result of looking up a path.
pub(crate) enum MethodLookup<'a> {
    /// The method exists; the field holds its metrics.
    Call(&'a Arc<MethodMetrics>),
    /// The service exists, the method does not.
    Service,
    /// The service does not exist.
    Nothing,
}

impl MethodMetricsTable {
    /// Registers the metrics of all methods.
    pub(crate) fn new(registry: &Registry, is_extensive: bool) -> MethodMetricsTable {
        let counts = CallMetricFamilies::new(registry, is_extensive);
        MethodMetricsTable(
            METHODS.iter().map(|method| Arc::new(counts.method_metrics(method))).collect(),
        )
    }

    /// Looks up the method of a path.
    pub(crate) fn find(&self, path: &str) -> MethodLookup<'_> {
        if let Some(call) = self.0.iter().find(|call| call.method.path.path() == path) {
            return MethodLookup::Call(call);
        }
        let service = methods::split_method_path(path).map(|(service, _)| service);
        let is_known =
            self.0.iter().any(|call| Some(call.method.service_and_method_names().0) == service);
        if is_known { MethodLookup::Service } else { MethodLookup::Nothing }
    }

    /// Returns the combined latency histogram of these methods, as upper bounds in seconds with
    /// cumulative counts. Range has two histograms; the finer one is used.
    pub(crate) fn latency_buckets(&self, methods: &[DirectMethod]) -> Vec<(f64, u64)> {
        let is_wanted = |call: &&Arc<MethodMetrics>| {
            call.method.direct.is_some_and(|direct| methods.contains(&direct))
        };

        let mut sums: Vec<(f64, u64)> = Vec::new();
        for call in self.0.iter().filter(is_wanted) {
            let Some(failures_and_successes) = call.seconds.last() else { continue };
            for seconds in failures_and_successes {
                let times = bucket_counts(seconds).into_iter();
                let before = sums.iter().map(|(_, count)| *count).chain(std::iter::repeat(0));
                sums =
                    times.zip(before).map(|((bound, count), more)| (bound, count + more)).collect();
            }
        }
        sums
    }

    /// Returns the metrics of the method at `path`. Panics if there is no such method.
    pub(crate) fn get(&self, path: &str) -> Arc<MethodMetrics> {
        match self.find(path) {
            MethodLookup::Call(call) => Arc::clone(call),
            MethodLookup::Service | MethodLookup::Nothing => panic!("{path} is not a method"),
        }
    }
}

/// Whether etcd measures how long the calls of a method take.
fn has_latency_histogram(method: &Method) -> bool {
    match method.service_and_method_names().0 {
        "etcdserverpb.KV" => method.kind == StreamingKind::Unary,
        "etcdserverpb.Auth" => true,
        _ => ["LeaseGrant", "LeaseRevoke", "Alarm"].contains(&method.service_and_method_names().1),
    }
}

/// The Prometheus families from which each method's metrics are taken.
struct CallMetricFamilies {
    started: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    handled: IntCounterVec,
    seconds: HistogramVec,
    range_seconds: HistogramVec,
    open_seconds: Option<HistogramVec>,
}

impl CallMetricFamilies {
    /// Registers the families. Only extensive metrics have `grpc_server_handling_seconds`.
    fn new(registry: &Registry, is_extensive: bool) -> CallMetricFamilies {
        const LABELS: &[&str] = &["grpc_type", "grpc_service", "grpc_method"];
        const WITH_CODE: &[&str] = &["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let count = |name, help| counters(registry, name, help, LABELS);
        CallMetricFamilies {
            started: count("grpc_server_started_total", "gRPC calls that were started."),
            received: count("grpc_server_msg_received_total", "Messages received in gRPC calls."),
            sent: count("grpc_server_msg_sent_total", "Messages sent in gRPC calls."),
            handled: counters(
                registry,
                "grpc_server_handled_total",
                "gRPC calls that ended, by status code.",
                WITH_CODE,
            ),
            seconds: histograms(
                registry,
                "etcd_server_request_duration_seconds",
                "Duration of requests.",
                doubling(0.001, 14),
                &["type", "success"],
            ),
            range_seconds: histograms(
                registry,
                "etcd_server_range_duration_seconds",
                "Duration of ranges.",
                doubling(0.0001, 20),
                &["success"],
            ),
            open_seconds: is_extensive.then(|| {
                let name = "grpc_server_handling_seconds";
                let help = "Duration of gRPC calls.";
                histograms(registry, name, help, DEFAULT_BUCKETS.to_vec(), LABELS)
            }),
        }
    }

    /// Creates the series of one method, so that its calls need not look up labels.
    fn method_metrics(&self, method: &'static Method) -> MethodMetrics {
        let grpc_type = match method.kind {
            StreamingKind::Unary => "unary",
            StreamingKind::ServerStream => "server_stream",
            StreamingKind::BidiStream => "bidi_stream",
        };
        let (service, name) = method.service_and_method_names();
        let labels = [grpc_type, service, name];
        let handled = GRPC_CODE_NAMES
            .iter()
            .map(|code| self.handled.with_label_values(&[grpc_type, service, name, code]));

        // Each element is a pair of histograms: for failures, and for successes.
        let mut seconds = Vec::new();
        if has_latency_histogram(method) {
            // etcd names a request by its message.
            let request = method.input_name.trim_end_matches("Request");
            let by = |success: &str| self.seconds.with_label_values(&[request, success]);
            seconds.push(["false", "true"].map(by));
        }
        if method.direct == Some(DirectMethod::Range) {
            let by = |success: &str| self.range_seconds.with_label_values(&[success]);
            seconds.push(["false", "true"].map(by));
        }

        MethodMetrics {
            method,
            started: self.started.with_label_values(&labels),
            received: self.received.with_label_values(&labels),
            sent: self.sent.with_label_values(&labels),
            handled: handled.collect(),
            seconds,
            open_seconds: self.open_seconds.as_ref().map(|all| all.with_label_values(&labels)),
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;

    use super::*;

    #[test]
    fn every_call_is_counted_from_zero_with_every_code() {
        let registry = Registry::new();
        let calls = MethodMetricsTable::new(&registry, false);
        calls.get("/etcdserverpb.Watch/Watch").count_ended(tonic::Code::Unavailable);
        let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        let series = |name: &str| text.lines().filter(|line| line.starts_with(name)).count();
        assert_eq!(series("grpc_server_started_total{"), METHODS.len());
        assert_eq!(series("grpc_server_handled_total{"), METHODS.len() * GRPC_CODE_NAMES.len());
        let watch = |code: &str| {
            let method = "grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\"";
            let labels = format!("grpc_code=\"{code}\",{method},grpc_type=\"bidi_stream\"");
            format!("grpc_server_handled_total{{{labels}}}")
        };
        assert!(text.contains(&(watch("Unavailable") + " 1")), "{text}");
        assert!(text.contains(&(watch("OK") + " 0")), "{text}");
    }

    #[test]
    fn a_write_that_was_applied_is_a_success() {
        use tonic::Code;
        let registry = Registry::new();
        let calls = MethodMetricsTable::new(&registry, false);
        let codes = [Code::Ok, Code::NotFound, Code::InvalidArgument, Code::Unavailable];
        for path in ["/etcdserverpb.Lease/LeaseRevoke", "/etcdserverpb.KV/Range"] {
            for code in codes {
                calls.get(path).observe_latency(Duration::from_millis(1), code);
            }
        }
        let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        let count = |success: bool, kind: &str| {
            let name = "etcd_server_request_duration_seconds_count";
            let series = format!("{name}{{success=\"{success}\",type=\"{kind}\"}} ");
            let line = text.lines().find_map(|line| line.strip_prefix(&series));
            line.unwrap().parse::<u64>().unwrap()
        };
        assert_eq!((count(true, "LeaseRevoke"), count(false, "LeaseRevoke")), (2, 1));
        assert_eq!((count(true, "Range"), count(false, "Range")), (1, 2));
    }

    #[test]
    fn unknown_services_and_methods_are_different_errors() {
        let calls = MethodMetricsTable::new(&Registry::new(), false);
        let MethodLookup::Call(call) = calls.find("/etcdserverpb.KV/RangeStream") else {
            panic!("not found");
        };
        assert_eq!(call.method.kind, StreamingKind::ServerStream);
        assert!(matches!(calls.find("/etcdserverpb.KV/Rang"), MethodLookup::Service));
        assert!(matches!(calls.find("/etcdserverpb.KV/"), MethodLookup::Service));
        let wrong = ["/etcdserverpb.K/Range", "/etcdserverpb.KV/Range/x", "", "/", "//", "/KV"];
        for path in wrong {
            assert!(matches!(calls.find(path), MethodLookup::Nothing), "{path}");
        }
    }
}
