//! [`TrafficMeter`]: measures the responses of an endpoint, to distinguish a slow one from a hung
//! one.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::body::Body;

/// The length of a gRPC message's prefix: the compression flag and the message length.
const GRPC_PREFIX_BYTES: u64 = 5;

/// If a cancelled response has more outstanding bytes than this, its connection is replaced.
/// Resetting the stream does not stop the bytes that sockets and proxies have already buffered.
const CANCELLED_RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// The interval at which the download rates of a read's competing attempts are compared.
const RATE_COMPARISON_INTERVAL: Duration = Duration::from_millis(150);

tokio::task_local! {
    /// The traffic of the attempt that is being polled.
    pub(crate) static ATTEMPT_TRAFFIC: Arc<TrafficMeter>;
}

/// Byte and latency counters for the unary responses of one endpoint, or of one attempt.
#[derive(Default)]
pub(crate) struct TrafficMeter(Mutex<TrafficSample>);

/// A function that replaces the connection of a cancelled large response.
pub(crate) type ReconnectFn = Arc<dyn Fn() + Send + Sync>;

/// The counters of [`TrafficMeter`] at one time.
#[derive(Clone, Copy, Default)]
pub(crate) struct TrafficSample {
    pub(crate) received_bytes: u64,
    /// The bytes that are still missing from the responses that have begun.
    missing_bytes: u64,
    /// The time from the latest answered request to the start of its response.
    pub(crate) latency: Duration,
}

/// A response body that is being received. Its bytes count in [`TrafficMeter`] until it is dropped.
struct MeteredDownload {
    traffic: Arc<TrafficMeter>,
    reconnect: Option<ReconnectFn>,
    /// The bytes of the response that have not arrived yet; `None` before the first chunk.
    missing_bytes: Option<u64>,
}

impl TrafficMeter {
    pub(crate) fn sample(&self) -> TrafficSample {
        *self.0.lock()
    }

    /// Records a response's `latency`, and wraps its body so that the received bytes are counted.
    /// `reconnect` is called if the body is dropped with many bytes outstanding.
    pub(crate) fn meter_response_body(
        self: Arc<TrafficMeter>,
        body: Body,
        latency: Duration,
        reconnect: Option<ReconnectFn>,
    ) -> Body {
        self.0.lock().latency = latency;
        let mut download = MeteredDownload { traffic: self, reconnect, missing_bytes: None };
        Body::new(body.map_frame(move |frame| {
            if let Some(chunk) = frame.data_ref() {
                download.on_chunk(chunk);
            }
            frame
        }))
    }
}

impl TrafficSample {
    /// Returns whether response bytes have arrived since the sample `before`, taken one `interval`
    /// ago, and fast enough to complete the responses within the time `left`.
    pub(crate) fn will_meet_deadline(
        self,
        before: TrafficSample,
        interval: Duration,
        left: Duration,
    ) -> bool {
        let received = u128::from(self.received_bytes - before.received_bytes);
        // A response that began during the interval shows no rate yet.
        let missing = u128::from(self.missing_bytes.min(before.missing_bytes));
        received > 0 && missing * interval.as_micros() <= received * left.as_micros()
    }
}

impl MeteredDownload {
    fn on_chunk(&mut self, chunk: &[u8]) {
        let mut total = self.traffic.0.lock();
        let missing = self.missing_bytes.get_or_insert_with(|| {
            let length = chunk.get(1..).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
            let announced = GRPC_PREFIX_BYTES + u64::from(u32::from_be_bytes(length));
            total.missing_bytes += announced;
            announced
        });

        let arrived = (*missing).min(chunk.len() as u64);
        *missing -= arrived;
        total.missing_bytes -= arrived;
        total.received_bytes += chunk.len() as u64;
    }
}

impl Drop for MeteredDownload {
    fn drop(&mut self) {
        self.traffic.0.lock().missing_bytes -= self.missing_bytes.unwrap_or(0);
        if let Some(reconnect) = &self.reconnect
            && Some(CANCELLED_RESPONSE_BYTES_MAX) < self.missing_bytes
        {
            reconnect();
        }
    }
}

/// Waits until the responses to a hedged read's `attempts` compete for bandwidth, and one needs it
/// all to meet the deadline. Returns the positions of the other attempts, to be cancelled.
pub(crate) async fn await_attempts_to_cancel(
    attempts: &[&TrafficMeter],
    deadline: Instant,
) -> Vec<usize> {
    // A single attempt has no rival, so there is never anything to cancel.
    if attempts.len() < 2 {
        return std::future::pending().await;
    }

    let mut since = Instant::now();
    let mut before = Vec::<(usize, TrafficSample)>::new();
    loop {
        let samples = attempts.iter().map(|traffic| traffic.sample()).enumerate();
        let samples = Vec::from_iter(samples.filter(|(_, sample)| 0 < sample.missing_bytes));
        let now = Instant::now();
        let positions = samples.iter().map(|(at, _)| *at);

        // Each rival is a response's missing bytes, and the bytes that it has received since
        // `since`.
        let rivals = samples.iter().zip(&before).map(|((_, now), (_, before))| {
            (now.missing_bytes, now.received_bytes - before.received_bytes)
        });

        // Rates are comparable only over a period in which the same responses were arriving.
        if samples.len() < 2 || !positions.clone().eq(before.iter().map(|(at, _)| *at)) {
            since = now;
            before = samples;
        } else if let Some(best) =
            response_to_prioritize(&Vec::from_iter(rivals), now - since, deadline - now)
        {
            return positions.filter(|at| *at != samples[best].0).collect();
        }
        sleep(RATE_COMPARISON_INTERVAL).await;
    }
}

/// Returns the position of the response that will finish first, if it needs the others' bandwidth
/// to finish within the time `left`. Each element of `rivals` has a response's outstanding bytes,
/// and the bytes that it received during `elapsed`.
fn response_to_prioritize(
    rivals: &[(u64, u64)],
    elapsed: Duration,
    left: Duration,
) -> Option<usize> {
    let micros = |(missing, received): (u64, u64)| {
        (u128::from(missing) * elapsed.as_micros())
            .checked_div(received.into())
            .unwrap_or(u128::MAX)
    };

    let best = (0..rivals.len()).min_by_key(|at| micros(rivals[*at]))?;
    let alone = (rivals[best].0, rivals.iter().map(|(_, received)| received).sum());
    let left = left.as_micros();
    (left / 2 < micros(rivals[best]) && micros(alone) <= left).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_wins_only_if_the_bandwidth_of_its_rivals_decides() {
        let choose =
            |rivals| response_to_prioritize(rivals, Duration::from_secs(1), Duration::from_secs(6));
        assert_eq!(choose(&[(1000, 100), (900, 100)]), Some(1));
        assert_eq!(choose(&[(10, 0), (900, 200)]), Some(1), "the first one hangs");
        assert_eq!(choose(&[(1000, 100), (200, 100)]), None, "it is early anyway");
        assert_eq!(choose(&[(2000, 100), (2000, 100)]), None, "it is late anyway");
        assert_eq!(choose(&[(10, 0), (10, 0)]), None);
    }
}
