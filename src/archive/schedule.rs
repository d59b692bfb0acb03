//! [`BaseSnapshotSchedule`]: decides when the writer starts uploading a base (a full snapshot).
//!
//! A base's age is measured on both the wall clock and the uptime of this writer. If the time in
//! its name is from another clock, the age counts from when the writer first saw the base. So a
//! wrong time delays nothing, and two members with different clocks do not keep replacing each
//! other's bases.
//!
//! A base is due every 6 hours if the store has changed, or after changes of twice the store's
//! size. A base also ends a gap, and replaces a base that is damaged or has failed its
//! verification. When the disk is low on space, `shortage.rs` demands a base earlier.

use std::time::Duration;

use crate::error::Error;
use crate::host::Host;
use crate::names::{Name, ObjectKind};
use crate::timeline::Timeline;

/// The age of a base snapshot at which the next one is due. `EARLY_BASE_CHANGED_BYTES_MIN` is the
/// least volume of changes that makes one due earlier.
const BASE_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const EARLY_BASE_CHANGED_BYTES_MIN: u64 = 64 << 20;
/// The most that correct clocks differ, in milliseconds. A join refuses a greater skew.
const CLOCK_SKEW_MILLIS_MAX: i64 = 60_000;
/// The longest delay before a failed base upload is retried.
const FAILED_BASE_BACKOFF_MAX: Duration = Duration::from_secs(1800);
/// The delay before retrying a base upload that was aborted because the store was nearly full.
const POSTPONED_BASE_DELAY: Duration = Duration::from_secs(60);
/// The initial delay before another base snapshot is uploaded, when new ones keep turning out
/// unreadable. It doubles each time.
const UNREADABLE_BASE_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct BaseSnapshotSchedule {
    /// The newest base that the writer has seen.
    newest: Option<NewestBase>,
    /// The bytes of changes that were uploaded since the newest base.
    pub(crate) bytes: u64,
    pub(crate) is_demanded: bool,
    failure: Option<Error>,
    /// The number of consecutive bases that could not be read.
    wasted: u32,
    not_before: Duration,
}

/// A base, with the wall-clock time (in milliseconds) and uptime from which its age counts.
struct NewestBase {
    name: Name,
    millis: i64,
    uptime: Duration,
}

impl BaseSnapshotSchedule {
    /// Creates the schedule of a writer that takes over an existing timeline.
    pub(crate) fn for_existing_timeline(
        own: &Timeline,
        host: &(dyn Host + 'static),
    ) -> BaseSnapshotSchedule {
        let Some(base) = own.complete_bases().next_back() else {
            return BaseSnapshotSchedule::default();
        };

        let after =
            own.objects_of_kind(ObjectKind::Changes).filter(|entry| entry.name.to > base.name.to);
        let is_future = base.name.time > host.unix_millis() + CLOCK_SKEW_MILLIS_MAX;
        // A time in the future is from a wrong clock, so the base counts as old.
        let millis = if is_future { 0 } else { base.name.time };
        BaseSnapshotSchedule {
            newest: Some(NewestBase { name: base.name.clone(), millis, uptime: host.now() }),
            bytes: after.fold(0, |sum, entry| sum.saturating_add(entry.bytes)),
            ..BaseSnapshotSchedule::default()
        }
    }

    /// Records the timeline's newest base snapshot, whichever member uploaded it. Returns whether
    /// it differs from the one known before.
    pub(crate) fn observe_newest_base(
        &mut self,
        own: &Timeline,
        host: &(dyn Host + 'static),
    ) -> bool {
        let Some(base) = own.complete_bases().next_back() else { return false };
        if self.newest.as_ref().is_some_and(|known| known.name == base.name) {
            return false;
        }

        // Use the base's own time if this writer's clock could have produced it.
        let earliest = self.newest.as_ref().map_or(0, |known| known.millis);
        let now = host.unix_millis();
        let is_plausible = (earliest - CLOCK_SKEW_MILLIS_MAX..=now).contains(&base.name.time);
        let millis = if is_plausible { base.name.time } else { now };
        self.newest = Some(NewestBase { name: base.name.clone(), millis, uptime: host.now() });
        self.bytes = 0;
        true
    }

    /// Returns whether a base upload should start now, and if so records the start.
    pub(crate) fn should_begin_base(
        &mut self,
        own: &Timeline,
        host: &(dyn Host + 'static),
        store_bytes: u64,
    ) -> bool {
        let is_due =
            self.newest.as_ref().is_none_or(|NewestBase { name: base, millis, uptime }| {
                // The age by the wall clock, which may also have been set back.
                let by_day = Duration::from_millis(host.unix_millis().abs_diff(*millis));
                let is_old =
                    by_day.max(host.now().saturating_sub(*uptime)) > BASE_SNAPSHOT_INTERVAL;
                let has_changed =
                    own.newest_upload().is_some_and(|tip| tip.name.index > base.index);
                let mut failed_checks = own.objects_of_kind(ObjectKind::Failed);
                (is_old && has_changed)
                    || failed_checks
                        .any(|check| check.name.index == base.index && check.name > *base)
            });
        // `bytes` counts the changes that were uploaded since the newest base.
        let is_large = self.bytes > (2 * store_bytes).max(EARLY_BASE_CHANGED_BYTES_MIN);
        // A timeline is not whole if its newest revision cannot be restored.
        if !(is_due || is_large || self.is_demanded || !own.is_whole()) {
            self.failure = None;
            return false;
        }
        if self.is_backing_off(host.now()) {
            return false;
        }

        // If new bases keep turning out unreadable, the pause after each one doubles.
        let is_wasted = own.complete_bases().next_back().is_some_and(|base| !own.is_intact(base));
        self.wasted = if is_wasted { self.wasted + 1 } else { 0 };
        let pause = UNREADABLE_BASE_BACKOFF * ((1 << self.wasted.saturating_sub(1).min(10)) - 1);
        self.not_before = host.now() + pause.min(BASE_SNAPSHOT_INTERVAL);
        self.is_demanded = false;
        true
    }

    /// Records the result of a base upload, and schedules a retry if it has failed.
    pub(crate) fn on_upload_ended(
        &mut self,
        failure: Option<&Error>,
        now: Duration,
        took: Duration,
    ) {
        // True unless the previous upload has failed too.
        let is_first = std::mem::replace(&mut self.failure, failure.cloned()).is_none();
        if failure.is_some() {
            // Short attempts take at most a fifth of the time.
            let pause = match self.was_postponed() {
                true => POSTPONED_BASE_DELAY,
                // Retry at once: `shortage.rs` frees space now, and no changes fit until then.
                false if is_first && failure.is_some_and(Error::is_out_of_space) => Duration::ZERO,
                false => FAILED_BASE_BACKOFF_MAX.min(4 * took),
            };
            self.not_before = now + pause;
            self.is_demanded = true;
            // The retry counts the same unreadable base again, so this attempt's count is undone.
            self.wasted = self.wasted.saturating_sub(1);
        }
    }

    /// Returns whether the next base upload has to wait for a backoff.
    pub(crate) fn is_backing_off(&self, now: Duration) -> bool {
        now < self.not_before
    }

    /// Returns whether the last upload of a base snapshot was aborted because the store's disk was
    /// nearly full. The next one may then not be postponed again.
    pub(crate) fn was_postponed(&self) -> bool {
        self.failure.as_ref().is_some_and(|why| why.is_postponed)
    }

    /// Returns the error of the last base upload, for as long as another base is due.
    pub(crate) fn last_upload_error(&self) -> Option<&Error> {
        self.failure.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use kat_core::store::SnapshotPostponed;
    use kat_proto::report::Report;

    use super::*;
    use crate::error::Fault;

    #[test]
    fn only_the_first_base_that_overflows_is_repeated_at_once() {
        let mut schedule = BaseSnapshotSchedule::default();
        let now = Duration::from_secs(100);
        for pauses in [false, true] {
            schedule.on_upload_ended(Some(&Fault::Full.error("it does not fit", "")), now, now);
            assert_eq!(schedule.is_backing_off(now), pauses);
        }
    }

    #[test]
    fn a_postponed_base_is_reported_as_a_full_disk_and_repeated_after_a_minute() {
        let failure = |why: io::Error| Error::io("write to the archive", &why);
        let mut schedule = BaseSnapshotSchedule::default();
        let now = Duration::from_secs(1000);
        schedule.on_upload_ended(Some(&failure(io::Error::other(SnapshotPostponed))), now, now);
        assert!(schedule.was_postponed() && schedule.is_demanded);
        assert_eq!(schedule.not_before, now + POSTPONED_BASE_DELAY);
        assert!(
            schedule.is_backing_off(now) && !schedule.is_backing_off(now + POSTPONED_BASE_DELAY)
        );
        assert_eq!(Report::from(schedule.last_upload_error().unwrap().clone()).exit, 14);
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::ResourceBusy] {
            schedule.on_upload_ended(Some(&failure(kind.into())), now, now);
            assert!(!schedule.was_postponed());
        }
    }
}
