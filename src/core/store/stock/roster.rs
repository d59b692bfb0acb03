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
use super::decode::{Attributes, UnreadableEtcdData, decode, malformed};
use super::votes::{MembershipStep, RaftConfiguration};
use crate::engine::Batch;
use crate::store::command::Request;
use crate::store::members::Members;
use crate::store::snapshot::export::release;
use crate::store::snapshot::import::{MEMBERS_MAX, member_id};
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
struct Tree<R> {
    root: R,
    #[serde(default)]
    current_version: u32,
}

/// A directory of the v2 store. The type `T` decides how much of its children is decoded.
#[derive(Default, Deserialize)]
struct Directory<T> {
    #[serde(rename = "Children")]
    children: Option<T>,
}

/// The children of the v2 store's root. Clients' keys are skipped unread: they may nest without
/// limit.
#[derive(Default, Deserialize)]
#[serde(default)]
struct V2Root {
    #[serde(rename = "0")]
    cluster: Node,
    #[serde(rename = "1")]
    keys: Directory<BTreeMap<String, IgnoredAny>>,
}

impl V2Root {
    fn read(json: &[u8]) -> Result<V2Root, UnreadableEtcdData> {
        let tree: Tree<Directory<V2Root>> = serde_json::from_slice(json).map_err(malformed)?;
        Ok(tree.root.children.unwrap_or_default())
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
struct Node {
    path: String,
    value: String,
    /// A directory's children by name; `null` in a leaf.
    children: Option<BTreeMap<String, Node>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct RaftAttributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    is_learner: bool,
}

impl Node {
    fn find(&self, path: &[&str]) -> Option<&Node> {
        path.iter().try_fold(self, |node, name| node.children.as_ref()?.get(*name))
    }

    fn list(&self, path: &[&str]) -> impl Iterator<Item = (&String, &Node)> {
        self.find(path).and_then(|node| node.children.as_ref()).into_iter().flatten()
    }

    fn parse<T: Default + for<'a> Deserialize<'a>>(
        &self,
        name: &str,
    ) -> Result<T, UnreadableEtcdData> {
        let Some(leaf) = self.find(&[name]) else { return Ok(T::default()) };
        serde_json::from_str(&leaf.value).map_err(malformed)
    }

    /// Returns the node at a path, and creates it as a leaf if it does not exist.
    fn create(&mut self, path: &[&str]) -> &mut Node {
        path.iter().fold(self, |node, name| {
            let path = format!("{}/{name}", node.path.trim_end_matches('/'));
            let child = node.children.get_or_insert_default().entry((*name).to_owned());
            child.or_insert(Node { path, ..Node::default() })
        })
    }
}

impl Roster {
    pub fn new(all: Vec<Member>, version: Option<&String>) -> Roster {
        let mut members = Members::default();
        all.into_iter().for_each(|member| members.insert(member));
        let mut roster = Roster(members);
        roster.set_version(version);
        roster
    }

    /// Reads the members from the v2 store in a leader's snapshot, and takes their learner flags
    /// from the snapshot's `ConfState`. Keys of the v2 API are ignored.
    pub(crate) fn from_snapshot(snapshot: &peer::Snapshot) -> Result<Roster, UnreadableEtcdData> {
        let mut roster = Roster::from_node(&V2Root::read(&snapshot.data)?.cluster)?;
        if let Some(votes) = RaftConfiguration::of_snapshot(snapshot) {
            votes.assign(roster.members()).into_iter().for_each(|member| roster.set(member));
        }
        Ok(roster)
    }

    /// Reads the members from a v2 store's JSON. Fails if the store has keys of the v2 API.
    pub fn from_json(json: &[u8]) -> Result<Roster, UnreadableEtcdData> {
        let V2Root { cluster, keys } = V2Root::read(json)?;
        if keys.children.is_some_and(|keys| !keys.is_empty()) {
            return Err(UnreadableEtcdData::V2Data);
        }
        Roster::from_node(&cluster)
    }

    /// Reads the members and the cluster version from the v2 store's directory `/0`.
    fn from_node(cluster: &Node) -> Result<Roster, UnreadableEtcdData> {
        if cluster.list(&["members"]).count() > MEMBERS_MAX {
            return Err(malformed("it has too many members"));
        }
        let id = |name: &str| member_id(name.as_bytes()).ok_or_else(|| malformed("bad member id"));
        let mut members = Members::default();
        for (name, node) in cluster.list(&["members"]) {
            let RaftAttributes { peer_urls, is_learner } = node.parse("raftAttributes")?;
            let (id, peer_ur_ls) = (id(name)?, peer_urls.unwrap_or_default());
            let Attributes { name, client_urls: client_ur_ls } = node.parse("attributes")?;
            members.insert(Member { id, name, peer_ur_ls, client_ur_ls, is_learner });
        }
        for (name, _) in cluster.list(&["removed_members"]) {
            members.insert_removed(MemberId(id(name)?));
        }
        if let Some(Node { value, .. }) = cluster.find(&["version"]) {
            release(value.as_bytes()).ok_or_else(|| malformed("bad cluster version"))?;
            members.load_version(value.as_bytes());
        }
        Ok(Roster(members))
    }

    /// Returns the JSON of a v2 store that has the members and the cluster version.
    pub fn to_json(&self) -> Vec<u8> {
        fn json(value: &impl Serialize) -> String {
            serde_json::to_string(value).expect("text and lists are JSON")
        }
        let mut root = Node { path: "/".to_owned(), ..Node::default() };
        for directory in [&["0"][..], &["0", "members"], &["1"]] {
            root.create(directory).children.get_or_insert_default();
        }
        for Member { id, name, peer_ur_ls, client_ur_ls, is_learner } in self.members() {
            let node = root.create(&["0", "members", &format!("{id:x}")]);
            let raft = RaftAttributes { peer_urls: Some(peer_ur_ls), is_learner };
            node.create(&["raftAttributes"]).value = json(&raft);
            let attributes = Attributes { name, client_urls: client_ur_ls };
            node.create(&["attributes"]).value = json(&attributes);
        }
        for id in self.0.removed() {
            root.create(&["0", "removed_members", &format!("{:x}", id.0)]);
        }
        if let Some(version) = self.0.version() {
            version.clone_into(&mut root.create(&["0", "version"]).value);
        }
        json(&Tree { root, current_version: 2 }).into_bytes()
    }

    /// Applies an entry to the member list and to the raft configuration `votes`, if it changes the
    /// members or the cluster version. An entry that the member list rejects changes nothing.
    pub(crate) fn follow(
        &mut self,
        votes: &mut RaftConfiguration,
        data: &Bytes,
        limits: Limits,
        updates: LearnerFlagOnUpdate,
    ) -> Result<(), UnreadableEtcdData> {
        let is_accepted = self.apply(data, limits)?;
        let Some((id, step)) = MembershipStep::read(data).filter(|_| is_accepted) else {
            return Ok(());
        };
        votes.follow(id, step);
        if let (MembershipStep::Update { is_learner }, LearnerFlagOnUpdate::OverwriteRole) =
            (step, updates)
            && let Some(member) = self.members().into_iter().find(|member| member.id == id.0)
        {
            self.set(Member { is_learner, ..member });
        }
        Ok(())
    }

    /// Applies an entry to the member list. Returns whether the entry was an accepted change of the
    /// members or the cluster version.
    pub(crate) fn apply(
        &mut self,
        data: &Bytes,
        limits: Limits,
    ) -> Result<bool, UnreadableEtcdData> {
        let Some(mut command) = decode(data)? else { return Ok(false) };
        limits.apply_to(&self.0, &mut command.request);
        let unused = &mut Batch::default();
        Ok(match command.request {
            Request::ClusterVersion(version) => {
                self.0.set_cluster_version(version, unused);
                true
            }
            Request::MemberAttributes(attributes) => {
                self.0.set_attributes(attributes, unused).is_ok()
            }
            request => self.0.change(request, unused).is_ok(),
        })
    }

    /// Sets the cluster version, unless `version` is `None`.
    pub(crate) fn set_version(&mut self, version: Option<&String>) {
        version.into_iter().for_each(|version| self.0.load_version(version.as_bytes()));
    }

    /// Adds or replaces a member, without any check.
    pub(crate) fn set(&mut self, member: Member) {
        self.0.insert(member);
    }

    pub fn members(&self) -> Vec<Member> {
        self.0.all().cloned().collect()
    }

    pub fn version(&self) -> Option<&String> {
        self.0.version()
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
}
