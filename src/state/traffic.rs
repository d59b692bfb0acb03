//! [`Traffic`]: measures the responses of an endpoint, to distinguish a slow one from a hung one.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tonic::body::Body;

/// The length of the prefix of a gRPC message: a flag, and the length of the message.
const PREFIX_BYTES: u64 = 5;

/// The responses to the unary calls of one endpoint.
#[derive(Default)]
pub(crate) struct Traffic(Mutex<Sample>);

/// The counters of [`Traffic`] at one time.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) received_bytes: u64,
    /// The bytes that are still missing from the responses that have begun.
    missing_bytes: u64,
    /// The time until the last response began.
    pub(crate) latency: Duration,
}

/// One response, which counts in [`Traffic`] until it is dropped.
struct Download {
    traffic: Arc<Traffic>,
    /// `None` before the first chunk.
    missing_bytes: Option<u64>,
}

impl Traffic {
    pub(crate) fn sample(&self) -> Sample {
        *self.0.lock()
    }

    /// Counts the body of a response that began `latency` after its request.
    pub(crate) fn count(self: Arc<Traffic>, body: Body, latency: Duration) -> Body {
        self.0.lock().latency = latency;
        let mut download = Download { traffic: self, missing_bytes: None };
        Body::new(body.map_frame(move |frame| {
            frame.data_ref().inspect(|chunk| download.on_chunk(chunk));
            frame
        }))
    }
}

impl Sample {
    /// Returns whether responses have arrived since `before`, which is one `interval` old, and at
    /// a rate that completes them in the time that is `left`.
    pub(crate) fn is_on_time(self, before: Sample, interval: Duration, left: Duration) -> bool {
        let received = u128::from(self.received_bytes - before.received_bytes);
        // A response that began during the interval shows no rate yet.
        let missing = u128::from(self.missing_bytes.min(before.missing_bytes));
        received > 0 && missing * interval.as_micros() <= received * left.as_micros()
    }
}

impl Download {
    fn on_chunk(&mut self, chunk: &[u8]) {
        let mut total = self.traffic.0.lock();
        let missing = self.missing_bytes.get_or_insert_with(|| {
            let length = chunk.get(1..).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
            let announced = PREFIX_BYTES + u64::from(u32::from_be_bytes(length));
            total.missing_bytes += announced;
            announced
        });
        let arrived = (*missing).min(chunk.len() as u64);
        *missing -= arrived;
        total.missing_bytes -= arrived;
        total.received_bytes += chunk.len() as u64;
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.traffic.0.lock().missing_bytes -= self.missing_bytes.unwrap_or(0);
    }
}
