//! [`Session`]: runs sequences of operations against one server.

use std::collections::BTreeMap;

use kat_proto::authpb::Permission;
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, HashKvRequest, LeaseRevokeRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
};

use super::super::Server;
use super::super::requests::{ON, all, compact, delete_range, put, watch};
use super::super::wire::{Exchange, Wire};
use super::super::workarounds::executed;
use super::generator::{Generator, LEASES};
use super::streams::{MARKER, Stream};
use super::tested::Tested;
use crate::differences::faults::EtcdFault;
use crate::support::server::Program;

/// Watch streams that are open at the same time.
const STREAMS_MAX: usize = 3;
const NO_LEASE: i64 = 999;

/// A sequence of operations, each determined by a number.
#[derive(Clone, Debug)]
pub(super) struct Sequence {
    pub(super) seed: u64,
    /// Whether the sequence uses accounts.
    pub(super) has_accounts: bool,
    /// Whether the server chooses some lease ids; then hashes differ.
    draws_leases: bool,
    pub(super) steps: Vec<u64>,
}

impl Sequence {
    pub(super) fn new(seed: u64, steps: usize) -> Sequence {
        let mut random = Generator::new(seed);
        let (has_accounts, draws_leases) = (random.percent(35), random.percent(25));
        let steps = (0..steps).map(|_| random.next_u64()).collect();
        Sequence { seed, has_accounts, draws_leases, steps }
    }
}

/// One server, and its state as the test knows it.
pub(super) struct Session {
    pub(super) wire: Wire,
    /// The other members of the server's cluster.
    _others: Vec<Server>,
    /// What is replaced in every answer.
    names: Vec<(String, String)>,
    /// The current revision.
    now: i64,
    compacted: i64,
    /// Whether a compaction may still be deleting: the client did not wait for it, or the
    /// process was killed.
    is_purging: bool,
    /// Hashes up to this revision are not compared: a compaction keeps no hash while an
    /// earlier one is still deleting, and ids that a server chose are part of the hash.
    lost: i64,
    /// The revisions that have put a key and deleted it.
    double_writes: Vec<i64>,
    streams: Vec<Stream>,
    opened: usize,
    /// Leases whose ids the server chose.
    drawn: Vec<i64>,
    granted: i64,
    draws_leases: bool,
    pub(super) has_accounts: bool,
    /// The tokens of users that logged in.
    pub(super) tokens: BTreeMap<&'static str, Option<String>>,
    /// The passwords of users, and the roles that they may have got.
    pub(super) passwords: BTreeMap<&'static str, &'static str>,
    pub(super) grants: Vec<(&'static str, &'static str)>,
    /// The permissions that each role was granted and still has, oldest first.
    pub(super) permissions: BTreeMap<String, Vec<Permission>>,
}

impl Session {
    pub(super) fn new(tested: Tested) -> Session {
        let Tested { server, others, names } = tested;
        let mut wire = Wire::new(server);
        wire.is_leader = others.is_empty();
        Session {
            wire,
            _others: others,
            names,
            now: 1,
            compacted: 0,
            is_purging: false,
            lost: 0,
            double_writes: Vec::new(),
            streams: Vec::new(),
            opened: 0,
            drawn: Vec::new(),
            granted: 0,
            draws_leases: false,
            has_accounts: false,
            tokens: BTreeMap::new(),
            passwords: BTreeMap::new(),
            grants: Vec::new(),
            permissions: BTreeMap::new(),
        }
    }

    /// Runs a sequence that begins and ends with an empty store, and returns all answers.
    pub(super) async fn run(&mut self, sequence: &Sequence) -> Vec<Exchange> {
        self.play(sequence).await;
        self.tidy_up(sequence).await
    }

    /// Runs the steps of a sequence, and leaves the store as they have made it.
    pub(super) async fn play(&mut self, sequence: &Sequence) {
        self.has_accounts = sequence.has_accounts;
        // Leases are sorted by their ids if this member does not know the order.
        self.draws_leases = sequence.draws_leases && self.wire.is_leader;
        self.tokens.clear();
        self.drawn.clear();
        self.wire.secrets.clone_from(&self.names);
        (self.granted, self.opened) = (0, 0);
        if self.has_accounts {
            self.section(sequence.seed, "accounts");
            self.open_accounts(Generator::new(!sequence.seed)).await;
        }
        for (place, number) in sequence.steps.iter().enumerate() {
            self.section(sequence.seed, &format!("step {place} (0x{number:x})"));
            self.step(Generator::new(*number)).await;
        }
        self.section(sequence.seed, "the end");
        self.end().await;
    }

    /// Empties the store after a sequence, and returns all answers.
    pub(super) async fn tidy_up(&mut self, sequence: &Sequence) -> Vec<Exchange> {
        self.section(sequence.seed, "tidying up");
        self.empty_the_store().await;
        std::mem::take(&mut self.wire.exchanges)
    }

    /// Continues after the sequences that went to another member of the same cluster.
    pub(super) fn continue_after(&mut self, other: &Session) {
        (self.now, self.compacted) = (other.now, other.compacted);
        (self.is_purging, self.lost) = (other.is_purging, other.lost);
    }

    /// Whether the server is etcd 3.5 or 3.6. It gets no watches, which differ from those of 3.7,
    /// and no requests that crash it or make the members differ.
    fn is_older(&self) -> bool {
        matches!(self.wire.server.program(), Program::Older(_))
    }

    fn section(&mut self, seed: u64, name: &str) {
        self.wire.section = format!("seed {seed}, {name}: ");
    }

    /// Learns the current revision from the header of an answer.
    fn later(&mut self, header: Option<ResponseHeader>) {
        self.now = header.map_or(self.now, |header| header.revision.max(self.now));
    }

    async fn step(&mut self, mut random: Generator) {
        // These faults also end or split a mixed cluster, whose answers are not compared.
        let etcd_has = |fault: EtcdFault| fault.affects(Program::Etcd);
        random.has_ordered_ends = self.has_accounts && etcd_has(EtcdFault::EmptyRangeIsDenied);
        random.has_bounded_deletions =
            etcd_has(EtcdFault::KeptValueCrashes) || etcd_has(EtcdFault::CompactionLosesKey);
        random.has_known_compares = self.wire.avoids(EtcdFault::UnknownCompareHolds);
        random.has_known_kinds = self.is_older();
        if self.has_accounts {
            if random.percent(35) {
                return self.administer(&mut random).await;
            }
            self.choose_user(&mut random);
        }
        match random.below(1000) {
            0..560 => self.use_keys(&mut random).await,
            560..620 => self.read_on(&mut random).await,
            620..780 => self.use_leases(&mut random).await,
            780..960 if self.is_older() => self.use_keys(&mut random).await,
            780..960 => self.use_streams(&mut random).await,
            960..985 => self.use_maintenance(&mut random).await,
            985..998 => self.use_alarms(&mut random).await,
            _ => self.crash().await,
        }
    }

    fn leases(&self) -> Vec<i64> {
        let drawn = self.drawn.iter().copied();
        LEASES.into_iter().filter(|id| *id != i64::MIN).chain(drawn).collect()
    }

    /// The id of a lease that may exist.
    fn lease(&self, random: &mut Generator) -> i64 {
        let id = random.pick(&LEASES);
        if id == 0 { self.drawn.last().copied().unwrap_or(NO_LEASE) } else { id }
    }

    async fn use_keys(&mut self, random: &mut Generator) {
        let (now, leases) = (self.now, self.leases());
        let header = match random.below(100) {
            0..30 => self.wire.put(random.put(&leases)).await.and_then(|answer| answer.header),
            30..55 => self.wire.range(random.range(now)).await.and_then(|answer| answer.header),
            55..68 => {
                let answer = self.wire.delete_range(random.delete()).await;
                answer.and_then(|answer| answer.header)
            }
            _ => {
                let mut txn = random.txn(now, &leases, 0);
                if self.is_older() {
                    remove_ranges_that_may_fail(&mut txn, self.has_accounts);
                }
                let mut answer = self.wire.txn(txn.clone()).await.unwrap_or_default();
                if deletes_its_own_put(&txn, &mut answer) {
                    self.double_writes.extend(answer.header.map(|header| header.revision));
                }
                answer.header
            }
        };
        self.later(header);
    }

    /// Streams of a range, compactions and hashes.
    async fn read_on(&mut self, random: &mut Generator) {
        match random.below(100) {
            0..40 => self.wire.range_stream(random.streamed_range(self.now)).await,
            40..75 => {
                let revision = random.revision(self.now).wrapping_sub(random.pick(&[0, 3, 6, 9]));
                self.compact(CompactionRequest { revision, physical: random.percent(80) }).await;
            }
            _ => {
                let revision = random.revision(self.now);
                self.hash(revision).await;
            }
        }
    }

    /// Old values are looked up when an event is sent, and a compaction may have deleted
    /// them by then; so the streams receive all events first.
    ///
    /// The hash of a compaction at 0 is stored as that of the current revision, if it is
    /// stored at all. So there is none while an earlier compaction is still deleting.
    async fn compact(&mut self, request: CompactionRequest) {
        let CompactionRequest { revision, physical } = request;
        let is_luck = revision == 0 && (self.is_purging || !physical);
        if !is_luck && self.synchronize().await && self.wire.compact(request).await.is_some() {
            self.compacted = revision;
            if self.is_purging || !physical {
                self.lost = revision;
            }
            self.is_purging = !physical;
        }
    }

    async fn hash(&mut self, revision: i64) {
        let meant = if revision == 0 { self.now } else { revision };
        let is_lost = (1..=self.lost).contains(&meant);
        if self.drawn.is_empty() && !is_lost {
            self.wire.hash_kv(HashKvRequest { revision }).await;
        }
    }

    async fn use_leases(&mut self, random: &mut Generator) {
        match random.below(100) {
            0..30 => self.grant(random).await,
            30..50 => {
                let request = LeaseRevokeRequest { id: self.lease(random) };
                let answer = self.wire.lease_revoke(request).await;
                self.later(answer.and_then(|answer| answer.header));
            }
            50..70 => self.wire.lease_time_to_live(self.lease(random), random.percent(70)).await,
            70..85 => {
                let ids: Vec<_> = (0..1 + random.below(3)).map(|_| self.lease(random)).collect();
                self.wire.keep_alive(&ids).await;
            }
            _ => drop(self.wire.lease_leases(Default::default()).await),
        }
    }

    /// Leases are listed in the order in which they expire, so each lives much longer than
    /// the last.
    async fn grant(&mut self, random: &mut Generator) {
        self.granted += 1;
        let ttl = match random.below(20) {
            0 => random.pick(&[9_000_000_001, i64::MAX]),
            _ => 1000 * self.granted,
        };
        let mut id = random.pick(&LEASES);
        if id == 0 && !self.draws_leases {
            id = 1;
        }
        let granted = self.wire.lease_grant(ttl, id).await;
        if id == 0 && granted > 0 {
            let name = format!("LEASE{}", self.drawn.len());
            self.wire.hide(granted.to_string(), &name);
            self.drawn.push(granted);
        }
    }

    async fn use_streams(&mut self, random: &mut Generator) {
        if self.streams.is_empty() || self.streams.len() < STREAMS_MAX && random.percent(10) {
            self.opened += 1;
            let opened = Stream::open(&mut self.wire, self.opened).await;
            let token = &self.wire.token;
            let user = self.tokens.iter().find(|(_, it)| *it == token).map(|(user, _)| *user);
            self.streams.extend(opened.map(|stream| stream.of(user)));
        }
        if self.streams.is_empty() {
            return;
        }
        let place = random.below(self.streams.len() as u64);
        let place = usize::try_from(place).expect("a place in a list");
        let mut request = random.watcher(self.now);
        request.start_revision = self.comparable_start(request.start_revision);
        let what = random.below(100);
        if what < 65 && !(1..=self.now).contains(&request.start_revision) {
            return self.create(place, request).await;
        }
        // Progress is sent once per revision, so there must be a new one; and a watcher
        // should have all events before it is cancelled.
        if !self.synchronize().await {
            return;
        }
        match what {
            0..65 => self.create(place, request).await,
            65..82 => {
                let mut watchers = self.streams[place].watchers();
                watchers.push(55);
                self.streams[place].cancel(&mut self.wire, random.pick(&watchers)).await;
            }
            82..92 => self.streams[place].progress(&mut self.wire, self.now).await,
            _ => self.streams.remove(place).close(&mut self.wire),
        }
    }

    /// Returns the start revision of a watcher, or the next one if etcd has purged an event of it.
    fn comparable_start(&self, start: i64) -> i64 {
        let is_partial = start == self.compacted && self.double_writes.contains(&start);
        start + i64::from(is_partial && self.wire.avoids(EtcdFault::CompactionHidesEvent))
    }

    async fn create(&mut self, place: usize, request: WatchCreateRequest) {
        let history = (self.now, self.compacted);
        self.streams[place].create(&mut self.wire, request, history).await;
    }

    /// Waits until every stream has received all events so far; false if an alarm forbids
    /// the write that this needs.
    async fn synchronize(&mut self) -> bool {
        if self.streams.is_empty() {
            return true;
        }
        let token = self.log_in_as_root().await;
        let is_heard = self.write_marker().await;
        self.wire.token = token;
        is_heard
    }

    async fn write_marker(&mut self) -> bool {
        let answer = self.wire.put(put(MARKER, "")).await;
        let Some(header) = answer.and_then(|answer| answer.header) else { return false };
        self.now = header.revision;
        for stream in &mut self.streams {
            stream.receive_marker(self.now).await;
        }
        true
    }

    async fn use_maintenance(&mut self, random: &mut Generator) {
        match random.below(4) {
            0 => drop(self.wire.member_list(Default::default()).await),
            1 => drop(self.wire.status(Default::default()).await),
            2 => drop(self.wire.defragment(Default::default()).await),
            _ => drop(self.wire.alarm(Default::default()).await),
        }
    }

    /// Raises an alarm, makes requests, and disarms it.
    async fn use_alarms(&mut self, random: &mut Generator) {
        let member_id = random.pick(&[0, 5]);
        let alarm = random.pick(&[1, 1, 2]);
        self.wire.alarm(AlarmRequest { action: 1, alarm, member_id }).await;
        for _ in 0..4 {
            match random.below(100) {
                0..60 => self.use_keys(random).await,
                60..75 => self.read_on(random).await,
                75..95 => self.use_leases(random).await,
                _ => self.use_maintenance(random).await,
            }
        }
        self.disarm().await;
    }

    async fn disarm(&mut self) {
        let token = self.log_in_as_root().await;
        let found = self.wire.alarm(Default::default()).await.unwrap_or_default();
        for alarm in found.alarms {
            let (alarm, member_id) = (alarm.alarm, alarm.member_id);
            self.wire.alarm(AlarmRequest { action: 2, alarm, member_id }).await;
        }
        self.wire.token = token;
    }

    async fn crash(&mut self) {
        self.end_streams().await;
        self.wire.write("the process is killed", "");
        self.wire.crash();
        // A restart loses the hashes, and continues compactions.
        self.is_purging = true;
        // After a restart, stock etcd knows some tokens from its log, and others not.
        self.tokens.clear();
        self.wire.token = None;
    }

    /// Closes all streams after they received everything: with fewer permissions, etcd
    /// alone would continue them ([`EtcdFault::WatchOutlivesPermission`]).
    pub(super) async fn end_streams(&mut self) {
        self.synchronize().await;
        self.close_streams();
    }

    /// Closes those of these users, and of unknown ones. All others must go on, as in etcd.
    pub(super) async fn end_streams_of(&mut self, users: &[&str]) {
        if !EtcdFault::WatchOutlivesPermission.affects(Program::Etcd) {
            return;
        }
        self.synchronize().await;
        let ends = |stream: &mut Stream| stream.user.is_none_or(|user| users.contains(&user));
        for stream in self.streams.extract_if(.., ends) {
            stream.close(&mut self.wire);
        }
    }

    fn close_streams(&mut self) {
        for stream in std::mem::take(&mut self.streams) {
            stream.close(&mut self.wire);
        }
    }

    /// Reads the whole state and the history.
    async fn end(&mut self) {
        self.log_in_as_root().await;
        let awaited = self.streams.iter().map(Stream::awaited).filter(|start| *start < i64::MAX);
        let awaited = awaited.filter(|start| *start < self.now + 10).max().unwrap_or(0);
        while self.now < awaited && self.write_marker().await {}
        self.synchronize().await;
        self.close_streams();
        if !self.is_older() {
            self.watch_history().await;
        }
        for revision in [0, self.compacted, self.compacted.midpoint(self.now)] {
            self.wire.range(RangeRequest { revision, ..all() }).await;
            self.hash(revision).await;
        }
        self.wire.range_stream(all()).await;
        self.wire.alarm(Default::default()).await;
        let leases = self.wire.lease_leases(Default::default()).await.unwrap_or_default();
        for lease in leases.leases {
            self.wire.lease_time_to_live(lease.id, true).await;
        }
        if self.has_accounts {
            self.list_accounts().await;
        }
    }

    async fn watch_history(&mut self) {
        self.opened += 1;
        let Some(mut stream) = Stream::open(&mut self.wire, self.opened).await else { return };
        let start_revision = self.comparable_start(self.compacted.max(1));
        let past = WatchCreateRequest { start_revision, prev_kv: true, ..watch("\0", ON) };
        stream.create(&mut self.wire, past, (self.now, self.compacted)).await;
        stream.close(&mut self.wire);
    }

    /// Deletes everything but the revision.
    async fn empty_the_store(&mut self) {
        self.log_in_as_root().await;
        if self.has_accounts {
            self.close_accounts().await;
        }
        let leases = self.wire.lease_leases(Default::default()).await.unwrap_or_default();
        for lease in leases.leases {
            let answer = self.wire.lease_revoke(LeaseRevokeRequest { id: lease.id }).await;
            self.later(answer.and_then(|answer| answer.header));
        }
        let answer = self.wire.delete_range(delete_range("\0", ON)).await;
        self.later(answer.and_then(|answer| answer.header));
        self.compact(compact(self.now)).await;
        if !self.drawn.is_empty() {
            self.lost = self.now;
        }
    }
}

/// Whether a txn has put a key and then deleted it.
fn deletes_its_own_put(request: &TxnRequest, response: &mut TxnResponse) -> bool {
    let mut keys = Vec::new();
    executed(request, response).into_iter().any(|(op, _)| match op {
        Request::RequestPut(put) => {
            keys.push(&put.key);
            false
        }
        Request::RequestDeleteRange(it) => {
            keys.iter().any(|key| **key == it.key || (&it.key..&it.range_end).contains(key))
        }
        _ => false,
    })
}

/// Up to etcd 3.6, only the member that was asked checks the top-level ranges of a txn. If one of
/// them fails, the other members still make the txn's writes.
fn remove_ranges_that_may_fail(txn: &mut TxnRequest, has_accounts: bool) {
    let is_range = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    if txn.success.iter().chain(&txn.failure).all(is_range) {
        return;
    }
    let is_safe = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.revision == 0 && !has_accounts,
        _ => true,
    };
    txn.success.retain(is_safe);
    txn.failure.retain(is_safe);
}
