//! The load statistics: [`Counts`] of calls with their [`Latencies`], and the [`Client`] that made
//! the calls. Members send the statistics to each other as JSON.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use kat_core::store::key_text;

/// The base-2 logarithm of the latency histogram's lowest bound, in microseconds. Shorter durations
/// share the first bucket.
const FIRST_BUCKET_MICROS_LOG2: u32 = 5;
/// The number of latency buckets: four for each doubling, up to half a minute. Longer calls share
/// the last bucket.
const LATENCY_BUCKET_COUNT: usize = 80;

/// The summed load statistics of a group of calls.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// The number of calls; for watches, the number of requests that created watchers.
    pub calls: u64,
    /// Bytes of the requests.
    pub bytes_in: u64,
    /// Bytes of the responses.
    pub bytes_out: u64,
    /// Keys that were read, compared, written or deleted.
    pub keys: u64,
    /// Events that were sent to watchers.
    pub events: u64,
    /// The processor time, in nanoseconds.
    pub work: u64,
    /// The latencies from each call's arrival to the start of its response.
    pub latencies: Latencies,
}

impl Counts {
    /// Adds the statistics of `other` to these.
    pub fn add(&mut self, other: &Counts) {
        self.calls = self.calls.saturating_add(other.calls);
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.keys = self.keys.saturating_add(other.keys);
        self.events = self.events.saturating_add(other.events);
        self.work = self.work.saturating_add(other.work);
        self.latencies.add(&other.latencies);
    }
}

/// A histogram of durations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Latencies {
    /// The number of calls in each bucket, up to the last non-empty bucket.
    buckets: Vec<u32>,
    max_micros: u64,
}

impl Latencies {
    /// The 99th percentile in milliseconds, at most a quarter too high; `None` without a call.
    pub fn p99_ms(&self) -> Option<f64> {
        let total: u64 = self.buckets.iter().copied().map(u64::from).sum();
        let mut slower = 0;
        let at = self.buckets.iter().rposition(|count| {
            slower += u64::from(*count);
            slower > total / 100
        })?;
        let end = if at < LATENCY_BUCKET_COUNT - 1 { bucket_end_micros(at) } else { u64::MAX };
        Some(end.min(self.max_micros) as f64 / 1000.0)
    }

    /// Records a call that took `micros` microseconds.
    pub(crate) fn observe(&mut self, micros: u64) {
        let at = latency_bucket_index(micros);
        self.grow_buckets(at + 1);
        self.buckets[at] = self.buckets[at].saturating_add(1);
        self.max_micros = self.max_micros.max(micros);
    }

    /// Merges another histogram into this one.
    pub(crate) fn add(&mut self, other: &Latencies) {
        self.grow_buckets(other.buckets.len().min(LATENCY_BUCKET_COUNT));
        for (ours, theirs) in self.buckets.iter_mut().zip(&other.buckets) {
            *ours = ours.saturating_add(*theirs);
        }
        self.max_micros = self.max_micros.max(other.max_micros);
    }

    fn grow_buckets(&mut self, len: usize) {
        if self.buckets.len() < len {
            self.buckets.reserve_exact(len - self.buckets.len());
            self.buckets.resize(len, 0);
        }
    }
}

fn latency_bucket_index(micros: u64) -> usize {
    let micros = micros.max(1 << FIRST_BUCKET_MICROS_LOG2);
    let octave = micros.ilog2();
    let at = u64::from(octave - FIRST_BUCKET_MICROS_LOG2) * 4 + ((micros >> (octave - 2)) & 3);
    usize::try_from(at).unwrap_or(LATENCY_BUCKET_COUNT).min(LATENCY_BUCKET_COUNT - 1)
}

/// Returns the exclusive upper bound of a bucket, in microseconds.
fn bucket_end_micros(at: usize) -> u64 {
    ((5 + at as u64 % 4) << (at / 4)) << (FIRST_BUCKET_MICROS_LOG2 - 2)
}

/// A client in the load statistics: all connections that have the same name and address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Client {
    /// The client's user name, or else the common name of its certificate.
    #[serde(with = "shared_text")]
    pub name: Option<Arc<str>>,
    /// The address from which the client connects.
    pub address: Address,
}

/// Where a client connects from.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Address {
    /// The member's own process: its agent, or the program that embeds it.
    #[default]
    InProcess,
    /// A Unix socket.
    Unix,
    /// A host with this IP address.
    Ip(IpAddr),
}

impl fmt::Display for Client {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(out, "{} {}", key_text(name.as_bytes()), self.address),
            None => write!(out, "{}", self.address),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::InProcess => out.write_str("in-process"),
            Address::Unix => out.write_str("unix-socket"),
            Address::Ip(address) => write!(out, "{address}"),
        }
    }
}

/// Serializes an `Option<Arc<str>>` as a string, because serde supports `Arc` only with a feature.
mod shared_text {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(
        text: &Option<Arc<str>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        text.as_deref().serialize(out)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(
        input: D,
    ) -> Result<Option<Arc<str>>, D::Error> {
        Ok(Option::<String>::deserialize(input)?.map(Arc::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentile_is_at_most_a_quarter_too_high() {
        assert_eq!(Latencies::default().p99_ms(), None);
        for micros in [33, 100, 999, 4096, 70_000, 900_000, 7_000_000] {
            let mut fast = Latencies::default();
            let mut slow = Latencies::default();
            (0..980).for_each(|_| fast.observe(micros / 2));
            (0..15).for_each(|_| slow.observe(micros));
            (0..5).for_each(|_| slow.observe(u64::MAX));
            fast.add(&slow);
            let ratio = fast.p99_ms().unwrap() * 1000.0 / micros as f64;
            assert!((1.0..=1.251).contains(&ratio), "{micros}: {ratio}");
        }
        let mut one = Latencies::default();
        one.observe(90_000_000);
        assert_eq!(one.p99_ms(), Some(90_000.0));
    }

    #[test]
    fn the_name_of_a_client_stays_text() {
        let address = Address::Ip([10, 0, 0, 5].into());
        let client = Client { name: Some("a\x1b[2J\n".into()), address };
        let text = client.to_string();
        assert!(text.ends_with(" 10.0.0.5") && !text.contains(char::is_control), "{text}");
        let json = serde_json::to_string(&client).unwrap();
        assert_eq!(serde_json::from_str::<Client>(&json).unwrap(), client);
    }
}
