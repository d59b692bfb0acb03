//! [`Load`]: the calls that a member has served in the last minute.
//!
//! Each thread counts in its own tables. It merges them into their five-second interval (a step) at
//! its first call after that step, or when a table is full. A reader first merges the tables of all
//! threads. So there is no timer, and an idle member does nothing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ahash::RandomState;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::counts::{Client, Counts};
use super::subject::{RECORDED_KEY_BYTES_MAX, VALUE_WRITING_OPS};
use super::tables::{CallRecord, LoadTable, LoadTableEntry, LoadTables, RecordHashes, SamplingRng};
use kat_core::store::key_text;

const WINDOW_STEP_SECONDS: u64 = 5;
/// The weight of the CPU time of each five-second interval (step), in percent, the newest first.
/// The weight halves every ten seconds, so that a new load soon ranks above one that has ended.
const STEP_WEIGHT_PERCENTS: [u64; 12] = [100, 71, 50, 35, 25, 18, 13, 9, 6, 4, 3, 2];
const WINDOW_STEP_COUNT: u64 = STEP_WEIGHT_PERCENTS.len() as u64;
/// The number of five-second steps that count as recent load: between 10 and 15 seconds.
const RECENT_STEP_COUNT: u64 = 3;

/// The number of per-thread table sets. If there are more threads, some share a set.
const SHARD_COUNT: usize = 16;

/// How long the busiest prefix and client are cached for slow-call warnings.
const BUSIEST_CACHE_TTL: Duration = Duration::from_secs(1);

static NEXT_THREAD_NUMBER: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_THREAD_NUMBER.fetch_add(1, Ordering::Relaxed) % SHARD_COUNT;
}

/// The load statistics of the calls that one member has served in the last minute.
pub struct Load {
    began: Instant,
    hasher: RandomState,
    shards: Vec<Shard>,
    /// The tables of the last five-second steps, by step number. A thread that holds this lock must
    /// not lock a shard.
    steps: Mutex<BTreeMap<u64, LoadTables>>,
    busiest: Mutex<Option<(Instant, Option<BusiestPrefixAndClient>)>>,
}

/// One thread's tables, aligned so that threads share no cache line.
#[repr(align(128))]
struct Shard(Mutex<ShardState>);

/// The load that a thread has counted since it last merged its tables into the member's.
struct ShardState {
    step: u64,
    ends: Instant,
    tables: LoadTables,
    dice: SamplingRng,
}

/// The grouping of the rows of `kat-agent top`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LoadGrouping {
    /// One row per prefix and operation.
    #[default]
    Prefix,
    /// One row per client.
    Client,
    /// One row per key or range, and operation.
    Key,
    /// One row per client and watched range.
    Watch,
}

/// The load statistics of one member. Several entries may belong to one row of `top`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadReport {
    /// The length of the reported period, in seconds: a minute at most.
    pub seconds: f64,
    /// The CPU time of all calls, in nanoseconds. Here and in the entries, older calls weigh less.
    pub work: u64,
    /// Whether calls were left out, so that the counts are lower bounds.
    pub is_estimate: bool,
    /// At most 512 entries, in no order.
    pub entries: Vec<LoadEntry>,
}

/// One entry of a load report: a group of calls that were counted together.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadEntry {
    /// The operation, such as `list` or `LeaseGrant`.
    pub op: String,
    /// The prefix or key as text; none if the calls have no keys, or too many prefixes.
    pub key: Option<String>,
    /// Whether `key` is a prefix instead of a single key.
    pub is_prefix: bool,
    /// The client that caused most of the entry's CPU time.
    pub client: Client,
    /// The port of one of that client's busy connections, or zero.
    pub port: u16,
    /// The summed statistics of the entry's calls.
    pub counts: Counts,
}

/// The client that has written the most bytes under a key prefix in the last minute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TopWriter {
    /// The prefix that the client writes to, as text.
    pub prefix: String,
    /// The client's name and address, as text.
    pub client: String,
    /// The request bytes per second of the client's puts and txns under the prefix.
    pub bytes_per_second: u64,
}

/// The prefix and client with the most CPU time in the last seconds, as text.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusiestPrefixAndClient {
    pub(crate) prefix: String,
    pub(crate) client: String,
}

impl Load {
    /// Creates empty load statistics, whose first interval begins at `now`.
    pub(crate) fn new(now: Instant) -> Load {
        let current = || ShardState {
            step: 0,
            ends: now + Duration::from_secs(WINDOW_STEP_SECONDS),
            tables: LoadTables::default(),
            dice: SamplingRng::default(),
        };
        Load {
            began: now,
            hasher: RandomState::new(),
            shards: (0..SHARD_COUNT).map(|_| Shard(Mutex::new(current()))).collect(),
            steps: Mutex::default(),
            busiest: Mutex::default(),
        }
    }

    /// Returns the load of the last minute, grouped as `by` says. Merging the tables may take some
    /// milliseconds.
    pub fn report(&self, by: LoadGrouping) -> LoadReport {
        self.report_at(by, Instant::now())
    }

    /// Returns the client that has sent the most bytes in puts and txns for keys with a prefix,
    /// in the last minute. The empty prefix stands for all keys.
    pub fn writer(&self, prefix: &[u8]) -> Option<TopWriter> {
        let now = Instant::now();
        let bytes = |entry: &LoadTableEntry| {
            let group = entry.key.as_deref()?;
            let overlaps = group.starts_with(prefix) || prefix.starts_with(group);
            (overlaps && VALUE_WRITING_OPS.contains(&entry.op)).then_some(entry.counts.bytes_in)
        };

        let (BusiestPrefixAndClient { prefix, client }, bytes) =
            self.top_prefix_and_client(now, WINDOW_STEP_COUNT, bytes)?;
        Some(TopWriter {
            prefix,
            client,
            bytes_per_second: bytes / self.window_duration(now).as_secs(),
        })
    }

    /// Returns the prefix and client with the most CPU time in the last seconds. The result is
    /// cached, because each slow-call warning needs it.
    pub(crate) fn busiest_prefix_and_client(&self) -> Option<BusiestPrefixAndClient> {
        let now = Instant::now();
        let mut known = self.busiest.lock();
        if known.as_ref().is_none_or(|(at, _)| *at + BUSIEST_CACHE_TTL <= now) {
            let found =
                self.top_prefix_and_client(now, RECENT_STEP_COUNT, |entry| Some(entry.counts.work));
            *known = Some((now, found.map(|(busiest, _)| busiest)));
        }
        known.as_ref()?.1.clone()
    }

    /// Counts a call that has ended now.
    pub(super) fn count_record(&self, record: &CallRecord<'_>, now: Instant) {
        let hashes = RecordHashes {
            client: self.hasher.hash_one(record.client),
            group: self.hasher.hash_one((record.op, record.group)),
            key: self.hasher.hash_one((record.op, record.key, record.is_prefix)),
        };

        let current = &mut *self.shards[SHARD.with(|shard| *shard)].0.lock();
        if current.ends <= now || current.tables.is_full() {
            self.flush_shard(current, now);
        }
        current.tables.count_record(record, hashes, &mut current.dice);
    }

    /// Builds the load report of the window that ends at `now`, in which recent CPU time weighs
    /// most.
    fn report_at(&self, by: LoadGrouping, now: Instant) -> LoadReport {
        let newest = self.step_number_at(now);
        let mut all = LoadTables::default();
        // This collects the tables of all threads, and releases the lock that it returns.
        drop(self.merge_shards(now));
        for (step, percent) in (0..=newest).rev().zip(STEP_WEIGHT_PERCENTS) {
            // The lock is held for one step at a time: the threads of the API wait for it.
            let scaled =
                self.steps.lock().get(&step).map(|tables| tables.with_scaled_cpu_time(percent));
            all.merge(scaled.unwrap_or_default());
        }
        all.prune();

        // `prefixes` and `clients` have only the calls that are not in `pairs`, so their reports
        // need both tables.
        let none = LoadTable::default();
        let (pairs, table) = match by {
            LoadGrouping::Prefix => (&all.pairs, &all.prefixes),
            LoadGrouping::Client => (&all.pairs, &all.clients),
            LoadGrouping::Key => (&none, &all.keys),
            LoadGrouping::Watch => (&none, &all.watches),
        };
        let entry = |entry: &LoadTableEntry| LoadEntry {
            op: entry.op.to_owned(),
            key: entry.key.as_deref().map(format_truncated_key),
            is_prefix: entry.is_prefix && matches!(by, LoadGrouping::Key | LoadGrouping::Watch),
            client: entry.client.clone(),
            port: entry.port,
            counts: entry.counts.clone(),
        };

        LoadReport {
            seconds: self.window_duration(now).as_secs_f64(),
            work: all.work,
            is_estimate: table.is_lossy,
            entries: pairs.entries.iter().chain(&table.entries).map(entry).collect(),
        }
    }

    /// Returns the pair of prefix and client with the largest sum of `figure` over its entries in
    /// the last `count` five-second intervals, and that sum. Entries for which `figure` returns
    /// `None` are skipped.
    fn top_prefix_and_client(
        &self,
        now: Instant,
        count: u64,
        figure: impl Fn(&LoadTableEntry) -> Option<u64>,
    ) -> Option<(BusiestPrefixAndClient, u64)> {
        let steps = self.merge_shards(now);
        let mut sums = BTreeMap::<_, u64>::new();
        for (_, tables) in steps.range(self.oldest_step_number(now, count)..) {
            // `prefixes` has only the calls that are not in `pairs`, so no call counts twice.
            for entry in tables.pairs.entries.iter().chain(&tables.prefixes.entries) {
                let Some(figure) = figure(entry) else { continue };
                let sum = sums.entry((entry.key.as_deref(), &entry.client)).or_default();
                *sum = sum.saturating_add(figure);
            }
        }

        let ((group, client), sum) = sums.into_iter().max_by_key(|(_, sum)| *sum)?;
        let prefix = group.map(format_truncated_key).unwrap_or_default();
        Some((BusiestPrefixAndClient { prefix, client: client.to_string() }, sum))
    }

    /// Merges the load tables of all threads, and returns the locked tables of each five-second
    /// interval.
    fn merge_shards(&self, now: Instant) -> MutexGuard<'_, BTreeMap<u64, LoadTables>> {
        for shard in &self.shards {
            self.flush_shard(&mut shard.0.lock(), now);
        }
        self.steps.lock()
    }

    /// Moves a thread's load tables into their five-second interval, and drops intervals older than
    /// a minute.
    #[cold]
    fn flush_shard(&self, current: &mut ShardState, now: Instant) {
        let tables = std::mem::take(&mut current.tables);
        let mut steps = self.steps.lock();
        if tables.work > 0 {
            let step = steps.entry(current.step).or_default();
            step.merge(tables);
            step.prune();
        }

        let first = self.oldest_step_number(now, WINDOW_STEP_COUNT);
        steps.retain(|step, _| first <= *step);
        current.step = current.step.max(self.step_number_at(now));
        current.ends = self.began + Duration::from_secs((current.step + 1) * WINDOW_STEP_SECONDS);
    }

    fn step_number_at(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.began).as_secs() / WINDOW_STEP_SECONDS
    }

    /// Returns the number of the oldest of the last `count` five-second intervals.
    fn oldest_step_number(&self, now: Instant, count: u64) -> u64 {
        (self.step_number_at(now) + 1).saturating_sub(count)
    }

    /// Returns the time that the load statistics cover: between a second and a minute.
    fn window_duration(&self, now: Instant) -> Duration {
        let oldest_step = self.oldest_step_number(now, WINDOW_STEP_COUNT);
        let first = self.began + Duration::from_secs(oldest_step * WINDOW_STEP_SECONDS);
        now.saturating_duration_since(first).max(Duration::from_secs(1))
    }
}

/// Formats a key as text, and appends `...` if the key may have been truncated.
pub(super) fn format_truncated_key(key: &[u8]) -> String {
    key_text(key) + if key.len() < RECORDED_KEY_BYTES_MAX { "" } else { "..." }
}

#[cfg(test)]
mod tests;
