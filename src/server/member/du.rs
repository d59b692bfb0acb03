//! The query `du`: the prefixes and keys that fill the store, and their growth in the last hour.
//!
//! The sizes are read from the key index for each query. For the growth, the member keeps a sample
//! of the sizes every few minutes, in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tonic::Status;

use kat_core::replica::Replica;
use kat_core::store::{PrefixRow, Reader, SizeSample, key_text, parse_key_text};
use kat_core::tasks::spawn_blocking;
use kat_wire::transport::Queries;

/// The name of the query `du`, which reports the sizes of prefixes.
pub const QUERY: &str = "du";

const SIZE_SAMPLE_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The number of size samples that are kept, so that the oldest is 60 to 65 minutes old.
const SIZE_SAMPLES_MAX: usize = 13;
/// The timeout of the ReadIndex before a query. A member without a quorum then responds from its
/// own store.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
const REPORT_ROWS_DEFAULT: usize = 20;
const LONG_HISTORY_KEYS_MAX: usize = 5;
/// The maximum length of the queried prefix, in bytes, because every row repeats the prefix.
const PREFIX_BYTES_MAX: usize = 2048;

/// The arguments of the query `du`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Arguments {
    /// The key prefix whose contents are listed, with `\xNN` for any byte; empty for the whole
    /// store.
    pub prefix: String,
    /// The maximum number of key groups in the report; 20 by default.
    pub limit: Option<usize>,
}

/// The response to the query `du`. Keys are text, with `\xNN` for unprintable bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The name of the member that responds.
    pub member: String,
    /// The queried prefix.
    pub prefix: String,
    /// The revision of the store.
    pub revision: i64,
    /// The period that the growth figures cover, in seconds: about an hour, or less if the member
    /// has started since.
    pub growth_seconds: u64,
    /// Whether all key groups were measured. If not, small groups may be missing from `rows`.
    pub complete: bool,
    /// The totals of all keys below the prefix.
    pub total: Row,
    /// The largest key groups below the prefix.
    pub rows: Vec<Row>,
    /// The totals of the keys that are in no row, if there are any.
    pub others: Option<Row>,
    /// Single keys with many old versions.
    pub long_histories: Vec<History>,
    /// The quotas of the prefixes that contain the queried prefix or lie below it.
    pub quotas: Vec<Quota>,
}

/// The sizes of a group of keys: all keys with one prefix, or a single key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    /// The group's prefix, or the single key.
    pub prefix: String,
    /// Whether the row is a single key.
    pub is_key: bool,
    /// The number of live keys.
    pub keys: u64,
    /// The size of the keys' newest versions, in bytes.
    pub live_bytes: u64,
    /// The size of older versions and of tombstones, in bytes.
    pub history_bytes: u64,
    /// The change of live and history bytes together, over `Report::growth_seconds`.
    pub growth_bytes: i64,
    /// Whether `growth_bytes` is an estimate.
    pub growth_is_estimate: bool,
}

/// A key with a long history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct History {
    /// The key, with `\xNN` for unprintable bytes.
    pub key: String,
    /// The number of the key's old versions.
    pub versions: u64,
    /// The size of the key's old versions, in bytes.
    pub history_bytes: u64,
}

/// The quota and usage of a prefix, on the member that responds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Quota {
    /// The key prefix to which the quota applies.
    pub prefix: String,
    /// The size of the prefix's live keys, in bytes.
    pub live_bytes: u64,
    /// The prefix's quota in bytes. For `auto`, the size at which the prefix was closed.
    pub quota_bytes: u64,
    /// Whether the prefix is closed: it accepts no new keys.
    pub closed: bool,
    /// Whether the prefix was closed by the quota setting `auto`, which closes the prefix that
    /// fills the store.
    pub auto: bool,
    /// Whether the prefix accepts no updates either, because the store is nearly full.
    pub frozen: bool,
}

type SizeSamples = Mutex<VecDeque<(Instant, Arc<SizeSample>)>>;

/// Registers the query `du`, and returns an endless task that samples the prefix sizes.
pub(super) fn start_du_service(
    queries: &Queries,
    replica: &Replica,
) -> impl Future<Output = ()> + use<> {
    let samples = Arc::new(SizeSamples::default());
    let for_query = replica.clone();
    let samples_for_query = Arc::clone(&samples);
    queries.register(QUERY, move |arguments| {
        handle_du_query(for_query.clone(), Arc::clone(&samples_for_query), arguments)
    });
    run_size_sampler(replica.clone(), samples)
}

/// Answers `du`: the sizes under a prefix, and their growth since the oldest sample.
async fn handle_du_query(
    replica: Replica,
    samples: Arc<SizeSamples>,
    arguments: Arguments,
) -> Result<Report, Status> {
    let prefix = parse_key_text(&arguments.prefix);
    if prefix.len() > PREFIX_BYTES_MAX {
        let problem = format!("the prefix is longer than {PREFIX_BYTES_MAX} bytes");
        return Err(Status::invalid_argument(problem));
    }

    // The result is ignored: without a quorum, the member still reports its own store.
    timeout(READ_INDEX_TIMEOUT, replica.linearize()).await.ok();
    let limit = arguments.limit.unwrap_or(REPORT_ROWS_DEFAULT);
    let work = move || {
        let reader = replica.reader();
        let oldest = samples.lock().front().cloned();
        let (taken, sample) = oldest.unwrap_or_else(|| take_size_sample(reader));
        let own =
            reader.members().into_iter().find(|member| member.id == replica.identity().member.0);
        Report {
            member: own.map(|member| member.name).unwrap_or_default(),
            growth_seconds: taken.elapsed().as_secs(),
            ..build_du_report(reader, &sample, &prefix, limit)
        }
    };
    spawn_blocking(work).await.map_err(|why| Status::internal(why.to_string()))
}

/// Builds a report with at most `limit` rows. The caller fills in `member` and `growth_seconds`.
fn build_du_report(reader: &Reader, sample: &SizeSample, prefix: &[u8], limit: usize) -> Report {
    let revision = reader.revision();
    let listing = reader.list_prefixes(prefix);
    let row = |row: &PrefixRow| {
        let growth = sample.growth(row);
        Row {
            prefix: key_text(&row.prefix),
            is_key: row.is_key,
            keys: row.sums.keys,
            live_bytes: row.sums.live,
            history_bytes: row.sums.history,
            growth_bytes: growth.bytes,
            growth_is_estimate: growth.is_estimate,
        }
    };

    let total = row(&listing.total);
    let rows = Vec::from_iter(listing.rows.iter().take(limit).map(row));
    let has_others = !listing.is_complete || rows.len() < listing.rows.len();

    let histories = reader.long_histories(prefix).into_iter().take(LONG_HISTORY_KEYS_MAX);
    let histories = histories.map(|history| History {
        key: key_text(&history.key),
        versions: history.versions,
        history_bytes: history.bytes,
    });

    Report {
        member: String::new(),
        prefix: key_text(prefix),
        revision,
        growth_seconds: 0,
        complete: listing.is_complete,
        // The row for the other groups is the total minus the rows that are shown.
        others: has_others.then(|| rows.iter().fold(total.clone(), subtract_row)),
        total,
        rows,
        long_histories: histories.collect(),
        quotas: quotas_overlapping_prefix(reader, prefix),
    }
}

/// Returns the quotas of the prefixes that contain `prefix` or lie below it.
pub(super) fn quotas_overlapping_prefix(reader: &Reader, prefix: &[u8]) -> Vec<Quota> {
    let all = reader.prefix_quotas().into_iter();
    let near =
        all.filter(|quota| quota.prefix.starts_with(prefix) || prefix.starts_with(&quota.prefix));
    near.map(|quota| Quota {
        prefix: key_text(&quota.prefix),
        live_bytes: quota.live,
        quota_bytes: quota.quota,
        closed: quota.is_closed(),
        auto: quota.is_auto,
        frozen: quota.is_frozen,
    })
    .collect()
}

/// Subtracts `row` from `rest`, saturating: `row` was measured later, so writes may have made it
/// the larger one.
fn subtract_row(rest: Row, row: &Row) -> Row {
    Row {
        keys: rest.keys.saturating_sub(row.keys),
        live_bytes: rest.live_bytes.saturating_sub(row.live_bytes),
        history_bytes: rest.history_bytes.saturating_sub(row.history_bytes),
        growth_bytes: rest.growth_bytes - row.growth_bytes,
        growth_is_estimate: rest.growth_is_estimate || row.growth_is_estimate,
        ..rest
    }
}

fn take_size_sample(reader: &Reader) -> (Instant, Arc<SizeSample>) {
    (Instant::now(), Arc::new(SizeSample::of(reader)))
}

/// Samples the store's sizes periodically, so that `du` can report their growth. Never returns.
async fn run_size_sampler(replica: Replica, samples: Arc<SizeSamples>) {
    // The entries that a member replays or fetches at its start are no growth.
    while replica.status().leader.is_none() {
        sleep(LEADER_POLL_INTERVAL).await;
    }
    replica.linearize().await.ok();

    loop {
        let reader = replica.reader().clone();
        if let Ok(sample) = spawn_blocking(move || take_size_sample(&reader)).await {
            let mut samples = samples.lock();
            samples.push_back(sample);
            if samples.len() > SIZE_SAMPLES_MAX {
                samples.pop_front();
            }
        }
        sleep(SIZE_SAMPLE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::super::tests::{open_member, origin};
    use super::*;

    #[tokio::test]
    async fn a_prefix_is_limited_by_its_length_in_bytes() {
        let (_folder, member) = open_member(&origin(false)).await;
        let du = |prefix: String| {
            let arguments = Arguments { prefix, limit: None };
            handle_du_query(member.replica().clone(), Arc::default(), arguments)
        };

        let refusal = du("a".repeat(PREFIX_BYTES_MAX + 1)).await.map(drop).unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument);
        assert_eq!(refusal.message(), "the prefix is longer than 2048 bytes");

        for byte in ["a", r"\x00"] {
            let longest = byte.repeat(PREFIX_BYTES_MAX);
            assert_eq!(du(longest.clone()).await.unwrap().prefix, longest);
        }
    }
}
