//! [`StreamMailbox`]: the queue by which the hub notifies one watch stream of new revisions.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::published::PublishedRevision;
use crate::budget;
use crate::store::ReducedAccess;
use kat_proto::ids::Revision;

/// The limit of queued notifications (192 KiB) per watch stream. At the limit, the watchers of a
/// further revision must read it from the store's history. An accepted revision is queued for all
/// its watchers, so any number of watchers on one key need no history while the client keeps up.
const STREAM_NOTIFICATIONS_MAX: usize = 8192;
/// The maximum number of queued notifications (24 MiB) of all watch streams together. With many
/// streams, each gets a smaller limit.
const TOTAL_NOTIFICATIONS_MAX: usize = 1 << 20;
/// The capacity, in notifications, that an emptied mailbox keeps. It is also the lowest limit that
/// a stream can get.
const MAILBOX_CAPACITY_MIN: usize = 256;

/// Returns how many notifications may wait in each mailbox when there are `streams` watch streams.
pub(super) fn notification_limit_per_stream(streams: usize) -> usize {
    (budget::scaled(TOTAL_NOTIFICATIONS_MAX) / streams.max(1))
        .clamp(MAILBOX_CAPACITY_MIN, STREAM_NOTIFICATIONS_MAX)
}

/// A notification to one watcher that a revision may have events for it.
#[derive(Clone, Debug)]
pub(super) struct RevisionNotification {
    /// The watcher's id, which is unique among all streams of this member.
    pub(super) number: u64,
    /// The revision that changed the watched keys.
    pub(super) revision: Revision,
    /// The revision's changes, while the ring buffer holds them. If they are gone or were never
    /// set, the watcher must read history from this revision on.
    pub(super) changes: Weak<PublishedRevision>,
}

/// The queue of revision notifications for one watch stream. The hub fills it, and the stream
/// empties it.
///
/// - Notifications are in revision order.
/// - A watcher that was notified to read the store's history gets no further notification until the
///   stream has emptied the mailbox.
#[derive(Debug, Default)]
pub(super) struct StreamMailbox {
    notes: Mutex<NotificationQueue>,
    wake_up: Notify,
    /// Whether the next published revision wakes the stream, whatever keys it changes.
    awaits: AtomicBool,
    /// Whether the permissions of the stream's client may have been reduced.
    must_recheck: AtomicBool,
    /// The user who owns the stream, once that is known.
    user: OnceLock<String>,
}

#[derive(Debug, Default)]
struct NotificationQueue {
    queue: VecDeque<RevisionNotification>,
    lost: BTreeSet<u64>,
    /// The last accepted revision. Its further notifications are accepted even above the limit.
    taken: Revision,
}

impl StreamMailbox {
    /// Notifies the watcher `number` of a revision. If `room` notifications already wait, the
    /// watcher must read the store's history instead. Returns whether the stream must be woken.
    pub(super) fn post_notification(
        &self,
        number: u64,
        changes: &Arc<PublishedRevision>,
        room: usize,
    ) -> bool {
        let revision = changes.revision;
        let mut notes = self.notes.lock();
        // `taken` is the last accepted revision, whose other watchers may exceed the limit.
        if notes.queue.len() >= room && notes.taken != revision {
            return notes.mark_watcher_unsynced(number, revision);
        }
        notes.taken = revision;

        // A watcher that must read the history finds this revision there.
        if !notes.lost.is_empty() && notes.lost.contains(&number) {
            return false;
        }
        notes.queue.push_back(RevisionNotification {
            number,
            revision,
            changes: Arc::downgrade(changes),
        });

        // Only the first notification wakes the stream, which then takes all of them.
        notes.queue.len() == 1
    }

    /// Makes the watcher `number` catch up from the store's history, starting at the revision
    /// `from`. Returns whether the stream must be woken.
    pub(super) fn mark_watcher_unsynced(&self, number: u64, from: Revision) -> bool {
        self.notes.lock().mark_watcher_unsynced(number, from)
    }

    /// Moves all notifications into `queue`, which must be empty, by swapping the buffers.
    pub(super) fn drain_into(&self, queue: &mut VecDeque<RevisionNotification>) {
        queue.shrink_to(MAILBOX_CAPACITY_MIN);
        let mut notes = self.notes.lock();
        std::mem::swap(&mut notes.queue, queue);
        notes.lost.clear();
    }

    /// Returns the number of queued notifications.
    pub(super) fn notification_count(&self) -> u64 {
        self.notes.lock().queue.len() as u64
    }

    /// Sets whether the next published revision wakes the stream, and returns the previous setting.
    pub(super) fn swap_wake_on_publish(&self, awaits: bool) -> bool {
        self.awaits.swap(awaits, Ordering::Relaxed)
    }

    /// Records the user who owns the stream, which never changes.
    pub(super) fn set_user(&self, user: &str) {
        if !user.is_empty() {
            self.user.get_or_init(|| user.to_owned());
        }
    }

    /// Makes the stream check its client's permissions again, if `reduced` may concern its user.
    pub(super) fn request_permission_recheck(&self, reduced: &[ReducedAccess]) {
        let concerns = |reduced: &ReducedAccess| match (reduced, self.user.get()) {
            (ReducedAccess::Of(name), Some(user)) => name == user,
            _ => true,
        };
        if reduced.iter().any(concerns) {
            self.must_recheck.store(true, Ordering::Release);
            self.wake_stream();
        }
    }

    /// Returns whether a permission check was requested, and clears the request.
    pub(super) fn take_permission_recheck(&self) -> bool {
        self.must_recheck.load(Ordering::Relaxed)
            && self.must_recheck.swap(false, Ordering::Acquire)
    }

    /// Wakes the task of the watch stream that owns this mailbox.
    pub(super) fn wake_stream(&self) {
        self.wake_up.notify_one();
    }

    /// Waits until the stream is woken. Returns at once if it was woken since the last call.
    pub(super) async fn await_wakeup(&self) {
        self.wake_up.notified().await;
    }
}

impl NotificationQueue {
    fn mark_watcher_unsynced(&mut self, number: u64, revision: Revision) -> bool {
        if !self.lost.insert(number) {
            return false;
        }
        self.queue.push_back(RevisionNotification { number, revision, changes: Weak::new() });
        self.queue.len() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Changes;

    fn changes(revision: i64) -> Arc<PublishedRevision> {
        let revision = Revision(revision);
        let events = Vec::new();
        Arc::new(PublishedRevision::new(Changes { revision, events }))
    }

    fn taken(mailbox: &StreamMailbox) -> Vec<(u64, i64, bool)> {
        let mut queue = VecDeque::new();
        mailbox.drain_into(&mut queue);
        let seen = |note: RevisionNotification| {
            (note.number, note.revision.0, note.changes.upgrade().is_some())
        };
        queue.into_iter().map(seen).collect()
    }

    #[test]
    fn only_the_first_note_wakes_the_stream() {
        let mailbox = StreamMailbox::default();
        let changes = changes(2);
        assert!(mailbox.post_notification(1, &changes, STREAM_NOTIFICATIONS_MAX));
        assert!(!mailbox.post_notification(2, &changes, STREAM_NOTIFICATIONS_MAX));
        assert_eq!(taken(&mailbox), [(1, 2, true), (2, 2, true)]);
        assert!(mailbox.post_notification(1, &changes, STREAM_NOTIFICATIONS_MAX));
    }

    #[test]
    fn a_full_mailbox_remembers_who_must_read_history() {
        let mailbox = StreamMailbox::default();
        let first = changes(2);
        // The revision that fills it is noted for all its watchers.
        for number in 0..2 * STREAM_NOTIFICATIONS_MAX as u64 {
            mailbox.post_notification(number, &first, STREAM_NOTIFICATIONS_MAX);
        }
        for revision in 3..10 {
            assert!(!mailbox.post_notification(7, &changes(revision), STREAM_NOTIFICATIONS_MAX));
        }
        let notes = taken(&mailbox);
        assert_eq!(notes.len(), 2 * STREAM_NOTIFICATIONS_MAX + 1);
        assert!(
            notes[..2 * STREAM_NOTIFICATIONS_MAX]
                .iter()
                .all(|(_, revision, held)| *revision == 2 && *held)
        );
        assert_eq!(notes[2 * STREAM_NOTIFICATIONS_MAX], (7, 3, false));
        let later = changes(11);
        assert!(mailbox.post_notification(7, &later, STREAM_NOTIFICATIONS_MAX));
        assert_eq!(taken(&mailbox), [(7, 11, true)]);
    }

    #[test]
    fn many_streams_share_the_room() {
        assert_eq!(
            [0, 100, 2048, 100_000].map(notification_limit_per_stream),
            [STREAM_NOTIFICATIONS_MAX, STREAM_NOTIFICATIONS_MAX, 512, MAILBOX_CAPACITY_MIN]
        );
    }

    #[test]
    fn nothing_follows_a_lost_note() {
        let mailbox = StreamMailbox::default();
        let later = changes(9);
        assert!(mailbox.mark_watcher_unsynced(1, Revision(5)));
        assert!(!mailbox.post_notification(1, &later, STREAM_NOTIFICATIONS_MAX));
        assert!(!mailbox.post_notification(2, &later, STREAM_NOTIFICATIONS_MAX));
        assert_eq!(taken(&mailbox), [(1, 5, false), (2, 9, true)]);
    }
}
