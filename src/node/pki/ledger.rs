//! [`Ledger`]: the issued and revoked certificates of a cluster, and the rotation of its CA.
//!
//! Every node has a copy in a file, and the store has one. Copies are merged, and a merge never
//! takes a revocation or a step of a rotation back, in whatever order copies meet. So neither a
//! deleted key nor an old snapshot undoes anything. The ledger holds no secret.
//!
//! Release 0.2.0 drops the fields that it does not know, and the other nodes write them again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::bundle::Ca;
use super::identity::{self, Holder};
use kat_wire::api::CertificateFacts;

/// The most client certificates on record; then those that expire first are dropped. A
/// revocation does not need the record.
const CLIENTS_MAX: usize = 1000;

/// How far the times of a removal and of a rotation right after it may be out of order.
const CLOCK_SECONDS: i64 = 2;

/// How long after an interrupted `rotate-ca` the same command counts as its repetition.
const REPEATED_WITHIN_SECONDS: i64 = 30 * 24 * 3600;

/// The shared state. Times are seconds since 1970, and keys are named by their hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Ledger {
    /// Client certificates, by serial number.
    pub(crate) clients: BTreeMap<String, Client>,
    /// The revocations of `cert revoke`, by name.
    pub(crate) revoked: BTreeMap<String, Revocation>,
    /// The revocations of removed nodes, by member id.
    pub(crate) removed: BTreeMap<String, RemovedNode>,
    /// The last rotation of the CA.
    pub(crate) rotation: Option<Rotation>,
    /// The CAs that are no longer trusted, as PEM.
    pub(crate) retired: BTreeSet<String>,
    /// The keys that nodes had before a rotation, each with the member id.
    pub(crate) node_keys: BTreeSet<(String, String)>,
    /// Those of them that their nodes have replaced, each with the next key. They are refused,
    /// whatever CA has certified them: nodes of 0.2.0 keep their keys until they are upgraded.
    pub(crate) replaced_keys: BTreeMap<String, String>,
    /// The certificate of each new CA with its endorsement (`succession.rs`), as PEM.
    pub(crate) successors: BTreeMap<String, String>,
}

/// A client certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) name: String,
    pub(crate) issued: i64,
    pub(crate) expires: i64,
    /// The key of its CA.
    pub(crate) authority: String,
}

/// Revokes the certificates of a name that were issued until some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Revocation {
    /// The time for client certificates.
    pub(crate) clients: i64,
    /// The time for node certificates; 0 if the name is that of a member.
    pub(crate) nodes: i64,
}

/// Revokes the node certificates of a removed member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedNode {
    pub(crate) name: String,
    /// When it was removed. Later certificates are those of a node that has joined since.
    pub(crate) at: i64,
    /// The keys of nodes that had joined under its name by then, to replace it.
    pub(crate) spared: BTreeSet<String>,
    /// Whether such a node has a key that is not known. Then nothing can be revoked.
    pub(crate) is_ambiguous: bool,
}

/// The replacement of one CA by the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rotation {
    /// Counts the rotations of the cluster.
    pub(crate) number: u32,
    /// When it began.
    pub(crate) began: i64,
    /// The old CA and the new one, as PEM.
    pub(crate) old: String,
    pub(crate) new: String,
    pub(crate) phase: Phase,
    /// Whether the operator has asked to go on beyond [`Phase::Trusted`].
    pub(crate) finishes: bool,
    /// The progress of each member, by id.
    pub(crate) members: BTreeMap<String, Progress>,
    /// When a command last waited for its end.
    #[serde(default)]
    pub(crate) awaited: Option<i64>,
    /// Whether a command has reported its end to the operator.
    #[serde(default)]
    pub(crate) is_reported: bool,
}

/// The state of a rotation in the cluster. A phase ends when every member has done its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    /// Nodes add the new CA to those that they trust, and receive its key.
    Announced,
    /// All nodes trust both CAs. The new one signs for clients.
    Trusted,
    /// Nodes take certificates of the new CA.
    Switching,
    /// Nodes drop the old CA.
    Done,
}

/// The last step of a rotation that a node has on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Step {
    /// It trusts both CAs, and waits for the new key.
    Trusts,
    /// It has the new key.
    HasKey,
    /// Its certificate is from the new CA.
    Switched,
    /// It trusts only the new CA.
    Dropped,
}

/// The progress of one member. Of two reports, the greater one is the newer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) step: Step,
    /// Counts the reports of the member.
    pub(crate) report: u32,
    /// Its join port, where it receives the new key.
    pub(crate) url: String,
}

impl Ledger {
    /// Adds what another copy knows.
    pub(crate) fn merge(&mut self, other: Ledger) {
        for (serial, client) in other.clients {
            self.record(serial, client);
        }
        for (name, theirs) in other.revoked {
            let ours = self.revoked.entry(name).or_default();
            ours.clients = ours.clients.max(theirs.clients);
            ours.nodes = ours.nodes.max(theirs.nodes);
        }
        for (member, theirs) in other.removed {
            let ours = self.removed.entry(member).or_insert_with(|| theirs.clone());
            // The node that has seen the removal first knows its time best.
            let rank = |it: &RemovedNode| (it.is_ambiguous, it.at, it.name.clone());
            let spared = &ours.spared | &theirs.spared;
            let best = if rank(&theirs) < rank(ours) { theirs } else { ours.clone() };
            *ours = RemovedNode { spared, ..best };
        }
        self.retired.extend(other.retired);
        self.node_keys.extend(other.node_keys);
        merge_greatest(&mut self.replaced_keys, other.replaced_keys);
        merge_greatest(&mut self.successors, other.successors);
        if let Some(rotation) = other.rotation {
            self.merge_rotation(rotation);
        }
    }

    /// Adds a client certificate.
    pub(crate) fn record(&mut self, serial: String, client: Client) {
        let known = self.clients.entry(serial).or_insert_with(|| client.clone());
        if client > *known {
            *known = client;
        }
        while self.clients.len() > CLIENTS_MAX {
            let first = self.clients.iter().map(|(serial, it)| (it.expires, serial)).min();
            let Some(serial) = first.map(|(_, serial)| serial.clone()) else { return };
            self.clients.remove(&serial);
        }
    }

    /// Adds a rotation. Of two different ones the later one goes on. If they began at the same
    /// time, the other one has never left its first phase, for which every member must agree.
    pub(crate) fn merge_rotation(&mut self, theirs: Rotation) {
        let Some(ours) = &mut self.rotation else {
            self.rotation = Some(theirs);
            return;
        };
        if ours.new == theirs.new {
            ours.phase = ours.phase.max(theirs.phase);
            ours.finishes |= theirs.finishes;
            ours.awaited = ours.awaited.max(theirs.awaited);
            ours.is_reported |= theirs.is_reported;
            merge_greatest(&mut ours.members, theirs.members);
            return;
        }
        let is_later = (theirs.number, &theirs.new) > (ours.number, &ours.new);
        let other = if is_later { std::mem::replace(ours, theirs) } else { theirs };
        if other.phase < Phase::Done && other.old == ours.old {
            self.retired.insert(other.new);
        }
    }

    /// Whether a certificate is revoked.
    pub(crate) fn revokes(&self, certificate: &CertificateFacts) -> bool {
        let (name, issued) = (&certificate.common_name, identity::issued(certificate));
        match Holder::of(certificate) {
            Holder::Client => self.revokes_client(name, issued),
            Holder::Node => {
                let key = identity::key_of(certificate);
                let covers = |it: &RemovedNode| {
                    it.name == *name && issued <= it.at && !it.spared.contains(&key)
                };
                self.replaced_keys.contains_key(&key)
                    || self.revoked.get(name).is_some_and(|it| issued <= it.nodes)
                    || self.removed.values().any(|it| !it.is_ambiguous && covers(it))
            }
        }
    }

    /// Whether the certificate is revoked that a client got at some time.
    pub(crate) fn revokes_client(&self, name: &str, issued: i64) -> bool {
        self.revoked.get(name).is_some_and(|it| issued <= it.clients)
    }

    /// Revokes the certificates that a name has until now, whether they are on record or not.
    pub(crate) fn revoke(&mut self, name: &str, includes_nodes: bool, now: i64) {
        // The node that has issued one may have a clock that is ahead.
        let recorded = self.clients.values().filter(|it| it.name == name).map(|it| it.issued);
        let until = recorded.fold(self.issue_time(name, now), i64::max);
        let revocation = self.revoked.entry(name.to_owned()).or_default();
        revocation.clients = until;
        if includes_nodes {
            revocation.nodes = revocation.nodes.max(now);
        }
    }

    /// The time of issue for a new certificate: after every revocation of its name.
    pub(crate) fn issue_time(&self, name: &str, now: i64) -> i64 {
        let revoked = self.revoked.get(name).map(|it| it.clients.max(it.nodes));
        let removed = self.removed.values().filter(|it| it.name == name).map(|it| it.at);
        removed.chain(revoked).map(|time| time.saturating_add(1)).fold(now, i64::max)
    }

    /// The rotation that has not reached its last phase.
    pub(crate) fn open_rotation(&self) -> Option<&Rotation> {
        self.rotation.as_ref().filter(|rotation| rotation.phase < Phase::Done)
    }

    /// Whether the CA with this key is no longer trusted.
    pub(crate) fn has_retired(&self, key: &str) -> bool {
        self.retired.iter().any(|pem| Ca::parse(pem).is_ok_and(|ca| ca.key == key))
    }

    /// Whether the CA with this key occurs here.
    pub(crate) fn mentions(&self, key: &str) -> bool {
        let mut rotated = self.rotation.iter().flat_map(|it| [&it.old, &it.new]);
        self.clients.values().any(|client| client.authority == key)
            || rotated.any(|pem| Ca::parse(pem).is_ok_and(|ca| ca.key == key))
            || self.has_retired(key)
    }

    /// Whether a node had this key before a rotation.
    pub(crate) fn is_old_key(&self, key: &str) -> bool {
        self.node_keys.iter().any(|(known, _)| known == key)
    }

    /// The keys that a member had before a rotation, and is not known to have replaced.
    pub(crate) fn kept_keys(&self, member: &str) -> Vec<String> {
        let keys = self.node_keys.iter().filter(|(_, id)| id == member).map(|(key, _)| key);
        keys.filter(|key| !self.replaced_keys.contains_key(*key)).cloned().collect()
    }

    /// A key of a node, and the keys that have replaced it.
    pub(crate) fn with_later_keys(&self, key: String) -> Vec<String> {
        let keys = std::iter::successors(Some(key), |key| self.replaced_keys.get(key).cloned());
        keys.take(self.replaced_keys.len() + 1).collect()
    }

    /// The nodes that were removed after the newest CA was made, and so have had its key.
    pub(crate) fn exposed_to(&self) -> Vec<String> {
        let has_had_key = |id: &str, node: &RemovedNode| {
            let Some(rotation) = &self.rotation else { return true };
            // One without a step has left before the rotation, or has joined after it.
            rotation.step_of(id).is_some() || node.at > rotation.began + CLOCK_SECONDS
        };
        let nodes = self.removed.iter().filter(|(id, node)| has_had_key(id, node));
        nodes.map(|(_, node)| node.name.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Moves the rotation on as far as all these members have come.
    pub(crate) fn advance(&mut self, members: &[String]) {
        let Some(rotation) = &mut self.rotation else { return };
        let Some(Some(step)) = members.iter().map(|id| rotation.step_of(id)).min() else { return };
        if rotation.phase == Phase::Announced && step >= Step::HasKey {
            rotation.phase = Phase::Trusted;
        }
        if rotation.phase == Phase::Trusted && step >= Step::HasKey && rotation.finishes {
            rotation.phase = Phase::Switching;
        }
        if rotation.phase == Phase::Switching && step >= Step::Switched {
            rotation.phase = Phase::Done;
            self.retired.insert(rotation.old.clone());
        }
    }
}

impl Rotation {
    /// A rotation in its first phase.
    pub(super) fn new(number: u32, began: i64, old: String, new: String) -> Rotation {
        Rotation {
            number,
            began,
            old,
            new,
            phase: Phase::Announced,
            finishes: false,
            members: BTreeMap::new(),
            awaited: None,
            is_reported: false,
        }
    }

    /// The last step that a member has reported.
    pub(crate) fn step_of(&self, member: &str) -> Option<Step> {
        self.members.get(member).map(|progress| progress.step)
    }

    /// Whether it has ended after its command was interrupted, so that the next command is a
    /// repetition.
    pub(crate) fn is_unreported(&self, now: i64) -> bool {
        let is_recent = |at: i64| now.saturating_sub(at) < REPEATED_WITHIN_SECONDS;
        self.phase == Phase::Done && !self.is_reported && self.awaited.is_some_and(is_recent)
    }
}

/// Merges two maps. Of two values for one key, the greater stays.
fn merge_greatest<V: Ord>(ours: &mut BTreeMap<String, V>, theirs: BTreeMap<String, V>) {
    for (key, value) in theirs {
        if ours.get(&key).is_none_or(|known| *known < value) {
            ours.insert(key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rotation(number: u32, old: &str, new: &str) -> Rotation {
        Rotation::new(number, 0, old.to_owned(), new.to_owned())
    }

    fn merged(copies: &[&Ledger]) -> Ledger {
        let mut all = Ledger::default();
        copies.iter().for_each(|copy| all.merge((*copy).clone()));
        all
    }

    #[test]
    fn copies_agree_in_any_order_and_keep_revocations() {
        let [mut a, mut b] = [Ledger::default(), Ledger::default()];
        a.revoke("alice", true, 100);
        b.revoke("alice", false, 50);
        a.merge_rotation(rotation(1, "first", "of a"));
        b.merge_rotation(rotation(1, "first", "of b"));
        let all = merged(&[&a, &b]);
        assert_eq!(all, merged(&[&b, &Ledger::default(), &a, &b]));
        assert!(all.revokes_client("alice", 100) && !all.revokes_client("bob", 1));
        assert!(!all.revokes_client("alice", all.issue_time("alice", 100)));
        assert_eq!(all.rotation.unwrap().new, "of b");
        assert_eq!(Vec::from_iter(all.retired), ["of a"], "the other new CA is dropped");
    }

    #[test]
    fn a_rotation_waits_for_every_member_and_for_the_operator() {
        let mut ledger = Ledger { rotation: Some(rotation(1, "old", "new")), ..Ledger::default() };
        let mut report = |member: &str, step, finishes| {
            let rotation = ledger.rotation.as_mut().unwrap();
            rotation.finishes = finishes;
            rotation.members.insert(member.into(), Progress { step, report: 0, url: "u".into() });
            ledger.advance(&["a".into(), "b".into()]);
            (ledger.rotation.as_ref().unwrap().phase, ledger.retired.len())
        };
        assert_eq!(report("a", Step::HasKey, false), (Phase::Announced, 0));
        assert_eq!(report("b", Step::Trusts, false), (Phase::Announced, 0));
        assert_eq!(report("b", Step::HasKey, false), (Phase::Trusted, 0));
        assert_eq!(report("a", Step::Switched, true), (Phase::Switching, 0));
        assert_eq!(report("b", Step::Switched, true), (Phase::Done, 1));
    }

    #[test]
    fn only_a_recent_interrupted_rotation_is_repeated() {
        let done = Rotation { phase: Phase::Done, ..rotation(1, "old", "new") };
        assert!(!done.is_unreported(100), "release 0.2.0 has completed it");
        let awaited = Rotation { awaited: Some(100), ..done.clone() };
        let mut ledger = Ledger { rotation: Some(awaited.clone()), ..Ledger::default() };
        ledger.merge_rotation(done.clone());
        assert!(ledger.rotation.as_ref().unwrap().is_unreported(200));
        assert!(!awaited.is_unreported(100 + REPEATED_WITHIN_SECONDS));
        ledger.merge_rotation(Rotation { is_reported: true, ..done });
        ledger.merge_rotation(awaited);
        assert!(!ledger.rotation.unwrap().is_unreported(200));
    }

    #[test]
    fn the_record_of_clients_is_bounded() {
        let mut ledger = Ledger::default();
        for expires in 0..1010 {
            let client = Client { name: "a".into(), issued: 0, expires, authority: String::new() };
            ledger.record(expires.to_string(), client);
        }
        assert_eq!(ledger.clients.len(), CLIENTS_MAX);
        assert!(ledger.clients.values().all(|client| client.expires >= 10));
    }
}
