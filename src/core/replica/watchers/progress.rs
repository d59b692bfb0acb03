//! [`Progress`]: progress responses, which tell quiet watchers a revision up to
//! which they have everything.
//!
//! A request, from a client or from the timer, notes the store's current revision, and is
//! answered once everything up to that revision was delivered. So a progress response
//! never overtakes an event, and never waits for a later one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Interval, MissedTickBehavior};

use super::watcher::{NO_ID, Watcher, response};
use kat_proto::etcdserverpb::WatchResponse;
use kat_proto::ids::Revision;

/// No round comes sooner than this after the last.
const EVERY_MIN: Duration = Duration::from_millis(100);

type Watchers = BTreeMap<u64, Box<Watcher>>;

/// The progress requests of a stream.
///
/// - What is told on one stream never goes back.
#[derive(Debug, Default)]
pub(super) struct Progress {
    requests: VecDeque<Request>,
    /// The highest that was told.
    told: Revision,
    ticker: Option<Interval>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    at: Revision,
    /// One watcher, or all of the stream.
    whom: Option<u64>,
}

impl Progress {
    /// Requests progress for one watcher, or for all together. If one of them is
    /// behind, the request is dropped, as in etcd.
    pub(super) fn request(&mut self, at: Revision, whom: Option<u64>, watchers: &Watchers) {
        let request = Request { at, whom };
        if request.holds(watchers) {
            self.requests.push_back(request);
        }
    }

    /// Requests progress for the watchers that asked for it and got no event
    /// since the last round.
    pub(super) fn on_tick(&mut self, at: Revision, watchers: &mut Watchers) {
        for (number, watcher) in watchers {
            if watcher.notify {
                if watcher.quiet && watcher.is_synced_at(at) {
                    self.requests.push_back(Request { at, whom: Some(*number) });
                }
                watcher.quiet = true;
            }
        }
    }

    /// Answers the first request, if everything up to its revision was delivered.
    /// A request that no longer holds gets no answer.
    pub(super) fn answer(
        &mut self,
        delivered: Revision,
        watchers: &Watchers,
    ) -> Option<Option<WatchResponse>> {
        let request = *self.requests.front().filter(|front| front.at <= delivered)?;
        self.requests.pop_front();
        if !request.holds(watchers) {
            return Some(None);
        }
        let heard = request.concerned(watchers).map(|watcher| Revision(watcher.next.0 - 1)).max();
        let at = request.at.max(self.told).max(heard.unwrap_or_default());
        if at > delivered {
            // The watcher has read history beyond the request.
            self.requests.push_front(Request { at, ..request });
            return Some(None);
        }
        self.told = at;
        let id = request.whom.and_then(|number| watchers.get(&number)).map(|watcher| watcher.id);
        Some(Some(response(id.unwrap_or(NO_ID), at)))
    }

    /// The revision of the first request.
    pub(super) fn waits_for(&self) -> Option<Revision> {
        self.requests.front().map(|request| request.at)
    }

    /// Begins the rounds, up to a tenth longer than asked, so that not all
    /// streams speak at once.
    pub(super) fn tick_every(&mut self, every: Duration) {
        self.ticker.get_or_insert_with(|| {
            let chance = u8::try_from(ahash::RandomState::new().hash_one(0) % 100).unwrap_or(0);
            let period = every.mul_f64(1.0 + f64::from(chance) / 1000.0).max(EVERY_MIN);
            let mut ticker = tokio::time::interval(period);
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            // An interval begins with a tick, and progress with a wait.
            ticker.reset();
            ticker
        });
    }

    /// Whether a round has come.
    pub(super) fn is_due(&mut self) -> bool {
        self.due().now_or_never().is_some()
    }

    /// Returns when a round has come.
    pub(super) async fn due(&mut self) {
        match &mut self.ticker {
            Some(ticker) => drop(ticker.tick().await),
            None => std::future::pending().await,
        }
    }
}

impl Request {
    /// Whether all its watchers, one at least, are synced at its revision.
    fn holds(self, watchers: &Watchers) -> bool {
        self.concerned(watchers).next().is_some()
            && self.concerned(watchers).all(|watcher| watcher.is_synced_at(self.at))
    }

    fn concerned(self, watchers: &Watchers) -> impl Iterator<Item = &Watcher> {
        let span = self.whom.map_or(0..=u64::MAX, |number| number..=number);
        watchers.range(span).map(|(_, watcher)| &**watcher)
    }
}
