//! Writes etcd's log lines about calls: `request stats` for slow unary calls, or for all of
//! them at level debug; and `apply request took too long` for slow reads.
//!
//! Values are never logged, only their sizes. A warning has more fields than etcd's: the call's key
//! prefix and client, and the busiest prefix and client, for which the call may have waited.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::Timestamp;
use prost::Message as _;
use tracing::Level;

use crate::api::load::tally::{CallTally, ConnectionAccount, SlowCallLabels};
use crate::api::member::Member;
use crate::api::methods::DirectMethod;
use kat_core::store::RangeRows;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::request_op::Request as Op;

/// The most bytes of a request that are logged.
const LOGGED_CONTENT_BYTES_MAX: usize = 4096;

/// When a call began, and where it came from.
#[derive(Clone, Copy)]
pub(crate) struct CallStart {
    /// The time at which the call began.
    pub(crate) began: Instant,
    /// The client's address; none for calls inside this process.
    pub(crate) remote: Option<SocketAddr>,
}

/// The counts and byte sizes of a call's request and response, for the `request stats` log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LoggedCallSizes {
    request_count: i64,
    request_bytes: i64,
    response_count: i64,
    response_bytes: i64,
}

/// The placeholder sizes for calls whose sizes etcd does not log.
const UNKNOWN_SIZES: LoggedCallSizes = LoggedCallSizes {
    request_count: -1,
    request_bytes: -1,
    response_count: -1,
    response_bytes: -1,
};

/// The fields of a `request stats` log line that describe the call.
struct LoggedCall<'a> {
    method: &'a str,
    took: Duration,
    sizes: LoggedCallSizes,
    content: &'a str,
}

impl CallStart {
    /// A call that begins now.
    pub(crate) fn now(remote: Option<SocketAddr>) -> CallStart {
        CallStart { began: Instant::now(), remote }
    }

    /// Logs a call of the duration `took`, if it is slow or debug logging is on.
    pub(crate) fn log_if_slow(
        self,
        member: &Member,
        method: &str,
        took: Duration,
        names: impl FnOnce() -> SlowCallLabels,
    ) {
        if should_log_call(member, took) {
            let call = LoggedCall { method, took, sizes: UNKNOWN_SIZES, content: "" };
            self.log_request_stats(member, &call, names);
        }
    }

    /// Writes the line `request stats`. Only a warning calls `names`, for its additional fields.
    fn log_request_stats(
        self,
        member: &Member,
        call: &LoggedCall<'_>,
        names: impl FnOnce() -> SlowCallLabels,
    ) {
        let LoggedCall { method, took, sizes, content } = *call;
        let start = Timestamp::now() - took;
        let start = start.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
        let remote = self.remote.map_or("memory".to_owned(), |remote| remote.to_string());
        let LoggedCallSizes { request_count, request_bytes, response_count, response_bytes } =
            sizes;

        macro_rules! line {
            ($level:ident, $($more:tt)*) => {
                tracing::$level!(
                    "start time" = start,
                    "time spent" = format!("{took:?}"),
                    remote,
                    "response type" = method,
                    "request count" = request_count,
                    "request size" = request_bytes,
                    "response count" = response_count,
                    "response size" = response_bytes,
                    "request content" = content,
                    $($more)*
                    "request stats"
                )
            };
        }

        // As in etcd: if debug lines are on, slow calls are logged at that level too.
        if tracing::enabled!(Level::DEBUG) || took <= member.options.slow_after {
            line!(debug,);
        } else if let Some(unlogged) = member.slow_lines.try_admit_warning(Instant::now()) {
            let SlowCallLabels { prefix, client, busiest } = names();
            line!(
                warn,
                "key-prefix" = prefix,
                client,
                "busiest-prefix" = busiest.prefix,
                "busiest-client" = busiest.client,
                unlogged = (unlogged > 0).then_some(unlogged),
            );
        }
    }
}

fn should_log_call(member: &Member, took: Duration) -> bool {
    took > member.options.slow_after || tracing::enabled!(Level::DEBUG)
}

/// Logs a call that is served without tonic.
pub(crate) struct RequestLog<'a> {
    pub(crate) member: &'a Member,
    pub(crate) start: CallStart,
    pub(crate) took: Duration,
    /// The encoded request.
    pub(crate) message: &'a Bytes,
    pub(crate) tally: &'a CallTally<&'a ConnectionAccount>,
}

impl RequestLog<'_> {
    /// Logs a put.
    pub(crate) fn log_put(&self, response: &pb::PutResponse) {
        self.log_request_stats(DirectMethod::Put, || {
            let request = pb::PutRequest::decode(self.message.clone()).unwrap_or_default();
            (self.call_sizes(1, 0, response.encoded_len()), loggable_put(&request))
        });
    }

    /// Logs a deletion.
    pub(crate) fn log_delete_range(&self, response: &pb::DeleteRangeResponse) {
        self.log_request_stats(DirectMethod::DeleteRange, || {
            let request = pb::DeleteRangeRequest::decode(self.message.clone()).unwrap_or_default();
            let sizes = self.call_sizes(0, response.deleted, response.encoded_len());
            (sizes, loggable_key_range(&request.key, &request.range_end))
        });
    }

    /// Logs a range.
    pub(crate) fn log_range_response(&self, response: &pb::RangeResponse) {
        self.log_range(response.count, || (response.kvs.len(), response.encoded_len()));
    }

    /// Logs a range whose rows are read while they are sent; their size is already known.
    pub(crate) fn log_streamed_range(&self, frame: &pb::RangeResponse, rows: &RangeRows) {
        self.log_range(frame.count, || (rows.keys_left(), frame.encoded_len() + rows.bytes()));
    }

    /// Logs a range that found `count` keys. `size` returns the number of keys in the response, and
    /// the response's size in bytes.
    fn log_range(&self, count: i64, size: impl Fn() -> (usize, usize)) {
        let content = || {
            let request = pb::RangeRequest::decode(self.message.clone()).unwrap_or_default();
            loggable_range(&request)
        };
        self.log_slow_read("read-only range ", content, || {
            let (found, bytes) = size();
            format!("range_response_count:{found} size:{bytes}")
        });
        self.log_request_stats(DirectMethod::Range, || {
            (self.call_sizes(0, count, size().1), content())
        });
    }

    /// Logs a txn.
    pub(crate) fn log_txn(&self, response: &pb::TxnResponse) {
        let request = || pb::TxnRequest::decode(self.message.clone()).unwrap_or_default();
        let is_read = || {
            let request = request();
            request
                .success
                .iter()
                .chain(&request.failure)
                .all(|op| matches!(op.request, Some(Op::RequestRange(_))))
        };

        if self.took > self.member.options.slow_apply && is_read() {
            let count = response.responses.len();
            self.log_slow_read(
                "read-only txn ",
                || loggable_txn(&request()),
                || format!("responses:{count} size:{}", response.encoded_len()),
            );
        }

        self.log_request_stats(DirectMethod::Txn, || {
            let request = request();
            // The request's count and size cover only the branch that ran.
            let ops = if response.succeeded { &request.success } else { &request.failure };
            let bytes: usize = ops.iter().map(prost::Message::encoded_len).sum();
            let sizes = LoggedCallSizes {
                request_bytes: saturating_i64(bytes),
                ..self.call_sizes(saturating_i64(ops.len()), 0, response.encoded_len())
            };
            (sizes, loggable_txn(&request))
        });
    }

    fn call_sizes(
        &self,
        request_count: i64,
        response_count: i64,
        response_bytes: usize,
    ) -> LoggedCallSizes {
        LoggedCallSizes {
            request_count,
            request_bytes: saturating_i64(self.message.len()),
            response_count,
            response_bytes: saturating_i64(response_bytes),
        }
    }

    fn log_request_stats(
        &self,
        call: DirectMethod,
        sizes_and_content: impl FnOnce() -> (LoggedCallSizes, String),
    ) {
        let took = self.took;
        if should_log_call(self.member, took) {
            let (sizes, content) = sizes_and_content();
            let call = LoggedCall { method: call.path(), took, sizes, content: &content };
            self.start.log_request_stats(self.member, &call, || self.tally.slow_call_labels());
        }
    }

    /// Warns about a read that took longer than `slow_apply`. `prefix` names the kind of read, and
    /// is not a key prefix.
    fn log_slow_read(
        &self,
        prefix: &str,
        request: impl Fn() -> String,
        response: impl Fn() -> String,
    ) {
        let took = self.took;
        let expected = self.member.options.slow_apply;
        if took <= expected {
            return;
        }

        // The metric counts every slow read, even if its warning is suppressed.
        self.member.replica.counters().slow_applies.inc();
        // Warnings are rate-limited: `unlogged` counts those suppressed since the last one.
        let Some(unlogged) = self.member.slow_lines.try_admit_warning(Instant::now()) else {
            return;
        };

        let SlowCallLabels { prefix: key_prefix, client, busiest } = self.tally.slow_call_labels();
        tracing::warn!(
            took = format!("{took:?}"),
            "expected-duration" = format!("{expected:?}"),
            prefix,
            request = request(),
            response = response(),
            "key-prefix" = key_prefix,
            client,
            "busiest-prefix" = busiest.prefix,
            "busiest-client" = busiest.client,
            unlogged = (unlogged > 0).then_some(unlogged),
            "apply request took too long"
        );
    }
}

fn saturating_i64(size: usize) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

fn loggable_put(put: &pb::PutRequest) -> String {
    let mut text =
        format!("key:{:?} value_size:{} ", printable_key_prefix(&put.key), put.value.len());
    if put.lease != 0 {
        write!(text, "lease:{} ", put.lease).expect("memory takes any text");
    }
    text
}

fn loggable_key_range(key: &[u8], end: &[u8]) -> String {
    let mut text = format!("key:{:?}", printable_key_prefix(key));
    if !end.is_empty() {
        write!(text, " range_end:{:?}", printable_key_prefix(end)).expect("memory takes any text");
    }
    text
}

/// Formats a range request for the log, without the options that are unset.
fn loggable_range(range: &pb::RangeRequest) -> String {
    let mut text = loggable_key_range(&range.key, &range.range_end);
    for (name, number) in [("limit", range.limit), ("revision", range.revision)] {
        if number != 0 {
            write!(text, " {name}:{number}").expect("memory takes any text");
        }
    }

    for (name, is_set) in [
        ("serializable", range.serializable),
        ("keys_only", range.keys_only),
        ("count_only", range.count_only),
    ] {
        if is_set {
            write!(text, " {name}:true").expect("memory takes any text");
        }
    }
    text
}

/// Formats a txn for the log, without values. A nested txn appears only as its size.
fn loggable_txn(txn: &pb::TxnRequest) -> String {
    let mut text = String::new();
    for compare in &txn.compare {
        let span = loggable_key_range(&compare.key, &compare.range_end);
        write!(text, "compare:<{span}> ").expect("memory takes any text");
    }

    for (name, ops) in [("success", &txn.success), ("failure", &txn.failure)] {
        for op in ops {
            let op = match &op.request {
                Some(Op::RequestRange(range)) => {
                    format!("request_range:<{}>", loggable_range(range))
                }
                Some(Op::RequestPut(put)) => format!("request_put:<{}>", loggable_put(put)),
                Some(Op::RequestDeleteRange(delete)) => {
                    let span = loggable_key_range(&delete.key, &delete.range_end);
                    format!("request_delete_range:<{span}>")
                }
                Some(Op::RequestTxn(inner)) => format!("request_txn:<{}>", inner.encoded_len()),
                None => String::new(),
            };

            write!(text, "{name}:<{op}> ").expect("memory takes any text");
            if text.len() > LOGGED_CONTENT_BYTES_MAX {
                return text + "...";
            }
        }
    }
    text
}

/// Returns up to `LOGGED_CONTENT_BYTES_MAX` bytes of a key as text for the log.
fn printable_key_prefix(key: &[u8]) -> String {
    let cut = &key[..key.len().min(LOGGED_CONTENT_BYTES_MAX)];
    String::from_utf8_lossy(cut).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_logged_without_its_values() {
        let put = pb::PutRequest {
            key: "a".into(),
            value: "secret".into(),
            lease: 7,
            ..Default::default()
        };
        assert_eq!(loggable_put(&put), "key:\"a\" value_size:6 lease:7 ");
        let range = pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            limit: 3,
            keys_only: true,
            ..Default::default()
        };
        assert_eq!(loggable_range(&range), "key:\"a\" range_end:\"b\" limit:3 keys_only:true");
        let op = |op| pb::RequestOp { request: Some(op) };
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..Default::default() }],
            success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(range))],
            failure: vec![op(Op::RequestPut(pb::PutRequest::default())); 1000],
        };
        let text = loggable_txn(&txn);
        assert!(
            text.starts_with("compare:<key:\"c\"> success:<request_put:<key:\"a\" value_size:6")
        );
        assert!(!text.contains("secret") && text.len() < 2 * LOGGED_CONTENT_BYTES_MAX, "{text}");
    }
}
