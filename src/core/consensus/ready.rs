//! [`Core::turn`]: converts raft's `Ready` into messages, log writes, committed entries and reads.
//!
//! A message that depends on a log write travels inside that write, and is sent after its fsync.

use raft::eraftpb::HardState;
use raft::{Ready, StateRole};

use super::appends::merge_appends;
use super::committed::CommittedEntry;
use super::core::Core;
use super::options::APPEND_MESSAGE_BYTES_MAX;
use super::turn::{ReadReady, Turn, parse_read_index_context};
use super::write::{LogWrite, SnapshotRestore, waits_for_disk};
use super::{codec, stock_reads};
use kat_proto::ids::LogIndex;
use kat_proto::kat::peer;

impl Core {
    /// Takes raft's output since the last call: messages, log writes, committed entries and reads.
    pub fn turn(&mut self) -> Turn {
        let mut turn = Turn { messages: std::mem::take(&mut self.messages), ..Turn::default() };
        while self.node.has_ready() {
            self.process_ready(&mut turn);
        }

        // `unwritten` has a commit index that is not on disk yet.
        // After a restart without a quorum, the member applies entries up to this index.
        if !self.is_sole_voter()
            && let Some(hard_state) = self.unwritten.take()
        {
            turn.writes.push(LogWrite { hard_state: Some(hard_state), ..LogWrite::default() });
        }
        let sync = self.durable_commit.maybe_build_sync_write(&turn.writes, &self.node.raft);
        turn.writes.extend(sync);
        if let Some(cut) = self.cut.take() {
            turn.writes.push(LogWrite { cut: Some(cut), ..LogWrite::default() });
        }

        // The store applies a membership change only after its commit is on disk.
        if self.reported >= self.change_written {
            turn.committed = std::mem::take(&mut self.committed);
        }

        turn.messages = merge_appends(turn.messages, APPEND_MESSAGE_BYTES_MAX);
        self.stalls.report_stall_in_heartbeats(&mut turn.messages);
        turn.fetches = self.node.mut_store().take_fetch_requests();
        turn
    }

    /// Lets the writes of an only member end in the page cache. A committed membership change is
    /// synced before it is applied, with the whole log, so no other member gets an unsynced entry.
    pub(crate) fn skip_syncs_if_alone(&self, turn: &mut Turn) {
        if self.is_only_member() && self.changing.is_empty() {
            for write in &mut turn.writes {
                write.sync = false;
            }
        }
    }

    /// Adds the messages, reads and log write of one raft `Ready` to `turn`, and queues its
    /// committed entries.
    fn process_ready(&mut self, turn: &mut Turn) {
        let mut ready = self.node.ready();
        let messages = ready.take_messages().into_iter().map(codec::message_from_raft);
        let messages = messages.map(stock_reads::strip_context_prefix);

        // An answer to an earlier boot may come late; its caller is gone.
        turn.reads.extend(ready.take_read_states().into_iter().filter_map(|state| {
            let (asker, round) = parse_read_index_context(&state.request_ctx)?;
            (asker == self.asker).then_some(ReadReady { round, index: LogIndex(state.index) })
        }));

        let mut changes_members = false;
        for entry in ready.take_committed_entries() {
            let committed = CommittedEntry::from_raft(entry);
            changes_members |= committed.change.is_some();
            self.changing.extend(committed.change.map(|change| (committed.index, change)));
            self.committed.push(committed);
        }

        let mut write = self.build_log_write(&mut ready, turn);
        if changes_members {
            // The commit of a membership change must survive a crash (`Core::committed`).
            write.sync = true;
            self.change_written = write.number;
        }
        self.send_or_hold_messages(messages, &mut write, turn);

        self.node.advance_append_async(ready);
        if write.sync || !write.messages.is_empty() {
            self.handed = write.number;
            turn.writes.push(write);
            return;
        }

        // A commit index alone is not worth a write, because a restarted member can learn it again.
        // It is stored with the next write.
        self.unwritten = write.hard_state;
        // Equal numbers mean that the writer has completed every `Ready` that it was handed.
        if self.handed == self.reported {
            // raft keeps each `Ready` until it is reported, and the writer never sees this one.
            self.node.on_persist_ready(write.number);
        }
    }

    /// Releases a leader's messages, or holds them until `write` is done if the term or a committed
    /// membership change is not on disk yet. Otherwise a sole voter, which needs no votes, could
    /// lead the same term again after a crash, with other entries than its learners have; and a
    /// removed member could exit before the removal is durable here.
    fn send_or_hold_messages(
        &mut self,
        messages: impl Iterator<Item = peer::Message>,
        write: &mut LogWrite,
        turn: &mut Turn,
    ) {
        if let Some(HardState { term, .. }) = &write.hard_state
            && *term > self.term_written.0
        {
            self.term_written = (*term, write.number);
        }
        let awaited = self.term_written.1.max(self.change_written);
        let waits = self.node.raft.state == StateRole::Leader && self.reported < awaited;
        if waits { write.messages.extend(messages) } else { turn.messages.extend(messages) }
    }

    /// Builds the log write for a raft `Ready`. A follower's messages that need not wait for that
    /// write are added to the output `turn`, to be sent at once.
    fn build_log_write(&mut self, ready: &mut Ready, turn: &mut Turn) -> LogWrite {
        let mut restore = None;
        if !ready.snapshot().is_empty()
            && let Some(generation) = self.restoring.take()
        {
            let metadata = ready.snapshot().get_metadata();
            restore = Some(SnapshotRestore { place: (metadata.index, metadata.term), generation });
        }

        // The log in memory changes now, because raft reads it before the write is done. The
        // snapshot comes first: the entries continue from it.
        let log = self.node.mut_store();
        if let Some(SnapshotRestore { place, .. }) = &restore {
            log.reset_to_snapshot(*place);
        }
        let hard_state = ready.hs().cloned();
        if let Some(hard_state) = &hard_state {
            log.set_hard_state(hard_state);
        }
        let entries = ready.take_entries();

        let messages = ready.take_persisted_messages().into_iter().map(codec::message_from_raft);
        let messages = messages.map(stock_reads::strip_context_prefix);
        let (messages, now): (Vec<_>, Vec<_>) = messages.partition(waits_for_disk);
        turn.messages.extend(now);

        LogWrite {
            number: ready.number(),
            replaces: log.append(&entries),
            entries,
            hard_state: hard_state.or(self.unwritten.take()),
            cut: None,
            abandoned: None,
            restore,
            sync: ready.must_sync(),
            messages,
        }
    }
}
