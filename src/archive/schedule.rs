//! [`Schedule`]: decides when the writer begins a base.
//!
//! The age of a base is measured on both clocks of this writer: from when it first saw the base, if
//! the name has a time of another clock. So a wrong time delays nothing, and two members with
//! different clocks do not answer each base with another one.
//!
//! A base is due every 6 hours if the store has changed, or after changes of twice the store's
//! size. A base also ends a gap, and replaces one that is damaged or has failed its verification.
//! On a crowded disk, `shortage.rs` demands one earlier.

use std::time::Duration;

use crate::error::Error;
use crate::host::Host;
use crate::names::{Kind, Name};
use crate::timeline::Timeline;

/// The age of a base, or the least changes after it, at which the next one is due.
const EVERY: Duration = Duration::from_secs(6 * 3600);
const AFTER_BYTES_MIN: u64 = 64 << 20;
/// Right clocks differ by less: a join refuses more.
const SKEW_MILLIS: i64 = 60_000;
/// The longest pause after a base that has failed.
const FAILED_PAUSE_MAX: Duration = Duration::from_secs(1800);
/// The pause after one that gave way to a nearly full store.
const POSTPONED_PAUSE: Duration = Duration::from_secs(60);
/// The first pause between bases that cannot be read. It doubles with each one.
const WASTED_PAUSE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Schedule {
    /// The newest base, and the time of day and the uptime from which its age counts.
    newest: Option<(Name, i64, Duration)>,
    /// The changes since.
    pub(crate) bytes: u64,
    pub(crate) is_demanded: bool,
    failure: Option<Error>,
    /// The bases in a row that could not be read.
    wasted: u32,
    not_before: Duration,
}

impl Schedule {
    /// The schedule of a writer that takes over a timeline.
    pub(crate) fn resume(own: &Timeline, host: &(dyn Host + 'static)) -> Schedule {
        let Some(base) = own.bases().next_back() else { return Schedule::default() };
        let after = own.all(Kind::Changes).filter(|it| it.name.to > base.name.to);
        let is_future = base.name.time > host.millis() + SKEW_MILLIS;
        Schedule {
            newest: Some((
                base.name.clone(),
                if is_future { 0 } else { base.name.time },
                host.now(),
            )),
            bytes: after.fold(0, |sum, it| sum.saturating_add(it.bytes)),
            ..Schedule::default()
        }
    }

    /// Notes the newest base of any writer, and returns whether it is another one than before.
    pub(crate) fn take_new_base(&mut self, own: &Timeline, host: &(dyn Host + 'static)) -> bool {
        let known = self.newest.as_ref().map(|(name, ..)| name);
        let Some(base) = own.bases().next_back().filter(|it| Some(&it.name) != known) else {
            return false;
        };
        // Its own time counts if this writer's clock could have given that.
        let (earliest, now) = (self.newest.as_ref().map_or(0, |it| it.1), host.millis());
        let is_plausible = (earliest - SKEW_MILLIS..=now).contains(&base.name.time);
        let millis = if is_plausible { base.name.time } else { now };
        (self.newest, self.bytes) = (Some((base.name.clone(), millis, host.now())), 0);
        true
    }

    /// Tells whether a base begins now.
    pub(crate) fn begins(
        &mut self,
        own: &Timeline,
        host: &(dyn Host + 'static),
        store_bytes: u64,
    ) -> bool {
        let is_due = self.newest.as_ref().is_none_or(|(base, millis, uptime)| {
            let by_day = Duration::from_millis(host.millis().abs_diff(*millis));
            let is_old = by_day.max(host.now().saturating_sub(*uptime)) > EVERY;
            is_old && own.tip().is_some_and(|tip| tip.name.index > base.index)
                || own.all(Kind::Failed).any(|it| it.name.index == base.index && it.name > *base)
        });
        let is_large = self.bytes > (2 * store_bytes).max(AFTER_BYTES_MIN);
        if !(is_due || is_large || self.is_demanded || !own.is_whole()) {
            self.failure = None;
            return false;
        }
        if self.is_pausing(host.now()) {
            return false;
        }
        let is_wasted = own.bases().next_back().is_some_and(|base| !own.is_intact(base));
        self.wasted = if is_wasted { self.wasted + 1 } else { 0 };
        let pause = WASTED_PAUSE * ((1 << self.wasted.saturating_sub(1).min(10)) - 1);
        (self.not_before, self.is_demanded) = (host.now() + pause.min(EVERY), false);
        true
    }

    pub(crate) fn on_end(&mut self, failure: Option<&Error>, now: Duration, took: Duration) {
        let is_first = std::mem::replace(&mut self.failure, failure.cloned()).is_none();
        if failure.is_some() {
            // Short attempts take at most a fifth of the time.
            let pause = match self.was_postponed() {
                true => POSTPONED_PAUSE,
                // `shortage.rs` makes more room now, and until then no changes fit either.
                false if is_first && failure.is_some_and(Error::is_overflow) => Duration::ZERO,
                false => FAILED_PAUSE_MAX.min(4 * took),
            };
            (self.not_before, self.is_demanded) = (now + pause, true);
            self.wasted = self.wasted.saturating_sub(1);
        }
    }

    /// Tells whether the next base has to wait.
    pub(crate) fn is_pausing(&self, now: Duration) -> bool {
        now < self.not_before
    }

    /// Tells whether the last base was postponed. The next one then runs to its end.
    pub(crate) fn was_postponed(&self) -> bool {
        self.failure.as_ref().is_some_and(|why| why.is_postponed)
    }

    /// The failure of the last base, while another one is due.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use kat_core::store::Postponed;
    use kat_proto::report::Report;

    use super::*;
    use crate::error::Fault;

    #[test]
    fn only_the_first_base_that_overflows_is_repeated_at_once() {
        let (mut schedule, now) = (Schedule::default(), Duration::from_secs(100));
        for pauses in [false, true] {
            schedule.on_end(Some(&Fault::Full.error("it does not fit", "")), now, now);
            assert_eq!(schedule.is_pausing(now), pauses);
        }
    }

    #[test]
    fn a_postponed_base_is_reported_as_a_full_disk_and_repeated_after_a_minute() {
        let failure = |why: io::Error| Error::io("write to the archive", &why);
        let (mut schedule, now) = (Schedule::default(), Duration::from_secs(1000));
        schedule.on_end(Some(&failure(io::Error::other(Postponed))), now, now);
        assert!(schedule.was_postponed() && schedule.is_demanded);
        assert_eq!(schedule.not_before, now + POSTPONED_PAUSE);
        assert!(schedule.is_pausing(now) && !schedule.is_pausing(now + POSTPONED_PAUSE));
        assert_eq!(Report::from(schedule.failure().unwrap().clone()).exit, 14);
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::ResourceBusy] {
            schedule.on_end(Some(&failure(kind.into())), now, now);
            assert!(!schedule.was_postponed());
        }
    }
}
