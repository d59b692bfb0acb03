//! [`View`]: a copy of a prefix that a task keeps current.
//!
//! The task lists again after every broken watch. It cannot resume one: a restored cluster may have
//! the same id and the same revisions, with other contents.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::connection::{Backoff, Connection};
use crate::error::{Error, Result};
use crate::keys::{self, key_value};
use crate::source::{Source, Target};
use crate::types::{EventKind, KV, Listing, WatchEvent};
use crate::watch::events;
use kat_proto::ids::Revision;

/// The keys of a prefix, in memory. They are those of one revision, which lags while the cluster
/// is unreachable. An error such as [`Error::Denied`] ends it, and every method returns that.
#[derive(Debug)]
pub struct View {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    items: BTreeMap<String, KV>,
    revision: Revision,
    /// For each key that differs from the last report: the reported state, and when it changed.
    unreported: BTreeMap<String, (Option<KV>, Revision)>,
    has_changed: bool,
    error: Option<Error>,
}

/// Ends the view with its task, which may be dropped with its runtime.
struct Follower(Arc<Shared>);

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.update(|state| state.error = state.error.take().or(Some(Error::Closed)));
    }
}

impl View {
    pub(crate) async fn open(connection: Connection, prefix: &str) -> Result<View> {
        let (shared, prefix) = (Arc::<Shared>::default(), prefix.to_owned());
        shared.update(|state| state.has_changed = true);
        let source = shared.load(&connection, &prefix).await?;
        let own = Follower(Arc::clone(&shared));
        let task = tokio::spawn(async move {
            let following = own.0.follow(&connection, &prefix, source);
            let ended = connection.ended().run_until_cancelled(following).await;
            own.0.update(|state| state.error = ended.and_then(Result::err));
        });
        Ok(View { shared, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns one key, by its full name.
    pub fn get(&self, key: &str) -> Result<Option<KV>> {
        Ok(self.state()?.items.get(key).cloned())
    }

    /// Returns a copy of all keys.
    pub fn list(&self) -> Result<Listing> {
        let state = self.state()?;
        Ok(Listing { items: state.items.values().cloned().collect(), revision: state.revision })
    }

    /// Waits for a change, and returns the difference from the last call, in the order of the keys.
    /// The first call returns at once, with a put for each key.
    ///
    /// A key has at most one event, and none if it was created and deleted in between. Dropping
    /// the future loses nothing.
    pub async fn changed(&mut self) -> Result<Vec<WatchEvent>> {
        loop {
            if let Some(events) = self.state()?.take_events() {
                return Ok(events);
            }
            self.shared.changed.notified().await;
        }
    }

    fn state(&self) -> Result<MutexGuard<'_, State>> {
        let state = self.shared.state.lock();
        state.error.clone().map_or(Ok(state), Err)
    }
}

impl Shared {
    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_one();
    }

    async fn load(&self, connection: &Connection, prefix: &str) -> Result<Source> {
        // The watch comes first, so that a restore during the list breaks it.
        let source = Source::open(connection, &Target::Prefix(prefix.into()), Revision(0)).await?;
        let listing = keys::list(connection, prefix, |kv| key_value(kv).ok().map(Ok)).await?;
        self.update(|state| state.replace(listing));
        Ok(source)
    }

    async fn follow(&self, to: &Connection, prefix: &str, first: Source) -> Result<Infallible> {
        let (mut source, mut backoff) = (Ok(first), Backoff::new());
        loop {
            let response = match &mut source {
                Ok(source) => source.next().await,
                Err(error) => Err(Error::clone(error)),
            };
            match response {
                Ok(response) => {
                    backoff = Backoff::new();
                    self.update(|state| state.apply(events(&response)));
                }
                Err(Error::Unavailable { .. } | Error::Compacted { .. }) => {
                    backoff.wait().await;
                    source = self.load(to, prefix).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl State {
    fn replace(&mut self, Listing { items, revision }: Listing) {
        self.revision = revision;
        let is_gone = |key: &&String| items.binary_search_by(|kv| kv.key.cmp(key)).is_err();
        let gone = Vec::from_iter(self.items.keys().filter(is_gone).cloned());
        gone.into_iter().for_each(|key| self.set(key, None));
        items.into_iter().for_each(|kv| self.set(kv.key.clone(), Some(kv)));
    }

    fn apply(&mut self, events: Vec<WatchEvent>) {
        let known = self.revision;
        for WatchEvent { kind, kv, .. } in events.into_iter().filter(|it| known < it.kv.version) {
            self.revision = kv.version;
            self.set(kv.key.clone(), (kind == EventKind::Put).then_some(kv));
        }
    }

    fn set(&mut self, key: String, new: Option<KV>) {
        if self.items.get(&key) == new.as_ref() {
            return;
        }
        let old = self.items.remove(&key);
        let reported = self.unreported.remove(&key).map_or(old, |(reported, _)| reported);
        if reported != new {
            self.unreported.insert(key.clone(), (reported, self.revision));
        }
        self.items.extend(new.map(|kv| (key, kv)));
        self.has_changed = true;
    }

    fn take_events(&mut self) -> Option<Vec<WatchEvent>> {
        let event = |(key, (prev_kv, version))| match self.items.get::<String>(&key) {
            Some(kv) => WatchEvent { kind: EventKind::Put, kv: kv.clone(), prev_kv },
            None => {
                let kv = KV { key, value: Vec::new(), version };
                WatchEvent { kind: EventKind::Delete, kv, prev_kv }
            }
        };
        let events = std::mem::take(&mut self.unreported).into_iter().map(event).collect();
        std::mem::take(&mut self.has_changed).then_some(events)
    }
}
