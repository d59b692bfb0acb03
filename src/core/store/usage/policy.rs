//! [`Policy`]: the quotas of a member, and the prefixes that `auto` has closed.
//!
//! The applier reviews the prefixes whenever the store has changed by a small step. So `auto`
//! keeps up with any rate of writes, needs no clock, and decides alike on members with the same
//! quota. The decisions are in memory only: after a start, a prefix has to grow for one more step.

use super::group::{Child, child, group_of, is_vital};
use super::quotas::PrefixQuotas;
use super::sizes::Sums;
use crate::store::index::key::KeyIndex;
use crate::store::index::tree::{Held, Tree};

/// Percent of the store's quota at which `auto` closes a prefix, and below which it opens all.
const CLOSE_PERCENT: i64 = 85;
const OPEN_PERCENT: i64 = 80;
/// Percent from which on a closed prefix takes no updates either, and only a compaction opens it.
/// The history of updates, or of keys that are created and deleted, would otherwise raise NOSPACE.
const FREEZE_PERCENT: i64 = 95;
/// A review follows each such share of the quota.
const STEPS: i64 = 400;
/// A prefix that its deletions opened may grow by such a share of the quota: they free the space
/// only at the next compaction.
const GRACE_SHARES: u64 = 50;

/// The quotas of a member.
#[derive(Clone, Default)]
pub(crate) struct Policy {
    pub(super) quotas: PrefixQuotas,
    /// The prefixes that `auto` closed, with their live bytes at that time. None begins another.
    pub(super) closed: Vec<(Vec<u8>, u64)>,
    /// The prefixes that it opened in a store that is still nearly full, with their sums then.
    opened: Vec<(Vec<u8>, Sums)>,
    /// Whether the store is beyond `FREEZE_PERCENT`.
    pub(super) is_frozen: bool,
    /// The size of the store at the last review, and the prefixes that held much of it.
    reviewed: i64,
    large: Vec<(Vec<u8>, Sums)>,
}

impl Policy {
    /// The policy with another setting. The decisions of `auto` last while it stays on.
    pub(super) fn with(&self, quotas: PrefixQuotas) -> Policy {
        let kept = if quotas.is_auto { self.clone() } else { Policy::default() };
        Policy { quotas, ..kept }
    }

    /// Closes and opens prefixes, for a store of a size and a quota.
    pub(super) fn review(&mut self, tree: &Tree<KeyIndex>, size: i64, quota: i64) {
        if quota <= 0 || size < quota / 100 * OPEN_PERCENT {
            self.closed.clear();
            self.opened.clear();
        }
        self.is_frozen = quota > 0 && size >= quota / 100 * FREEZE_PERCENT;
        if !self.is_frozen {
            self.open_emptied(tree);
        }
        let grown = size - self.reviewed;
        if quota <= 0 || grown.abs() <= quota / STEPS {
            return;
        }
        if grown > 0 && size >= quota / 100 * CLOSE_PERCENT {
            self.close_growing(
                tree,
                size.unsigned_abs(),
                grown.unsigned_abs(),
                quota.unsigned_abs(),
            );
        }
        self.reviewed = size;
        self.large = if size >= quota / 2 { large_prefixes(tree) } else { Vec::new() };
    }

    /// Opens the prefixes that have lost a quarter of their live bytes.
    fn open_emptied(&mut self, tree: &Tree<KeyIndex>) {
        for (prefix, then) in &mut self.opened {
            let now = Sums::of_prefix(tree, prefix);
            // Further deletions do not use up the grace.
            if now.keys < then.keys {
                *then = now;
            }
        }
        self.closed.retain(|(prefix, live)| {
            let now = Sums::of_prefix(tree, prefix);
            let is_emptied = now.live <= live - live / 4;
            if is_emptied {
                self.opened.push((prefix.clone(), now));
            }
            !is_emptied
        });
    }

    /// Closes the largest prefix that holds a third of the store and a quarter of its growth.
    fn close_growing(&mut self, tree: &Tree<KeyIndex>, size: u64, grown: u64, quota: u64) {
        let growing = self.large.iter().filter_map(|(prefix, before)| {
            let now = Sums::of_prefix(tree, prefix);
            let is_emptying = now.keys < before.keys || now.live == 0;
            let grows = now.bytes() > before.bytes() + grown / 4 && now.bytes() >= size / 3;
            (grows && (self.is_frozen || !is_emptying)).then_some((prefix, now))
        });
        let growing: Vec<_> = growing.collect();
        let is_spared = |prefix: &[u8], now: Sums| {
            let is_in_grace =
                |then: &Sums| !self.is_frozen && now.bytes() < then.bytes() + quota / GRACE_SHARES;
            growing.iter().any(|(other, _)| other.len() > prefix.len() && other.starts_with(prefix))
                || self.closed.iter().any(|(closed, _)| prefix.starts_with(closed))
                || self.opened.iter().any(|(opened, then)| opened == prefix && is_in_grace(then))
        };
        let candidates = growing.iter().filter(|(prefix, now)| !is_spared(prefix, *now));
        if let Some((prefix, now)) = candidates.max_by_key(|(_, now)| now.bytes()) {
            self.opened.retain(|(opened, _)| opened != *prefix);
            self.closed.retain(|(closed, _)| !closed.starts_with(prefix));
            self.closed.push(((*prefix).clone(), now.live));
        }
    }
}

/// Returns prefixes among which are all that hold more than a quarter of the rows: the groups of
/// the keys at the quartiles, and their first parts.
fn large_prefixes(tree: &Tree<KeyIndex>) -> Vec<(Vec<u8>, Sums)> {
    let total = tree.sum(&[], None).1.all();
    let mut large: Vec<(Vec<u8>, Sums)> = Vec::new();
    for (key, _) in (1..4).filter_map(|quartile| tree.seek(&[], total / 4 * quartile, Held::all)) {
        let key = key.to_vec();
        let group = group_of(&key);
        let first = match child(&key, 0) {
            Child::Part(first) | Child::Stem(first) => first,
            Child::Key => &key[..],
        };
        for prefix in [first, group].into_iter().filter(|it| it.len() >= first.len()) {
            if !is_vital(prefix) && large.iter().all(|(known, _)| known != prefix) {
                large.push((prefix.to_vec(), Sums::of_prefix(tree, prefix)));
            }
        }
    }
    large
}
