//! [`Activity`]: whether another member is connected, and since when.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::codec::Channel;
use super::identity::OTHER_CLUSTER;
use super::metrics::Metrics;
use super::outgoing::SILENCE_MAX;
use kat_proto::ids::MemberId;

/// How often the reason is logged for which a member cannot be reached.
const LOG_EVERY: Duration = Duration::from_secs(30);

/// The state of the connections to a member.
///
/// As in etcd, a connection that ends does not make a member inactive, but one that breaks
/// or cannot be opened does.
pub(super) struct Activity {
    metrics: Arc<Metrics>,
    /// The ids of this member and of the other one.
    ids: [String; 2],
    state: Mutex<State>,
    /// When the member last opened its stream to this one.
    called: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct State {
    since: Option<Instant>,
    /// When the member was last connected, if it is not.
    lost: Option<Instant>,
    logged: Option<Instant>,
    /// When it was last logged that the member is of another cluster.
    mismatch_logged: Option<Instant>,
}

impl Activity {
    /// Nothing is known of the member yet.
    pub(super) fn new(metrics: Arc<Metrics>, local: MemberId, member: MemberId) -> Activity {
        let ids = [local.to_string(), member.to_string()];
        metrics.active.with_label_values(&ids).set(0);
        Activity { metrics, ids, state: Mutex::default(), called: Mutex::default() }
    }

    /// Since when the member is connected.
    pub(super) fn since(&self) -> Option<Instant> {
        self.state.lock().since
    }

    /// The same, counted from the member's own call if that came shortly before, as in etcd. A new
    /// member can be ready before this one has repeated its attempt to connect.
    pub(super) fn since_either(&self) -> Option<Instant> {
        let since = self.since()?;
        let called = self.called.lock().filter(|called| since < *called + SILENCE_MAX);
        Some(called.map_or(since, |called| called.min(since)))
    }

    /// The member has opened its stream to this one.
    pub(super) fn on_called(&self) {
        *self.called.lock() = Some(Instant::now());
    }

    /// Since when the member is no longer connected; `None` if it is, or never was.
    pub(super) fn lost(&self) -> Option<Instant> {
        self.state.lock().lost
    }

    /// A connection was opened.
    pub(super) fn connected(&self) {
        let mut state = self.state.lock();
        if state.since.is_none() {
            *state = State { since: Some(Instant::now()), ..State::default() };
            drop(state);
            self.metrics.active.with_label_values(&self.ids).set(1);
            tracing::info!("peer-id" = self.ids[1], "peer became active");
        }
    }

    /// Logs that a stream was opened, in etcd's words: the entry point of Bitnami's image waits for
    /// them.
    pub(super) fn log_stream(&self, side: &str, channel: Channel) {
        let [local, remote] = &self.ids;
        tracing::info!(
            "stream-type" = channel.name(),
            side,
            "local-member-id" = local,
            "remote-peer-id" = remote,
            "established TCP streaming connection with remote peer"
        );
    }

    /// Logs that another cluster answers at the member's URL. That script matches the field `error`
    /// exactly.
    pub(super) fn other_cluster(&self) {
        let mut state = self.state.lock();
        if state.mismatch_logged.is_none_or(|logged| logged.elapsed() >= LOG_EVERY) {
            state.mismatch_logged = Some(Instant::now());
            drop(state);
            let text = "request sent was ignored by remote peer due to cluster ID mismatch";
            tracing::warn!("remote-peer-id" = self.ids[1], error = OTHER_CLUSTER, "{text}");
        }
    }

    /// A connection broke, or could not be opened.
    pub(super) fn failed(&self, error: &str) {
        let mut state = self.state.lock();
        let was_active = state.since.take().is_some();
        if was_active {
            state.lost = Some(Instant::now());
        }
        let is_due = state.logged.is_none_or(|logged| logged.elapsed() >= LOG_EVERY);
        if is_due {
            state.logged = Some(Instant::now());
        }
        drop(state);
        let id = &self.ids[1];
        if was_active {
            self.metrics.active.with_label_values(&self.ids).set(0);
            self.metrics.disconnected.with_label_values(&self.ids).inc();
            let text = "peer became inactive (message send to peer failed)";
            tracing::warn!("peer-id" = id, error, "{text}");
        } else if is_due {
            tracing::warn!("peer-id" = id, error, "cannot connect to a member");
        } else {
            tracing::debug!("peer-id" = id, error, "peer deactivated again");
        }
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        // The member has left the cluster.
        self.metrics.active.remove_label_values(&self.ids).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_from_the_call_of_the_other_member_shortly_before() {
        let activity = Activity::new(Arc::new(Metrics::new()), MemberId(1), MemberId(2));
        activity.on_called();
        assert_eq!(activity.since_either(), None);
        activity.connected();
        let since = activity.since().unwrap();
        for (called, expected) in [(since - SILENCE_MAX / 2, true), (since - SILENCE_MAX, false)] {
            *activity.called.lock() = Some(called);
            assert_eq!(activity.since_either(), Some(if expected { called } else { since }));
        }
    }
}
