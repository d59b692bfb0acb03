//! The changes of etcd's apply path from 3.4 to 3.7, and the [`ApplyRules`] of each release.
//!
//! An entry does not name the release that wrote it, and each stock member applies it by its own
//! rules. kat gets the same result in three ways:
//!
//! 1. Beside stock members it follows their release. An entry that etcd skips announces it, so all
//!    kat members change their rules at one index, and again at that index in a replay.
//! 2. A takeover cannot know which release has applied the WAL's tail elsewhere. It refuses a tail
//!    whose result depends on that, and sends no such entry to a member that lags (`review.rs`).
//! 3. kat does not mix with a release that it cannot follow (`transport/stock.rs`).
//!
//! [`BEHAVIOUR_CHANGE_RELEASES`] has the changes of results. The changes of form need no rule,
//! because `decode.rs` reads every form: v2 requests (up to 3.5), passwords in clear (3.4), names
//! that are not UTF-8 and unknown sort options (up to 3.6 and 3.5), and fields of the wrong wire
//! type (from 3.7).
//!
//! In these cases stock members can differ from one another, and kat from some of them:
//!
//! - A request that a change concerns arrives while stock members run releases on both sides of
//!   that change, or before an upgrade is announced.
//! - A new member replays a log that an older release has applied.
//! - In 3.5, NOSPACE and CORRUPT are active together. The alarms that a member enforces then depend
//!   on when it started.
//! - A role has more than twelve permissions, of which some have the same key, and one of those is
//!   granted again. Go's unstable sort decides whether etcd replaces that permission.

use std::fmt;

use crate::engine::{Batch, Engine};
use crate::store::schema::{META_FAMILY, meta};

/// A release of etcd: major, minor and patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub [u32; 3]);

/// A change between etcd releases in how an entry is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum EtcdBehaviourChange {
    /// Changing to an empty password prevents logins; before, the empty password was valid.
    EmptyPasswordLocks,
    /// A permission with an empty key, or an end before its key, is refused instead of stored.
    ValidPermissions,
    /// `root` revokes a lease with keys even with an outdated auth revision.
    RootRevokes,
    /// The operations of nested txns need permissions.
    NestedPermissions,
    /// A put in a txn needs permissions for its lease and for `prev_kv`.
    PutPermissions,
    /// Updating a learner's peer URLs no longer lists it as a voter. kat does not follow the older
    /// rule, but corrects the member lists of older etcd members (`transport/roles.rs`).
    UpdateKeepsRole,
    /// NOSPACE refuses a txn whose only puts are in nested txns.
    NestedPutsCost,
    /// Permissions are still checked after an alarm is raised. Before, a member checked none until
    /// it was restarted or the alarm was disarmed.
    AlarmsKeepAuth,
    /// `--max-learners` replaces the limit of one learner.
    MaxLearners,
    /// An alarm of an unknown type is stored; before, it crashed every member.
    UnknownAlarms,
    /// Every member checks a txn's top-level ranges; before, only the member that got the request
    /// did.
    RangesEverywhere,
    /// Permissions with the same key are ordered by their range ends (`intervals.rs`).
    OrderedIntervals,
}

/// Each behaviour change, with the first etcd release of each minor version that has it. Later
/// minor versions have it from the start. etcd 3.4 counts as having none, although its last patches
/// have some.
const BEHAVIOUR_CHANGE_RELEASES: [(EtcdBehaviourChange, &[[u32; 3]]); 12] = [
    (EtcdBehaviourChange::EmptyPasswordLocks, &[[3, 5, 0]]),
    (EtcdBehaviourChange::ValidPermissions, &[[3, 5, 8]]),
    (EtcdBehaviourChange::RootRevokes, &[[3, 5, 10]]),
    (EtcdBehaviourChange::NestedPermissions, &[[3, 5, 28], [3, 6, 9]]),
    (EtcdBehaviourChange::PutPermissions, &[[3, 5, 30], [3, 6, 11]]),
    (EtcdBehaviourChange::UpdateKeepsRole, &[[3, 5, 31], [3, 6, 12]]),
    (EtcdBehaviourChange::NestedPutsCost, &[[3, 5, 33], [3, 6, 14], [3, 7, 1]]),
    (EtcdBehaviourChange::AlarmsKeepAuth, &[[3, 5, 36]]),
    (EtcdBehaviourChange::MaxLearners, &[[3, 6, 0]]),
    (EtcdBehaviourChange::UnknownAlarms, &[[3, 6, 0]]),
    (EtcdBehaviourChange::RangesEverywhere, &[[3, 7, 0]]),
    (EtcdBehaviourChange::OrderedIntervals, &[[3, 7, 0]]),
];

/// The changes that decide whether a caller has a permission.
const PERMISSION_CHECK_CHANGES: [EtcdBehaviourChange; 3] = [
    EtcdBehaviourChange::NestedPermissions,
    EtcdBehaviourChange::PutPermissions,
    EtcdBehaviourChange::AlarmsKeepAuth,
];

impl Release {
    /// Reads a version such as `3.5.16` or `3.7.0-rc.1`.
    pub fn parse(version: &str) -> Option<Release> {
        let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse().ok());
        Some(Release([numbers.next()??, numbers.next()??, numbers.next()??]))
    }

    /// Returns the first release of this minor version that has all the permission checks of the
    /// newest etcd.
    pub fn first_with_all_auth_checks(self) -> Release {
        let rows = BEHAVIOUR_CHANGE_RELEASES
            .iter()
            .filter(|(change, _)| PERMISSION_CHECK_CHANGES.contains(change));
        let firsts = rows.flat_map(|(_, firsts)| firsts.iter().copied().map(Release));
        let own = firsts.filter(|first| first.with_patch(0) == self.with_patch(0));
        own.max().unwrap_or(self.with_patch(0))
    }

    /// Returns whether this release overwrites a member's learner flag when its URLs are updated.
    pub fn overwrites_role(self) -> bool {
        !ApplyRules::for_release(self).has(EtcdBehaviourChange::UpdateKeepsRole)
    }

    fn with_patch(self, patch: u32) -> Release {
        Release([self.0[0], self.0[1], patch])
    }

    /// Reads the etcd release by whose rules a store applies etcd's entries, if one is recorded.
    pub(in crate::store) fn load(engine: &dyn Engine) -> Option<Release> {
        Release::parse(
            std::str::from_utf8(&engine.get(META_FAMILY, meta::STOCK_ETCD_RELEASE)?).ok()?,
        )
    }

    /// Records durably, in a store that is not open, that etcd's entries follow this release's
    /// rules.
    pub fn save(self, engine: &dyn Engine) {
        let mut batch = Batch::default();
        write_release_row(Some(self), &mut batch);
        engine.write(batch);
        engine.flush();
    }
}

impl fmt::Display for Release {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(to, "{major}.{minor}.{patch}")
    }
}

/// Writes or deletes the row of the etcd release by whose rules a store applies etcd's entries.
pub(super) fn write_release_row(release: Option<Release>, batch: &mut Batch) {
    match release {
        Some(release) => {
            batch.put(META_FAMILY, meta::STOCK_ETCD_RELEASE, release.to_string().as_bytes());
        }
        None => batch.delete(META_FAMILY, meta::STOCK_ETCD_RELEASE),
    }
}

/// The set of behaviours, which differ between etcd releases, with which an entry is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct ApplyRules {
    /// One bit for each [`EtcdBehaviourChange`].
    changes: u16,
    /// Whether the entry is in etcd's form.
    pub(in crate::store) is_etcd: bool,
    /// Whether a permission with an empty key allows the keys before its end.
    pub(in crate::store) takes_empty_keys: bool,
}

impl ApplyRules {
    /// The rules for checking the requests of kat's clients.
    pub(in crate::store) const KAT_REQUESTS: ApplyRules =
        ApplyRules { changes: u16::MAX, is_etcd: false, takes_empty_keys: false };

    /// The rules for applying entries in kat's format. A permission with an empty key still grants
    /// access, because kat 0.2.0 may have applied the same entries that way. Newer members refuse
    /// such a write before they propose it.
    pub(in crate::store) const KAT_LOG_ENTRIES: ApplyRules =
        ApplyRules { takes_empty_keys: true, ..ApplyRules::KAT_REQUESTS };

    fn for_release(release: Release) -> ApplyRules {
        let has = |firsts: &[[u32; 3]]| {
            let is_first = |first: &[u32; 3]| first[..2] == release.0[..2] && *first <= release.0;
            firsts.iter().any(is_first) || firsts.last().is_some_and(|last| *last <= release.0)
        };
        let rows = BEHAVIOUR_CHANGE_RELEASES.iter().filter(|(_, firsts)| has(firsts));
        let changes = rows.fold(0, |changes, (change, _)| changes | (1 << *change as u16));
        ApplyRules { changes, is_etcd: true, takes_empty_keys: false }
    }

    /// Returns the rules for the cluster version `version`, when the stock etcd members run the
    /// release `stock`. If `stock` is `None` or older than the cluster version, returns the rules
    /// of that version's newest patch, and at least those of etcd 3.5.
    pub(super) fn for_cluster(version: Option<&String>, stock: Option<Release>) -> ApplyRules {
        let first = first_patch_release(version);
        let newest = first.max(Release([3, 5, 0])).with_patch(u32::MAX);
        ApplyRules::for_release(stock.filter(|stock| *stock >= first).unwrap_or(newest))
    }

    /// Returns the rules of the oldest release that a cluster version allows.
    pub(super) fn oldest_for_cluster_version(version: Option<&String>) -> ApplyRules {
        ApplyRules::for_release(first_patch_release(version))
    }

    pub(in crate::store) fn has(self, change: EtcdBehaviourChange) -> bool {
        self.changes & (1 << change as u16) != 0
    }
}

fn first_patch_release(version: Option<&String>) -> Release {
    let release = version.and_then(|version| Release::parse(version));
    release.map_or(Release([3, 0, 0]), |release| release.with_patch(0))
}
