//! [`Beacon`]: the state that a process shows on its peer port, and what it learns from callers.
//!
//! A process proves that it owns a peer URL with a secret, whose hash the receiver finds at that
//! URL. So neither a stranger on a plaintext peer port nor a copy of a member's directory passes
//! for the member. All secrets follow from one seed, which is never sent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, watch};

use crate::messages::{Announcement, Introduction};
use crate::statefulset::StatefulSet;
use crate::turns::State;
use kat_core::replica::{Clock, Identity, Replica};

/// How long the source of a store may send nothing: its disk may be slow.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a repair that does not advance keeps others waiting.
const TURN_FOR: Duration = Duration::from_secs(30);
/// The purpose of the secret with which a member fetches a store.
pub(crate) const STORE: &str = "store";
/// The URLs of callers that a closed member remembers.
const CALLERS_MAX: usize = 8;

/// The state behind the peer port of one process.
pub struct Beacon {
    pub(crate) clock: Arc<dyn Clock>,
    seed: String,
    /// The state, and the time at which its repair has last advanced.
    state: Mutex<(State, Duration)>,
    is_empty: AtomicBool,
    /// The peer URLs of the members that have called the closed member last.
    callers: Mutex<Vec<String>>,
    /// One transfer of the store runs at a time; further ones are refused.
    pub(crate) transfers: Arc<Semaphore>,
    /// The leader works on one claim or one step towards its size at a time. Other claims wait,
    /// each on its connection.
    pub(crate) claims: Semaphore,
    /// Set if the members follow the size of a StatefulSet.
    pub statefulset: OnceLock<Arc<StatefulSet>>,
    /// Set when the watch for an old cluster begins, with the time.
    pub(crate) bootstrapped: OnceLock<(Bootstrapped, Duration)>,
    /// The time of the last warning about an old cluster. It is held while a caller is checked;
    /// other unknown callers wait, each on its connection.
    pub(crate) warned: tokio::sync::Mutex<Option<Duration>>,
    pub(crate) old_cluster: watch::Sender<Option<OldCluster>>,
}

/// The cluster that counts this member as one of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OldCluster {
    /// Its id.
    pub cluster: u64,
    /// The id of this member there.
    pub member: u64,
    /// The peer URLs of its other members.
    pub peer_urls: Vec<String>,
}

/// The facts about the bootstrap of a member that only its front end knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bootstrapped {
    /// Whether this start has created the member.
    pub is_first_start: bool,
    /// Whether the operator has chosen a cluster token.
    pub has_token: bool,
}

/// Returns the form in which a process announces its secret.
pub fn hash_of_secret(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

impl Beacon {
    /// Returns the beacon of a new process, with a random seed.
    pub fn new(clock: Arc<dyn Clock>, seed: [u8; 16]) -> Beacon {
        Beacon {
            state: Mutex::new((State::default(), clock.now())),
            clock,
            seed: hex::encode(seed),
            is_empty: AtomicBool::new(false),
            callers: Mutex::default(),
            transfers: Arc::new(Semaphore::new(1)),
            claims: Semaphore::new(1),
            statefulset: OnceLock::new(),
            bootstrapped: OnceLock::new(),
            warned: <_>::default(),
            old_cluster: <_>::default(),
        }
    }

    /// Returns the secret for one purpose. Its receiver cannot use it for another purpose.
    pub fn secret(&self, purpose: &str) -> String {
        hash_of_secret(&format!("{} {purpose}", self.seed))
    }

    /// Returns the announced state. A repair that does not advance loses its claim.
    pub fn state(&self) -> State {
        match *self.state.lock() {
            (state, since) if state == State::Serving || self.clock.now() - since < TURN_FOR => {
                state
            }
            _ => State::Damaged,
        }
    }

    /// Announces a state. A closed member that waits again has not advanced.
    pub(crate) fn set(&self, state: State) {
        let (last, since) = &mut *self.state.lock();
        if state != State::Waiting || !matches!(last, State::Waiting | State::Fetching) {
            *since = self.clock.now();
        }
        *last = state;
    }

    /// Tells whether a transfer stands still for longer than its source may be silent.
    pub fn is_stuck(&self) -> bool {
        let (state, since) = *self.state.lock();
        state == State::Fetching && 2 * SILENCE_MAX < self.clock.now() - since
    }

    /// Returns the peer URLs of the members that have called the closed member.
    pub fn callers(&self) -> Vec<String> {
        self.callers.lock().clone()
    }

    /// Notes that a chunk of a store has arrived.
    pub fn on_chunk(&self) {
        self.state.lock().1 = self.clock.now();
    }

    /// Remembers the peer URLs of a member that calls the closed member.
    pub fn on_caller(&self, urls: Vec<String>) {
        let mut callers = self.callers.lock();
        for url in urls.into_iter().filter(|url| !url.is_empty()).take(CALLERS_MAX) {
            callers.retain(|known| *known != url);
            callers.insert(0, url);
            callers.truncate(CALLERS_MAX);
        }
    }

    /// Reports from now on that the data directory of this process has no member.
    pub fn set_empty(&self) {
        self.is_empty.store(true, Ordering::Relaxed);
    }

    /// Returns the introduction of a closed member.
    pub fn introduce(&self) -> Introduction {
        let number = u64::from_str_radix(&self.secret("claim")[..16], 16);
        let number = number.expect("the hash is hexadecimal");
        let pod_urls = self.statefulset.get().map(|set| set.urls(set.own)).unwrap_or_default();
        Introduction { number, is_empty: self.is_empty.load(Ordering::Relaxed), pod_urls }
    }

    /// Returns the announcement of a closed member.
    pub fn announce_closed(&self, Identity { cluster, member }: Identity) -> Announcement {
        Announcement {
            cluster: cluster.0,
            member: member.0,
            state: self.state(),
            secret_hash: hash_of_secret(&self.secret(STORE)),
            ..Announcement::default()
        }
    }

    /// Returns the announcement of a running member.
    pub(crate) fn announce(&self, replica: &Replica) -> Announcement {
        let (reader, status) = (replica.reader(), replica.status());
        Announcement {
            history: replica.history().map(|it| [it.revision, it.checksum, it.run]),
            state: match self.state() {
                _ if reader.is_compatible() => State::Migrating,
                State::Serving if replica.is_suspect() => State::Damaged,
                state => state,
            },
            applied: status.applied.0,
            leader: status.leader.map(|leader| leader.0),
            store_bytes: reader.stored_bytes(),
            ..self.announce_closed(replica.identity())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct SetClock(Mutex<Duration>);

    impl Clock for SetClock {
        fn now(&self) -> Duration {
            *self.0.lock()
        }
    }

    #[test]
    fn a_repair_that_does_not_advance_loses_its_turn_and_then_counts_as_stuck() {
        let clock = Arc::new(SetClock::default());
        let beacon = Beacon::new(clock.clone(), [0; 16]);
        let after = |time: Duration| {
            *clock.0.lock() += time;
            (beacon.state(), beacon.is_stuck())
        };
        assert_eq!(after(3 * SILENCE_MAX), (State::Serving, false));
        beacon.set(State::Fetching);
        assert_eq!(after(Duration::ZERO), (State::Fetching, false));
        assert_eq!(after(TURN_FOR), (State::Damaged, false));
        assert_eq!(after(2 * SILENCE_MAX), (State::Damaged, true));
        beacon.set(State::Waiting);
        assert_eq!(after(Duration::ZERO), (State::Damaged, false));
    }
}
