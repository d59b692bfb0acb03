//! Collects a member's status report about itself, which needs no quorum.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::diagnosis::DiagnosisKind;
use super::facts::{Alarm, DiskSpace, Health, NodeFacts, Role};
use super::observer::{Observer, StatusHooks};
use super::sentence::{Part, Sentence};
use super::survey::{EXPIRES_SOON_SECONDS, Notes};
use super::{checks, permissions};
use crate::member::monitor::alarm_name;
use kat_core::engine::Space;
use kat_core::replica::RoundTrip;
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::AlarmMember;
use kat_proto::ids::MemberId;
use kat_wire::api::{Tls, Transport};

/// How long a status report waits for the member's own raft state, and for its disk.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// The free bytes below which the status counts a disk as nearly full. A KAT node decides that by
/// whether it has had to delete its reserve file instead.
const DISK_FREE_BYTES_MIN: u64 = 32 << 20;
/// The maximum number of client certificates in a report. Those that expire first are kept.
const REPORTED_CERTIFICATES_MAX: usize = 20;

/// A member's status report to its peers.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MemberStatusReport {
    #[serde(flatten)]
    pub(super) facts: NodeFacts,
    /// A description of the member's part that makes no progress, if any.
    pub(super) stall: Option<String>,
    pub(super) is_way_back_closed: Option<bool>,
    #[serde(default)]
    pub(super) notes: Notes,
}

/// The parts of a status report that need disk access.
#[derive(Default)]
struct DiskFacts {
    free_bytes: Option<u64>,
    /// The validity period, in seconds since 1970, of the member's certificate that expires first.
    certificate: Option<(i64, i64)>,
    /// The reason why a listener refuses all TLS connections, if one does.
    tls_obstacle: Option<String>,
    is_way_back_closed: Option<bool>,
}

/// Runs the member's status checks (a linearizable read, and connections to the voters), and then
/// collects its status report.
pub(super) async fn collect_report_with_checks(observer: &Arc<Observer>) -> MemberStatusReport {
    let checks = Some(checks::run_status_checks(observer).await);
    let mut report = collect_report(observer).await;
    report.facts.checks = checks;
    report
}

/// Collects the member's status report, with the additions of its features and of its node.
pub(super) async fn collect_report(observer: &Arc<Observer>) -> MemberStatusReport {
    let StatusHooks { sources, completion, tls } = observer.status_hooks();
    // After a timeout, the last measurement is reported.
    let measured = timeout(LOCAL_READ_TIMEOUT, observer.disk.measure(observer.replica.reader()));
    let (mut facts, on_disk, _) =
        tokio::join!(collect_in_memory_facts(observer), read_disk_facts(observer, tls), measured);

    let DiskFacts { free_bytes, certificate, tls_obstacle, is_way_back_closed } = on_disk;
    facts.disk = free_bytes
        .map(|free_bytes| DiskSpace { free_bytes, is_short: free_bytes < DISK_FREE_BYTES_MIN });
    let room = free_bytes.map(Transport::largest_snapshot);
    // A snapshot's size is counted uncompressed, so the room is scaled by the compression ratio.
    facts.snapshot_room_bytes = room.map(|room| observer.replica.reader().fitting_into(room));
    if let Some((begins, ends)) = certificate {
        facts.certificate_ends = Timestamp::from_second(ends).ok();
        facts.certificate_days = u32::try_from((ends - begins) / (24 * 3600)).unwrap_or(0);
    }
    // `completion` is the hook with which a node adds its own facts.
    if let Some(complete) = completion {
        facts = complete(facts).await;
    }

    let mut notes = Notes::of(if facts.name.is_empty() { &facts.member } else { &facts.name });
    observer.space.add_to_status(observer.replica.reader(), &mut facts, &mut notes);
    observer.disk.add_to_status(&mut notes);
    permissions::report_duplicate_permissions(observer.replica.reader(), &mut notes);
    notes.fact("storageFormat", &observer.replica.reader().format());
    notes.fact("started", &observer.started);

    if observer.api.is_at_connection_limit() {
        let text = Sentence::of_member("{} accepts no more connections of clients", &notes.name());
        let fix = "close idle clients, or raise the limit of open files (LimitNOFILE=) or of \
                   memory, and restart it";
        notes.problem(DiagnosisKind::Network, Health::Degraded, text, fix);
    }
    if let Some(why) = tls_obstacle {
        let values = [Part::member(notes.name()), Part::words(why)];
        let text = Sentence::new("{} refuses all new TLS connections: {}", values);
        let fix = "correct the file; the member needs no restart";
        notes.problem(DiagnosisKind::Certificate, Health::Degraded, text, fix);
    }

    notes.certificates = observer.api.client_certificates();
    for source in &sources {
        source(&mut notes);
    }
    notes.certificates.retain(|client| client.ends - facts.now.as_second() < EXPIRES_SOON_SECONDS);
    notes.certificates.sort_by_key(|client| client.ends);
    notes.certificates.truncate(REPORTED_CERTIFICATES_MAX);

    let stall = observer.replica.stall().map(|stall| stall.to_string());
    MemberStatusReport { facts, stall, is_way_back_closed, notes }
}

impl Observer {
    /// Returns this member's own status report, without running its checks.
    pub async fn facts(self: &Arc<Observer>) -> NodeFacts {
        collect_report(self).await.facts
    }
}

/// Collects the facts about this member that need no access to its disk.
async fn collect_in_memory_facts(observer: &Observer) -> NodeFacts {
    let Observer { replica, timeline, heartbeat, .. } = observer;
    let reader = replica.reader();
    let raft = replica.status();
    let me = replica.identity().member;
    // Only the raft leader knows how far the log of each member matches its own.
    let matched = async { if raft.is_leader { replica.matched().await } else { None } };
    let matched = timeout(LOCAL_READ_TIMEOUT, matched).await.ok().flatten().unwrap_or_default();
    let listed = reader.members().into_iter().find(|member| member.id == me.0).unwrap_or_default();
    let sizes = reader.sizes();
    let round_trips = replica.distance_report().round_trips;

    let in_millis = |(id, time): (u64, RoundTrip)| {
        (MemberId(id).to_string(), time.shortest.as_secs_f64() * 1000.0)
    };
    let alarm = |alarm: &AlarmMember| Alarm {
        kind: alarm_name(alarm),
        member: format!("{:x}", alarm.member_id),
    };
    NodeFacts {
        name: listed.name,
        member: me.to_string(),
        role: if reader.is_learner(me) { Role::Learner } else { Role::Voter },
        version: env!("CARGO_PKG_VERSION").to_owned(),
        now: Timestamp::now(),
        up_seconds: timeline.uptime_seconds(),
        term: raft.term.0,
        raft_leader: raft.leader.map(|id| id.to_string()),
        leaderless_seconds: timeline.leaderless_seconds(),
        log_index: raft.commit.0,
        applied_index: reader.applied().0,
        matched: matched.into_iter().map(|(id, index)| (id.to_string(), index.0)).collect(),
        revision: reader.revision(),
        sync_p99_millis: timeline.sync_p99_millis(&replica.counters().log_sync_times()),
        heartbeat_millis: u32::try_from(heartbeat.as_millis()).unwrap_or(u32::MAX),
        election_millis: u32::try_from(replica.election_timeout().as_millis()).ok(),
        round_trip_millis: round_trips.into_iter().map(in_millis).collect(),
        learner_lag_seconds: observer.learner_lag.seconds(),
        store_bytes: sizes.total,
        quota_bytes: sizes.quota,
        alarms: reader.alarms().iter().map(alarm).collect(),
        snapshot_bytes: sizes.in_use.unsigned_abs(),
        peer_urls: listed.peer_ur_ls,
        ..NodeFacts::default()
    }
}

/// Reads the disk-dependent facts on a blocking thread: the disk may hang, and the calling thread
/// may carry raft's messages.
async fn read_disk_facts(observer: &Observer, tls: Vec<Tls>) -> DiskFacts {
    if observer.replica.stall().is_some() {
        return DiskFacts::default();
    }

    let replica = observer.replica.clone();
    let data_dir = observer.data_dir.clone();
    let certificates = Arc::clone(&observer.certificates);
    let read = spawn_blocking(move || {
        let certificate = certificates.read_first_to_expire();
        DiskFacts {
            free_bytes: Space::at(&data_dir).ok().map(|space| space.free),
            certificate: certificate.map(|it| (it.not_before, it.not_after)),
            tls_obstacle: tls.iter().find_map(Tls::obstacle).map(|why| why.to_string()),
            is_way_back_closed: Some(replica.is_way_back_closed()),
        }
    });
    timeout(LOCAL_READ_TIMEOUT, read).await.ok().and_then(Result::ok).unwrap_or_default()
}
