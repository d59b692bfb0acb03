//! [`Scrubs`]: the progress and the last outcome of a member's scrubs, for queries, the status and
//! the metrics.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::peers::Response;
use super::record::{Finding, FindingKind, Outcome, ScrubRecord, cluster_and_member_ids};
use crate::host::{Gauge, Host, MemberPath};
use kat_core::replica::{Doubt, Replica};
use kat_core::store::Digest;
use kat_proto::ids::LogIndex;
use kat_proto::units::duration;

/// The name of the query that starts a scrub or polls its progress. It takes [`Arguments`], and
/// returns a [`ScrubStatus`].
pub const QUERY: &str = "scrub";

/// How many scrub digests (a store's checksums) are kept for slower peers to fetch. A further
/// digest replaces the oldest.
const RETAINED_DIGESTS_MAX: usize = 8;

/// The arguments of the scrub query, [`QUERY`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Arguments {
    /// A time on each member's own clock, keyed by member ID in hex. The member starts a scrub
    /// unless one has begun since that time, so repeating the query starts no further scrub.
    pub since: BTreeMap<String, Timestamp>,
}

/// The scrub status of one member: the running scrub and the last outcome.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScrubStatus {
    /// The current time on the member's clock.
    pub now: Timestamp,
    /// The progress of the running scrub, if any.
    pub running: Option<ScrubProgress>,
    /// The last scrub that has ended.
    pub last: Option<Outcome>,
    /// Whether the damage that the last scrub has found is still there.
    pub is_damaged: bool,
}

/// The progress of a scrub.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScrubProgress {
    /// The time at which the scrub began.
    pub began: Timestamp,
    /// The number of bytes read so far.
    pub done_bytes: u64,
    /// An estimate of the total bytes that the scrub will read.
    pub total_bytes: u64,
}

/// The scrub state that a member's scrub task shares with queries, the status and the metrics.
pub struct Scrubs {
    pub(super) host: Arc<dyn Host>,
    pub(super) replica: Replica,
    /// The bytes that the running scrub has read.
    pub(super) done: Arc<AtomicU64>,
    /// Notified when a scrub is requested.
    pub(super) requested: Notify,
    /// Notified on each status query.
    pub(super) observed: Notify,
    /// How often peers have fetched a digest since this member computed its last one.
    pub(super) fetched: watch::Sender<usize>,
    /// Held during a scrub, and during any other change of the last outcome.
    pub(super) turn: tokio::sync::Mutex<()>,
    inner: Mutex<ScrubState>,
}

#[derive(Default)]
struct ScrubState {
    running: Option<ScrubProgress>,
    last: Option<ScrubRecord>,
    is_requested: bool,
    /// This member's checksums from its latest scrubs, oldest first, each with the log index of the
    /// entry that started the scrub.
    digests: VecDeque<(LogIndex, Option<Digest>)>,
}

impl Scrubs {
    /// Loads the last scrub outcome from disk, and makes the replica keep scrub marks (the raft
    /// entries that start a scrub) for [`run`](super::run).
    pub fn new(host: Arc<dyn Host>, replica: Replica) -> Scrubs {
        // A record with another cluster or member ID does not describe this member's files.
        let is_own =
            |record: &ScrubRecord| record.owner == cluster_and_member_ids(replica.identity());
        let last = host.read_json(MemberPath::Scrub).filter(is_own);
        replica.expect_marks();

        let scrubs = Scrubs {
            host,
            replica,
            done: Arc::default(),
            requested: Notify::default(),
            observed: Notify::default(),
            fetched: watch::Sender::default(),
            turn: tokio::sync::Mutex::default(),
            inner: Mutex::default(),
        };
        if let Some(record) = last {
            scrubs.on_scrub_ended(record);
        }
        scrubs
    }

    pub(super) fn last_record(&self) -> Option<ScrubRecord> {
        self.inner.lock().last.clone()
    }

    pub(super) fn is_scrub_requested(&self) -> bool {
        self.inner.lock().is_requested
    }

    pub(super) fn on_scrub_started(&self, began: Timestamp, total_bytes: u64) {
        self.done.store(0, Ordering::Relaxed);
        let mut inner = self.inner.lock();
        inner.running = Some(ScrubProgress { began, done_bytes: 0, total_bytes });
        inner.is_requested = false;
    }

    pub(super) fn store_digest(&self, mark: LogIndex, digest: Option<Digest>) {
        self.fetched.send_replace(0);
        let digests = &mut self.inner.lock().digests;
        if digests.len() == RETAINED_DIGESTS_MAX {
            digests.pop_front();
        }
        digests.push_back((mark, digest));
    }

    /// Adopts the outcome of a scrub, which may have been loaded from an earlier run of the member.
    pub(super) fn on_scrub_ended(&self, record: ScrubRecord) {
        let damage = record.outcome.damage().map(|finding| finding.text.clone());
        self.replica.set_known_damage(record.generation, damage);

        let doubt = if record.outcome.has_finding(FindingKind::Differs) {
            Some(Doubt::Outvoted)
        } else if record.outcome.has_finding(FindingKind::Disputed) {
            Some(Doubt::Disputed)
        } else {
            None
        };
        self.replica.set_doubt(record.generation, doubt);

        let mut inner = self.inner.lock();
        inner.running = None;
        inner.last = Some(record);
    }

    /// Ends the dispute about this member's store, which other members may then copy. Known damage
    /// still prevents that.
    ///
    /// # Errors
    /// Fails with the reason if a scrub is running, or the decision cannot be saved.
    pub async fn trust_store(&self) -> Result<(), String> {
        let Ok(_turn) = self.turn.try_lock() else { return Err("a scrub is running".to_owned()) };
        let Some(mut record) = self.last_record() else { return Ok(()) };

        // No comparison has confirmed the store, so the outcome does not become a plain "ok".
        let text = "the operator trusts this store, although another one differs";
        for finding in &mut record.outcome.findings {
            if finding.kind == FindingKind::Disputed {
                *finding = FindingKind::NotCompared.into_finding(text);
            }
        }

        let host = Arc::clone(&self.host);
        let save = move || host.write_json(MemberPath::Scrub, &record).map(|()| record);
        let saved = self.host.run_blocking(save).await.map_err(|panic| panic.text)?;
        self.on_scrub_ended(saved.map_err(|report| report.what)?);
        tracing::warn!(event = "store_trusted", "{text}");
        Ok(())
    }

    /// Answers the scrub query ([`QUERY`]) with the current status, and requests a scrub if
    /// `arguments` ask for one.
    pub fn query(&self, arguments: &Arguments) -> ScrubStatus {
        if let Some(since) = arguments.since.get(&self.replica.identity().member.to_string()) {
            let mut inner = self.inner.lock();
            let last = inner.last.as_ref().map(|last| last.outcome.began);
            if inner.running.map(|running| running.began).or(last) < Some(*since) {
                inner.is_requested = true;
                self.requested.notify_one();
            }
        }
        self.observed.notify_waiters();
        self.standing()
    }

    /// Answers a peer's query for this member's checksums. `mark` is the log index of the entry
    /// that started the scrub.
    pub fn digest(&self, mark: LogIndex) -> Response {
        // Read in this order: the applier stores a mark before its entry counts as applied.
        let applied = self.replica.status().applied;
        let last_mark = self.replica.last_mark();

        match self.inner.lock().digests.iter().find(|(index, _)| *index >= mark) {
            Some((index, Some(digest))) if *index == mark => {
                self.fetched.send_modify(|count| *count += 1);
                Response::Digest(*digest)
            }
            None if mark <= last_mark => Response::Pending,
            None if applied < mark => Response::Behind,
            Some(_) | None => Response::Missing,
        }
    }

    /// Returns the progress of the running scrub, and the outcome of the last one.
    pub fn standing(&self) -> ScrubStatus {
        let inner = self.inner.lock();
        let done_bytes = self.done.load(Ordering::Relaxed);
        ScrubStatus {
            now: self.host.wall_clock_time(),
            running: inner.running.map(|running| ScrubProgress { done_bytes, ..running }),
            last: inner.last.as_ref().map(|last| last.outcome.clone()),
            is_damaged: self.replica.known_damage().is_some(),
        }
    }

    /// Returns the Prometheus gauges for the running and the last scrub.
    pub fn gauges(&self) -> Vec<Gauge> {
        let standing = self.standing();
        let problems = i64::try_from(standing.problems().count()).unwrap_or(i64::MAX);
        let has =
            |kind| i64::from(standing.last.as_ref().is_some_and(|last| last.has_finding(kind)));

        vec![
            ("kat_scrub_running", "Whether a scrub is running.", standing.running.is_some().into()),
            (
                "kat_scrub_last_end_timestamp_seconds",
                "End time of the last scrub, or 0.",
                standing.last.as_ref().map_or(0, |last| last.ended.as_second()),
            ),
            (
                "kat_scrub_problems",
                "Number of unrepaired problems that the last scrub found.",
                problems,
            ),
            (
                "kat_scrub_damaged",
                "Whether this member is known to be damaged.",
                standing.is_damaged.into(),
            ),
            (
                "kat_scrub_dropped_segment",
                "Whether the last scrub dropped a damaged segment of the raft log.",
                has(FindingKind::DroppedSegment),
            ),
            (
                "kat_scrub_incomplete",
                "Whether the last scrub left data unread.",
                has(FindingKind::Incomplete),
            ),
        ]
    }
}

impl ScrubStatus {
    /// Returns the findings that need a repair or the operator.
    pub fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.last.iter().flat_map(|last| &last.findings).filter(|finding| match finding.kind {
            FindingKind::Disputed => true,
            kind => kind.is_damage() && self.is_damaged,
        })
    }

    /// Returns the scrub's line for the status output, or `None` before the first scrub.
    pub fn line(&self) -> Option<String> {
        if let Some(ScrubProgress { done_bytes, total_bytes, .. }) = self.running {
            return Some(format!("running ({}%)", (done_bytes * 100 / total_bytes.max(1)).min(99)));
        }
        let last = self.last.as_ref()?;
        let age = duration((self.now.as_second() - last.ended.as_second()).max(0).unsigned_abs());
        let repaired = if last.damage().is_some() && !self.is_damaged { ", repaired" } else { "" };
        Some(format!("{age} ago ({}{repaired})", last.label()))
    }
}
