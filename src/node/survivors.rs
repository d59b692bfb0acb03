//! Queries the log positions of the other members, for `kat-agent recover` on a stopped node.
//!
//! A running member responds on its peer port, even without a quorum. A stopped member cannot
//! respond, so the operator runs the same command on its machine.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use axum::extract::{Path as UrlPath, State};
use axum::routing::get;
use axum::{Extension, Json, Router};
use futures::future::join_all;
use http::{StatusCode, Uri};
use serde::{Deserialize, Serialize};
use tempfile::tempdir;
use tokio::time::timeout;

use crate::admin::ErrorResponse;
use crate::context::facts::LogPosition;
use crate::context::node::NodeContext;
use crate::data_dir::lineage;
use crate::data_dir::place::newest_mtime;
use crate::pki::{CertificateSubject, Pki};
use crate::status::{REPLACED_CLUSTER_WARNING, reason};
use kat_core::replica::Identity;
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_server::errors::{Kind, Report};
use kat_server::member::MEMBER;
use kat_server::process::START;
use kat_wire::api::AgentClient;
use kat_wire::net::tls::RevokedCertificate;
use kat_wire::transport::OPEN_TO_REVOKED;

/// The peer port route at which a member reports its log position. The caller appends its cluster
/// id, then `?` and its member id.
pub(super) const POSITION_ROUTE: &str = OPEN_TO_REVOKED;

/// The join port route at which a node whose CA is outdated asks whether its cluster was replaced.
pub(super) const JOIN_POSITION_ROUTE: &str = "/join/position/";

/// The timeout for a member's log position response. All members are queried concurrently.
const POSITION_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's response to the position request: its log position, and its relation to the caller's
/// cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PositionResponse {
    cluster: ClusterRelation,
    position: LogPosition,
    /// The term and log index that the caller has acknowledged, as far as the responder knows. If
    /// the caller restarts with less, the responder refuses it.
    #[serde(default)]
    promised: (u64, u64),
    /// The ids of the members whose cluster the responder has replaced by `snapshot restore`.
    #[serde(default)]
    predecessors: Vec<String>,
    /// The node on which the responder's own cluster was replaced, if the responder has learnt
    /// that.
    #[serde(default)]
    replaced_by: Option<String>,
}

impl PositionResponse {
    /// Parses the JSON response from `member`'s peer URL. A cluster that was restored from
    /// `member`'s cluster counts as `Recovered`.
    pub(super) fn parse(body: &[u8], member: &Member) -> Result<PositionResponse, String> {
        let mut answer: PositionResponse =
            serde_json::from_slice(body).map_err(|why| why.to_string())?;
        let is_successor = answer.predecessors.contains(&MemberId(member.id).to_string());
        if answer.cluster == ClusterRelation::Other && is_successor {
            answer.cluster = ClusterRelation::Recovered;
        }
        Ok(answer)
    }

    /// Returns the name of the node whose recovery or restore has replaced the caller's cluster, if
    /// this response from `member` proves that. An unrelated cluster at the member's address proves
    /// nothing.
    pub(super) fn replacing_node(self, member: &Member) -> Option<String> {
        match self.cluster {
            ClusterRelation::Recovered if member.name.is_empty() => {
                Some(member.peer_ur_ls.join(", "))
            }
            ClusterRelation::Recovered => Some(member.name.clone()),
            ClusterRelation::Same => self.replaced_by,
            ClusterRelation::Other => None,
        }
    }
}

/// The relation of the responder's cluster to the caller's cluster. A recovery gives a cluster a
/// new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ClusterRelation {
    /// The responder and the caller are in the same cluster.
    Same,
    /// The responder was in the caller's cluster until it was recovered or restored.
    Recovered,
    /// The responder is in another cluster, as after an interrupted recovery of the caller.
    Other,
}

/// Another member of the cluster, with the log position that it reported, or the reason why it
/// reported none.
pub(super) struct PeerPosition {
    pub(super) member: Member,
    answer: Result<PositionResponse, String>,
}

/// Returns the peer port route that reports this member's log position.
pub(super) fn peer_router() -> Router<NodeContext> {
    Router::new().route(&format!("{POSITION_ROUTE}{{cluster}}"), get(serve_log_position))
}

/// Returns the join port route that reports whether this cluster has replaced the caller's.
pub(super) fn join_port_router() -> Router<NodeContext> {
    Router::new()
        .route(&format!("{JOIN_POSITION_ROUTE}{{cluster}}"), get(serve_unauthenticated_position))
}

/// Responds to a caller without a valid certificate. The caller learns only whether this cluster
/// has replaced the caller's cluster.
async fn serve_unauthenticated_position(
    State(local): State<NodeContext>,
    UrlPath(asking): UrlPath<String>,
) -> Result<Json<PositionResponse>, ErrorResponse> {
    let cluster = cluster_relation(&local, &asking);
    if cluster == ClusterRelation::Same {
        let fix = "kat-agent token create   on a member prints the command to join again";
        return Err(Kind::CERTIFICATES.report("the caller has no valid certificate", fix).into());
    }

    let data_dir = local.paths.data_dir.clone();
    let read = spawn_blocking(move || lineage::read_predecessor_ids(&data_dir));
    let predecessors = read.await.unwrap_or_default();
    // The position and the promise are zero, so that the caller learns nothing about the log.
    let position = LogPosition::new((LogIndex(0), Term(0)), 0, None);
    Ok(Json(PositionResponse {
        cluster,
        position,
        promised: (0, 0),
        predecessors,
        replaced_by: None,
    }))
}

fn cluster_relation(local: &NodeContext, asking: &str) -> ClusterRelation {
    let asking = ClusterId(u64::from_str_radix(asking, 16).unwrap_or_default());
    if local.replica.identity().cluster == asking {
        ClusterRelation::Same
    } else if local.replica.was_cluster(asking) {
        ClusterRelation::Recovered
    } else {
        ClusterRelation::Other
    }
}

/// Responds with this member's log position, and its relation to the cluster with the id `asking`.
async fn serve_log_position(
    State(local): State<NodeContext>,
    UrlPath(asking): UrlPath<String>,
    revoked: Option<Extension<RevokedCertificate>>,
    uri: Uri,
) -> Result<Json<PositionResponse>, ErrorResponse> {
    if revoked.is_some() {
        return serve_unauthenticated_position(State(local), UrlPath(asking)).await;
    }

    let replica = &local.replica;
    let stops = || Kind::STORE.report("the store stops", "start the node again");
    let last = replica.last_log_entry().await.ok_or_else(stops)?;
    let data_dir = local.paths.data_dir.clone();
    let read =
        move || (newest_mtime(&data_dir.join(MEMBER)), lineage::read_predecessor_ids(&data_dir));
    let (written, predecessors) = spawn_blocking(read).await.unwrap_or_default();
    let position = LogPosition::new(last, replica.reader().revision(), written);

    // The query string is the caller's member id in hex.
    let member = uri.query().and_then(|id| u64::from_str_radix(id, 16).ok()).unwrap_or_default();
    let (term, index) = local.peers.promised(MemberId(member));
    Ok(Json(PositionResponse {
        cluster: cluster_relation(&local, &asking),
        position,
        promised: (term.0, index.0),
        predecessors,
        replaced_by: local.memory.findings().replaced_by,
    }))
}

/// Queries the log positions of `members`, authenticating as this node with the keys in `pki_dir`.
pub(super) async fn query_positions(
    own: Identity,
    node: &CertificateSubject,
    pki_dir: &Path,
    members: Vec<Member>,
) -> Vec<PeerPosition> {
    let page = format!("{POSITION_ROUTE}{}?{}", own.cluster, own.member);
    // The certificate is read for each connection.
    let folder = tempdir().map_err(|why| format!("cannot create a temporary directory: {why}"));
    let client = folder.as_ref().map_err(Clone::clone).and_then(|folder| {
        let tls = Pki::temporary_client_tls(pki_dir, node, &folder.path().join("node.crt"));
        tls.map(AgentClient::new).map_err(|why| why.what)
    });
    join_all(members.into_iter().map(|member| query_position(&client, &page, member))).await
}

async fn query_position(
    client: &Result<AgentClient, String>,
    page: &str,
    member: Member,
) -> PeerPosition {
    let answer = timeout(POSITION_QUERY_TIMEOUT, request_position(client, page, &member)).await;
    let answer = answer.unwrap_or_else(|_elapsed| Err("timed out".to_owned()));
    PeerPosition { member, answer }
}

async fn request_position(
    client: &Result<AgentClient, String>,
    page: &str,
    member: &Member,
) -> Result<PositionResponse, String> {
    let client = client.as_ref().map_err(Clone::clone)?;
    let mut failure = "it has no address".to_owned();
    for url in &member.peer_ur_ls {
        match client.ask(url, page, None, POSITION_QUERY_TIMEOUT).await {
            Ok((StatusCode::OK, body)) => return PositionResponse::parse(&body, member),
            Ok((status, _)) => failure = format!("it has no such route ({status})"),
            Err(why) => failure = reason(&why.to_string()),
        }
    }
    Err(failure)
}

impl PeerPosition {
    /// Returns the member's name for messages to the operator.
    pub(super) fn name(&self) -> &str {
        match self.member.name.as_str() {
            "" => "a member that never started",
            name => name,
        }
    }
}

impl fmt::Display for PeerPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.answer {
            Ok(answer) => answer.position.fmt(f),
            Err(why) => {
                let fix = "if it is stopped, compare   kat-agent recover --dry-run   there";
                write!(f, "not reachable: {why}; {fix}")
            }
        }
    }
}

/// The advice of `kat-agent recover`, based on the positions of the members that responded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecoveryAdvice {
    /// Recover from this node: no member that responded has newer data.
    UseThis,
    /// Recover from the named member, whose data is newer.
    UseOther(String),
    /// Start this node without a recovery: together with the running members, it makes a quorum.
    Start,
    /// Join the named member, which was recovered without this node.
    Join(String),
    /// Join the named member's cluster again: that cluster has a quorum, and refuses this node's
    /// outdated data.
    JoinAgain(String),
    /// Choose one of two clusters: a node was recovered although the other members have a quorum.
    Choose {
        recovered: String,
        /// The log position of the recovered node.
        position: LogPosition,
        /// The newest log position among the members that were not recovered.
        of_others: LogPosition,
    },
}

impl RecoveryAdvice {
    /// Computes the advice from this node's log position and term, and the other members'
    /// responses.
    pub(super) fn new(
        has_vote: bool,
        position: LogPosition,
        term: Term,
        others: &[PeerPosition],
    ) -> RecoveryAdvice {
        let of = |relation: ClusterRelation| {
            let answers =
                others.iter().filter_map(|other| Some((other, other.answer.as_ref().ok()?)));
            answers.filter(move |(_, answer)| answer.cluster == relation)
        };

        // A member refuses a node that has less than it has acknowledged, so that vote does not
        // count.
        let has_kept = (term.0, position.index);
        let is_refused = of(ClusterRelation::Same).any(|(_, answer)| has_kept < answer.promised);
        let is_voter = |other: &&PeerPosition| !other.member.is_learner;
        let voters = others.iter().filter(is_voter).count() + usize::from(has_vote);
        let up = of(ClusterRelation::Same).filter(|(other, _)| is_voter(other)).count();
        let has_quorum = up + usize::from(has_vote && !is_refused) > voters / 2;

        // `newest` is the responding member of this cluster with the most recent log. `newer` is
        // that member only if it is ahead of this node.
        let newest =
            of(ClusterRelation::Same).max_by_key(|(_, answer)| answer.position.term_and_index());
        let newer = newest
            .filter(|(_, answer)| answer.position.term_and_index() > position.term_and_index());

        let name = |(other, _): (&PeerPosition, &PositionResponse)| other.name().to_owned();
        match (of(ClusterRelation::Recovered).next(), newest) {
            (Some(recovered), _) if has_quorum => RecoveryAdvice::Choose {
                recovered: name(recovered),
                position: recovered.1.position,
                of_others: newer.map_or(position, |(_, answer)| answer.position),
            },
            (Some(recovered), _) => RecoveryAdvice::Join(name(recovered)),
            (None, Some(member)) if has_quorum && is_refused => {
                RecoveryAdvice::JoinAgain(name(member))
            }
            (None, _) if has_quorum => RecoveryAdvice::Start,
            (None, _) => match newer {
                Some(member) => RecoveryAdvice::UseOther(name(member)),
                None => RecoveryAdvice::UseThis,
            },
        }
    }

    /// Returns the error that refuses a recovery from this node; `None` if the recovery may
    /// proceed.
    pub(super) fn refusal(&self) -> Option<Report> {
        let (what, fix) = match self {
            RecoveryAdvice::UseThis => return None,
            RecoveryAdvice::UseOther(name) => (
                format!("{name} has newer data than this node"),
                format!(
                    "stop {name}, and there run   kat-agent recover\n\
                     or lose what only {name} has: --allow-older"
                ),
            ),
            RecoveryAdvice::Start => (
                "the cluster has not lost its quorum: it lacks only this node".to_owned(),
                format!(
                    "{START}   starts this node\n\
                     {REPLACED_CLUSTER_WARNING}\n\
                     if the others are given up, stop them first"
                ),
            ),
            RecoveryAdvice::Join(name) => (
                format!("{name} was recovered or restored already, without this node"),
                format!(
                    "on {name}, kat-agent token create   prints the command with which this node \
                     joins it\n\
                     if {name} is given up, stop it first"
                ),
            ),
            RecoveryAdvice::JoinAgain(name) => (
                "the other nodes have a quorum, and refuse this one: its data is old".to_owned(),
                format!(
                    "start this node with its last data directory\n\
                     or, if that is lost, on {name}, kat-agent token create   prints the command \
                     with which this node joins again"
                ),
            ),
            RecoveryAdvice::Choose { recovered, position, of_others } => (
                format!("two clusters exist: {recovered} was recovered, and the others still run"),
                format!(
                    "choose the one to keep, and stop the nodes of the other one\n\
                     {recovered} has {position}\n\
                     the others have {of_others}\n\
                     once {recovered} is stopped, {START}   starts this node as one of the others\n\
                     kat-agent token create   on a node that is kept prints the command with which \
                     a stopped one joins it"
                ),
            ),
        };
        Some(Kind::UNSAFE.report(what, fix).because("nothing was changed"))
    }
}

impl fmt::Display for RecoveryAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoveryAdvice::UseThis => {
                f.write_str("this node, unless one that does not answer has newer data")
            }
            RecoveryAdvice::UseOther(name) => write!(f, "{name}, which has newer data"),
            RecoveryAdvice::Start => {
                f.write_str("no recovery: start this node, and there is a quorum")
            }
            RecoveryAdvice::Join(name) => {
                write!(f, "to join {name}, which was recovered or restored already")
            }
            RecoveryAdvice::JoinAgain(name) => {
                write!(f, "to join {name} again: there is a quorum, which refuses old data")
            }
            RecoveryAdvice::Choose { recovered, .. } => write!(
                f,
                "none: {recovered} was recovered, and the others have a quorum. Choose one of the \
                 two clusters"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(term: u64, index: u64) -> LogPosition {
        LogPosition::new((LogIndex(index), Term(term)), 1, None)
    }

    fn other(
        name: &str,
        is_learner: bool,
        answer: Option<(ClusterRelation, LogPosition)>,
    ) -> PeerPosition {
        let answer = answer.map(|(cluster, position)| PositionResponse {
            cluster,
            position,
            promised: (0, 0),
            predecessors: Vec::new(),
            replaced_by: None,
        });
        let member = Member { name: name.to_owned(), is_learner, ..Member::default() };
        PeerPosition { member, answer: answer.ok_or_else(|| "refused".to_owned()) }
    }

    #[test]
    fn only_a_successor_or_a_member_that_knows_one_proves_a_replacement() {
        let member = Member { id: 0xa, name: "a".to_owned(), ..Member::default() };
        let replacement = |cluster: &str, more: &str| {
            let position = r#""position": {"term": 1, "index": 1, "revision": 1}"#;
            let body = format!(r#"{{"cluster": "{cluster}", {position}{more}}}"#);
            PositionResponse::parse(body.as_bytes(), &member).unwrap().replacing_node(&member)
        };
        let by = |name: &str| Some(name.to_owned());
        assert_eq!(replacement("recovered", ""), by("a"));
        assert_eq!(replacement("other", r#", "predecessors": ["b", "a"]"#), by("a"));
        assert_eq!(replacement("same", r#", "replaced_by": "e""#), by("e"));
        assert_eq!(replacement("same", r#", "predecessors": ["a"]"#), None);
        assert_eq!(replacement("other", r#", "predecessors": ["b"]"#), None);
        assert_eq!(replacement("other", r#", "replaced_by": "e""#), None);
    }

    #[test]
    fn the_member_with_the_newest_data_is_recommended() {
        let advice = |has_vote, others: &[PeerPosition]| {
            let advice = RecoveryAdvice::new(has_vote, position(3, 10), Term(3), others);
            assert_eq!(advice.refusal().is_none(), advice == RecoveryAdvice::UseThis);
            advice
        };
        let down = |name| other(name, false, None);
        let up = |name, term, index| {
            other(name, false, Some((ClusterRelation::Same, position(term, index))))
        };
        let learner = |index| other("d", true, Some((ClusterRelation::Same, position(3, index))));
        assert_eq!(advice(true, &[down("b"), down("c")]), RecoveryAdvice::UseThis);
        assert_eq!(advice(true, &[down("b"), up("c", 1, 1)]), RecoveryAdvice::Start);
        let lost = || [down("b"), down("c"), down("e")];
        let of = |mut others: Vec<PeerPosition>| {
            others.extend(lost());
            advice(true, &others)
        };
        assert_eq!(of(vec![up("d", 2, 99)]), RecoveryAdvice::UseThis, "its term is older");
        assert_eq!(of(vec![up("d", 3, 10)]), RecoveryAdvice::UseThis, "it has the same");
        assert_eq!(of(vec![up("d", 3, 11)]), RecoveryAdvice::UseOther("d".to_owned()));
        assert_eq!(of(vec![up("d", 4, 1)]), RecoveryAdvice::UseOther("d".to_owned()));
        assert_eq!(of(vec![learner(11)]), RecoveryAdvice::UseOther("d".to_owned()));
        assert_eq!(advice(false, &[down("b"), learner(9)]), RecoveryAdvice::UseThis);
        assert_eq!(
            advice(false, &[up("b", 3, 10)]),
            RecoveryAdvice::Start,
            "it has a quorum without us"
        );
        let of_other = |relation| other("b", false, Some((relation, position(9, 9))));
        let recovered = of_other(ClusterRelation::Recovered);
        assert_eq!(advice(true, &[recovered, down("c")]), RecoveryAdvice::Join("b".to_owned()));
        // An interrupted recovery resumes.
        assert_eq!(
            advice(true, &[of_other(ClusterRelation::Other), down("c")]),
            RecoveryAdvice::UseThis
        );
    }

    #[test]
    fn the_operator_chooses_between_a_recovered_node_and_a_quorum() {
        let of = |name, relation, index| other(name, false, Some((relation, position(3, index))));
        let others = [of("a", ClusterRelation::Recovered, 12), of("b", ClusterRelation::Same, 11)];
        let advice = |own| RecoveryAdvice::new(true, position(3, own), Term(3), &others);
        let choose = |others| RecoveryAdvice::Choose {
            recovered: "a".to_owned(),
            position: position(3, 12),
            of_others: position(3, others),
        };
        assert_eq!(advice(10), choose(11));
        assert_eq!(advice(13), choose(13));
        let refusal = advice(10).refusal().unwrap().to_string();
        assert!(refusal.contains("index 12,") && refusal.contains("index 11,"), "{refusal}");
    }

    #[test]
    fn a_node_that_the_others_refuse_is_not_to_be_started() {
        let refusing = |name, index| {
            let mut other = other(name, false, Some((ClusterRelation::Same, position(3, index))));
            other.answer.as_mut().unwrap().promised = (4, 10);
            other
        };
        let advice = |term, others: &[PeerPosition]| {
            RecoveryAdvice::new(true, position(3, 10), Term(term), others)
        };
        let one = |index| [refusing("b", index), other("c", false, None)];
        assert_eq!(advice(4, &one(11)), RecoveryAdvice::Start);
        assert_eq!(advice(3, &one(11)), RecoveryAdvice::UseOther("b".to_owned()));
        assert_eq!(advice(3, &one(10)), RecoveryAdvice::UseThis, "it has the same");
        let two = [refusing("b", 11), refusing("c", 10)];
        assert_eq!(advice(3, &two), RecoveryAdvice::JoinAgain("b".to_owned()));
        let recovered = other("a", false, Some((ClusterRelation::Recovered, position(3, 9))));
        assert_eq!(
            advice(3, &[recovered, refusing("b", 11)]),
            RecoveryAdvice::Join("a".to_owned())
        );
    }
}
