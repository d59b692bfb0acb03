//! Asks a member for the end of its raft log, and whether its cluster has replaced the caller's.
//!
//! A running member responds on its peer port, even without a quorum.

use std::fmt;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::files::FormerCluster;
use super::newest_write::NewestWrite;
use crate::data_dir::DataDir;
use crate::member::status::reason;
use crate::member::stopped::StoppedMember;
use kat_core::replica::{History, Identity};
use kat_core::store::Reader;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::units::duration;
use kat_upkeep::fence::Replacement;
use kat_wire::api::Transport;
use kat_wire::transport::OPEN_TO_REVOKED;

/// The peer port route of the question. The caller appends its cluster ID, then `?` and its member
/// ID. A member that keeps serving beside the responder's cluster also appends `RIVAL_PARAMETER`,
/// and one of a pair that stops in order `STOPPING_PARAMETER`.
pub const POSITION_ROUTE: &str = OPEN_TO_REVOKED;
pub(super) const RIVAL_PARAMETER: &str = "&rival";
pub(super) const STOPPING_PARAMETER: &str = "&stopping";

/// The time that a member has to respond. All members are asked concurrently.
const POSITION_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's last raft log entry and store revision. Of two members, the one with the higher term
/// has the newer data; with equal terms, the one with the higher index (raft paper §5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
    pub revision: i64,
    /// The time of a learner's newest write, or when a voter last wrote to its disk.
    pub last_write: Option<Timestamp>,
}

/// The relation of the responder's cluster to the caller's cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterRelation {
    /// The responder and the caller are in the same cluster.
    Same,
    /// The responder was in the caller's cluster until it was recovered or restored.
    Recovered,
    /// The responder is in another cluster, as after an interrupted recovery of the caller.
    #[default]
    Other,
}

/// A member's response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PositionResponse {
    pub cluster: ClusterRelation,
    pub position: LogPosition,
    /// The term and log index that the caller has acknowledged, as far as the responder knows. If
    /// the caller restarts with less, the responder refuses it.
    #[serde(default)]
    pub promised: (u64, u64),
    /// The IDs of the members whose cluster a restore of the responder has replaced.
    #[serde(default)]
    pub(super) predecessors: Vec<String>,
    /// The cluster with the caller's ID that the responder's cluster has replaced.
    #[serde(default)]
    pub(super) former: Option<FormerCluster>,
    /// The member on which the responder's own cluster was replaced, if that has stopped it.
    #[serde(default)]
    pub(super) replaced_by: Option<String>,
    /// The responder's own replacement of a cluster, or the one that has stopped it.
    #[serde(default)]
    pub(super) replacement: Replacement,
    /// How long the responder has had a quorum without a break.
    #[serde(default)]
    pub(super) served: Duration,
    /// The cluster beside which the responder has decided to keep serving.
    #[serde(default)]
    pub(super) rival: Option<u64>,
}

/// A client of other members' peer ports, whose responses the caller can trust.
#[async_trait]
pub trait PeerReader: Send + Sync {
    /// Returns the body of a `GET` request; `None` if the member lacks the route. The error is the
    /// reason why no response has come within `limit`.
    async fn read(&self, url: &str, path: &str, limit: Duration) -> Result<Option<Bytes>, String>;
}

#[async_trait]
impl PeerReader for Transport {
    async fn read(&self, url: &str, path: &str, limit: Duration) -> Result<Option<Bytes>, String> {
        self.read_route(url, path, limit).await.map_err(|why| reason(&why.to_string()))
    }
}

impl LogPosition {
    /// Creates the position of the member `own` in `data_dir`, from its last raft log entry and its
    /// store. This blocks.
    pub fn new(
        own: MemberId,
        (index, term): (LogIndex, Term),
        store: &Reader,
        data_dir: &DataDir,
    ) -> LogPosition {
        let last_write = if store.is_learner(own) {
            NewestWrite::read(data_dir).map(|newest| newest.time)
        } else {
            newest_mtime(&data_dir.member()).and_then(|time| time.try_into().ok())
        };
        LogPosition { term: term.0, index: index.0, revision: store.revision(), last_write }
    }

    pub fn of_stopped_member(member: &StoppedMember, data_dir: &DataDir) -> LogPosition {
        LogPosition::new(member.identity.member, member.last, &member.reader, data_dir)
    }

    /// Returns the pair by which positions are compared: the higher one has newer data.
    pub fn term_and_index(&self) -> (u64, u64) {
        (self.term, self.index)
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogPosition { term, index, revision, last_write } = self;
        write!(f, "term {term}, index {index}, revision {revision}, last write ")?;
        let Some(time) = last_write else { return f.write_str("unknown") };
        let age = Timestamp::now().duration_since(*time).as_secs().max(0).unsigned_abs();
        write!(f, "{time:.0} ({} ago)", duration(age))
    }
}

impl PositionResponse {
    /// Returns the response for a member that can only say this much.
    pub fn new(cluster: ClusterRelation, position: LogPosition) -> PositionResponse {
        PositionResponse { cluster, position, ..PositionResponse::default() }
    }

    /// Returns the member whose recovery or restore has replaced the caller's cluster, if this
    /// response from `member` proves that. An unrelated cluster at its address proves nothing.
    fn replacing_member(&self, member: &Member) -> Option<String> {
        match self.cluster {
            ClusterRelation::Recovered if member.name.is_empty() => {
                Some(member.peer_ur_ls.join(", "))
            }
            ClusterRelation::Recovered => Some(member.name.clone()),
            ClusterRelation::Same => self.replaced_by.clone(),
            ClusterRelation::Other => None,
        }
    }
}

/// Asks `member` on behalf of the member `own`, whose cluster has `history`. `Ok(None)` means that
/// it runs stock etcd, or is a drop-in member of 0.7.0.
pub async fn query_position(
    reader: &dyn PeerReader,
    (own, history): (Identity, Option<History>),
    member: &Member,
) -> Result<Option<PositionResponse>, String> {
    let mut failure = "it has no address".to_owned();
    for url in &member.peer_ur_ls {
        let body = match reader.read(url, &position_path(own), POSITION_QUERY_TIMEOUT).await {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(None),
            Err(why) => {
                failure = why;
                continue;
            }
        };

        let mut answer: PositionResponse =
            serde_json::from_slice(&body).map_err(|why| why.to_string())?;
        let is_successor = answer.predecessors.contains(&MemberId(member.id).to_string());
        if answer.former.is_some_and(|former| former.conflicts_with(history)) {
            answer.cluster = ClusterRelation::Other;
        } else if answer.cluster == ClusterRelation::Other && is_successor {
            answer.cluster = ClusterRelation::Recovered;
        }
        return Ok(Some(answer));
    }
    Err(failure)
}

/// Tells `member` that the cluster of `own` keeps serving beside its own.
pub(super) async fn announce_rival(reader: &dyn PeerReader, own: Identity, member: &Member) {
    let path = position_path(own) + RIVAL_PARAMETER;
    for url in &member.peer_ur_ls {
        reader.read(url, &path, POSITION_QUERY_TIMEOUT).await.ok();
    }
}

/// Tells `member` that `own` stops in order, and returns whether it has responded within `limit`.
pub(super) async fn announce_stop(
    reader: &dyn PeerReader,
    own: Identity,
    member: &Member,
    limit: Duration,
) -> bool {
    let path = position_path(own) + STOPPING_PARAMETER;
    let calls = member.peer_ur_ls.iter().map(|url| reader.read(url, &path, limit));
    join_all(calls).await.iter().any(Result::is_ok)
}

/// Asks `members` whether the cluster of `own` was replaced. As soon as a response proves that,
/// returns the member that has responded, the name of the one that has replaced it, and its facts.
pub async fn find_replacement<'a>(
    reader: &dyn PeerReader,
    own: (Identity, Option<History>),
    members: &'a [Member],
) -> Option<(&'a Member, String, Replacement)> {
    let mut requests = FuturesUnordered::new();
    for member in members {
        requests.push(async move {
            let answer = query_position(reader, own, member).await.ok()??;
            Some((member, answer.replacing_member(member)?, answer.replacement))
        });
    }
    while let Some(proof) = requests.next().await {
        if proof.is_some() {
            return proof;
        }
    }
    None
}

fn position_path(own: Identity) -> String {
    format!("{POSITION_ROUTE}{}?{}", own.cluster, own.member)
}

/// Returns when a file below a directory was last written.
fn newest_mtime(directory: &Path) -> Option<SystemTime> {
    let entries = fs::read_dir(directory).ok()?.flatten();
    let times = entries.filter_map(|entry| {
        if entry.file_type().ok()?.is_dir() {
            newest_mtime(&entry.path())
        } else {
            entry.metadata().ok()?.modified().ok()
        }
    });
    times.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_proto::ids::ClusterId;

    struct Answer(String);

    #[async_trait]
    impl PeerReader for Answer {
        async fn read(&self, _: &str, _: &str, _: Duration) -> Result<Option<Bytes>, String> {
            Ok(Some(self.0.clone().into()))
        }
    }

    #[tokio::test]
    async fn only_a_successor_or_a_member_that_knows_one_proves_a_replacement() {
        let peer_ur_ls = vec!["http://a:1".to_owned()];
        let members = [Member { id: 0xa, name: "a".to_owned(), peer_ur_ls, ..Member::default() }];
        let own = Identity { cluster: ClusterId(1), member: MemberId(0xb) };
        let history = Some(History { revision: 0, checksum: 0, run: 7 });
        for (cluster, more, by) in [
            ("recovered", "", Some("a")),
            ("recovered", r#", "former": {"id": 1, "history": [0, 0, 7]}"#, Some("a")),
            // The caller's cluster was bootstrapped again with the flags of the replaced one.
            ("recovered", r#", "former": {"id": 1, "history": [0, 0, 8]}"#, None),
            ("other", r#", "predecessors": ["b", "a"]"#, Some("a")),
            ("same", r#", "replaced_by": "e""#, Some("e")),
            ("same", r#", "predecessors": ["a"]"#, None),
            ("other", r#", "predecessors": ["b"]"#, None),
            ("other", r#", "replaced_by": "e""#, None),
        ] {
            let position = r#""position": {"term": 1, "index": 1, "revision": 1}"#;
            let answer = Answer(format!(r#"{{"cluster": "{cluster}", {position}{more}}}"#));
            let found = find_replacement(&answer, (own, history), &members).await;
            assert_eq!(found.map(|(_, by, _)| by).as_deref(), by, "{cluster}{more}");
        }
    }
}
