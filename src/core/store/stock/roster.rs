//! [`Roster`]: the members and the cluster version, as etcd's v2 store holds them.
//!
//! 3.4 and 3.5 take their members from the v2 store, and their database may list outdated ones.
//! The v2 store is a tree in JSON, in a `.snap` file or in the message of a snapshot:
//!
//! ```text
//! /0/members/ID/raftAttributes   peer URLs, learner: JSON in a string
//! /0/members/ID/attributes       name, client URLs: the same
//! /0/removed_members/ID          empty
//! /0/version                     the cluster version
//! /1/…                           keys of the v2 API, which kat does not serve
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::apply::Limits;
use super::decode::{UnreadableEtcdData, V2MemberAttributes, decode_command, malformed_data_error};
use super::votes::{ConfChangeEffect, RaftConfState};
use crate::engine::Batch;
use crate::store::command::Request;
use crate::store::members::Members;
use crate::store::snapshot::export::parse_major_minor;
use crate::store::snapshot::import::{SNAPSHOT_MEMBERS_MAX, parse_member_id};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer;

/// The member list and the cluster version at one entry, convertible to and from etcd's v2 store.
#[derive(Clone, Default)]
pub struct Roster(pub Members);

/// Whether an update of a member's URLs keeps or overwrites its learner flag in the member list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LearnerFlagOnUpdate {
    /// The learner flag is kept, as in kat, and in etcd from 3.5.31 and 3.6.12 on.
    KeepRole,
    OverwriteRole,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct V2Store<R> {
    root: R,
    #[serde(default)]
    current_version: u32,
}

/// A directory of the v2 store. The type `T` decides how much of its children is decoded.
#[derive(Default, Deserialize)]
struct V2Directory<T> {
    #[serde(rename = "Children")]
    children: Option<T>,
}

/// The children of the v2 store's root. Clients' keys are skipped unread: they may nest without
/// limit.
#[derive(Default, Deserialize)]
#[serde(default)]
struct V2Root {
    #[serde(rename = "0")]
    cluster: V2Node,
    #[serde(rename = "1")]
    keys: V2Directory<BTreeMap<String, IgnoredAny>>,
}

impl V2Root {
    fn from_json(json: &[u8]) -> Result<V2Root, UnreadableEtcdData> {
        let tree: V2Store<V2Directory<V2Root>> =
            serde_json::from_slice(json).map_err(malformed_data_error)?;
        Ok(tree.root.children.unwrap_or_default())
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
struct V2Node {
    path: String,
    value: String,
    /// A directory's children by name; `null` in a leaf.
    children: Option<BTreeMap<String, V2Node>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct RaftAttributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    is_learner: bool,
}

impl V2Node {
    fn find(&self, path: &[&str]) -> Option<&V2Node> {
        path.iter().try_fold(self, |node, name| node.children.as_ref()?.get(*name))
    }

    fn children_at(&self, path: &[&str]) -> impl Iterator<Item = (&String, &V2Node)> {
        self.find(path).and_then(|node| node.children.as_ref()).into_iter().flatten()
    }

    fn parse_child_json<T: Default + for<'a> Deserialize<'a>>(
        &self,
        name: &str,
    ) -> Result<T, UnreadableEtcdData> {
        let Some(leaf) = self.find(&[name]) else { return Ok(T::default()) };
        serde_json::from_str(&leaf.value).map_err(malformed_data_error)
    }

    /// Returns the node at a path, and creates it as a leaf if it does not exist.
    fn get_or_create(&mut self, path: &[&str]) -> &mut V2Node {
        path.iter().fold(self, |node, name| {
            let path = format!("{}/{name}", node.path.trim_end_matches('/'));
            let child = node.children.get_or_insert_default().entry((*name).to_owned());
            child.or_insert(V2Node { path, ..V2Node::default() })
        })
    }
}

impl Roster {
    pub fn new(all: Vec<Member>, version: Option<&String>) -> Roster {
        let mut members = Members::default();
        for member in all {
            members.insert(member);
        }
        let mut roster = Roster(members);
        roster.set_cluster_version(version);
        roster
    }

    /// Reads the members from the v2 store in a leader's snapshot, and takes their learner flags
    /// from the snapshot's `EtcdConfStateJson`. Keys of the v2 API are ignored.
    pub(crate) fn from_snapshot(snapshot: &peer::Snapshot) -> Result<Roster, UnreadableEtcdData> {
        let mut roster =
            Roster::from_cluster_directory(&V2Root::from_json(&snapshot.data)?.cluster)?;
        if let Some(votes) = RaftConfState::from_snapshot(snapshot) {
            for member in votes.members_with_raft_roles(roster.members()) {
                roster.upsert_member(member);
            }
        }
        Ok(roster)
    }

    /// Reads the members from a v2 store's JSON. Fails if the store has keys of the v2 API.
    pub fn from_json(json: &[u8]) -> Result<Roster, UnreadableEtcdData> {
        let V2Root { cluster, keys } = V2Root::from_json(json)?;
        if keys.children.is_some_and(|keys| !keys.is_empty()) {
            return Err(UnreadableEtcdData::V2Data);
        }
        Roster::from_cluster_directory(&cluster)
    }

    /// Reads the members and the cluster version from the v2 store's directory `/0`.
    fn from_cluster_directory(cluster: &V2Node) -> Result<Roster, UnreadableEtcdData> {
        if cluster.children_at(&["members"]).count() > SNAPSHOT_MEMBERS_MAX {
            return Err(malformed_data_error("it has too many members"));
        }

        let id = |name: &str| {
            parse_member_id(name.as_bytes()).ok_or_else(|| malformed_data_error("bad member id"))
        };
        let mut members = Members::default();
        for (name, node) in cluster.children_at(&["members"]) {
            let RaftAttributes { peer_urls, is_learner } =
                node.parse_child_json("raftAttributes")?;
            let id = id(name)?;
            let peer_ur_ls = peer_urls.unwrap_or_default();
            let V2MemberAttributes { name, client_urls: client_ur_ls } =
                node.parse_child_json("attributes")?;
            members.insert(Member { id, name, peer_ur_ls, client_ur_ls, is_learner });
        }

        for (name, _) in cluster.children_at(&["removed_members"]) {
            members.insert_removed(MemberId(id(name)?));
        }
        if let Some(V2Node { value, .. }) = cluster.find(&["version"]) {
            parse_major_minor(value.as_bytes())
                .ok_or_else(|| malformed_data_error("bad cluster version"))?;
            members.load_cluster_version(value.as_bytes());
        }
        Ok(Roster(members))
    }

    /// Returns the JSON of a v2 store that has the members and the cluster version.
    pub fn to_json(&self) -> Vec<u8> {
        fn json(value: &impl Serialize) -> String {
            serde_json::to_string(value).expect("text and lists are JSON")
        }

        let mut root = V2Node { path: "/".to_owned(), ..V2Node::default() };

        // etcd keeps the cluster's data under `/0` and the v2 keys under `/1`. A list of children,
        // even an empty one, makes a node a directory.
        for directory in [&["0"][..], &["0", "members"], &["1"]] {
            root.get_or_create(directory).children.get_or_insert_default();
        }

        for Member { id, name, peer_ur_ls, client_ur_ls, is_learner } in self.members() {
            let node = root.get_or_create(&["0", "members", &format!("{id:x}")]);
            let raft = RaftAttributes { peer_urls: Some(peer_ur_ls), is_learner };
            node.get_or_create(&["raftAttributes"]).value = json(&raft);
            let attributes = V2MemberAttributes { name, client_urls: client_ur_ls };
            node.get_or_create(&["attributes"]).value = json(&attributes);
        }

        for id in self.0.removed_ids() {
            root.get_or_create(&["0", "removed_members", &format!("{:x}", id.0)]);
        }
        if let Some(version) = self.0.cluster_version() {
            version.clone_into(&mut root.get_or_create(&["0", "version"]).value);
        }
        json(&V2Store { root, current_version: 2 }).into_bytes()
    }

    /// Applies an entry to the member list and to the raft configuration `votes`, if it changes the
    /// members or the cluster version. An entry that the member list rejects changes nothing.
    pub(crate) fn apply_with_conf_state(
        &mut self,
        votes: &mut RaftConfState,
        data: &Bytes,
        limits: Limits,
        updates: LearnerFlagOnUpdate,
    ) -> Result<(), UnreadableEtcdData> {
        if !self.apply_entry(data, limits)? {
            return Ok(());
        }
        let Some((id, step)) = ConfChangeEffect::from_entry(data) else { return Ok(()) };
        votes.apply_conf_change(id, step);

        // Before 3.5.31 and 3.6.12, etcd overwrites the learner flag when it updates a member's
        // URLs.
        if updates == LearnerFlagOnUpdate::OverwriteRole
            && let ConfChangeEffect::Update { is_learner } = step
            && let Some(member) = self.members().into_iter().find(|member| member.id == id.0)
        {
            self.upsert_member(Member { is_learner, ..member });
        }
        Ok(())
    }

    /// Applies an entry to the member list. Returns whether the entry was an accepted change of the
    /// members or the cluster version.
    pub(crate) fn apply_entry(
        &mut self,
        data: &Bytes,
        limits: Limits,
    ) -> Result<bool, UnreadableEtcdData> {
        let Some(mut command) = decode_command(data)? else { return Ok(false) };
        limits.apply_to(&self.0, &mut command.request);

        // A roster exists only in memory, so the rows that a change writes are discarded.
        let unused = &mut Batch::default();

        Ok(match command.request {
            Request::ClusterVersion(version) => {
                self.0.set_cluster_version(version, unused);
                true
            }
            Request::MemberAttributes(attributes) => {
                self.0.set_attributes(attributes, unused).is_ok()
            }
            request => self.0.apply_change(request, unused).is_ok(),
        })
    }

    /// Sets the cluster version, unless `version` is `None`.
    pub(crate) fn set_cluster_version(&mut self, version: Option<&String>) {
        if let Some(version) = version {
            self.0.load_cluster_version(version.as_bytes());
        }
    }

    /// Adds or replaces a member, without any check.
    pub(crate) fn upsert_member(&mut self, member: Member) {
        self.0.insert(member);
    }

    pub fn members(&self) -> Vec<Member> {
        self.0.all().cloned().collect()
    }

    pub fn version(&self) -> Option<&String> {
        self.0.cluster_version()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_any_depth_are_found_and_skipped() {
        let keys = format!("{}null{}", r#"{"Children":{"a":"#.repeat(5000), "}}".repeat(5000));
        let cluster = r#"{"Children":{"members":{"Children":{"ab":{}}}}}"#;
        let json = format!(r#"{{"Root":{{"Children":{{"0":{cluster},"1":{keys},"2":{keys}}}}}}}"#);
        assert!(matches!(Roster::from_json(json.as_bytes()), Err(UnreadableEtcdData::V2Data)));
        let snapshot = peer::Snapshot { data: json.into(), metadata: None };
        assert_eq!(Roster::from_snapshot(&snapshot).unwrap().members()[0].id, 0xab);
    }

    #[test]
    fn a_v2_store_with_too_many_members_is_refused() {
        let read = |count: usize| {
            let members = (1..=count as u64).map(|id| Member { id, ..Member::default() });
            let json = Roster::new(members.collect(), None).to_json();
            Roster::from_json(&json).map(|it| it.members().len()).map_err(|why| why.to_string())
        };
        assert_eq!(read(SNAPSHOT_MEMBERS_MAX), Ok(SNAPSHOT_MEMBERS_MAX));
        assert_eq!(read(SNAPSHOT_MEMBERS_MAX + 1), Err("it has too many members".to_owned()));
    }
}
