//! [`WatcherIndex`]: finds the watchers of a key.
//!
//! Single keys are found in hash maps, ranges in a balanced tree (`ranges.rs`). Watchers of the
//! same key or range share one entry. Every operation runs under the hub's lock, which the applier
//! needs. So none may slow down with the number of watchers, except notifying those that an event
//! concerns.

use std::collections::BTreeMap;
use std::sync::Arc;

use ahash::{AHashMap, RandomState};
use bytes::Bytes;

use super::mailbox::StreamMailbox;
use super::published::PublishedRevision;
use super::ranges::IntervalTree;
use crate::store::KeyRange;
use kat_proto::ids::Revision;

/// The number of hash maps over which watched keys are sharded. A growing map rehashes all its
/// entries at once; with a single map, that would delay the applier.
const KEY_SHARD_COUNT: usize = 256;

/// Which kinds of events a watcher wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EventKinds {
    /// Whether put events are included.
    pub(super) puts: bool,
    /// Whether delete events are included.
    pub(super) deletes: bool,
}

impl EventKinds {
    /// Whether this set includes delete events (if `deleted`) or put events (if not).
    pub(super) fn includes_kind(self, deleted: bool) -> bool {
        if deleted { self.deletes } else { self.puts }
    }

    fn intersects(self, other: EventKinds) -> bool {
        (self.puts && other.puts) || (self.deletes && other.deletes)
    }

    fn add_kind(&mut self, deleted: bool) {
        if deleted {
            self.deletes = true;
        } else {
            self.puts = true;
        }
    }
}

/// A watcher's entry in the index from keys to watchers: its id, its filter and its mailbox.
#[derive(Clone, Debug)]
pub(super) struct WatcherRegistration {
    /// The watcher's id, which is unique among all streams of this member.
    pub(super) number: u64,
    /// The kinds of events that the watcher wants.
    pub(super) wants: EventKinds,
    /// The notification queue of the watcher's stream.
    pub(super) mailbox: Arc<StreamMailbox>,
}

/// All synced watchers, indexed by their watched key or range.
#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    keys: SingleKeyWatchers,
    ranges: IntervalTree<WatcherGroup>,
    registered: usize,
}

impl WatcherIndex {
    /// How many watchers are registered.
    pub(super) fn watcher_count(&self) -> u64 {
        self.registered as u64
    }

    /// Whether there are no watchers.
    pub(super) fn is_empty(&self) -> bool {
        self.registered == 0
    }

    /// Registers a watcher of a key or range.
    pub(super) fn insert(&mut self, range: &KeyRange, registration: WatcherRegistration) {
        self.registered += 1;
        match range.single() {
            Some(key) => {
                self.keys.shard_for_key(key).entry(key.clone()).or_default().insert(registration);
            }
            None => self.ranges.get_or_insert(range).insert(registration),
        }
    }

    /// Removes the watcher of `range` with the hub-wide id `number`.
    pub(super) fn remove(&mut self, range: &KeyRange, number: u64) {
        self.registered -= 1;
        let Some(key) = range.single() else {
            let registrations = self.ranges.get_mut(range).expect("the watcher had a registration");
            registrations.remove(number);
            if registrations.is_empty() {
                self.ranges.remove(range);
            }
            return;
        };

        let map = self.keys.shard_for_key(key);
        let registrations = map.get_mut(key).expect("the watcher had a registration");
        registrations.remove(number);
        if registrations.is_empty() {
            map.remove(key);
            // A map gives back its memory once it is less than a quarter full.
            let capacity = 2 * map.len();
            if map.capacity() > 2 * capacity {
                map.shrink_to(capacity);
            }
        }
    }

    /// Notifies each watcher that `changes` concern, once, and returns whether there was any.
    /// `room` is the limit of queued notifications per stream. The mailboxes of the streams that
    /// must be woken are added to `woken`.
    pub(super) fn notify_watchers(
        &mut self,
        changes: &Arc<PublishedRevision>,
        room: usize,
        woken: &mut Vec<Arc<StreamMailbox>>,
    ) -> bool {
        let mut wanted = false;
        for event in &changes.events {
            let mut post = |registrations: &mut WatcherGroup| {
                wanted |= registrations.notify_watchers(event.deleted, changes, room, woken);
            };
            if let Some(registrations) =
                self.keys.shard_for_key(&event.kv.key).get_mut(&event.kv.key)
            {
                post(registrations);
            }
            self.ranges.visit_containing(&event.kv.key, &mut post);
        }
        wanted
    }

    /// Makes watchers catch up from the store's history, starting at the revision `from`: those
    /// that watch any key in the inclusive span `keys`, or all watchers if `keys` is `None`.
    pub(super) fn mark_watchers_unsynced(
        &self,
        from: Revision,
        keys: Option<&(Bytes, Bytes)>,
        woken: &mut Vec<Arc<StreamMailbox>>,
    ) {
        for (key, registrations) in self.keys.maps.iter().flatten() {
            if keys.is_none_or(|(first, last)| first <= key && key <= last) {
                registrations.mark_watchers_unsynced(from, woken);
            }
        }
        self.ranges.visit_in_order(&mut |range, registrations| {
            let ends_after = |first| range.to.as_ref().is_none_or(|to| first < to);
            if keys.is_none_or(|(first, last)| range.from <= last && ends_after(first)) {
                registrations.mark_watchers_unsynced(from, woken);
            }
        });
    }
}

/// The watchers of single keys, in sharded hash maps.
#[derive(Debug)]
struct SingleKeyWatchers {
    maps: Vec<AHashMap<Bytes, WatcherGroup>>,
    hasher: RandomState,
}

impl Default for SingleKeyWatchers {
    fn default() -> SingleKeyWatchers {
        let hasher = RandomState::new();
        // All maps share one hasher. The shard is chosen by hash bits that the maps do not use.
        let maps = (0..KEY_SHARD_COUNT).map(|_| AHashMap::with_hasher(hasher.clone()));
        SingleKeyWatchers { maps: maps.collect(), hasher }
    }
}

impl SingleKeyWatchers {
    /// Returns the shard that a key belongs to.
    fn shard_for_key(&mut self, key: &[u8]) -> &mut AHashMap<Bytes, WatcherGroup> {
        let place = usize::from(self.hasher.hash_one(key).to_le_bytes()[4]);
        &mut self.maps[place]
    }
}

/// The watchers of one key or range, by their hub-wide ids.
///
/// - Most keys have one watcher, which is stored inline because a map would be wasteful.
#[derive(Debug, Default)]
struct WatcherGroup {
    first: Option<WatcherRegistration>,
    others: BTreeMap<u64, WatcherRegistration>,
    /// The last revision of which these watchers were notified, and the kinds of its events so far.
    last_notified: (Revision, EventKinds),
}

impl WatcherGroup {
    fn is_empty(&self) -> bool {
        self.first.is_none() && self.others.is_empty()
    }

    fn iter(&self) -> impl Iterator<Item = &WatcherRegistration> {
        self.first.iter().chain(self.others.values())
    }

    fn insert(&mut self, registration: WatcherRegistration) {
        if self.is_empty() {
            self.first = Some(registration);
        } else {
            self.others.insert(registration.number, registration);
        }
    }

    fn remove(&mut self, number: u64) {
        let removed = match &self.first {
            Some(first) if first.number == number => self.first.take(),
            _ => self.others.remove(&number),
        };
        assert!(removed.is_some(), "the watcher had a registration");
    }

    /// Notifies the group's watchers that want this kind of event and have no notification of the
    /// revision yet. Returns whether there was any.
    fn notify_watchers(
        &mut self,
        deleted: bool,
        changes: &Arc<PublishedRevision>,
        room: usize,
        woken: &mut Vec<Arc<StreamMailbox>>,
    ) -> bool {
        // The group is visited once for each kind of event in a revision, however many keys match.
        if self.last_notified.0 != changes.revision {
            self.last_notified = (changes.revision, EventKinds::default());
        }
        let (_, earlier_kinds) = self.last_notified;
        if earlier_kinds.includes_kind(deleted) {
            return false;
        }
        self.last_notified.1.add_kind(deleted);

        let mut wanted = false;
        for registration in self.iter() {
            // A revision is noted once, however many of its events are wanted.
            if !registration.wants.includes_kind(deleted)
                || registration.wants.intersects(earlier_kinds)
            {
                continue;
            }
            wanted = true;
            // The mailbox returns whether its stream must be woken.
            if registration.mailbox.post_notification(registration.number, changes, room) {
                woken.push(Arc::clone(&registration.mailbox));
            }
        }
        wanted
    }

    fn mark_watchers_unsynced(&self, from: Revision, woken: &mut Vec<Arc<StreamMailbox>>) {
        for registration in self.iter() {
            if registration.mailbox.mark_watcher_unsynced(registration.number, from) {
                woken.push(Arc::clone(&registration.mailbox));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::{any, prop};
    use proptest::{prop_assert_eq, proptest};

    use super::*;
    use crate::store::{Changes, Event, Previous};
    use kat_proto::mvccpb::KeyValue;

    const BOTH: EventKinds = EventKinds { puts: true, deletes: true };

    fn changes(revision: i64, events: &[(&[u8], bool)]) -> Arc<PublishedRevision> {
        let event = |(key, deleted): &(&[u8], bool)| Event {
            deleted: *deleted,
            kv: KeyValue { key: Bytes::copy_from_slice(key), ..KeyValue::default() },
            previous: Previous::None,
        };
        let events = events.iter().map(event).collect();
        Arc::new(PublishedRevision::new(Changes { revision: Revision(revision), events }))
    }

    fn noted(mailbox: &StreamMailbox) -> Vec<u64> {
        let mut notes = VecDeque::new();
        mailbox.drain_into(&mut notes);
        notes.into_iter().map(|note| note.number).collect()
    }

    fn range(key: &[u8], end: &[u8]) -> KeyRange {
        KeyRange::new(&Bytes::copy_from_slice(key), &Bytes::copy_from_slice(end))
    }

    #[test]
    fn a_revision_is_noted_once_for_each_watcher() {
        let mut index = WatcherIndex::default();
        let mailbox = Arc::<StreamMailbox>::default();
        let puts = EventKinds { puts: true, deletes: false };
        let deletes = EventKinds { puts: false, deletes: true };
        for (number, wants) in [(1, BOTH), (2, puts), (3, deletes), (4, EventKinds::default())] {
            let registration = WatcherRegistration { number, wants, mailbox: Arc::clone(&mailbox) };
            index.insert(&range(b"a", b"z"), registration);
        }
        let mut woken = Vec::new();
        let events: [(&[u8], bool); 4] = [(b"b", false), (b"c", true), (b"d", false), (b"e", true)];
        assert!(index.notify_watchers(&changes(2, &events), usize::MAX, &mut woken));
        assert_eq!(woken.len(), 1, "one stream is woken once");
        assert_eq!(noted(&mailbox), [1, 2, 3]);
        assert!(index.notify_watchers(&changes(3, &events[..1]), usize::MAX, &mut woken));
        assert_eq!(noted(&mailbox), [1, 2]);
        index.remove(&range(b"a", b"z"), 3);
        assert!(index.notify_watchers(&changes(4, &events), usize::MAX, &mut woken));
        assert_eq!(noted(&mailbox), [1, 2]);
        assert!(!index.notify_watchers(&changes(5, &[(b"z", false)]), usize::MAX, &mut woken));
    }

    proptest! {
        #![proptest_config(crate::properties::seeded_cases(256))]

        /// As ranges are added and removed, each key finds exactly the ranges that contain it.
        #[test]
        fn every_key_finds_all_who_watch_it(
            steps in prop::collection::vec((any::<bool>(), 0..30_u8, 0..32_u8), 1..120),
        ) {
            let mut index = WatcherIndex::default();
            let mailbox = Arc::<StreamMailbox>::default();
            let mut model = BTreeMap::new();
            let mut woken = Vec::new();
            let mut revision = 1;
            for (number, (grows, from, length)) in (1..).zip(steps) {
                if !grows && let Some((number, range)) = model.pop_first() {
                    index.remove(&range, number);
                } else {
                    let end = if length > 30 { vec![0] } else { vec![from + length] };
                    let end = if length == 0 { Vec::new() } else { end };
                    let range = range(&[from], &end);
                    let mailbox = Arc::clone(&mailbox);
                    index.insert(&range, WatcherRegistration { number, wants: BOTH, mailbox });
                    model.insert(number, range);
                }
                prop_assert_eq!(index.is_empty(), model.is_empty());
                for key in [from, from.saturating_sub(1), from + length, 61] {
                    revision += 1;
                    let changes = changes(revision, &[(&[key], false)]);
                    index.notify_watchers(&changes, usize::MAX, &mut woken);
                    let mut found = noted(&mailbox);
                    found.sort_unstable();
                    let holds = |(number, range): (&u64, &KeyRange)| {
                        range.holds(&[key]).then_some(*number)
                    };
                    let wanted: Vec<u64> = model.iter().filter_map(holds).collect();
                    prop_assert_eq!(found, wanted);
                }
            }
        }
    }
}
