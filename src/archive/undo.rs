//! The query `undo`: plans which keys go back to an earlier state, and makes the txns for that.
//!
//! Each key has its own comparison of `mod_revision`, so a later write is kept, and a repeat finds
//! nothing to do. The caller proposes the txns.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Fault, Result};
use crate::history::{Row, row};
use crate::kubernetes::{Metadata, REGISTRY, order, resource};
use crate::moment::Moment;
use crate::past::{Keys, Past, all_keys, range_of};
use crate::restore::SKEW_MILLIS;
use kat_core::store::{KeyRange, key_text};
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::response_op::Response;
use kat_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse,
};
use kat_proto::mvccpb::KeyValue;

pub const QUERY: &str = "undo";
/// The limits of one txn.
const TXN_KEYS_MAX: usize = 1000;
const TXN_BYTES_MAX: usize = 256 << 10;
/// The keys that a report names for each outcome.
const EXAMPLES_MAX: usize = 100;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Target {
    Revision(i64),
    /// All changes of a key or a prefix after `to`, up to `until` or else up to now.
    Keys {
        key: String,
        prefix: bool,
        to: Moment,
        until: Option<Moment>,
    },
    /// The last deletion of a namespace, or its state at `to`.
    Namespace {
        name: String,
        to: Option<Moment>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Arguments {
    pub target: Target,
    pub confirm: bool,
}

/// What becomes of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// It was deleted, and comes back.
    Restored,
    /// It gets its earlier value.
    Reverted,
    /// It was created, and is deleted.
    Removed,
    /// It has its earlier state already.
    Unchanged,
    ChangedSince,
    Leased,
    /// A node keeps it.
    Internal,
    /// Kubernetes creates it again.
    Recreated,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Count {
    pub count: usize,
    /// The first of them.
    pub keys: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The revision whose state comes back, and the last one that is undone.
    pub to_revision: i64,
    pub until_revision: i64,
    /// The change, if it is one revision.
    pub change: Option<Row>,
    pub outcomes: BTreeMap<Outcome, Count>,
    /// The objects of a namespace that come back.
    pub resources: BTreeMap<String, usize>,
    pub notes: Vec<String>,
    /// Whether the txns have run, and the revision after the last one.
    pub done: bool,
    pub revision_after: Option<i64>,
}

/// The change of one key.
pub struct Step {
    key: Bytes,
    /// `None` deletes it.
    value: Option<Bytes>,
    /// 0 if the key does not exist.
    mod_revision: i64,
}

pub struct Plan {
    /// The keys that are skipped; [`Report::count`] adds the others.
    pub report: Report,
    /// The steps of each txn.
    pub txns: Vec<Vec<Step>>,
}

impl Report {
    fn add(&mut self, outcome: Outcome, key: &[u8]) {
        let count = self.outcomes.entry(outcome).or_default();
        count.count += 1;
        if count.keys.len() < EXAMPLES_MAX {
            count.keys.push(key_text(&key[..key.len().min(2048)]));
        }
    }

    /// Counts the steps of a txn by its response; without one, as if all succeed.
    pub fn count(&mut self, steps: &[Step], response: Option<&TxnResponse>) {
        for (at, step) in steps.iter().enumerate() {
            let has_failed = response.is_some_and(|it| {
                let inner = it.responses.get(at).and_then(|op| op.response.as_ref());
                !matches!(inner, Some(Response::ResponseTxn(inner)) if inner.succeeded)
            });
            let outcome = match (&step.value, step.mod_revision) {
                _ if has_failed => Outcome::ChangedSince,
                (None, _) => Outcome::Removed,
                (Some(_), 0) => Outcome::Restored,
                (Some(_), _) => Outcome::Reverted,
            };
            self.add(outcome, &step.key);
        }
    }
}

/// Returns the txn of some steps.
pub fn txn(steps: &[Step]) -> TxnRequest {
    let op = |request| RequestOp { request: Some(request) };
    let guarded = |Step { key, value, mod_revision }: &Step| {
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(*mod_revision)),
            ..Compare::default()
        };
        let change = match (key.clone(), value.clone()) {
            (key, Some(value)) => {
                Request::RequestPut(PutRequest { key, value, ..Default::default() })
            }
            (key, None) => {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
            }
        };
        op(Request::RequestTxn(TxnRequest {
            compare: vec![compare],
            success: vec![op(change)],
            failure: Vec::new(),
        }))
    };
    TxnRequest { success: steps.iter().map(guarded).collect(), ..TxnRequest::default() }
}

/// Plans an undo on a member that has applied all committed entries. Keys below `internal` are
/// skipped.
///
/// # Errors
/// The earlier state is not known.
pub fn plan(past: &Past, target: &Target, internal: Option<&str>) -> Result<Plan> {
    let now = past.newest();
    let mut planner = Planner { past, now, internal, report: Report::default(), steps: Vec::new() };
    let mut keys_max = TXN_KEYS_MAX;
    match target {
        Target::Revision(revision) => planner.revision(*revision)?,
        Target::Keys { key, prefix: false, .. } if key.is_empty() => {
            return Err(
                Fault::Usage.error("the key is empty", "name a key, or add --prefix for all keys")
            );
        }
        Target::Keys { key, prefix, to, until } => {
            planner.keys(&range_of(key, *prefix), *to, *until)?;
        }
        Target::Namespace { name, to } => {
            planner.namespace(name, *to)?;
            // The garbage collector deletes an object that it sees before its owner.
            keys_max = 1;
        }
    }
    let (mut txns, mut bytes): (Vec<Vec<Step>>, _) = (Vec::new(), 0);
    for step in planner.steps {
        let weight = 2 * step.key.len() + step.value.as_ref().map_or(0, Bytes::len) + 32;
        bytes += weight;
        match txns.last_mut().filter(|last| last.len() < keys_max && bytes <= TXN_BYTES_MAX) {
            Some(last) => last.push(step),
            None => {
                txns.push(vec![step]);
                bytes = weight;
            }
        }
    }
    Ok(Plan { report: planner.report, txns })
}

struct Planner<'a> {
    past: &'a Past,
    now: i64,
    internal: Option<&'a str>,
    report: Report,
    steps: Vec<Step>,
}

impl Planner<'_> {
    fn revision_at(&mut self, moment: Moment) -> Result<i64> {
        let (revision, is_exact) = self.past.revision_at(moment)?;
        if !(1..=self.now).contains(&revision) {
            let what = format!("there is no revision {revision}: the store is at {}", self.now);
            return Err(
                Fault::NotCovered.error(what, "kat-agent history KEY   shows the revisions")
            );
        }
        if !is_exact {
            let note = format!(
                "The revisions after {revision} have no time, and may be older than asked."
            );
            self.report.notes.push(note);
        }
        Ok(revision)
    }

    fn revision(&mut self, revision: i64) -> Result<()> {
        self.revision_at(Moment::Revision(revision))?;
        let mut found = None;
        self.past.newest_first(&all_keys(), (revision, revision), &mut |it, _| {
            found = Some(it);
            ControlFlow::Break(())
        })?;
        let found = found.ok_or_else(|| {
            let what =
                format!("neither the store nor an archive has the changes of revision {revision}");
            Fault::NotCovered
                .error(what, "kat-agent history KEY   shows the revisions that are kept")
        })?;
        self.report.change = Some(row(&found));
        let changed: Keys = found.keys.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        // A key that the revision has created needs no earlier state.
        let older =
            changed.iter().filter(|(_, kv)| kv.version != 1).map(|(key, _)| (key.clone(), ()));
        let before = self.past.values(&older.collect(), revision - 1)?;
        self.decide(&changed.into_keys().collect::<Vec<_>>(), &before, (revision - 1, revision))
    }

    fn keys(&mut self, range: &KeyRange, to: Moment, until: Option<Moment>) -> Result<()> {
        let to = self.revision_at(to)?;
        let until = until.map_or(Ok(self.now), |until| self.revision_at(until))?;
        if until < to {
            return Err(Fault::Usage.error("--until is before --to", "swap them"));
        }
        let before = self.past.state(range, to, &|_| true)?;
        let after = self.past.state(range, until, &|_| true)?;
        let revision = |keys: &Keys, key: &Bytes| keys.get(key).map(|kv| kv.mod_revision);
        let all: BTreeSet<_> = before.keys().chain(after.keys()).cloned().collect();
        let changed: Vec<_> =
            all.into_iter().filter(|it| revision(&before, it) != revision(&after, it)).collect();
        drop(after);
        self.decide(&changed, &before, (to, until))
    }

    /// Decides about the keys that have changed from one revision to another, in their order.
    fn decide(&mut self, keys: &[Bytes], before: &Keys, (to, until): (i64, i64)) -> Result<()> {
        (self.report.to_revision, self.report.until_revision) = (to, until);
        let mut is_touched: BTreeMap<_, _> = keys.iter().map(|key| (key.clone(), false)).collect();
        let current = self.past.values(&is_touched, self.now)?;
        // A key that was written and deleted again has no `mod_revision` that shows it.
        if let Some((first, last)) = keys.iter().min().zip(keys.iter().max()) {
            let range =
                KeyRange { from: first.clone(), to: Some([&last[..], &[0]].concat().into()) };
            let gaps =
                self.past.newest_first(&range, (until + 1, self.now), &mut |revision, _| {
                    for kv in &revision.keys {
                        is_touched.get_mut(&kv.key).into_iter().for_each(|it| *it = true);
                    }
                    ControlFlow::Continue(())
                })?;
            let note =
                "Some later changes are not kept: a key that was deleted again there comes back.";
            self.report.notes.extend((!gaps.is_empty()).then(|| note.to_owned()));
        }
        for key in keys {
            let (before, current) = (before.get(key), current.get(key));
            let value = |kv: Option<&KeyValue>| kv.map(|kv| (kv.value.clone(), kv.lease));
            let mod_revision = current.map_or(0, |kv| kv.mod_revision);
            let skipped = if value(before) == value(current) {
                Outcome::Unchanged
            } else if self.internal.is_some_and(|prefix| key.starts_with(prefix.as_bytes())) {
                Outcome::Internal
            } else if mod_revision > until || is_touched[key] {
                Outcome::ChangedSince
            } else if before.into_iter().chain(current).any(|kv| kv.lease != 0) {
                Outcome::Leased
            } else {
                self.steps.push(Step {
                    key: key.clone(),
                    value: before.map(|kv| kv.value.clone()),
                    mod_revision,
                });
                continue;
            };
            self.report.add(skipped, key);
        }
        Ok(())
    }

    fn namespace(&mut self, name: &str, to: Option<Moment>) -> Result<()> {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if name.is_empty() || !name.chars().all(is_plain) {
            return Err(Fault::Usage.error("this is no name of a namespace", "use a-z, 0-9 and -"));
        }
        let own = range_of(&format!("{REGISTRY}namespaces/{name}"), false);
        let current = self.past.state(&own, self.now, &|_| true)?.remove(&own.from);
        let metadata = |kv: &KeyValue| Metadata::read(&kv.value).unwrap_or_default();
        if current.as_ref().is_some_and(|kv| metadata(kv).deleted.is_some()) {
            let fix = "wait until it is gone; its controller would delete the objects again";
            return Err(Fault::Unsafe.error(format!("namespace {name} is still terminating"), fix));
        }
        let (began, ended) = self.deletion(&own, name)?;
        let to = match (to, began) {
            (Some(to), _) => self.revision_at(to)?.min(ended - 1),
            (None, Some(began)) => began - 1,
            (None, None) => return Err(unknown_start(name)),
        };
        let before =
            self.past.state(&range_of(REGISTRY, true), to, &|key| resource(key, name).is_some())?;
        let old = before.get(&own.from).filter(|old| metadata(old).deleted.is_none());
        let old = old.ok_or_else(|| unknown_start(name))?;
        // An encrypted object has no UID that can be read.
        let is_same = |kv: &KeyValue| {
            kv.value == old.value
                || !metadata(kv).uid.is_empty() && metadata(kv).uid == metadata(old).uid
        };
        if !current.as_ref().is_none_or(is_same) {
            let fix = format!("wait until it is gone, or delete the new one; then add --to {to}");
            return Err(Fault::Unsafe.error(format!("namespace {name} was created again"), fix));
        }
        let (keys, left) = order(&before, name);
        left.iter().for_each(|key| self.report.add(Outcome::Recreated, key));
        self.decide(&keys, &before, (to, ended))?;
        for resource in self.steps.iter().filter_map(|step| resource(&step.key, name)) {
            *self.report.resources.entry(resource.to_owned()).or_default() += 1;
        }
        if self.report.resources.contains_key("services/specs") {
            let note = "Services get their old cluster IPs and node ports. If another service has \
                        taken one since, recreate one of the two.";
            self.report.notes.push(note.to_owned());
        }
        let note = "Only objects return. The data of deleted volumes, load balancers and other \
                    resources outside the cluster do not.";
        self.report.notes.push(note.to_owned());
        Ok(())
    }

    /// Returns the revisions at which the last deletion of a namespace began and ended.
    fn deletion(&self, own: &KeyRange, name: &str) -> Result<(Option<i64>, i64)> {
        let (mut began, mut ended, mut since) = (None, None, i64::MIN);
        self.past.newest_first(own, (0, self.now), &mut |revision, latest| {
            let Some(kv) = revision.keys.last() else {
                let is_before = latest.is_some_and(|it| it.saturating_add(SKEW_MILLIS) < since);
                return if is_before { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
            };
            match (ended, Metadata::read(&kv.value).and_then(|it| it.deleted)) {
                (None, _) => ended = (kv.version == 0).then_some(revision.revision),
                (Some(_), Some(deleted)) => (began, since) = (Some(revision.revision), deleted),
                (Some(_), None) => return ControlFlow::Break(()),
            }
            ControlFlow::Continue(())
        })?;
        let what = format!("neither the store nor an archive has a deletion of namespace {name}");
        let fix = format!("check the name with: kat-agent history {REGISTRY}namespaces/ --prefix");
        Ok((began, ended.ok_or_else(|| Fault::NotCovered.error(what, fix))?))
    }
}

fn unknown_start(name: &str) -> Error {
    let what = format!("the state of namespace {name} before its deletion is not known");
    Fault::NotCovered.error(what, "name a time or a revision before the deletion began with --to")
}
