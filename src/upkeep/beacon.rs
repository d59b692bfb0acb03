//! [`Beacon`]: the repair state that a process announces on its peer port, and its recent callers.
//!
//! A process proves that it owns a peer URL with a secret, whose hash the receiver fetches from
//! that URL. So neither an outsider on a plaintext peer port nor a copy of a member's directory can
//! impersonate the member. All secrets are derived from one seed, which is never sent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, watch};

use crate::messages::{Announcement, ClaimantInfo};
use crate::statefulset::StatefulSet;
use crate::turns::State;
use kat_core::replica::{Clock, Identity, Replica};
use kat_proto::ids::MemberId;

/// The idle timeout of a store transfer during a repair: how long the sending member may send
/// nothing. It is long because the sender's disk may be slow.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a repair may make no progress before it stops blocking other members' repairs, which
/// run one at a time.
const STALLED_REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// The purpose label of the secret that authenticates a member when it fetches a store.
pub(crate) const STORE_SECRET_PURPOSE: &str = "store";
/// How many peer URLs of recent callers a member remembers while it is closed for a repair.
const REMEMBERED_CALLERS_MAX: usize = 8;

/// The repair and scaling state that a process announces on its peer port, even while its member is
/// closed (neither serving nor voting) for a repair.
pub struct Beacon {
    pub(crate) clock: Arc<dyn Clock>,
    seed: String,
    /// The repair state, and the time at which the repair last made progress.
    state: Mutex<(State, Duration)>,
    is_empty: AtomicBool,
    /// The peer URLs of the members that most recently called this member while it was closed.
    callers: Mutex<Vec<String>>,
    /// The ID for which another member has last taken this process, if that is not its member's.
    called_as: Mutex<Option<MemberId>>,
    /// One permit: only one outgoing store transfer runs at a time, and further ones are refused.
    pub(crate) transfers: Arc<Semaphore>,
    /// One permit: the leader handles one replacement request or scaling step at a time. Other
    /// requests wait, each on its own connection.
    pub(crate) claims: Semaphore,
    /// Set if the membership follows the replica count of a StatefulSet.
    pub statefulset: OnceLock<Arc<StatefulSet>>,
    /// The bootstrap facts and the start time. Set once the member watches for calls from an old
    /// cluster.
    pub(crate) bootstrapped: OnceLock<(BootstrapFacts, Duration)>,
    /// The time of the last warning about an old cluster. The lock is held while a caller is
    /// checked; other unknown callers wait, each on its own connection.
    pub(crate) warned: tokio::sync::Mutex<Option<Duration>>,
    pub(crate) old_cluster: watch::Sender<Option<OldCluster>>,
}

/// An earlier cluster that still lists this member, although the member has bootstrapped a new one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OldCluster {
    /// The old cluster's ID.
    pub cluster: u64,
    /// This member's ID in the old cluster.
    pub member: u64,
    /// The peer URLs of the old cluster's other members.
    pub peer_urls: Vec<String>,
}

/// Facts about a member's bootstrap that only the code which started the member knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootstrapFacts {
    /// Whether this process created the member, instead of opening existing data.
    pub is_first_start: bool,
    /// Whether the operator has chosen a cluster token.
    pub has_token: bool,
}

/// Returns the SHA-256 of a secret in hex, which is how a process announces the secret.
pub fn hash_of_secret(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

impl Beacon {
    /// Creates the announced state of a new process. `seed` must be random: all secrets derive from
    /// it.
    pub fn new(clock: Arc<dyn Clock>, seed: [u8; 16]) -> Beacon {
        Beacon {
            state: Mutex::new((State::default(), clock.now())),
            clock,
            seed: hex::encode(seed),
            is_empty: AtomicBool::new(false),
            callers: Mutex::default(),
            called_as: Mutex::default(),
            transfers: Arc::new(Semaphore::new(1)),
            claims: Semaphore::new(1),
            statefulset: OnceLock::new(),
            bootstrapped: OnceLock::new(),
            warned: <_>::default(),
            old_cluster: <_>::default(),
        }
    }

    /// Derives this process's secret for one purpose. A receiver cannot use it for another purpose.
    pub fn secret(&self, purpose: &str) -> String {
        hash_of_secret(&format!("{} {purpose}", self.seed))
    }

    /// Returns the repair state to announce. A repair without recent progress announces `Damaged`,
    /// so that it does not block other members' repairs.
    pub fn state(&self) -> State {
        let (state, since) = &*self.state.lock();
        if *state == State::Serving || self.clock.now() - *since < STALLED_REPAIR_TIMEOUT {
            *state
        } else {
            State::Damaged
        }
    }

    /// Sets the repair state. A closed member's return to `Waiting` does not count as progress.
    pub(crate) fn set_repair_state(&self, state: State) {
        let (last, since) = &mut *self.state.lock();
        if state != State::Waiting || !matches!(last, State::Waiting | State::Fetching) {
            *since = self.clock.now();
        }
        *last = state;
    }

    /// Returns whether an incoming store transfer has made no progress for twice `SILENCE_MAX`.
    pub fn is_stuck(&self) -> bool {
        let (state, since) = *self.state.lock();
        state == State::Fetching && 2 * SILENCE_MAX < self.clock.now() - since
    }

    /// Returns the peer URLs of the members that sent requests to this member while it was closed
    /// for a repair.
    pub fn callers(&self) -> Vec<String> {
        self.callers.lock().clone()
    }

    /// Records that a chunk of a store has arrived, which counts as progress of the repair.
    pub fn on_chunk(&self) {
        self.state.lock().1 = self.clock.now();
    }

    /// Remembers the peer URLs of a member that sends a request to this member while it is closed
    /// for a repair.
    pub fn on_caller(&self, urls: Vec<String>) {
        let mut callers = self.callers.lock();
        for url in urls.into_iter().filter(|url| !url.is_empty()).take(REMEMBERED_CALLERS_MAX) {
            callers.retain(|known| *known != url);
            callers.insert(0, url);
            callers.truncate(REMEMBERED_CALLERS_MAX);
        }
    }

    /// Notes that a member of this cluster has sent this process a request for another member.
    pub fn on_call_for(&self, member: MemberId) {
        *self.called_as.lock() = Some(member);
    }

    /// Returns whether the last request for another member was for this one.
    pub(crate) fn was_called_as(&self, member: MemberId) -> bool {
        *self.called_as.lock() == Some(member)
    }

    /// Reports from now on that the data directory of this process has no member.
    pub fn set_empty(&self) {
        self.is_empty.store(true, Ordering::Relaxed);
    }

    /// Returns how this process identifies itself to the leader while its member is not open.
    pub fn introduce(&self) -> ClaimantInfo {
        let number = u64::from_str_radix(&self.secret("claim")[..16], 16);
        let number = number.expect("the hash is hexadecimal");
        let pod_urls = self.statefulset.get().map(|set| set.urls(set.own)).unwrap_or_default();
        ClaimantInfo { number, is_empty: self.is_empty.load(Ordering::Relaxed), pod_urls }
    }

    /// Returns the state that a member announces to its peers while it is closed for a repair.
    pub fn announce_closed(&self, Identity { cluster, member }: Identity) -> Announcement {
        Announcement {
            cluster: cluster.0,
            member: member.0,
            state: self.state(),
            secret_hash: hash_of_secret(&self.secret(STORE_SECRET_PURPOSE)),
            ..Announcement::default()
        }
    }

    /// Returns the state that a running member announces to its peers.
    pub(crate) fn running_announcement(&self, replica: &Replica) -> Announcement {
        let reader = replica.reader();
        let status = replica.status();
        Announcement {
            history: replica.history().map(|origin| [origin.revision, origin.checksum, origin.run]),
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
        beacon.set_repair_state(State::Fetching);
        assert_eq!(after(Duration::ZERO), (State::Fetching, false));
        assert_eq!(after(STALLED_REPAIR_TIMEOUT), (State::Damaged, false));
        assert_eq!(after(2 * SILENCE_MAX), (State::Damaged, true));
        beacon.set_repair_state(State::Waiting);
        assert_eq!(after(Duration::ZERO), (State::Damaged, false));
    }
}
