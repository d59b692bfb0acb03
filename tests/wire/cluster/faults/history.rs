//! [`History`]: what clients ask of a cluster and are told, judged by the simulator's checkers.
//!
//! The clients use a few registers. Each write has a value of its own, and the clients know
//! the last value that one of them read, so that some swaps succeed.

use std::collections::BTreeMap;

use kat_proto::mvccpb::KeyValue;

use crate::support::rng::Rng;
use crate::support::simulator::{Answer, Call, Linear, Order, Value, Watches};

/// All keys of the clients begin with this.
pub(super) const PREFIX: &str = "register/";

/// Registers that are in use at a time.
const REGISTERS: usize = 4;

/// What a key holds since a revision.
pub(super) type Held = (Vec<u8>, Option<Vec<u8>>);

/// A call of a client, to which there may be no answer.
pub(super) struct Operation {
    pub(super) key: Vec<u8>,
    pub(super) call: Call,
    /// Its place in the history of the key.
    place: usize,
    /// No answer may be older.
    floor: i64,
}

/// What a client was told.
pub(super) struct Reply {
    pub(super) answer: Answer,
    pub(super) revision: i64,
    pub(super) has_changed: bool,
}

/// The calls, answers and events of all clients.
#[derive(Default)]
pub(super) struct History {
    linear: Linear,
    order: Order,
    watches: Watches,
    registers: Vec<Vec<u8>>,
    last_seen: BTreeMap<Vec<u8>, Option<Value>>,
    acknowledged: BTreeMap<i64, Held>,
    events: BTreeMap<i64, Held>,
    /// The newest revision that each watcher has reached.
    told: BTreeMap<usize, i64>,
    /// Some watcher was told nothing about revisions before this one: they were compacted.
    skipped_to: i64,
    moments: u64,
    /// The first property that did not hold.
    violation: Option<String>,
}

impl History {
    /// A client is about to call.
    pub(super) fn begin(&mut self, rng: &mut Rng) -> Operation {
        self.moments += 1;
        let (now, register) = (self.moments, rng.place(REGISTERS));
        self.registers.resize_with(REGISTERS, Vec::new);
        let key = &mut self.registers[register];
        if key.is_empty() || !self.linear.has_room(key) {
            *key = format!("{PREFIX}{register}/{now}").into_bytes();
        }
        let key = key.clone();
        let call = match rng.between(1, 100) {
            1..=45 => Call::Get,
            46..=78 => Call::Put(now),
            79..=81 => Call::Delete,
            _ => Call::Swap(self.last_seen.get(&key).copied().flatten(), now),
        };
        let place = self.linear.call(&key, call, now);
        Operation { key, call, place, floor: self.order.floor() }
    }

    /// A call was answered.
    pub(super) fn end(&mut self, operation: Operation, reply: &Reply) {
        self.moments += 1;
        let Operation { key, call, place, floor } = operation;
        self.linear.answer(&key, place, reply.answer, self.moments);
        let holds = match (reply.answer, call) {
            (Answer::Saw(value), _) => value,
            (Answer::Done, Call::Put(value) | Call::Swap(_, value)) => Some(value),
            (Answer::Done, _) => None,
        };
        self.last_seen.insert(key.clone(), holds);
        if reply.has_changed {
            let holds = holds.map(|value| value.to_string().into_bytes());
            self.acknowledged.insert(reply.revision, (key, holds));
        }
        let verdict = self.order.on_answer(floor, reply.revision, reply.has_changed);
        self.judge(verdict);
    }

    /// A watcher was told a change.
    pub(super) fn on_event(&mut self, watcher: usize, kv: &KeyValue) {
        let value = (kv.create_revision > 0).then(|| kv.value.to_vec());
        self.events.insert(kv.mod_revision, (kv.key.to_vec(), value));
        self.told.insert(watcher, kv.mod_revision);
        let verdict = self.watches.on_event(watcher, kv);
        self.judge(verdict);
    }

    /// A watcher was told that it has everything up to a revision.
    pub(super) fn on_progress(&mut self, watcher: usize, revision: i64) {
        self.told.insert(watcher, revision);
        let verdict = self.watches.on_progress(watcher, revision);
        self.judge(verdict);
    }

    /// A watcher was told that everything before a revision is compacted.
    pub(super) fn on_compacted(&mut self, watcher: usize, revision: i64) {
        self.watches.skip(watcher, revision);
        self.skipped_to = self.skipped_to.max(revision);
    }

    /// Whether so many watchers were told everything up to a revision.
    pub(super) fn has_told(&self, watchers: usize, revision: i64) -> bool {
        self.told.len() == watchers && self.told.values().all(|told| *told >= revision)
    }

    /// The newest revision of which a client was told.
    pub(super) fn newest(&self) -> i64 {
        self.order.floor()
    }

    /// Remembers the first property that does not hold.
    pub(super) fn judge(&mut self, verdict: Result<(), String>) {
        if let Err(why) = verdict {
            self.violation.get_or_insert(why);
        }
    }

    /// How many changes were acknowledged.
    pub(super) fn changes(&self) -> usize {
        self.acknowledged.len()
    }

    /// Whether all that clients were told so far is in order.
    pub(super) fn check_answers(&self) -> Result<(), String> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    /// Checks the whole history. All watchers have been told everything, and `found` is what
    /// the keys hold in the end, with the revision of each.
    pub(super) fn check(&self, found: &BTreeMap<i64, Held>) -> Result<(), String> {
        self.check_answers()?;
        self.linear.check()?;
        self.watches.check()?;
        for (revision, held) in self.acknowledged.range(self.skipped_to..) {
            let event = self.events.get(revision);
            if event != Some(held) {
                return Err(format!("revision {revision}: {held:?} was written, not {event:?}"));
            }
        }
        let mut last = BTreeMap::new();
        for (revision, (key, value)) in self.events.range(self.skipped_to..) {
            last.insert(key, (*revision, value));
        }
        last.retain(|_, (_, value)| value.is_some());
        let found = found.range(self.skipped_to..);
        let found: BTreeMap<_, _> = found.map(|(at, (key, value))| (key, (*at, value))).collect();
        for key in last.keys().chain(found.keys()) {
            let (told, holds) = (last.get(*key), found.get(*key));
            if told != holds {
                let key = String::from_utf8_lossy(key);
                return Err(format!("{key} holds {holds:?}, watchers were told {told:?}"));
            }
        }
        Ok(())
    }
}
