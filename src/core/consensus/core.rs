//! [`Core`]: the raft state machine of one member, driven by its caller.
//!
//! `Core` does not wait, send, write or read a clock. The caller feeds it ticks, messages,
//! proposals and completed writes, and takes one `Turn` after each batch of inputs: the messages
//! to send now, the writes for the log, and the committed entries. Persist-before-send is visible
//! in the types: messages that depend on a write travel inside that `LogWrite` and come back with
//! [`PersistedWrites`].
//!
//! raft runs with asynchronous writes (raft thesis §10.2.1): entries are readable through [`Log`]
//! before they are on disk, and a leader sends them before its own fsync.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::HardState;
use raft::{GetEntriesContext, RawNode, SnapshotStatus, StateRole, Storage as _};

use super::change::Change;
use super::committed::CommittedEntry;
use super::departure::RemovedLeader;
use super::durable_commit::CommitSyncPolicy;
use super::fetch::FetchedEntries;
use super::followers::{
    FollowerHealth, is_sending_snapshot, is_stale_rejection, stale_snapshot_receivers,
};
use super::forks::ForkDetector;
use super::log::Log;
use super::logger::raft_logger;
use super::options::Options;
use super::retention::StoreFlushPoints;
use super::rows::Identity;
use super::stalls::{StallLevel, StallPolicy};
use super::stock_reads::EtcdReadIndexPrefixer;
use super::succession::{expedite_election, shorten_first_election_timeout};
use super::turn::Role;
use super::write::PersistedWrites;
use super::{codec, fetched_store, follower_reads};
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::peer;

/// The raft state machine of one member.
///
/// - Every ReadIndex request has a unique context, across members and restarts. A leader counts
///   acknowledgements by context, and a late one must not confirm another request.
pub struct Core {
    pub(super) node: RawNode<Log>,
    /// The member id and boot number (a count of restarts), which prefix each ReadIndex context.
    pub(super) asker: (u64, u64),
    stock_reads: EtcdReadIndexPrefixer,
    member: MemberId,
    /// The indexes that the store has reported as flushed, at which the log may be truncated.
    durable: StoreFlushPoints,
    /// The followers that still respond to this leader, and so still need its log.
    pub(super) followers: FollowerHealth,
    pub(super) stalls: StallPolicy,
    fork: ForkDetector,
    pub(super) cut: Option<(u64, u64)>,
    /// The store generation (a numbered store directory) with the snapshot that raft has accepted.
    /// It is cleared when the log write that records the snapshot is handed to the writer.
    pub(super) restoring: Option<u64>,
    /// Whether raft has accepted a snapshot that the log on disk does not record yet.
    is_restoring: bool,
    /// The last index in the most recent snapshot that raft has accepted.
    restored: LogIndex,
    /// A hard state whose commit index is not on disk yet. It is written with the next entries.
    pub(super) unwritten: Option<HardState>,
    pub(super) durable_commit: CommitSyncPolicy,
    /// The numbers of the last `Ready` that was handed to the writer, and of the last one written.
    pub(super) handed: u64,
    pub(super) reported: u64,
    /// The newest term that was handed to the writer, and the number of the `Ready` that had it.
    pub(super) term_written: (u64, u64),
    /// The number of the `Ready` whose write records the last membership change as committed.
    pub(super) change_written: u64,
    /// Committed entries, held back until the commit of any membership change is on disk. A member
    /// that forgot a removal in a crash would wait for the vote of a member that has exited.
    pub(super) committed: Vec<CommittedEntry>,
    /// Committed membership changes that the store has not applied yet.
    pub(super) changing: VecDeque<(LogIndex, Change)>,
    /// Whether this member is the only voter.
    is_sole_voter: bool,
    /// Whether the cluster has no other member, not even a learner.
    is_only_member: bool,
    /// Set once this member has stepped down as leader because it was removed.
    departure: Option<RemovedLeader>,
    /// Outgoing messages that kat has created itself, outside raft, for the next `Turn`.
    pub(super) messages: Vec<peer::Message>,
}

impl Core {
    /// Starts raft on a log, with the applied index of the store from `options`.
    pub fn new(log: Log, options: &Options) -> Core {
        let Identity { member, .. } = log.identity();
        let asker = (member.0, log.boot());
        let config = options.to_raft_config(member);
        let node = RawNode::new(&config, log, &raft_logger()).expect("the configuration is legal");
        let mut core = Core {
            node,
            asker,
            stock_reads: EtcdReadIndexPrefixer::default(),
            member,
            durable: StoreFlushPoints::new(options.retention),
            followers: FollowerHealth::default(),
            stalls: StallPolicy::default(),
            fork: ForkDetector::default(),
            cut: None,
            restoring: None,
            is_restoring: false,
            restored: LogIndex::default(),
            unwritten: None,
            durable_commit: CommitSyncPolicy::default(),
            handed: 0,
            reported: 0,
            term_written: (0, 0),
            change_written: 0,
            committed: Vec::new(),
            changing: VecDeque::new(),
            is_sole_voter: false,
            is_only_member: false,
            departure: None,
            messages: Vec::new(),
        };
        core.refresh_members();
        core
    }

    /// Updates the cached voters and learners after the membership has changed.
    fn refresh_members(&mut self) {
        let voters = self.voters();
        let members = self.node.raft.prs().conf();
        let learners: Vec<_> = members.learners().iter().copied().map(MemberId).collect();
        self.is_sole_voter = voters == [self.member];
        self.is_only_member = self.is_sole_voter && learners.is_empty();
        self.node.mut_store().set_members(&voters, &learners);
    }

    /// Whether this member is the only voter.
    pub fn is_sole_voter(&self) -> bool {
        self.is_sole_voter
    }

    /// Whether the cluster has no other member, not even a learner.
    pub fn is_only_member(&self) -> bool {
        self.is_only_member
    }

    /// Starts an election at once instead of after a timeout, as a sole voter should.
    pub fn campaign(&mut self) {
        self.node.campaign().expect("campaigning is a local message");
    }

    /// Shortens the first election timeout of a member that has just started.
    pub fn advance_election(&mut self) {
        shorten_first_election_timeout(&mut self.node.raft);
    }

    /// Sets whether this member is healthy, slow or stuck. The next tick acts on that stall level.
    pub(crate) fn set_stall_level(&mut self, condition: StallLevel) {
        self.stalls.condition = condition;
    }

    /// Returns how many of the next ticks only count. They end when a follower has not heard its
    /// leader for half an election timeout.
    pub fn idle_ticks(&self) -> usize {
        let raft = &self.node.raft;
        if raft.state != StateRole::Follower || raft.leader_id == raft::INVALID_ID {
            return 0;
        }
        (raft.election_timeout() / 2).saturating_sub(raft.election_elapsed + 1)
    }

    /// Advances raft's election and heartbeat timers by one tick.
    pub fn tick(&mut self) {
        self.durable_commit.tick();
        if self.is_restoring {
            // A campaign would look at the entries that the snapshot replaces.
            return;
        }
        let raft = &self.node.raft;
        let is_written = raft.raft_log.persisted == raft.raft_log.last_index();
        if self.is_sole_voter && raft.state != StateRole::Leader && !is_written {
            // A sole voter would become leader at once, and raft then expects the log on disk.
            return;
        }

        self.followers.save_recent_activity(raft);
        // The result is false while this member is stuck and delays its campaign.
        if self.stalls.handle_stall_before_tick(&mut self.node, &self.followers) {
            self.node.tick();
        }

        // A leader that was removed still reports the commit index to the remaining members.
        if let Some(departure) = &self.departure {
            self.messages.extend(departure.commit_heartbeats(self.role()));
        }
    }

    /// Processes a message from another member. A message that raft refuses is dropped, as the
    /// network might have done. Snapshots go to [`Core::restore`] instead.
    ///
    /// # Panics
    /// Panics if the message proves that this member has lost committed entries (`forks.rs`).
    pub fn step(&mut self, mut message: peer::Message) {
        if message.to != self.member.0 || message.r#type() == peer::MessageType::MsgSnapshot {
            tracing::debug!(to = message.to, "a message is not for this member");
            return;
        }
        let is_asked_to_lead = message.r#type() == peer::MessageType::MsgTimeoutNow;
        // A member that is stuck or installs a snapshot does not accept a leadership transfer.
        if is_asked_to_lead && (self.is_restoring || self.stalls.condition == StallLevel::Stuck) {
            return;
        }
        if self.is_from_former_cluster(message.from) {
            tracing::debug!(from = message.from, "the sender is not a member");
            return;
        }
        if !self.fork.admits_message(&self.node.raft, &message, &mut self.messages) {
            return;
        }

        // kat reads the message before raft does, and answers some requests itself.
        self.followers.on_message(&self.node.raft, &message);
        if let Some(departure) = &mut self.departure {
            departure.on_message(&message);
        }
        self.messages
            .extend(fetched_store::maybe_acknowledge_fetched_store(&self.node.raft, &message));
        if let Some(answer) = follower_reads::maybe_answer_read_index(&self.node.raft, &message) {
            return self.messages.push(answer);
        }

        if self.node.raft.state == StateRole::Leader {
            // The prefix makes the context of a read from stock etcd unique, as `Core` requires.
            self.stock_reads.add_context_prefix(self.asker, &mut message);
        }
        match codec::message_to_raft(message) {
            // raft would move back before entries that the follower has accepted since.
            Ok(message) if is_stale_rejection(&self.node.raft, &message) => {}
            Ok(message) => {
                if let Err(why) = self.node.step(message) {
                    tracing::debug!(%why, "raft dropped a message");
                }
            }
            Err(why) => tracing::warn!(%why, "a peer sent an unsupported message"),
        }
    }

    /// Whether the leader lacks entries that this member has committed.
    pub(crate) fn has_diverged_from_leader(&self) -> bool {
        self.fork.is_found
    }

    /// Whether this member is the sole voter and `from` is not a member. After
    /// `--force-new-cluster`, members of the old cluster may still run and send messages.
    fn is_from_former_cluster(&self, from: u64) -> bool {
        self.is_sole_voter && self.node.raft.prs().get(from).is_none()
    }

    /// Offers raft the leader's snapshot, imported into store `generation` (a numbered directory).
    /// `message` has its index, term and members. Returns true if raft accepts it; the caller
    /// switches stores once the log records the snapshot ([`PersistedWrites::is_restored`]).
    #[must_use]
    pub fn restore(&mut self, mut message: peer::Message, generation: u64) -> bool {
        let snapshot = codec::snapshot_to_raft(*message.snapshot.take().unwrap_or_default());
        let index = LogIndex(snapshot.get_metadata().index);
        let Ok(mut message) = codec::message_to_raft(message) else { return false };
        if message.to != self.member.0
            || self.is_restoring
            || self.is_from_former_cluster(message.from)
        {
            return false;
        }
        if message.term < snapshot.get_metadata().term {
            // The sender had stepped down when it read its store. No log may be ahead of its term.
            return false;
        }

        message.set_snapshot(snapshot);
        if let Err(why) = self.node.step(message) {
            tracing::debug!(%why, "raft dropped a snapshot");
        }

        // raft keeps a pending snapshot only if its log does not already cover that index.
        if self.node.snap().is_none() {
            return false;
        }

        self.restoring = Some(generation);
        self.is_restoring = true;
        // The snapshot replaces the entries that may have differed from the leader's.
        self.fork = ForkDetector::default();
        // A pending truncation refers to the log that the snapshot replaces.
        self.cut = None;
        self.restored = index;
        // The store will not apply the membership changes that the snapshot covers.
        self.changing.retain(|(at, _)| *at > index);
        // The recorded flushes belong to the store that the snapshot replaces.
        self.durable.clear(self.node.store().appended_bytes());
        self.committed.clear();
        self.refresh_members();
        true
    }

    /// Reports whether a snapshot that this member sent has arrived at the member `to`.
    pub fn on_snapshot_sent(&mut self, to: MemberId, has_arrived: bool) {
        let status = if has_arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(to.0, status);
    }

    /// Hands raft the old log entries that the caller has read from disk for an earlier `Fetch`.
    pub fn on_fetched(&mut self, fetched: FetchedEntries) {
        let context = self.node.mut_store().cache_fetched_entries(fetched);
        self.node.on_entries_fetched(context);
    }

    /// Proposes an entry. Returns false if raft dropped it: there is no leader, too many bytes are
    /// uncommitted, or a leadership transfer is in progress.
    #[must_use]
    pub fn propose(&mut self, data: Vec<u8>) -> bool {
        self.propose_entries(vec![data])
    }

    /// Proposes entries in one message. Returns whether raft accepted them: all or none.
    #[must_use]
    pub(crate) fn propose_entries(&mut self, entries: Vec<Vec<u8>>) -> bool {
        !entries.is_empty()
            && self.node.raft.step(codec::build_propose_message(self.member, entries)).is_ok()
    }

    /// Whether a membership change can be proposed: a leader is known and, if this member is the
    /// leader, no other change is pending.
    pub fn may_change(&self) -> bool {
        let raft = &self.node.raft;
        let is_busy = raft.state == StateRole::Leader && raft.has_pending_conf();
        raft.leader_id != 0 && !is_busy
    }

    /// Proposes a membership change. `data` is the command that the store applies for it. Returns
    /// false if raft dropped the proposal.
    #[must_use]
    pub fn propose_change(&mut self, change: Change, data: Vec<u8>) -> bool {
        self.node.propose_conf_change(data, change.to_raft()).is_ok()
    }

    /// Proposes a membership change whose precondition was checked at log index `at`. A follower
    /// sends `at` to the leader in the field `index`, which raft ignores in a proposal.
    pub(crate) fn propose_checked_change(
        &mut self,
        change: Change,
        data: Vec<u8>,
        at: LogIndex,
    ) -> bool {
        let is_taken = self.propose_change(change, data);
        let is_forwarded = is_taken && !self.role().is_leader;
        if is_forwarded && let Some(message) = self.node.raft.msgs.last_mut() {
            message.index = at.0;
        }
        is_taken
    }

    /// Reports that the store has applied (`is_done`) or rejected the membership change at `index`.
    pub fn on_changed(&mut self, index: LogIndex, is_done: bool) {
        if index <= self.restored {
            // A snapshot has already set the membership as of this entry or a later one.
            return;
        }
        let (at, change) = self.changing.pop_front().expect("a change was committed");
        assert_eq!(at, index, "changes of members are carried out in their order");
        if is_done && !matches!(change, Change::Update(_)) {
            let taken = self.node.apply_conf_change(&change.to_raft());
            taken.expect("the store refuses what raft cannot do");
            self.refresh_members();
            self.maybe_step_down();
        }
        self.on_applied(index);
    }

    /// Steps down if this leader was removed. raft would keep it as leader, and then panic.
    fn maybe_step_down(&mut self) {
        let role = self.role();
        let Some(left) = self.matched() else { return };
        let is_removed = left.iter().all(|(id, _)| *id != self.member);
        if is_removed {
            self.node.raft.become_follower(role.term.0, 0);
            self.departure = Some(RemovedLeader::new(self.member, role, &left));
        }
    }

    /// Returns the match index of each member; `None` unless this member is the leader.
    pub fn matched(&self) -> Option<Vec<(MemberId, LogIndex)>> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return None;
        }
        let matched =
            raft.prs().iter().map(|(id, progress)| (MemberId(*id), LogIndex(progress.matched)));
        Some(matched.collect())
    }

    /// Returns the index and term of the last log entry, which may not be committed.
    pub fn last(&self) -> (LogIndex, Term) {
        let log = &self.node.raft.raft_log;
        (LogIndex(log.last_index()), Term(log.last_term()))
    }

    /// Returns the data of the entries after `applied`; `None` if some have been truncated.
    pub(crate) fn entry_data_after(&self, applied: LogIndex) -> Option<Vec<Bytes>> {
        let log = &self.node.raft.raft_log;
        let entries = log.entries(applied.0 + 1, None, GetEntriesContext::empty(false)).ok()?;
        Some(entries.into_iter().map(|entry| entry.data).collect())
    }

    /// Reports that a message to `member` was lost, and that further messages would be too.
    pub fn on_unreachable(&mut self, member: MemberId) {
        self.followers.on_unreachable(&self.node.raft, member.0);
        self.node.report_unreachable(member.0);
    }

    /// Reports that the process of `member` has exited. Returns whether it was the leader.
    pub fn on_gone(&mut self, member: MemberId) -> bool {
        expedite_election(&mut self.node.raft, member)
    }

    /// Requests a read index; the resulting `ReadReady` carries the caller's id `round`. raft may
    /// drop the request (no leader, no commit in this term), so the caller retries on a timer.
    pub fn read_index(&mut self, round: u64) {
        let (member, boot) = self.asker;
        self.node.read_index([member, boot, round].map(u64::to_be_bytes).concat());
    }

    /// Reports that the store has applied all entries up to `index`. raft's applied index stays
    /// before a membership change until [`Core::on_changed`] has reported that change.
    pub fn on_applied(&mut self, index: LogIndex) {
        let before = self.changing.front().map(|(at, _)| LogIndex(at.0 - 1));
        let index = before.map_or(index, |before| before.min(index));
        if index.0 > self.node.raft.raft_log.applied() {
            self.node.advance_apply_to(index.0);
            self.node.mut_store().on_applied(index.0);
        }
    }

    /// Reports to raft that earlier `LogWrite`s have been written to the log on disk.
    pub fn on_persisted(&mut self, persisted: &PersistedWrites) {
        if let Some((index, term)) = persisted.last {
            self.node.mut_store().on_persisted(index, term);
        }
        self.reported = self.reported.max(persisted.number);
        self.node.on_persist_ready(persisted.number);
        if persisted.is_restored {
            // raft reads unapplied entries before it campaigns, and those that the snapshot covers
            // are gone. The store switches to the snapshot before it applies a later entry.
            self.is_restoring = false;
            self.node.advance_apply_to(self.restored.0);
        }
    }

    /// Reports that the store has flushed all entries up to `index`, and truncates the entries that
    /// no member needs any more. `free` is the free space of the log's disk, in bytes.
    pub fn on_durable(&mut self, index: LogIndex, free: u64) {
        if self.is_restoring {
            // The report is about the store that a snapshot replaces. The log now begins after the
            // snapshot, and must not be truncated at an earlier index.
            return;
        }

        // Before it campaigns, raft reads the entries that it does not know to be applied. The
        // applier's own report of `index` may arrive after this call.
        self.on_applied(index);
        let index = index.0.min(self.node.raft.raft_log.applied());
        let cut = self.node.store().truncated_index();
        let bytes = self.node.store().appended_bytes();
        if index <= cut {
            return;
        }

        // A restart forgets all flushes. Without a first point, a member that restarts often would
        // never truncate its log.
        self.durable.seed_initial_point(index, cut, |earlier| self.node.store().term(earlier).ok());
        // Read the term now, while the entry is in memory.
        let term = self.node.store().term(index).expect("what is applied is in the log");
        self.durable.record_flush((index, term), bytes);

        let raft = &self.node.raft;
        // The log is kept for the slowest member that still responds.
        let needed =
            if self.is_only_member { None } else { Some(self.followers.lowest_match_index(raft)) };
        let sends_store = is_sending_snapshot(raft);
        if let Some(place) =
            self.durable.take_truncation_point(cut, needed, bytes, sends_store, free)
        {
            let (cut_index, _) = place;
            self.cut = Some(self.node.mut_store().truncate_prefix(place));
            // Fail these snapshots: raft then sends a newer one, which ends the old transfer.
            for member in stale_snapshot_receivers(&self.node.raft, cut_index) {
                self.on_snapshot_sent(member, false);
            }
        }
    }

    /// Returns the last index that is durable in this member's log.
    pub fn written(&self) -> LogIndex {
        LogIndex(self.node.raft.raft_log.persisted)
    }

    /// Whether the leader, this member or another, is known to have committed an entry of its term.
    /// Until then, the leader answers no ReadIndex requests.
    pub fn is_term_committed(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    /// Returns this member's term, leader, commit index and last index.
    pub fn role(&self) -> Role {
        Role::from_raft(&self.node.raft)
    }
}

#[cfg(test)]
mod tests;
