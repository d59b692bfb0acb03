//! The health routes: `/health`, and `/livez` and `/readyz` with their single checks.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::Response;
use http::header::{HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Method, StatusCode, Uri};
use tonic::Status;

use super::guard::MemberExtractor;
use crate::api::member::Member;
use crate::net::respond::{PLAIN, not_allowed, not_found, refuse, respond};
use kat_core::replica::Doubt;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::MemberId;

/// How long a pod waits for stock etcd members to resolve its DNS name. CoreDNS caches an answer
/// for 30 seconds.
const DNS_RESOLUTION_TIMEOUT: Duration = Duration::from_secs(40);

/// The route `/health`: one result for all checks.
pub(crate) async fn health(State(member): MemberExtractor, method: Method, uri: Uri) -> Response {
    if method != Method::GET {
        return not_allowed();
    }
    let query = Query::of(&uri);
    let problem = problem(&member, &query).await;
    let counts = &member.metrics;
    match problem {
        None => {
            counts.health_successes.inc();
            respond(StatusCode::OK, PLAIN, r#"{"health":"true","reason":""}"#.to_owned())
        }
        Some(reason) => {
            counts.health_failures.inc();
            // Reasons are plain text, for which Rust's quotes are JSON's.
            let body = format!(r#"{{"health":"false","reason":{reason:?}}}"#);
            refuse(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

async fn problem(member: &Member, query: &Query<'_>) -> Option<String> {
    let alarms = member.reader().alarms();
    let raised = alarms.iter().find_map(|alarm| {
        let kind = pb::AlarmType::try_from(alarm.alarm).ok();
        let name = kind.map_or(alarm.alarm.to_string(), |kind| kind.as_str_name().to_owned());
        // An unknown alarm can be excluded by its number, and is reported as `UNKNOWN`.
        let reported = if kind.is_some() { name.clone() } else { "UNKNOWN".to_owned() };
        (!query.has("exclude", &name)).then_some(reported)
    });
    if let Some(alarm) = raised {
        return Some(format!("ALARM {alarm}"));
    }
    let is_serializable = query.first("serializable") == Some("true");
    // The serializable form is a liveness probe, and the quorum may need a damaged member.
    if !is_serializable && is_outvoted(member) {
        return Some("DAMAGE".to_owned());
    }
    if !is_serializable && member.replica.status().leader.is_none() {
        return Some("RAFT NO LEADER".to_owned());
    }
    let read = read(member, is_serializable).await;
    read.err().map(|error| format!("RANGE ERROR:{}", error.message()))
}

/// Whether clients should use another member, because this member's store differs from the
/// majority's and would give wrong answers. A member with a damaged file gives no wrong answers,
/// and stays ready.
fn is_outvoted(member: &Member) -> bool {
    member.replica.doubt() == Some(Doubt::Outvoted)
}

/// Checks that the other members can reach this StatefulSet pod, because a rolling update stops the
/// next member once this pod is ready.
///
/// - Stock etcd does not delay that stop until the others reach each other, and two new pods that
///   have each other's old address are no quorum.
/// - Without a raft stream from the leader, proposals are single HTTP requests, and are lost under
///   load. The pod does not wait for a leader whose peer URL has another form, which may be unable
///   to open the stream until the roll-out reaches it.
fn check_reached(member: &Member) -> Result<(), String> {
    let (peers, own) = (&member.peers, member.replica.identity().member);
    let Some(set) = peers.beacon().statefulset.get() else { return Ok(()) };
    let (members, leader) = (member.reader().members(), member.replica.status().leader);
    set.check_listed(own, &members).map_err(|wait| format!("{}; {}", wait.reason, wait.hint))?;
    if peers.awaits_stock_stream(DNS_RESOLUTION_TIMEOUT) {
        return Err("a member with stock etcd does not reach this pod yet".to_owned());
    }
    let is_pod = |id: &MemberId| {
        members.iter().any(|it| it.id == id.0 && set.pod_at(&it.peer_ur_ls).is_some())
    };
    match leader.filter(is_pod).is_some_and(|leader| peers.awaits_stream_of(leader)) {
        true => Err("the raft leader does not reach this pod yet".to_owned()),
        false => Ok(()),
    }
}

/// Probes the store by reading one key, which need not exist. Fails if the member is stuck (makes
/// no progress), even though it could answer from memory.
async fn read(member: &Member, is_serializable: bool) -> Result<(), Status> {
    if let Some(stall) = member.replica.stall() {
        return Err(Status::unavailable(format!("the member is stuck: {stall}")));
    }
    if !is_serializable {
        member.replica.linearize().await?;
    }
    let request = pb::RangeRequest {
        key: "\0".into(),
        serializable: is_serializable,
        limit: 1,
        keys_only: true,
        ..Default::default()
    };
    member.reader().range(&request)?;
    Ok(())
}

/// A named check of `/livez` or `/readyz`. The variants are in the order of the response.
#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ_CHECKS: &[Check] = &[Check::SerializableRead];
const READYZ_CHECKS: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &Member) -> Result<(), String> {
        let reason = |error: Status| error.message().to_owned();
        match self {
            Check::DataCorruption => {
                if is_outvoted(member) {
                    return Err("the member is damaged".to_owned());
                }
                let mut alarms = member.reader().alarms().into_iter();
                let is_corrupt = alarms.any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt);
                if is_corrupt { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            Check::SerializableRead => read(member, true).await.map_err(reason),
            Check::LinearizableRead => {
                read(member, false).await.map_err(reason).and_then(|()| check_reached(member))
            }
            Check::NonLearner if member.is_learner() => Err("not supported for learner".to_owned()),
            Check::NonLearner => Ok(()),
        }
    }
}

pub(crate) async fn livez(State(member): MemberExtractor, method: Method, uri: Uri) -> Response {
    run_all(&member, "livez", LIVEZ_CHECKS, &method, &Query::of(&uri)).await
}

pub(crate) async fn readyz(State(member): MemberExtractor, method: Method, uri: Uri) -> Response {
    run_all(&member, "readyz", READYZ_CHECKS, &method, &Query::of(&uri)).await
}

pub(crate) async fn livez_check(
    here: MemberExtractor,
    name: Path<String>,
    method: Method,
    uri: Uri,
) -> Response {
    run_one(&here, "livez", LIVEZ_CHECKS, &name, &method, &uri).await
}

pub(crate) async fn readyz_check(
    here: MemberExtractor,
    name: Path<String>,
    method: Method,
    uri: Uri,
) -> Response {
    run_one(&here, "readyz", READYZ_CHECKS, &name, &method, &uri).await
}

async fn run_all(
    member: &Member,
    kind: &str,
    checks: &[Check],
    method: &Method,
    query: &Query<'_>,
) -> Response {
    let mut wanted = checks.to_vec();
    wanted.retain(|check| !query.has("exclude", check.name()));
    let is_known = |name: &str| checks.iter().any(|check| check.name() == name);
    let excluded = query.pairs().filter(|(key, name)| *key == "exclude" && !name.is_empty());
    let unknown: Vec<_> = excluded.map(|(_, name)| name).filter(|name| !is_known(name)).collect();
    if !unknown.is_empty() {
        let missing = format!("\"{}\"", unknown.join("\",\""));
        tracing::warn!("missing-health-checks" = missing, "some health checks cannot be excluded");
    }
    run(member, kind, wanted, method, query).await
}

async fn run_one(
    member: &Member,
    kind: &str,
    checks: &[Check],
    name: &str,
    method: &Method,
    uri: &Uri,
) -> Response {
    match checks.iter().find(|check| check.name() == name) {
        Some(check) => run(member, kind, vec![*check], method, &Query::of(uri)).await,
        None => not_found(),
    }
}

async fn run(
    member: &Member,
    kind: &str,
    checks: Vec<Check>,
    method: &Method,
    query: &Query<'_>,
) -> Response {
    if method != Method::GET {
        return not_allowed();
    }
    let mut lines = String::new();
    let mut is_good = true;
    for check in checks {
        let name = check.name();
        let outcome = check.run(member).await;
        let status = if outcome.is_ok() { "success" } else { "error" };
        member.metrics.checks.with_label_values(&[kind, name, status]).inc();
        member
            .metrics
            .check_states
            .with_label_values(&[kind, name])
            .set(i64::from(outcome.is_ok()));
        match outcome {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(reason) => {
                lines += &format!("[-]{name} failed: {reason}\n");
                is_good = false;
            }
        }
    }
    if !is_good {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }
    let reported = if query.first("verbose").is_some() { lines } else { String::new() };
    let mut response = respond(StatusCode::OK, PLAIN, reported + "ok\n");
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// The query of a URI. The names and values that are used here need no decoding.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn of(uri: &'a Uri) -> Query<'a> {
        Query(uri.query().unwrap_or(""))
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    fn first(&self, name: &str) -> Option<&'a str> {
        self.pairs().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    fn has(&self, name: &str, value: &str) -> bool {
        self.pairs().any(|pair| pair == (name, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_read_by_name_and_value() {
        let uri = Uri::from_static("/health?exclude=NOSPACE&exclude=CORRUPT&verbose");
        let query = Query::of(&uri);
        assert!(query.has("exclude", "NOSPACE") && query.has("exclude", "CORRUPT"));
        assert!(!query.has("exclude", "NO") && !query.has("verbose", "1"));
        assert_eq!((query.first("verbose"), query.first("serializable")), (Some(""), None));
        assert_eq!(Query::of(&Uri::from_static("/health")).first("verbose"), None);
    }
}
