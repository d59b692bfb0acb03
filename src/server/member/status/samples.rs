//! [`LoadSamples`]: the member's load and latencies in the last hour, in steps of ten seconds.
//!
//! The member takes the samples all the time, so the dashboard shows what happened before it was
//! opened. A sample reads a few counters that exist anyway.

use std::collections::VecDeque;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::histogram::{LatencyHistogram, histogram_delta, p99_seconds};
use kat_core::budget::used_bytes;
use kat_core::replica::Replica;
use kat_wire::api::Api;

/// The time between two samples.
const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of samples that are kept: one hour of them, in less than 50 KiB.
const LOAD_SAMPLES_MAX: usize = 360;

/// The member's load in one ten-second step. Rates are means since the previous sample.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Sample {
    /// The end of the sampled interval, in seconds since 1970.
    time: i64,
    /// Puts per second.
    puts: f64,
    /// Range requests per second.
    gets: f64,
    watchers: u64,
    /// The 99th percentile of the raft log's fsync time, in milliseconds; `None` without an fsync.
    sync: Option<f64>,
    /// The 99th percentile of the latency of ranges, in milliseconds. `write` is that of puts, txns
    /// and deletions.
    read: Option<f64>,
    write: Option<f64>,
    /// The store's logical size (`dbSize`) in bytes, before compression.
    size: i64,
    /// Bytes of memory that the process uses.
    memory: u64,
}

/// The samples of the last hour, the oldest first.
#[derive(Debug, Default)]
pub(super) struct LoadSamples(Mutex<VecDeque<Sample>>);

impl LoadSamples {
    /// Returns the samples taken after `time`, which is in seconds since 1970.
    pub(super) fn taken_after(&self, time: i64) -> Vec<Sample> {
        self.0.lock().iter().filter(|sample| sample.time > time).copied().collect()
    }

    fn push(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == LOAD_SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

/// One reading of a member's cumulative counters.
#[derive(Clone, Debug)]
struct CounterReading {
    at: Instant,
    puts: u64,
    gets: u64,
    /// The latency histograms of fsyncs, reads and writes.
    times: [LatencyHistogram; 3],
}

impl CounterReading {
    fn read(replica: &Replica, api: &Api) -> CounterReading {
        let [reads, writes] = api.call_times();
        let counters = replica.counters();
        CounterReading {
            at: Instant::now(),
            puts: counters.puts.get(),
            gets: counters.ranges.get(),
            times: [counters.log_sync_times(), reads, writes],
        }
    }

    /// Returns the sample for the interval from the reading `before` to this reading.
    fn sample_since(
        &self,
        before: &CounterReading,
        time: i64,
        watchers: u64,
        size: i64,
        memory: u64,
    ) -> Sample {
        let seconds = (self.at - before.at).as_secs_f64().max(0.001);
        // `times` holds the latency histograms in this order. The sample has milliseconds.
        let [sync, read, write] = [0, 1, 2].map(|at| {
            let seconds = p99_seconds(&histogram_delta(&self.times[at], &before.times[at]));
            seconds.map(|seconds| round_to_hundredths(seconds * 1000.0))
        });
        let rate = |now: u64, before: u64| {
            round_to_hundredths(count_as_f64(now.saturating_sub(before)) / seconds)
        };

        Sample {
            time,
            puts: rate(self.puts, before.puts),
            gets: rate(self.gets, before.gets),
            watchers,
            sync,
            read,
            write,
            size,
            memory,
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "it becomes a point in a chart")]
fn count_as_f64(count: u64) -> f64 {
    count as f64
}

/// Rounds a number to two decimals.
fn round_to_hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

/// Adds a sample of the member's load and latencies to `samples` every ten seconds. Never returns.
pub(super) async fn run_load_sampler(replica: &Replica, api: &Api, samples: &LoadSamples) {
    let mut before = CounterReading::read(replica, api);
    let mut ticks = interval_at(before.at + LOAD_SAMPLE_INTERVAL, LOAD_SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let now = CounterReading::read(replica, api);
        let (watchers, _) = replica.watchers();
        let size = replica.reader().sizes().total;
        let memory = used_bytes();
        let time = Timestamp::now().as_second();
        samples.push(now.sample_since(&before, time, watchers, size, memory));
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Syncs and writes that took up to 2 ms.
    fn counts(at: Instant, puts: u64, syncs: u64) -> CounterReading {
        let times = vec![(0.002, syncs), (f64::INFINITY, syncs)];
        CounterReading { at, puts, gets: 7, times: [times.clone(), LatencyHistogram::new(), times] }
    }

    #[test]
    fn a_sample_has_the_rates_since_the_one_before() {
        let begin = Instant::now();
        let before = counts(begin, 100, 10);
        let sample =
            counts(begin + LOAD_SAMPLE_INTERVAL, 350, 110).sample_since(&before, 5, 3, 4096, 9);
        let sync = Some(1.98);
        let read = None;
        let write = Some(1.98);
        let expected = Sample {
            time: 5,
            puts: 25.0,
            gets: 0.0,
            watchers: 3,
            sync,
            read,
            write,
            size: 4096,
            memory: 9,
        };
        assert_eq!(sample, expected);
        let idle =
            counts(begin + LOAD_SAMPLE_INTERVAL, 100, 10).sample_since(&before, 5, 3, 4096, 9);
        assert_eq!((idle.puts, idle.sync), (0.0, None));
    }

    #[test]
    fn the_samples_of_one_hour_are_kept() {
        let samples = LoadSamples::default();
        let begin = Instant::now();
        let zero = counts(begin, 0, 0);
        for time in 0..1000 {
            samples.push(zero.sample_since(&zero, time, 0, 0, 0));
        }
        let times = |after| samples.taken_after(after).iter().map(|it| it.time).collect::<Vec<_>>();
        assert_eq!(times(i64::MIN), (640..1000).collect::<Vec<_>>());
        assert_eq!(times(997), [998, 999]);
    }
}
