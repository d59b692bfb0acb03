//! [`CertificateLedger`]: the issued and revoked certificates of a cluster, and the rotation of its
//! CA.
//!
//! Every node has a copy in a file, and the store has one. Copies are merged, and a merge never
//! undoes a revocation or a rotation step, whatever the order of the merges. So neither a deleted
//! store key nor an old snapshot undoes anything. The ledger holds no secret.
//!
//! Release 0.7.0 drops the fields that it does not know, and the other nodes write them again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::bundle::CaCertificate;
use super::identity::{self, CertificateKind};
use super::roster::Roster;
use kat_wire::api::CertificateFacts;

/// The maximum number of client certificates in the ledger. Beyond it, those that expire first are
/// dropped. Revoking a certificate does not need its ledger entry.
const CLIENT_RECORDS_MAX: usize = 1000;

/// The clock skew, in seconds, allowed between a node's removal and a CA rotation right after it.
const CLOCK_SKEW_SECONDS: i64 = 2;

/// For how many seconds after an interrupted `rotate-ca` a new run resumes the same rotation.
const ROTATION_RESUME_SECONDS_MAX: i64 = 30 * 24 * 3600;

/// The cluster's issued and revoked certificates and its CA rotation, replicated to all nodes.
/// Times are seconds since 1970, and keys are identified by their hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CertificateLedger {
    /// Client certificates, by serial number.
    pub(crate) clients: BTreeMap<String, ClientRecord>,
    /// The revocations of `cert revoke`, by name.
    pub(crate) revoked: BTreeMap<String, Revocation>,
    /// The revocations of removed nodes, by member id.
    pub(crate) removed: BTreeMap<String, RemovedNode>,
    /// The cluster's most recent CA rotation, whether complete or not.
    pub(crate) rotation: Option<CaRotation>,
    /// The CAs that are no longer trusted, as PEM.
    pub(crate) retired: BTreeSet<String>,
    /// The keys that nodes had before a rotation, each with the member id.
    pub(crate) node_keys: BTreeSet<(String, String)>,
    /// Maps each node key that was replaced in a rotation to the next key. A replaced key is
    /// refused whichever CA certified it, because nodes of 0.2.0 keep their keys until upgraded.
    pub(crate) replaced_keys: BTreeMap<String, String>,
    /// Maps the certificate of each new CA to its endorsement, a certificate for the same key that
    /// the previous CA has signed. Both are PEM.
    pub(crate) successors: BTreeMap<String, String>,
    pub(crate) roster: Roster,
    /// For each CA of 0.7.0, the time by which the certificates that lack a record have expired.
    pub(crate) unchecked_until: BTreeMap<String, i64>,
    /// The expiry times of the client certificates that nodes have issued, by fingerprint. With
    /// this record, a certificate outlives the node that has countersigned it. The store has a key
    /// for each record, and none of them in its copy of the ledger.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) issued: BTreeMap<String, i64>,
}

/// The ledger's entry for an issued client certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClientRecord {
    pub(crate) name: String,
    pub(crate) issued: i64,
    pub(crate) expires: i64,
    /// The key hash of the CA that signed the certificate.
    pub(crate) authority: String,
    /// The certificate's fingerprint. Only a spool file has it here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fingerprint: Option<String>,
    /// The fingerprint and the countersigning key of a certificate that a client has presented
    /// before its issuer recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unconfirmed: Option<(String, String)>,
}

/// A revocation of all certificates with one name that were issued up to a cutoff time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Revocation {
    /// The cutoff for client certificates, in seconds since 1970.
    pub(crate) clients: i64,
    /// The cutoff for node certificates, in seconds since 1970; 0 if a member has the name.
    pub(crate) nodes: i64,
}

/// A revocation of the node certificates of a removed member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovedNode {
    pub(crate) name: String,
    /// When the member was removed. Later certificates with its name belong to a node that has
    /// joined since.
    pub(crate) at: i64,
    /// The key hashes of replacement nodes that had already joined under the same name. Their
    /// certificates stay valid.
    pub(crate) spared: BTreeSet<String>,
    /// Whether a replacement node with the same name has an unknown key. If so, nothing is revoked.
    pub(crate) is_ambiguous: bool,
}

/// The state of one CA rotation, which replaces the cluster's CA with a new CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CaRotation {
    /// The number of this rotation in the cluster, starting at 1.
    pub(crate) number: u32,
    /// When the rotation began, in seconds since 1970.
    pub(crate) began: i64,
    /// The old CA's certificate as PEM; `new` is the new CA's certificate.
    pub(crate) old: String,
    pub(crate) new: String,
    pub(crate) phase: RotationPhase,
    /// Whether the operator has instructed the nodes to switch to the new CA, which continues the
    /// rotation beyond [`RotationPhase::Trusted`].
    pub(crate) finishes: bool,
    /// The progress of each member, by id.
    pub(crate) members: BTreeMap<String, RotationProgress>,
    /// When a `rotate-ca` command last waited for the rotation to end, in seconds since 1970.
    #[serde(default)]
    pub(crate) awaited: Option<i64>,
    /// Whether a command has reported the end of the rotation to the operator.
    #[serde(default)]
    pub(crate) is_reported: bool,
}

/// The cluster-wide phase of a CA rotation. A phase ends when every member has completed its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum RotationPhase {
    /// Nodes add the new CA to their trusted CAs, and receive its private key.
    Announced,
    /// All nodes trust both CAs. The new CA signs client certificates.
    Trusted,
    /// Nodes replace their certificates with certificates from the new CA.
    Switching,
    /// Nodes drop the old CA.
    Done,
}

/// The last step of a CA rotation that one node has completed in its `pki/` files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum RotationStep {
    /// The node trusts both CAs, and waits for the new CA's private key.
    Trusts,
    /// The node has the new CA's private key.
    HasKey,
    /// The node's certificate is from the new CA.
    Switched,
    /// The node trusts only the new CA.
    Dropped,
}

/// One member's reported progress in a CA rotation. Of two reports, the one that sorts higher is
/// newer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RotationProgress {
    pub(crate) step: RotationStep,
    /// The sequence number of this report among the member's reports.
    pub(crate) report: u32,
    /// The URL of the member's join port, where it receives the new CA's private key.
    pub(crate) url: String,
}

impl CertificateLedger {
    /// Merges another copy of the ledger into this one.
    pub(crate) fn merge(&mut self, other: CertificateLedger) {
        for (serial, client) in other.clients {
            self.record_client(serial, client);
        }

        for (name, theirs) in other.revoked {
            let ours = self.revoked.entry(name).or_default();
            ours.clients = ours.clients.max(theirs.clients);
            ours.nodes = ours.nodes.max(theirs.nodes);
        }

        for (member, theirs) in other.removed {
            let ours = self.removed.entry(member).or_insert_with(|| theirs.clone());
            // The node that has seen the removal first knows its time best.
            let rank = |node: &RemovedNode| (node.is_ambiguous, node.at, node.name.clone());
            // A key that either copy spares stays valid.
            let spared = &ours.spared | &theirs.spared;
            let best = if rank(&theirs) < rank(ours) { theirs } else { ours.clone() };
            *ours = RemovedNode { spared, ..best };
        }

        self.retired.extend(other.retired);
        self.node_keys.extend(other.node_keys);
        merge_greatest(&mut self.replaced_keys, other.replaced_keys);
        merge_greatest(&mut self.successors, other.successors);
        self.roster.merge(other.roster);
        merge_greatest(&mut self.unchecked_until, other.unchecked_until);
        self.issued.extend(other.issued);
        if let Some(rotation) = other.rotation {
            self.merge_rotation(rotation);
        }
    }

    /// Records an issued client certificate under its serial number. If the ledger is full, the
    /// certificate that expires first is dropped.
    pub(crate) fn record_client(&mut self, serial: String, mut client: ClientRecord) {
        self.issued.extend(client.fingerprint.take().map(|it| (it, client.expires)));
        let known = self.clients.entry(serial).or_insert_with(|| client.clone());
        if client > *known {
            *known = client;
        }
        while self.clients.len() > CLIENT_RECORDS_MAX {
            let first = self.clients.iter().map(|(serial, client)| (client.expires, serial)).min();
            let Some(serial) = first.map(|(_, serial)| serial.clone()) else { return };
            self.clients.remove(&serial);
        }
    }

    /// Merges another ledger's CA rotation into this ledger. Of two different rotations, the later
    /// one continues. If they began concurrently, the dropped rotation never left its first phase,
    /// because that needs every member.
    pub(crate) fn merge_rotation(&mut self, theirs: CaRotation) {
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

        // Concurrent rotations have the same number. Comparing their new CAs makes every node
        // choose the same one.
        let is_later = (theirs.number, &theirs.new) > (ours.number, &ours.new);
        let other = if is_later { std::mem::replace(ours, theirs) } else { theirs };
        // `other` is the dropped rotation. If it competed for the same old CA, some nodes may
        // already trust its new CA, which is therefore retired.
        if other.phase < RotationPhase::Done && other.old == ours.old {
            self.retired.insert(other.new);
        }
    }

    /// Returns whether a certificate is revoked: by its name, by the removal of its node, or
    /// because a CA rotation has replaced its key.
    pub(crate) fn is_revoked(&self, certificate: &CertificateFacts) -> bool {
        let name = &certificate.common_name;
        let issued = identity::issue_timestamp(certificate);
        match CertificateKind::of(certificate) {
            CertificateKind::Client => self.is_client_revoked(name, issued),
            CertificateKind::Node => {
                let key = identity::public_key_hash(certificate);
                let covers = |node: &RemovedNode| {
                    node.name == *name && issued <= node.at && !node.spared.contains(&key)
                };
                self.replaced_keys.contains_key(&key)
                    || self.revoked.get(name).is_some_and(|cutoff| issued <= cutoff.nodes)
                    || self.removed.values().any(|node| !node.is_ambiguous && covers(node))
            }
        }
    }

    /// Returns when the last certificate without a countersignature from one of the `authorities`
    /// expires; `None` if they have signed none.
    pub(crate) fn last_unchecked_expiry(&self, authorities: &[String]) -> Option<i64> {
        let is_unchecked = |(serial, client): &(&String, &ClientRecord)| {
            authorities.contains(&client.authority)
                && !identity::has_countersigned_mark(&hex::decode(serial).unwrap_or_default())
                && !self.is_client_revoked(&client.name, client.issued)
        };
        let recorded = self.clients.iter().filter(is_unchecked).map(|(_, client)| client.expires);
        let unrecorded = authorities.iter().filter_map(|key| self.unchecked_until.get(key));
        recorded.chain(unrecorded.copied()).max()
    }

    /// Returns the clients whose unexpired certificates are all of a CA that is lost: it is not
    /// among the `trusted` keys, and no rotation has retired it.
    pub(crate) fn locked_out_clients(&self, trusted: &[String], now: i64) -> Vec<String> {
        let is_valid =
            |it: &&ClientRecord| now < it.expires && !self.is_client_revoked(&it.name, it.issued);
        let (working, lost): (Vec<_>, Vec<_>) =
            self.clients.values().filter(is_valid).partition(|it| trusted.contains(&it.authority));
        let working = BTreeSet::from_iter(working.iter().map(|it| &it.name));
        let lost = lost.iter().filter(|it| !self.is_ca_retired(&it.authority));
        let names = lost.map(|it| &it.name).filter(|name| !working.contains(name));
        BTreeSet::from_iter(names.cloned()).into_iter().collect()
    }

    /// Returns whether the issuer of a certificate has departed without recording it.
    pub(crate) fn is_orphaned(&self, client: &ClientRecord) -> bool {
        client.unconfirmed.as_ref().is_some_and(|(fingerprint, key)| {
            !self.issued.contains_key(fingerprint)
                && self.roster.known_keys(&BTreeSet::new()).has_departed(key)
        })
    }

    /// Returns whether a client certificate with this name and time of issue is revoked.
    pub(crate) fn is_client_revoked(&self, name: &str, issued: i64) -> bool {
        self.revoked.get(name).is_some_and(|it| issued <= it.clients)
    }

    /// Revokes all client certificates issued for `name` until `now`, including those that the
    /// ledger lacks. With `includes_nodes`, also revokes the node certificates with that name.
    pub(crate) fn revoke(&mut self, name: &str, includes_nodes: bool, now: i64) {
        // The node that issued a certificate may have a clock that is ahead.
        let recorded = self.clients.values().filter(|it| it.name == name).map(|it| it.issued);
        let until = recorded.fold(self.next_issue_time(name, now), i64::max);
        let revocation = self.revoked.entry(name.to_owned()).or_default();
        revocation.clients = until;
        if includes_nodes {
            revocation.nodes = revocation.nodes.max(now);
        }
    }

    /// The time of issue for a new certificate: after every revocation of its name.
    pub(crate) fn next_issue_time(&self, name: &str, now: i64) -> i64 {
        let revoked = self.revoked.get(name).map(|it| it.clients.max(it.nodes));
        let removed = self.removed.values().filter(|it| it.name == name).map(|it| it.at);
        removed.chain(revoked).map(|time| time.saturating_add(1)).fold(now, i64::max)
    }

    /// Returns the CA rotation, unless there is none or it has reached its last phase.
    pub(crate) fn active_rotation(&self) -> Option<&CaRotation> {
        self.rotation.as_ref().filter(|rotation| rotation.phase < RotationPhase::Done)
    }

    /// Returns whether the CA with the key hash `key` is no longer trusted.
    pub(crate) fn is_ca_retired(&self, key: &str) -> bool {
        self.retired.iter().any(|pem| CaCertificate::parse(pem).is_ok_and(|ca| ca.key == key))
    }

    /// Returns whether the ledger refers to the CA with the key hash `key`.
    pub(crate) fn mentions_ca(&self, key: &str) -> bool {
        let mut rotated = self.rotation.iter().flat_map(|it| [&it.old, &it.new]);
        self.clients.values().any(|client| client.authority == key)
            || rotated.any(|pem| CaCertificate::parse(pem).is_ok_and(|ca| ca.key == key))
            || self.is_ca_retired(key)
    }

    /// Returns whether `key` is the hash of a key that a node had before a CA rotation.
    pub(crate) fn is_pre_rotation_key(&self, key: &str) -> bool {
        self.node_keys.iter().any(|(known, _)| known == key)
    }

    /// Returns the hashes of the node keys that a member had before a CA rotation, and is not known
    /// to have replaced.
    pub(crate) fn unrotated_keys(&self, member: &str) -> Vec<String> {
        let keys = self.node_keys.iter().filter(|(_, id)| id == member).map(|(key, _)| key);
        keys.filter(|key| !self.replaced_keys.contains_key(*key)).cloned().collect()
    }

    /// Returns a node's key hash, followed by the hashes of the keys that have replaced it.
    pub(crate) fn key_and_replacements(&self, key: String) -> Vec<String> {
        let keys = std::iter::successors(Some(key), |key| self.replaced_keys.get(key).cloned());
        keys.take(self.replaced_keys.len() + 1).collect()
    }

    /// Returns the names of the nodes that were removed after the newest CA was created, and so
    /// have had its private key.
    pub(crate) fn removed_nodes_with_ca_key(&self) -> Vec<String> {
        let has_had_key = |id: &str, node: &RemovedNode| {
            let Some(rotation) = &self.rotation else { return true };
            // A node without a step left before the rotation, or joined after it.
            rotation.step_of(id).is_some() || node.at > rotation.began + CLOCK_SKEW_SECONDS
        };
        let nodes = self.removed.iter().filter(|(id, node)| has_had_key(id, node));
        nodes.map(|(_, node)| node.name.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Advances the CA rotation past each phase whose step all `members` have completed.
    pub(crate) fn advance_rotation(&mut self, members: &[String]) {
        let Some(rotation) = &mut self.rotation else { return };
        // `step` is that of the slowest member. A member without a report sorts lowest, and holds
        // the rotation back.
        let Some(Some(step)) = members.iter().map(|id| rotation.step_of(id)).min() else { return };

        if rotation.phase == RotationPhase::Announced && step >= RotationStep::HasKey {
            rotation.phase = RotationPhase::Trusted;
        }
        if rotation.phase == RotationPhase::Trusted
            && step >= RotationStep::HasKey
            && rotation.finishes
        {
            rotation.phase = RotationPhase::Switching;
        }
        if rotation.phase == RotationPhase::Switching && step >= RotationStep::Switched {
            rotation.phase = RotationPhase::Done;
            self.retired.insert(rotation.old.clone());
        }
    }
}

impl CaRotation {
    /// Creates a CA rotation in its first phase. `old` and `new` are the CA certificates as PEM.
    pub(super) fn new(number: u32, began: i64, old: String, new: String) -> CaRotation {
        CaRotation {
            number,
            began,
            old,
            new,
            phase: RotationPhase::Announced,
            finishes: false,
            members: BTreeMap::new(),
            awaited: None,
            is_reported: false,
        }
    }

    /// Returns the last rotation step that the member with this hex id has reported, if any.
    pub(crate) fn step_of(&self, member: &str) -> Option<RotationStep> {
        self.members.get(member).map(|progress| progress.step)
    }

    /// Returns whether the rotation completed after `cert rotate-ca` was interrupted. The next
    /// `cert rotate-ca` then reports this rotation instead of beginning a new one.
    pub(crate) fn is_completion_unreported(&self, now: i64) -> bool {
        let is_recent = |at: i64| now.saturating_sub(at) < ROTATION_RESUME_SECONDS_MAX;
        self.phase == RotationPhase::Done
            && !self.is_reported
            && self.awaited.is_some_and(is_recent)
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

    fn rotation(number: u32, old: &str, new: &str) -> CaRotation {
        CaRotation::new(number, 0, old.to_owned(), new.to_owned())
    }

    fn merged(copies: &[&CertificateLedger]) -> CertificateLedger {
        let mut all = CertificateLedger::default();
        copies.iter().for_each(|copy| all.merge((*copy).clone()));
        all
    }

    #[test]
    fn copies_agree_in_any_order_and_keep_revocations() {
        let [mut a, mut b] = [CertificateLedger::default(), CertificateLedger::default()];
        a.revoke("alice", true, 100);
        b.revoke("alice", false, 50);
        a.merge_rotation(rotation(1, "first", "of a"));
        b.merge_rotation(rotation(1, "first", "of b"));
        let all = merged(&[&a, &b]);
        assert_eq!(all, merged(&[&b, &CertificateLedger::default(), &a, &b]));
        assert!(all.is_client_revoked("alice", 100) && !all.is_client_revoked("bob", 1));
        assert!(!all.is_client_revoked("alice", all.next_issue_time("alice", 100)));
        assert_eq!(all.rotation.unwrap().new, "of b");
        assert_eq!(Vec::from_iter(all.retired), ["of a"], "the other new CA is dropped");
    }

    #[test]
    fn a_rotation_waits_for_every_member_and_for_the_operator() {
        let mut ledger = CertificateLedger {
            rotation: Some(rotation(1, "old", "new")),
            ..CertificateLedger::default()
        };
        let mut report = |member: &str, step, finishes| {
            let rotation = ledger.rotation.as_mut().unwrap();
            rotation.finishes = finishes;
            rotation
                .members
                .insert(member.into(), RotationProgress { step, report: 0, url: "u".into() });
            ledger.advance_rotation(&["a".into(), "b".into()]);
            (ledger.rotation.as_ref().unwrap().phase, ledger.retired.len())
        };
        assert_eq!(report("a", RotationStep::HasKey, false), (RotationPhase::Announced, 0));
        assert_eq!(report("b", RotationStep::Trusts, false), (RotationPhase::Announced, 0));
        assert_eq!(report("b", RotationStep::HasKey, false), (RotationPhase::Trusted, 0));
        assert_eq!(report("a", RotationStep::Switched, true), (RotationPhase::Switching, 0));
        assert_eq!(report("b", RotationStep::Switched, true), (RotationPhase::Done, 1));
    }

    #[test]
    fn only_a_recent_interrupted_rotation_is_repeated() {
        let done = CaRotation { phase: RotationPhase::Done, ..rotation(1, "old", "new") };
        assert!(!done.is_completion_unreported(100), "release 0.2.0 has completed it");
        let awaited = CaRotation { awaited: Some(100), ..done.clone() };
        let mut ledger =
            CertificateLedger { rotation: Some(awaited.clone()), ..CertificateLedger::default() };
        ledger.merge_rotation(done.clone());
        assert!(ledger.rotation.as_ref().unwrap().is_completion_unreported(200));
        assert!(!awaited.is_completion_unreported(100 + ROTATION_RESUME_SECONDS_MAX));
        ledger.merge_rotation(CaRotation { is_reported: true, ..done });
        ledger.merge_rotation(awaited);
        assert!(!ledger.rotation.unwrap().is_completion_unreported(200));
    }

    #[test]
    fn the_record_of_clients_is_bounded() {
        let mut ledger = CertificateLedger::default();
        for expires in 0..1010 {
            let client = ClientRecord {
                name: "a".into(),
                issued: 0,
                expires,
                authority: String::new(),
                fingerprint: None,
                unconfirmed: None,
            };
            ledger.record_client(expires.to_string(), client);
        }
        assert_eq!(ledger.clients.len(), CLIENT_RECORDS_MAX);
        assert!(ledger.clients.values().all(|client| client.expires >= 10));
    }
}
