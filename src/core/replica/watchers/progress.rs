//! [`ProgressRequests`]: progress notifications, which give idle watchers a revision up to which
//! they have all events.
//!
//! A request, from a client or from the timer, records the store's current revision. It is answered
//! once all events up to that revision were delivered. So a progress notification never overtakes
//! an event, and never waits for a later event.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Interval, MissedTickBehavior};

use super::watcher::{NO_WATCH_ID, Watcher, empty_response};
use kat_proto::etcdserverpb::WatchResponse;
use kat_proto::ids::Revision;

/// The minimum interval between periodic progress notifications.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

type WatchersByNumber = BTreeMap<u64, Box<Watcher>>;

/// The pending progress requests of a watch stream.
///
/// - The revisions that one stream reports as progress never decrease.
#[derive(Debug, Default)]
pub(super) struct ProgressRequests {
    requests: VecDeque<ProgressRequest>,
    /// The highest revision that was reported as progress.
    told: Revision,
    ticker: Option<Interval>,
}

#[derive(Clone, Copy, Debug)]
struct ProgressRequest {
    at: Revision,
    /// The hub-wide id of the one watcher that the request is for; `None` for the whole stream.
    whom: Option<u64>,
}

impl ProgressRequests {
    /// Queues a progress request at the revision `at`, for the watcher `whom` or, with `None`, the
    /// whole stream. As in etcd, the request is dropped if one of those watchers is not synced.
    pub(super) fn queue_request(
        &mut self,
        at: Revision,
        whom: Option<u64>,
        watchers: &WatchersByNumber,
    ) {
        let request = ProgressRequest { at, whom };
        if request.are_targets_synced(watchers) {
            self.requests.push_back(request);
        }
    }

    /// Queues a periodic progress request for each watcher that has `progress_notify` set and got
    /// no event since the last tick.
    pub(super) fn queue_periodic_requests(
        &mut self,
        at: Revision,
        watchers: &mut WatchersByNumber,
    ) {
        for (number, watcher) in watchers {
            if watcher.notify {
                if watcher.quiet && watcher.is_synced_at(at) {
                    self.requests.push_back(ProgressRequest { at, whom: Some(*number) });
                }
                watcher.quiet = true;
            }
        }
    }

    /// Handles the oldest progress request if all events up to its revision were `delivered`, and
    /// returns `None` otherwise. `Some(None)` means that no response is sent: a watcher is no
    /// longer synced, or the request was deferred to a later revision.
    pub(super) fn try_answer_next(
        &mut self,
        delivered: Revision,
        watchers: &WatchersByNumber,
    ) -> Option<Option<WatchResponse>> {
        let request = *self.requests.front()?;
        if delivered < request.at {
            return None;
        }
        self.requests.pop_front();
        if !request.are_targets_synced(watchers) {
            return Some(None);
        }

        // The reported revision must not be lower than one that the client has already seen.
        let heard =
            request.target_watchers(watchers).map(|watcher| Revision(watcher.next.0 - 1)).max();
        let at = request.at.max(self.told).max(heard.unwrap_or_default());
        if at > delivered {
            // The watcher has read history beyond the request.
            self.requests.push_front(ProgressRequest { at, ..request });
            return Some(None);
        }

        self.told = at;
        // A response for the whole stream has no watch id.
        let id = request.whom.and_then(|number| watchers.get(&number)).map(|watcher| watcher.id);
        Some(Some(empty_response(id.unwrap_or(NO_WATCH_ID), at)))
    }

    /// Returns the revision that the oldest pending progress request waits for.
    pub(super) fn awaited_revision(&self) -> Option<Revision> {
        self.requests.front().map(|request| request.at)
    }

    /// Starts the timer of periodic notifications. Its period is up to a tenth longer than `every`,
    /// so that not all streams send at once.
    pub(super) fn start_periodic_timer(&mut self, every: Duration) {
        self.ticker.get_or_insert_with(|| {
            let chance = u8::try_from(ahash::RandomState::new().hash_one(0) % 100).unwrap_or(0);
            let period = every.mul_f64(1.0 + f64::from(chance) / 1000.0).max(PROGRESS_INTERVAL_MIN);
            let mut ticker = tokio::time::interval(period);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            // A tokio interval ticks at once, but the first notification must wait one period.
            ticker.reset();
            ticker
        });
    }

    /// Whether the timer of periodic notifications has fired. This consumes the tick.
    pub(super) fn take_timer_tick(&mut self) -> bool {
        self.await_timer_tick().now_or_never().is_some()
    }

    /// Waits for the timer of periodic notifications; forever if it was not started.
    pub(super) async fn await_timer_tick(&mut self) {
        match &mut self.ticker {
            Some(ticker) => drop(ticker.tick().await),
            None => std::future::pending().await,
        }
    }
}

impl ProgressRequest {
    /// Whether the progress request concerns at least one watcher, and all those watchers are
    /// synced at the request's revision.
    fn are_targets_synced(self, watchers: &WatchersByNumber) -> bool {
        self.target_watchers(watchers).next().is_some()
            && self.target_watchers(watchers).all(|watcher| watcher.is_synced_at(self.at))
    }

    fn target_watchers(self, watchers: &WatchersByNumber) -> impl Iterator<Item = &Watcher> {
        let span = self.whom.map_or(0..=u64::MAX, |number| number..=number);
        watchers.range(span).map(|(_, watcher)| &**watcher)
    }
}
