//! Revokes the certificates of members that were removed, by whatever command or node.
//!
//! The store forgets the name of a removed member, so each node keeps the names in `access.json`.
//! After `recover` or a restore that list starts empty: the former members must still be able to
//! ask whether their cluster was replaced.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::others::hex_member_id;
use crate::context::node::NodeContext;
use crate::pki::{AccessFile, KnownNode, Pki, RemovedNode};
use kat_proto::ids::MemberId;
use kat_server::errors::Report;
use kat_upkeep::succession::is_continued;

/// Records the members' names in `access.json`. Returns whether a member was added, renamed or
/// removed.
pub(super) fn record_member_names(local: &NodeContext) -> bool {
    let cluster = local.replica.identity().cluster.to_string();
    let members = local.replica.reader().members();

    let mut has_changed = false;
    let noted = local.access.update_access_file(|saved| {
        let before = saved.members.clone();
        // A recovery or a restore gives the cluster a new id. The names of its former members are
        // forgotten, so that they are not revoked.
        if saved.cluster != cluster {
            saved.cluster = cluster;
            saved.members = BTreeMap::new();
        }
        for member in &members {
            let known = saved.members.entry(hex_member_id(member)).or_default();
            if !member.name.is_empty() {
                known.name.clone_from(&member.name);
            }
        }
        has_changed = saved.members != before || before.keys().any(|id| was_removed(local, id));
    });

    // The next update repeats the write, and reports its failure.
    noted.ok();
    has_changed
}

fn was_removed(local: &NodeContext, id: &str) -> bool {
    u64::from_str_radix(id, 16).is_ok_and(|id| local.replica.reader().was_removed(MemberId(id)))
}

/// Returns whether a removed member was replaced by a new member on the same node, which keeps
/// using the node's keys.
fn has_successor(local: &NodeContext, id: &str) -> bool {
    let reader = local.replica.reader();
    let continues = |id| is_continued(MemberId(id), &reader.members(), &reader.removed_members());
    u64::from_str_radix(id, 16).is_ok_and(continues)
}

/// Revokes the certificates of removed members. `joined` has the nodes that join tokens have
/// admitted, by member id. The caller must read `joined` after the time `now`, so that it includes
/// every node that had a certificate by then.
pub(super) fn revoke_removed_members(
    local: &NodeContext,
    joined: BTreeMap<String, KnownNode>,
    now: Timestamp,
) -> Result<(), Report> {
    let own_id = format!("{:x}", local.replica.identity().member.0);
    let own_key = Pki::open(&local.paths.pki_dir).ok().map(|pki| pki.node_key_hash());

    local.access.update_access_file(|saved| {
        for (id, known) in &mut saved.members {
            let admitted = joined.get(id);
            // The key of a member that stays is needed to spare it if a removed member has its
            // name.
            let key = if *id == own_id {
                own_key.clone()
            } else {
                let rotated = saved.ledger.node_keys.iter().find(|(_, member)| member == id);
                let rotated_key = rotated.map(|(key, _)| key.clone());
                admitted.and_then(|node| node.key.clone()).or(rotated_key)
            };
            if key.is_some() {
                known.key = key;
            }
            if let Some(admitted) = admitted
                && known.name.is_empty()
            {
                known.name.clone_from(&admitted.name);
            }
        }

        // Admitted nodes count as staying even if `saved.members` does not list them yet.
        let mut nodes = joined;
        nodes.extend(saved.members.clone());
        let (gone, staying): (BTreeMap<_, _>, BTreeMap<_, _>) =
            nodes.into_iter().partition(|(id, _)| was_removed(local, id));
        for (id, node) in gone {
            // Only recorded members are revoked, and each only once, because its entry is removed.
            if saved.members.remove(&id).is_some()
                && !node.name.is_empty()
                && !has_successor(local, &id)
            {
                add_revocation(saved, id, node.name, &staying, now);
            }
        }
    })
}

/// Revokes the certificates of the removed member `id`, sparing `staying` nodes with its name.
fn add_revocation(
    saved: &mut AccessFile,
    id: String,
    name: String,
    staying: &BTreeMap<String, KnownNode>,
    now: Timestamp,
) {
    if saved.ledger.removed.contains_key(&id) {
        return;
    }

    // A node that stays under the same name must keep its certificate. If its key is unknown,
    // nothing can be revoked.
    let namesakes = staying.values().filter(|node| node.name == name);
    let keys: Option<BTreeSet<_>> = namesakes.map(|node| node.key.clone()).collect();
    let is_ambiguous = keys.is_none();
    let keys = keys.into_iter().flatten();
    let spared = keys.flat_map(|key| saved.ledger.key_and_replacements(key)).collect();

    let event = "node_revoked";
    let member = id.as_str();
    if is_ambiguous {
        let hint = "kat-agent cert rotate-ca   revokes its access";
        let text = "a removed node's certificate cannot be distinguished from its successor's";
        tracing::warn!(event, name, member, hint, "{text}");
    } else {
        tracing::info!(event, name, member, "revoked the certificate of a removed node");
    }

    // A certificate issued after an earlier revocation may be dated later than `now`.
    let at = saved.ledger.next_issue_time(&name, now.as_second());
    saved.ledger.removed.insert(id, RemovedNode { name, at, spared, is_ambiguous });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Removes the node `a` with the id 1 at a time, while nodes of these names and keys stay.
    fn remove(saved: &mut AccessFile, at: i64, staying: &[(&str, Option<&str>)]) -> RemovedNode {
        let node = |(id, (name, key)): (u64, &(&str, Option<&str>))| {
            (id.to_string(), KnownNode { name: (*name).to_owned(), key: key.map(str::to_owned) })
        };
        let staying = (2..).zip(staying).map(node).collect();
        let now = Timestamp::from_second(at).unwrap();
        add_revocation(saved, "1".to_owned(), "a".to_owned(), &staying, now);
        saved.ledger.removed["1"].clone()
    }

    #[test]
    fn a_removal_spares_only_the_keys_of_a_successor_with_the_same_name() {
        let mut saved = AccessFile::default();
        saved.ledger.replaced_keys.insert("first".to_owned(), "second".to_owned());
        let removed = remove(&mut saved, 100, &[("a", Some("first")), ("b", Some("other"))]);
        assert_eq!(Vec::from_iter(removed.spared), ["first", "second"]);
        assert!(!removed.is_ambiguous);
    }

    #[test]
    fn a_successor_with_an_unknown_key_makes_the_revocation_ambiguous() {
        assert!(remove(&mut AccessFile::default(), 100, &[("a", None)]).is_ambiguous);
        assert!(!remove(&mut AccessFile::default(), 100, &[("b", None)]).is_ambiguous);
    }

    #[test]
    fn a_node_that_learns_of_a_removal_later_keeps_the_first_record() {
        let mut saved = AccessFile::default();
        let first = remove(&mut saved, 100, &[]);
        assert_eq!(remove(&mut saved, 900, &[("a", None)]), first);
    }
}
