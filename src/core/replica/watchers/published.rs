//! [`PublishedRevision`]: the changes of one revision, in which watchers find their events by key.
//!
//! One revision may delete 50,000 keys, each with a watcher of its own. If each watcher
//! looked at all events, that would take minutes.

use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use super::batch::{EventMemoryBudget, MemoryReservation};
use crate::store::{Changes, Event, KeyRange, Previous};

/// The number of events up to which a revision is searched linearly, without sorting.
const LINEAR_SEARCH_EVENTS_MAX: usize = 16;

/// The changes of one published revision, shared by its watchers and searchable by key.
#[derive(Debug)]
pub(super) struct PublishedRevision {
    changes: Changes,
    /// The estimated memory of the events, in bytes.
    pub(super) bytes: usize,
    /// The single memory reservation for the events, held while responses refer to their bytes.
    share: Mutex<Weak<MemoryReservation>>,
    /// The positions of the events, sorted by key. The first search builds this index.
    by_key: OnceLock<Vec<usize>>,
}

impl PublishedRevision {
    /// Wraps the changes of a revision, and estimates their memory.
    pub(super) fn new(changes: Changes) -> PublishedRevision {
        let bytes = changes.events.iter().map(store_event_memory_bytes).sum();
        PublishedRevision { changes, bytes, share: Mutex::default(), by_key: OnceLock::new() }
    }

    /// Returns the memory reservation that all watchers of this revision share; `None` if the
    /// budget is used up.
    pub(super) fn shared_memory_reservation(
        &self,
        memory: &EventMemoryBudget,
    ) -> Option<Arc<MemoryReservation>> {
        let mut known = self.share.lock();
        if let Some(share) = known.upgrade() {
            return Some(share);
        }

        let mut share = MemoryReservation::default();
        if !share.try_reserve(self.bytes, memory) {
            return None;
        }
        let share = Arc::new(share);
        *known = Arc::downgrade(&share);
        Some(share)
    }

    /// Returns the events whose keys are in `range`, in their original order.
    pub(super) fn events_in_range(&self, range: &KeyRange) -> Vec<&Event> {
        let events = &self.changes.events;
        if events.len() <= LINEAR_SEARCH_EVENTS_MAX {
            return events.iter().filter(|event| range.holds(&event.kv.key)).collect();
        }

        let key = |place: usize| &events[place].kv.key;
        let by_key = self.by_key.get_or_init(|| {
            let mut places: Vec<usize> = (0..events.len()).collect();
            places.sort_by(|one, other| key(*one).cmp(key(*other)));
            places
        });

        let first = by_key.partition_point(|place| *key(*place) < range.from);
        let found = by_key[first..].iter().copied();
        let mut found: Vec<usize> = found.take_while(|place| range.holds(key(*place))).collect();
        // Sorting the positions restores the original order of the events.
        found.sort_unstable();
        found.into_iter().map(|place| &events[place]).collect()
    }
}

/// Estimates the memory of a store event, in bytes.
pub(super) fn store_event_memory_bytes(event: &Event) -> usize {
    let previous = match &event.previous {
        Previous::Known(bytes) => bytes.len(),
        Previous::None | Previous::Unknown => 0,
    };
    // Twice the struct's size accounts for its allocations and reference counts.
    2 * size_of::<Event>() + event.kv.key.len() + event.kv.value.len() + previous
}

impl Deref for PublishedRevision {
    type Target = Changes;

    fn deref(&self) -> &Changes {
        &self.changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Previous;
    use kat_proto::ids::Revision;
    use kat_proto::mvccpb::KeyValue;

    #[test]
    fn the_events_of_a_range_are_found_in_their_order() {
        // Each key changes twice, and they come in no order.
        let event = |number: i64| Event {
            deleted: number < 50,
            kv: KeyValue {
                key: format!("{:02}", number * 37 % 50).into(),
                version: number,
                ..KeyValue::default()
            },
            previous: Previous::None,
        };
        for events in [0, 1, LINEAR_SEARCH_EVENTS_MAX, LINEAR_SEARCH_EVENTS_MAX + 1, 100] {
            let events = (0..).map(event).take(events).collect();
            let published = PublishedRevision::new(Changes { revision: Revision(2), events });
            for (key, end) in [("07", ""), ("10", "20"), ("30", "\0"), ("", "\0"), ("5", "6")] {
                let range = KeyRange::new(&key.into(), &end.into());
                let all = published.events.iter();
                let expected: Vec<_> = all.filter(|event| range.holds(&event.kv.key)).collect();
                assert_eq!(published.events_in_range(&range), expected, "{key} to {end}");
            }
        }
    }
}
