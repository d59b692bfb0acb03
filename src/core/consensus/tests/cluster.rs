//! [`Cluster`]: a few members in one thread, whose messages arrive at once or not at all.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::consensus::{
    CommittedEntry, Core, FAMILIES, Identity, Log, Options, Retention, persist,
};
use crate::engine::{Memory, Options as EngineOptions};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::kat::peer::{Entry, Message, MessageType};

pub(super) const ELECTION_TICKS: usize = 10;

pub(super) const OPTIONS: Options = Options {
    election_ticks: ELECTION_TICKS,
    heartbeat_ticks: 1,
    election_ticks_exact: Some(ELECTION_TICKS),
    applied: LogIndex(1),
    retention: Retention { cut_after: 0, entries: 0 },
};

/// Returns a log of cluster 7 that begins after entry 1 of term 1.
pub(super) fn new_log(member: u64) -> Arc<Memory> {
    let engine = Arc::new(Memory::new(EngineOptions { families: FAMILIES, wal: true }));
    let identity = Identity { cluster: ClusterId(7), member: MemberId(member) };
    Log::create(&*engine, identity, LogIndex(1), Term(1));
    engine
}

pub(super) fn message(kind: MessageType, from: u64, to: u64, term: u64) -> Message {
    Message { r#type: kind.into(), from, to, term, ..Message::default() }
}

/// Returns an append of member 1 to member 2. Its entries have these terms, and follow the entry
/// with the index and term in `after`.
pub(super) fn append(term: u64, after: (u64, u64), terms: &[u64], commit: u64) -> Message {
    let (index, log_term) = after;
    let entry = |(index, &term)| Entry { index, term, data: "a".into(), ..Entry::default() };
    let entries = (index + 1..).zip(terms).map(entry).collect();
    Message { index, log_term, entries, commit, ..message(MessageType::MsgAppend, 1, 2, term) }
}

/// Returns the receivers of the messages of one kind, in ascending order.
pub(super) fn receivers(messages: &[Message], kind: MessageType) -> Vec<u64> {
    let mut receivers: Vec<_> =
        messages.iter().filter(|it| it.r#type() == kind).map(|it| it.to).collect();
    receivers.sort_unstable();
    receivers
}

/// A member whose disk and store do their work at once.
pub(super) struct Member {
    pub(super) core: Core,
    pub(super) engine: Arc<Memory>,
    pub(super) applied: Vec<CommittedEntry>,
}

impl Member {
    /// Starts the member `id` of a cluster with the voters `1..=voters`.
    pub(super) fn new(id: u64, voters: u64, options: &Options) -> Member {
        let engine = new_log(id);
        let voters: Vec<_> = (1..=voters).map(MemberId).collect();
        let log = Log::open(engine.clone(), &voters, LogIndex(1)).unwrap();
        Member { core: Core::new(log, options), engine, applied: Vec::new() }
    }

    /// Writes, reads and applies until nothing is left. Returns the messages to send.
    pub(super) fn work(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            let turn = self.core.turn();
            messages.extend(turn.messages);
            if turn.writes.is_empty() && turn.committed.is_empty() && turn.fetches.is_empty() {
                return messages;
            }

            let persisted = persist(&*self.engine, turn.writes);
            self.core.on_persisted(&persisted);
            messages.extend(persisted.messages);

            for fetch in turn.fetches {
                self.core.on_fetched(fetch.read(&*self.engine));
            }
            for entry in turn.committed {
                match entry.change {
                    Some(_) => self.core.on_changed(entry.index, true),
                    None => self.core.on_applied(entry.index),
                }
                self.applied.push(entry);
            }
        }
    }

    pub(super) fn receive(&mut self, message: Message) -> Vec<Message> {
        self.core.step(message);
        self.work()
    }

    pub(super) fn tick(&mut self, ticks: usize) -> Vec<Message> {
        let mut messages = Vec::new();
        for _ in 0..ticks {
            self.core.tick();
            messages.extend(self.work());
        }
        messages
    }

    /// Returns the number of ticks until this member campaigns, if it does so within 100.
    pub(super) fn ticks_until_campaign(&mut self) -> Option<usize> {
        (1..=100).find(|_| !receivers(&self.tick(1), MessageType::MsgRequestPreVote).is_empty())
    }
}

pub(super) struct Cluster {
    members: Vec<Member>,
    /// The members that neither send nor receive messages.
    pub(super) isolated: Vec<u64>,
}

impl Cluster {
    /// Returns the voters `1..=voters`. Member 1 leads term 2, and all have committed its entry 2.
    pub(super) fn new(voters: u64) -> Cluster {
        let members = (1..=voters).map(|id| Member::new(id, voters, &OPTIONS)).collect();
        let mut cluster = Cluster { members, isolated: Vec::new() };
        cluster.core(1).campaign();
        cluster.settle();
        assert!(cluster.core(1).role().commits_own_term);
        cluster
    }

    pub(super) fn member(&mut self, id: u64) -> &mut Member {
        &mut self.members[usize::try_from(id).unwrap() - 1]
    }

    pub(super) fn core(&mut self, id: u64) -> &mut Core {
        &mut self.member(id).core
    }

    /// Delivers messages until none is left. Returns all that were sent, also the lost ones.
    pub(super) fn settle(&mut self) -> Vec<Message> {
        let mut queue: VecDeque<_> = self.members.iter_mut().flat_map(Member::work).collect();
        let mut sent = Vec::new();
        while let Some(message) = queue.pop_front() {
            assert!(sent.len() < 10_000, "the members do not come to rest");
            sent.push(message.clone());
            let exists = message.to <= self.members.len() as u64;
            if exists && ![message.from, message.to].iter().any(|id| self.isolated.contains(id)) {
                queue.extend(self.member(message.to).receive(message));
            }
        }
        sent
    }

    /// Advances the clock of one member, and delivers the messages after each tick.
    pub(super) fn tick(&mut self, id: u64, ticks: usize) -> Vec<Message> {
        let mut sent = Vec::new();
        for _ in 0..ticks {
            self.core(id).tick();
            sent.extend(self.settle());
        }
        sent
    }

    /// Proposes one entry at member 1.
    pub(super) fn propose(&mut self, data: &[u8]) {
        assert!(self.core(1).propose(data.to_vec()));
        self.settle();
    }
}
