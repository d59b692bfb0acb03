//! [`QuotaPolicy`]: the quotas of a member, and the prefixes that `auto` has closed.
//!
//! The applier reviews the prefixes whenever the store has changed by a small step. So `auto`
//! keeps up with any rate of writes, needs no clock, and decides alike on members with the same
//! quota. The decisions are in memory only: after a start, a prefix has to grow again.
//!
//! Refusing new keys stops only the growth of live bytes, so only that growth closes a prefix at
//! first. History counts once the store is so full that updates are refused too.
//!
//! `auto` acts by the size of the store, in percent of its quota:
//!
//! - From 85%, it closes the prefix whose live bytes have grown most, unless most of the store's
//!   growth is history. It judges the last 2 to 4% of the quota by which the store has grown. The
//!   prefix opens again when a quarter of its live bytes is deleted.
//! - From 95%, it closes the prefix that has grown most including its history, judged by the last 1
//!   to 2%. That prefix opens when the store is below 95% again. Meanwhile no closed prefix takes
//!   updates, because their history would raise NOSPACE.
//! - From 97%, it closes at once all prefixes that have a tenth of the growth.
//! - At 80% or below, it opens all prefixes.
//!
//! Only a prefix that still grows is closed. A closure resets the measured growth, so the
//! store grows by at least the judged amount before the next closure.
//!
//! `census.rs` chooses the depth. It descends from `/registry/events/` to `/registry/events/ci/` if
//! that group has more than a quarter of its parent's growth. Keys that are so scattered that no
//! prefix has a tenth of the growth are never closed, and neither are the vital keys of `group.rs`.
//! A closed name is a prefix, so it also closes the longer names that begin with it.

use std::sync::Arc;

use super::census::{PrefixCensus, SizeSelector};
use super::group::is_auto_quota_exempt;
use super::quotas::PrefixQuotas;
use super::sizes::RangeSize;
use crate::store::index::key::KeyIndex;
use crate::store::index::tree::Tree;

/// The percentage of the store's quota from which the `auto` quota tracks the growth of prefixes.
/// It accepts all writes up to `REOPEN_PREFIXES_PERCENT`, refuses a growing prefix's new keys from
/// `REFUSE_NEW_KEYS_PERCENT`, and also its updates from `REFUSE_UPDATES_PERCENT`.
const TRACK_GROWTH_PERCENT: u64 = 60;
const REOPEN_PREFIXES_PERCENT: u64 = 80;
const REFUSE_NEW_KEYS_PERCENT: u64 = 85;
const REFUSE_UPDATES_PERCENT: u64 = 95;
/// The percentages of the quota from which `auto` closes the parent prefix when the growing child
/// is still unclear: the first below `REFUSE_UPDATES_PERCENT`, and the second from there on.
const CLOSE_PARENT_PERCENTS: [u64; 2] = [91, 97];
/// The `auto` quota checks the prefixes again whenever the store's size has changed by the quota
/// divided by this number.
const REVIEW_STEP_QUOTA_DIVISOR: u64 = 400;

/// A member's configured prefix quotas, and the state of the `auto` quota.
#[derive(Clone, Default)]
pub(crate) struct QuotaPolicy {
    pub(super) quotas: PrefixQuotas,
    /// Whether the store has reached `REFUSE_UPDATES_PERCENT` of its quota, so that closed prefixes
    /// refuse updates too.
    pub(super) is_frozen: bool,
    /// The growth of the live bytes. `all` tracks the growth including history.
    live: GrowthTracker,
    all: GrowthTracker,
    /// The store's size in bytes, and the sizes of its large prefixes, at the last check.
    reviewed: (u64, Arc<PrefixCensus>),
}

/// The store's recent growth, in live bytes or in all bytes, and the prefixes whose new keys are
/// refused because of it.
#[derive(Clone, Default)]
struct GrowthTracker {
    /// The sample of prefix sizes from which growth is measured, and the sample that will replace
    /// it.
    marks: Option<[Arc<PrefixCensus>; 2]>,
    /// The prefixes whose new keys are refused, each with its live bytes when the refusal began.
    closed: Vec<(Vec<u8>, u64)>,
}

impl QuotaPolicy {
    /// Returns a copy of the policy with new `quotas`. If they still include `auto`, the prefixes
    /// that it has closed stay closed.
    pub(super) fn with_quotas(&self, quotas: PrefixQuotas) -> QuotaPolicy {
        let kept = if quotas.is_auto { self.clone() } else { QuotaPolicy::default() };
        QuotaPolicy { quotas, ..kept }
    }

    /// Returns the prefixes whose new keys the `auto` quota refuses, each with its live bytes when
    /// the refusal began.
    pub(super) fn closed_prefixes(&self) -> impl Iterator<Item = &(Vec<u8>, u64)> {
        self.live.closed.iter().chain(&self.all.closed)
    }

    /// Decides which prefixes the `auto` quota closes to new keys or reopens, given the store's
    /// `size` and `quota` in bytes. A quota of 0 means unlimited.
    pub(super) fn close_and_reopen_prefixes(
        &mut self,
        tree: &Tree<KeyIndex>,
        size: u64,
        quota: u64,
    ) {
        let percent = (size * 100).checked_div(quota).unwrap_or(0);

        // A frozen store refuses updates below its closed prefixes too, not only new keys.
        self.is_frozen = REFUSE_UPDATES_PERCENT <= percent;

        // Each prefix reopens by the rule of the tracker that has closed it.
        if !self.is_frozen {
            self.all.closed.clear();
            self.live.closed.retain(|(prefix, live)| {
                REOPEN_PREFIXES_PERCENT < percent
                    && live - live / 4 < RangeSize::of_prefix(tree, prefix).live
            });
        }

        if percent < TRACK_GROWTH_PERCENT {
            self.live.marks = None;
            self.all.marks = None;
            return;
        }
        // `reviewed` has the size and the sample of the last check. A small change needs no new
        // one.
        let (reviewed_size, _) = self.reviewed;
        if size.abs_diff(reviewed_size) <= quota / REVIEW_STEP_QUOTA_DIVISOR {
            return;
        }

        let now = Arc::new(PrefixCensus::sample_tree(tree));

        // While there is room, an unclear cause is left to a later sample, and its parent stays
        // open.
        let can_wait = percent < CLOSE_PARENT_PERCENTS[usize::from(self.is_frozen)];

        // Refusing new keys stops only the growth of live bytes, so that growth is judged first.
        let live: SizeSelector = |sums| sums.live;
        let since = self.live.advance_baseline(&now, live, quota / 50);
        if REFUSE_NEW_KEYS_PERCENT <= percent
            && let Some(since) = since
            && let Some(prefix) = self.prefix_to_close(tree, &since, &now, live, can_wait)
        {
            self.live.close_to_new_keys(tree, prefix, &now);
        }

        // History counts only once updates are refused too, but its baseline advances before that.
        let since = self.all.advance_baseline(&now, RangeSize::bytes, quota / 100);
        if self.is_frozen
            && let Some(since) = &since
        {
            while let Some(prefix) =
                self.prefix_to_close(tree, since, &now, RangeSize::bytes, can_wait)
            {
                self.all.close_to_new_keys(tree, prefix, &now);
                if can_wait {
                    break;
                }
                // No room is left to judge each further prefix by its later growth.
                self.reviewed.1 = Arc::clone(since);
            }
        }
        self.reviewed = (size, now);
    }

    /// Returns the prefix whose new keys to refuse next: the one that has grown most since the
    /// sample `since`. Returns `None` if it has stopped growing, is exempt or is already closed, or
    /// if the bytes that `measure` selects are less than half of the store's growth.
    fn prefix_to_close<'a>(
        &self,
        tree: &Tree<KeyIndex>,
        since: &PrefixCensus,
        now: &'a PrefixCensus,
        measure: SizeSelector,
        can_wait: bool,
    ) -> Option<&'a [u8]> {
        let closed: Vec<_> = self.closed_prefixes().map(|(prefix, _)| &prefix[..]).collect();
        let prefix = now.fastest_growing_prefix(since, measure, &closed, can_wait);

        let last = &self.reviewed.1;

        // The empty prefix stands for the whole store.
        let is_cause = now.growth_since(since, &[], RangeSize::bytes) / 2
            <= now.growth_since(since, &[], measure);

        // The prefix must have over a tenth of the store's growth since the last check.
        let still_grows =
            now.growth_since(last, &[], measure) / 10 < now.growth_since(last, prefix, measure);
        let is_open = !prefix.is_empty() && !closed.iter().any(|other| prefix.starts_with(other));
        (is_cause && still_grows && is_open && !is_auto_quota_exempt(tree, prefix))
            .then_some(prefix)
    }
}

impl GrowthTracker {
    /// Records the size sample `now`. Returns an earlier sample since which the store has grown by
    /// one to two times `span` bytes, if there is one.
    fn advance_baseline(
        &mut self,
        now: &Arc<PrefixCensus>,
        measure: SizeSelector,
        span: u64,
    ) -> Option<Arc<PrefixCensus>> {
        let bytes = measure(now.total);
        // A store that has shrunk below the baseline gets a new baseline.
        self.marks.take_if(|[older, _]| bytes < measure(older.total));

        let [older, newer] = self.marks.get_or_insert_with(|| [now, now].map(Arc::clone));
        let since = Arc::clone(older);
        if measure(newer.total) + span <= bytes {
            *older = std::mem::replace(newer, Arc::clone(now));
        }
        (measure(since.total) + span <= bytes).then_some(since)
    }

    /// Closes a prefix to new keys, and restarts the measurement, so past growth closes no other
    /// prefix.
    fn close_to_new_keys(&mut self, tree: &Tree<KeyIndex>, prefix: &[u8], now: &Arc<PrefixCensus>) {
        self.closed.retain(|(closed, _)| !closed.starts_with(prefix));
        self.closed.push((prefix.to_vec(), RangeSize::of_prefix(tree, prefix).live));
        self.marks = Some([now, now].map(Arc::clone));
    }
}
