//! [`CallTally`]: records one call in the [`Load`] statistics; [`SharedTally`] for a call that
//! tonic serves.
//!
//! A tally is counted at the latest when it is dropped. So a call also counts if its client has
//! cancelled it or its deadline has passed, as many do on an overloaded member. Each record is
//! charged the CPU time that its connection's meter has measured since the previous record.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::counts::{Address, Client, Counts};
use super::subject::{CallLoadLabel, KeyOrPrefix};
use super::tables::CallRecord;
use super::window::{self, Load};
use crate::api::client::{ClientInfo, ClientKind, VerifiedUser};
use kat_core::replica::Meter;

/// Client names in the load statistics are truncated to this many bytes.
const CLIENT_NAME_BYTES_MAX: usize = 128;

/// The CPU time, in nanoseconds, that a response is charged in advance, because it is sent after it
/// is counted. Every `BYTES_PER_CPU_NANO` bytes add a nanosecond. The advance is deducted from
/// the connection's next measured time.
const RESPONSE_PREPAID_CPU_NANOS: u64 = 1000;
const BYTES_PER_CPU_NANO: u64 = 4;
/// The CPU time, in nanoseconds, of accepting and closing a connection, which no call measures.
const CONNECTION_SETUP_CPU_NANOS: u64 = 100_000;
/// The unrecorded CPU time, in nanoseconds, at which an open stream's load is recorded even though
/// it has sent no response. `CONNECTION_CPU_FLUSH_NANOS` is that threshold for a connection.
const STREAM_CPU_FLUSH_NANOS: u64 = 200_000;
const CONNECTION_CPU_FLUSH_NANOS: u64 = 20_000_000;

/// The load accounting that the calls of one connection share: the client's identity and CPU meter.
pub(crate) struct ConnectionAccount {
    load: Arc<Load>,
    meter: Meter,
    paid_ahead: AtomicU64,
    /// The client under which calls are counted, unless a call has the token of a user.
    client: Client,
    port: u16,
}

impl ConnectionAccount {
    /// Creates the account of the connection that the current task's CPU meter measures.
    pub(crate) fn new(load: Arc<Load>, info: &ClientInfo) -> ConnectionAccount {
        let address = match (info.source, info.remote) {
            (ClientKind::Agent, _) => Address::InProcess,
            (_, Some(remote)) => Address::Ip(remote.ip()),
            (_, None) => Address::Unix,
        };

        let client =
            Client { name: info.common_name.as_ref().and_then(truncate_client_name), address };
        let port = info.remote.map_or(0, |remote| remote.port());
        let meter = Meter::current();
        meter.add(CONNECTION_SETUP_CPU_NANOS, 0);
        ConnectionAccount { load, meter, paid_ahead: 0.into(), client, port }
    }

    /// Records the CPU time that no call was charged, such as that of `/metrics` or of cancelled
    /// calls.
    pub(crate) fn record_unattributed_cpu(&self) {
        if self.meter.nanos() >= CONNECTION_CPU_FLUSH_NANOS {
            let subject = CallLoadLabel::without_key("other");
            let counts = Counts::default();
            self.record_load(None, &subject, counts, None, Instant::now());
        }
    }

    /// Adds `counts` to the load statistics, with the CPU time and the touched keys that the meter
    /// has counted since the last record.
    fn record_load(
        &self,
        user: Option<&Client>,
        CallLoadLabel { op, target }: &CallLoadLabel,
        mut counts: Counts,
        took: Option<Duration>,
        now: Instant,
    ) {
        // A response is sent after it is counted, so it pays for that in advance. The advance is
        // deducted from the next measured time.
        let (nanos, keys) = self.meter.take(now);
        let paid = self.paid_ahead.load(Relaxed);
        let work = nanos
            .saturating_sub(paid)
            .max(RESPONSE_PREPAID_CPU_NANOS + counts.bytes_out / BYTES_PER_CPU_NANO);
        self.paid_ahead.store(paid + work - nanos, Relaxed);
        counts.work = work;
        counts.keys = keys as u64;

        let record = CallRecord {
            client: user.unwrap_or(&self.client),
            port: self.port,
            op,
            group: target.as_ref().map(KeyOrPrefix::grouping_prefix),
            key: target.as_ref().map(|target| &target.key[..]),
            is_prefix: target.as_ref().is_some_and(|target| target.is_prefix),
            counts: &counts,
            micros: took.map(|took| took.as_secs() * 1_000_000 + u64::from(took.subsec_micros())),
        };
        self.load.count_record(&record, now);
    }
}

impl Drop for ConnectionAccount {
    fn drop(&mut self) {
        self.record_unattributed_cpu();
    }
}

/// Truncates a client name to `CLIENT_NAME_BYTES_MAX` bytes; `None` if the name is empty.
fn truncate_client_name(whole: &Arc<str>) -> Option<Arc<str>> {
    if whole.len() <= CLIENT_NAME_BYTES_MAX {
        return if whole.is_empty() { None } else { Some(Arc::clone(whole)) };
    }
    let end = (0..=CLIENT_NAME_BYTES_MAX).rfind(|end| whole.is_char_boundary(*end))?;
    Some(whole[..end].into())
}

/// Records one call in the load statistics, at the latest when it is dropped. `A` is a reference or
/// an `Arc` to the connection's load account.
pub(crate) struct CallTally<A: Deref<Target = ConnectionAccount>> {
    account: A,
    user: Option<VerifiedUser>,
    began: Instant,
    /// The call's duration, set once the call has been counted.
    took: Option<Duration>,
    /// The call's operation and keys.
    pub(crate) subject: CallLoadLabel,
    /// The size of the call's request, in bytes.
    pub(crate) bytes_in: usize,
}

impl<A: Deref<Target = ConnectionAccount>> CallTally<A> {
    /// Creates the load record of a call of `method`. `user` is set if the call has a token.
    pub(crate) fn new(
        account: A,
        user: Option<VerifiedUser>,
        method: &'static str,
        began: Instant,
    ) -> CallTally<A> {
        CallTally {
            account,
            user,
            began,
            took: None,
            subject: CallLoadLabel::without_key(method),
            bytes_in: 0,
        }
    }

    /// Counts the call with a response of `bytes_out` bytes, unless it has already been counted.
    /// Returns the call's duration.
    pub(crate) fn record_completion(&mut self, bytes_out: usize) -> Duration {
        if let Some(took) = self.took {
            return took;
        }

        let now = Instant::now();
        let took = *self.took.insert(now.saturating_duration_since(self.began));
        let counts = single_call_counts(self.bytes_in, bytes_out);
        self.record_load(&self.subject, counts, Some(took), now);
        took
    }

    /// Returns a shared copy of this load record, which counts the rest of a response that is read
    /// from the store while it is sent.
    pub(crate) fn for_streamed_rest(&self, account: Arc<ConnectionAccount>) -> SharedTally {
        SharedTally::new(CallTally {
            account,
            user: self.user.clone(),
            began: self.began,
            took: self.took,
            subject: self.subject.clone(),
            bytes_in: 0,
        })
    }

    /// Returns the call's key prefix and client, and the busiest prefix and client, for a slow-call
    /// warning.
    pub(crate) fn slow_call_labels(&self) -> SlowCallLabels {
        let prefix = self
            .subject
            .target
            .as_ref()
            .map(|target| window::format_truncated_key(target.grouping_prefix()));
        let client =
            self.authenticated_client().unwrap_or_else(|| self.account.client.clone()).to_string();
        let busiest = self.account.load.busiest_prefix_and_client().unwrap_or_default();
        SlowCallLabels { prefix: prefix.unwrap_or_default(), client, busiest }
    }

    /// Returns the client, named after the user of the call's token; `None` unless a token was
    /// verified.
    fn authenticated_client(&self) -> Option<Client> {
        let name = truncate_client_name(self.user.as_ref()?.user_name()?)?;
        Some(Client { name: Some(name), address: self.account.client.address })
    }

    fn record_load(
        &self,
        subject: &CallLoadLabel,
        counts: Counts,
        took: Option<Duration>,
        now: Instant,
    ) {
        self.account.record_load(self.authenticated_client().as_ref(), subject, counts, took, now);
    }
}

fn single_call_counts(bytes_in: usize, bytes_out: usize) -> Counts {
    Counts { calls: 1, bytes_in: bytes_in as u64, bytes_out: bytes_out as u64, ..Counts::default() }
}

impl<A: Deref<Target = ConnectionAccount>> Drop for CallTally<A> {
    fn drop(&mut self) {
        self.record_completion(0);
    }
}

/// The key prefix and client that a warning about a slow call reports.
pub(crate) struct SlowCallLabels {
    pub(crate) prefix: String,
    pub(crate) client: String,
    /// The busiest prefix and client, because a slow call often waits for another client's calls.
    pub(crate) busiest: window::BusiestPrefixAndClient,
}

/// A shared handle to the load record of a call that tonic serves. The dispatcher passes it to the
/// service in the request's extensions. The default value counts nothing.
#[derive(Clone, Default)]
pub(crate) struct SharedTally(Option<Arc<Mutex<CallTally<Arc<ConnectionAccount>>>>>);

impl SharedTally {
    /// Wraps a call's load record, so that the dispatcher and the service can share it.
    pub(crate) fn new(tally: CallTally<Arc<ConnectionAccount>>) -> SharedTally {
        SharedTally(Some(Arc::new(Mutex::new(tally))))
    }

    /// Returns the load record of a bidirectional stream. The stream itself is not counted as a
    /// call: its service counts each message instead.
    pub(crate) fn from_stream_request<T>(request: &tonic::Request<T>) -> SharedTally {
        let shared = SharedTally::from_request(request);
        shared.with_locked(|tally| tally.took = Some(Duration::ZERO));
        shared
    }

    /// Returns the load record in a request's extensions, or a handle that counts nothing.
    pub(crate) fn from_request<T>(request: &tonic::Request<T>) -> SharedTally {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Excludes a call and its CPU time from the load statistics, so that `kat-agent top` does not
    /// list its own calls.
    pub(crate) fn exclude_from_load(&self) {
        self.with_locked(|tally| {
            tally.account.meter.take(Instant::now());
            tally.took = Some(Duration::ZERO);
        });
    }

    /// Stores a request's operation, keys and size in its load record, and returns that record.
    pub(crate) fn label_request<T: prost::Message>(
        request: &tonic::Request<T>,
        subject: impl FnOnce(&T) -> CallLoadLabel,
    ) -> SharedTally {
        let shared = SharedTally::from_request(request);
        let message = request.get_ref();
        shared.with_locked(|tally| {
            tally.subject = subject(message);
            tally.bytes_in = message.encoded_len();
        });
        shared
    }

    /// Runs `work` on the locked load record; returns `None` if this handle counts nothing.
    pub(crate) fn with_locked<T>(
        &self,
        work: impl FnOnce(&mut CallTally<Arc<ConnectionAccount>>) -> T,
    ) -> Option<T> {
        self.0.as_ref().map(|tally| work(&mut tally.lock()))
    }

    /// Adds `bytes` response bytes to the load statistics, without counting another call.
    pub(crate) fn count_sent_bytes(&self, bytes: usize) {
        let counts = Counts { bytes_out: bytes as u64, ..Counts::default() };
        self.with_locked(|tally| tally.record_load(&tally.subject, counts, None, Instant::now()));
    }

    /// Records the CPU time of a stream that has nothing to send, such as a scan of history without
    /// a matching event.
    pub(crate) fn record_unattributed_cpu(&self) {
        if self.with_locked(|tally| tally.account.meter.nanos()) >= Some(STREAM_CPU_FLUSH_NANOS) {
            self.count_sent_bytes(0);
        }
    }

    /// Counts a request of a stream, with its response, as a call.
    pub(crate) fn count_stream_request(&self, began: Instant, bytes_in: usize, bytes_out: usize) {
        let now = Instant::now();
        let counts = single_call_counts(bytes_in, bytes_out);
        let took = Some(now.saturating_duration_since(began));
        self.with_locked(|tally| tally.record_load(&tally.subject, counts, took, now));
    }

    /// Counts a new watcher, or its events. The stream's further load is attributed to that watcher
    /// until another one is counted.
    pub(crate) fn count_watcher_load(&self, subject: CallLoadLabel, counts: Counts) {
        self.with_locked(|tally| {
            tally.record_load(&subject, counts, None, Instant::now());
            tally.subject = subject;
        });
    }
}
