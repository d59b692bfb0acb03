//! [`Network`]: the simulated network between the members.
//!
//! Messages are encoded as on a real network. Each can be lost, duplicated or delayed
//! independently of the others, although real connections keep the order of messages.
//! Only forwarded proposals arrive at most once, as in reality: a store that receives a
//! command twice executes it twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kat_proto::kat::peer::{Message, MessageType};
use prost::Message as _;

use crate::plan::Plan;
use crate::rng::Rng;

/// A message that nothing delays takes at most so long.
const DELAY_MAX: Duration = Duration::from_millis(12);

/// Connections, and the messages on them.
pub struct Network {
    rng: Rng,
    loss: u64,
    duplicate: u64,
    late: u64,
    late_max: Duration,
    transfer_max: Duration,
    /// Connections that lose all messages, by sender and receiver.
    cut: BTreeSet<(u64, u64)>,
    /// The time that distance adds to each message, by sender and receiver.
    distances: BTreeMap<(u64, u64), Duration>,
    /// By time of arrival, and in order of sending among equals.
    travelling: BTreeMap<(Duration, u64), Parcel>,
    sent: u64,
}

/// A message on its way, encoded, and the database that belongs to a snapshot.
struct Parcel {
    message: Vec<u8>,
    database: Option<Vec<u8>>,
}

impl Network {
    /// A network as planned.
    pub fn new(rng: Rng, plan: &Plan) -> Network {
        Network {
            rng,
            loss: plan.loss,
            duplicate: plan.duplicate,
            late: plan.late,
            late_max: plan.late_max,
            transfer_max: plan.transfer_max,
            cut: BTreeSet::new(),
            distances: BTreeMap::new(),
            travelling: BTreeMap::new(),
            sent: 0,
        }
    }

    /// Ends all faults; messages that are already delayed stay so.
    pub fn heal(&mut self) {
        (self.loss, self.duplicate, self.late) = (0, 0, 0);
        self.mend();
    }

    /// Cuts one direction of a connection.
    pub fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    /// Makes each message in one direction of a connection take longer.
    pub fn lengthen(&mut self, from: u64, to: u64, delay: Duration) {
        self.distances.insert((from, to), delay);
    }

    /// Restores all connections.
    pub fn mend(&mut self) {
        self.cut.clear();
    }

    /// Takes a message.
    pub fn send(&mut self, now: Duration, message: &Message) {
        if self.cut.contains(&(message.from, message.to)) || self.rng.chance(self.loss) {
            return;
        }
        let twice = message.r#type() != MessageType::MsgPropose;
        if twice && self.rng.chance(self.duplicate) {
            self.carry(now, message, None);
        }
        self.carry(now, message, None);
    }

    /// Takes a snapshot, which is not lost without a word: its sender learns of it.
    pub fn send_snapshot(&mut self, now: Duration, message: &Message, database: Vec<u8>) {
        self.carry(now, message, Some(database));
    }

    fn carry(&mut self, now: Duration, message: &Message, database: Option<Vec<u8>>) {
        let late = self.rng.chance(self.late);
        let longest = match database {
            Some(_) => self.transfer_max,
            None if late => self.late_max,
            None => DELAY_MAX,
        };
        self.sent += 1;
        let distance = self.distances.get(&(message.from, message.to)).copied();
        let arrival = now + distance.unwrap_or_default() + self.rng.time(longest);
        let message = message.encode_to_vec();
        self.travelling.insert((arrival, self.sent), Parcel { message, database });
    }

    /// What arrives now; messages on cut connections do not. The second is the database of
    /// a snapshot, or none if its connection is cut.
    pub fn arrive(&mut self, now: Duration) -> Vec<(Message, Option<Vec<u8>>)> {
        let later = self.travelling.split_off(&(now, u64::MAX));
        let arrived = std::mem::replace(&mut self.travelling, later).into_values();
        let open = |Parcel { message, database }: Parcel| {
            let message = Message::decode(&*message).expect("a member's message is whole");
            let is_cut = self.cut.contains(&(message.from, message.to));
            let is_lost = is_cut && database.is_none();
            (!is_lost).then_some((message, database.filter(|_| !is_cut)))
        };
        arrived.filter_map(open).collect()
    }
}

/// A message in a line.
pub fn describe(message: &Message) -> String {
    let Message { from, to, term, index, commit, reject, .. } = message;
    let (kind, entries) = (message.r#type(), message.entries.len());
    let reject = if *reject { " rejects" } else { "" };
    format!("{from} to {to} {kind:?} term {term} index {index} +{entries} commit {commit}{reject}")
}
