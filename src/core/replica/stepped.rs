//! [`Stepped`]: a member without threads, for tests. A test runs its turns, moves its clock, and
//! answers for the other members.

use std::sync::Arc;

use super::inbox::Input;
use super::tests::{Disk, Pushed, follow, options, put, submit};
use super::{Clock as _, MemberParts, Options, Replica, WatchedPart, open};
use crate::consensus::{CommittedEntry, persist};
use kat_proto::kat::peer::Message;

/// A member whose turns a test runs.
pub(super) struct Stepped {
    pub(super) disk: Disk,
    pub(super) clock: Arc<Pushed>,
    pub(super) parts: MemberParts,
    /// Whether the applier works.
    pub(super) applies: bool,
    /// What waits for the applier.
    pub(super) committed: Vec<CommittedEntry>,
}

impl Stepped {
    /// A member of a cluster of so many voters. It has done what it can do by itself.
    pub(super) fn of(voters: u64) -> Stepped {
        Stepped::with(voters, &options())
    }

    pub(super) fn with(voters: u64, options: &Options) -> Stepped {
        let disk = Disk::of(voters);
        let clock = Arc::new(Pushed::default());
        let parts = open(disk.engines(), clock.clone(), options).unwrap();
        let mut member = Stepped { disk, clock, parts, applies: true, committed: Vec::new() };
        member.work(Vec::new());
        member
    }

    pub(super) fn replica(&self) -> Replica {
        self.parts.replica.clone()
    }

    /// Does all that there is to do; returns the messages to other members.
    pub(super) fn work(&mut self, mut inputs: Vec<Input>) -> Vec<Message> {
        let MemberParts { inbox, driver, applier, .. } = &mut self.parts;
        let mut messages = Vec::new();
        loop {
            if self.applies {
                applier.turn(std::mem::take(&mut self.committed));
            }
            inputs.extend(inbox.take_all());
            let mut outbox = driver.turn(std::mem::take(&mut inputs), self.clock.now());
            messages.append(&mut outbox.messages);
            if outbox.writes.is_empty() && outbox.committed.is_empty() {
                return messages;
            }
            self.committed.append(&mut outbox.committed);
            inputs.push(Input::Persisted(persist(&*self.disk.log, outbox.writes)));
        }
    }

    /// Lets two seconds pass, in which the other members elect this one and follow it.
    pub(super) fn lead(&mut self) {
        let mut answers = Vec::new();
        for _ in 0..100 {
            self.clock.push(options().timings.heartbeat);
            let messages = self.work(answers);
            answers = messages.iter().filter_map(follow).map(Input::Message).collect();
        }
        assert!(self.replica().status().is_leader);
    }

    /// Lets ticks pass, in which `answer` speaks for the others. Returns what this member sent.
    pub(super) fn pass(
        &mut self,
        ticks: usize,
        answer: impl Fn(&Message) -> Option<Message>,
    ) -> Vec<Message> {
        let mut sent = Vec::new();
        for _ in 0..ticks {
            self.clock.push(options().timings.heartbeat);
            let mut messages = self.work(Vec::new());
            for _ in 0..2 {
                let answers = messages.iter().filter_map(&answer).map(Input::Message).collect();
                sent.append(&mut messages);
                messages = self.work(answers);
            }
            sent.append(&mut messages);
        }
        sent
    }

    /// A leader of three whose store has an entry to apply, and stands still.
    pub(super) fn stuck_leader() -> Stepped {
        let mut member = Stepped::of(3);
        member.lead();
        member.applies = false;
        drop(submit(&member.replica(), put("a", 1)));
        member
    }

    pub(super) fn stalled_part(&self) -> Option<WatchedPart> {
        self.replica().stall().map(|stall| stall.part)
    }
}
