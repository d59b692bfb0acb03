//! The health routes: `/health`, and `/livez` and `/readyz` with their single checks.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::Response;
use http::header::{HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Method, StatusCode, Uri};
use tonic::Status;

use super::guard::MemberExtractor;
use crate::api::member::Member;
use crate::net::blocking::run_blocking;
use crate::net::respond::{
    PLAIN_CONTENT_TYPE, error_response, method_not_allowed, not_found, respond,
};
use kat_core::replica::Doubt;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::MemberId;

/// How long a pod waits for stock etcd members to resolve its DNS name. CoreDNS caches an answer
/// for 30 seconds.
const DNS_RESOLUTION_TIMEOUT: Duration = Duration::from_secs(40);

/// The route `/health`: one result for all checks.
pub(crate) async fn serve_health(
    State(member): MemberExtractor,
    method: Method,
    uri: Uri,
) -> Response {
    if method != Method::GET {
        return method_not_allowed();
    }

    let query = QueryString::from_uri(&uri);
    let problem = find_health_problem(&member, &query).await;
    let counts = &member.metrics;
    match problem {
        None => {
            counts.health_successes.inc();
            respond(
                StatusCode::OK,
                PLAIN_CONTENT_TYPE,
                r#"{"health":"true","reason":""}"#.to_owned(),
            )
        }
        Some(reason) => {
            counts.health_failures.inc();
            // Reasons are plain text, for which Rust's quotes are JSON's.
            let body = format!(r#"{{"health":"false","reason":{reason:?}}}"#);
            error_response(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Returns the first reason for `/health` to fail, or `None` if the member is healthy.
async fn find_health_problem(member: &Member, query: &QueryString<'_>) -> Option<String> {
    for alarm in member.reader().alarms() {
        // An unknown alarm can be excluded by its number, and is reported as `UNKNOWN`.
        let (name, reported) = match pb::AlarmType::try_from(alarm.alarm) {
            Ok(kind) => (kind.as_str_name().to_owned(), kind.as_str_name()),
            Err(_) => (alarm.alarm.to_string(), "UNKNOWN"),
        };
        if !query.has_pair("exclude", &name) {
            return Some(format!("ALARM {reported}"));
        }
    }

    let is_serializable = query.first_value("serializable") == Some("true");
    // The serializable form is a liveness probe, and the quorum may need a damaged member.
    if !is_serializable && store_differs_from_majority(member) {
        return Some("DAMAGE".to_owned());
    }
    if !is_serializable && member.replica.status().leader.is_none() {
        return Some("RAFT NO LEADER".to_owned());
    }
    if !is_serializable && check_client_tls(member).await.is_err() {
        return Some("TLS".to_owned());
    }

    let read = probe_read(member, is_serializable).await;
    read.err().map(|error| format!("RANGE ERROR:{}", error.message()))
}

/// Whether clients should use another member, because this member's store differs from the
/// majority's and would give wrong answers. A member with a damaged file gives no wrong answers,
/// and stays ready.
fn store_differs_from_majority(member: &Member) -> bool {
    member.replica.doubt() == Some(Doubt::Outvoted)
}

/// Checks that a client can connect with TLS. Probes come through another port, and a rolling
/// update must stop at the first member whose files lock all clients out.
async fn check_client_tls(member: &Member) -> Result<(), String> {
    let Some(tls) = member.client_tls.get().cloned() else { return Ok(()) };
    match run_blocking(move || tls.obstacle()).await {
        Ok(None) => Ok(()),
        Ok(Some(why)) => Err(format!("all new TLS connections are refused: {why}")),
        Err(failed) => Err(failed.message().to_owned()),
    }
}

/// Checks that the other members can reach this StatefulSet pod, because a rolling update stops the
/// next member once this pod is ready.
///
/// - Stock etcd does not delay that stop until the others reach each other, and two new pods that
///   have each other's old address are no quorum.
/// - Without a raft stream from the leader, proposals are single HTTP requests, and are lost under
///   load. The pod does not wait for a leader whose peer URL has another form, which may be unable
///   to open the stream until the roll-out reaches it.
fn check_reachable_by_peers(member: &Member) -> Result<(), String> {
    let peers = &member.peers;
    let own = member.replica.identity().member;
    // A member outside a StatefulSet has nothing to check.
    let Some(set) = peers.beacon().statefulset.get() else { return Ok(()) };

    let members = member.reader().members();
    let leader = member.replica.status().leader;
    // The cluster must list this member under this pod's peer URL.
    set.check_listed(own, &members).map_err(|wait| format!("{}; {}", wait.reason, wait.hint))?;
    if peers.awaits_stream_from_etcd(DNS_RESOLUTION_TIMEOUT) {
        return Err("a member with stock etcd does not reach this pod yet".to_owned());
    }

    let is_pod = |id: &MemberId| {
        members.iter().any(|listed| listed.id == id.0 && set.pod_at(&listed.peer_ur_ls).is_some())
    };
    if let Some(leader) = leader
        && is_pod(&leader)
        && peers.awaits_stream_of(leader)
    {
        return Err("the raft leader does not reach this pod yet".to_owned());
    }
    Ok(())
}

/// Probes the store by reading one key, which need not exist. Fails if the member is stuck (makes
/// no progress), even though it could answer from memory.
async fn probe_read(member: &Member, is_serializable: bool) -> Result<(), Status> {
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
enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ_CHECKS: &[HealthCheck] = &[HealthCheck::SerializableRead];
const READYZ_CHECKS: &[HealthCheck] = &[
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
];

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            HealthCheck::DataCorruption => "data_corruption",
            HealthCheck::SerializableRead => "serializable_read",
            HealthCheck::LinearizableRead => "linearizable_read",
            HealthCheck::NonLearner => "non_learner",
        }
    }

    /// Runs the check; the error is the reason that the response gives.
    async fn run(self, member: &Member) -> Result<(), String> {
        let reason = |error: Status| error.message().to_owned();
        match self {
            HealthCheck::DataCorruption => {
                if store_differs_from_majority(member) {
                    return Err("the member is damaged".to_owned());
                }
                let mut alarms = member.reader().alarms().into_iter();
                let is_corrupt = alarms.any(|alarm| alarm.alarm() == pb::AlarmType::Corrupt);
                if is_corrupt { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            // The argument says whether the read is serializable.
            HealthCheck::SerializableRead => probe_read(member, true).await.map_err(reason),
            // kat's own readiness conditions have no check names, and are part of this check.
            HealthCheck::LinearizableRead => {
                check_client_tls(member).await?;
                probe_read(member, false).await.map_err(reason)?;
                check_reachable_by_peers(member)
            }
            HealthCheck::NonLearner if member.is_learner() => {
                Err("not supported for learner".to_owned())
            }
            HealthCheck::NonLearner => Ok(()),
        }
    }
}

pub(crate) async fn serve_livez(
    State(member): MemberExtractor,
    method: Method,
    uri: Uri,
) -> Response {
    run_all_checks(&member, "livez", LIVEZ_CHECKS, &method, &QueryString::from_uri(&uri)).await
}

pub(crate) async fn serve_readyz(
    State(member): MemberExtractor,
    method: Method,
    uri: Uri,
) -> Response {
    run_all_checks(&member, "readyz", READYZ_CHECKS, &method, &QueryString::from_uri(&uri)).await
}

pub(crate) async fn serve_livez_check(
    here: MemberExtractor,
    name: Path<String>,
    method: Method,
    uri: Uri,
) -> Response {
    run_named_check(&here, "livez", LIVEZ_CHECKS, &name, &method, &uri).await
}

pub(crate) async fn serve_readyz_check(
    here: MemberExtractor,
    name: Path<String>,
    method: Method,
    uri: Uri,
) -> Response {
    run_named_check(&here, "readyz", READYZ_CHECKS, &name, &method, &uri).await
}

/// Runs the checks that the query does not exclude, and warns about unknown exclusions.
async fn run_all_checks(
    member: &Member,
    kind: &str,
    checks: &[HealthCheck],
    method: &Method,
    query: &QueryString<'_>,
) -> Response {
    let mut wanted = checks.to_vec();
    wanted.retain(|check| !query.has_pair("exclude", check.name()));

    let is_known = |name: &str| checks.iter().any(|check| check.name() == name);
    let excluded = query.pairs().filter(|(key, name)| *key == "exclude" && !name.is_empty());
    let unknown: Vec<_> = excluded.map(|(_, name)| name).filter(|name| !is_known(name)).collect();
    if !unknown.is_empty() {
        let missing = format!("\"{}\"", unknown.join("\",\""));
        tracing::warn!("missing-health-checks" = missing, "some health checks cannot be excluded");
    }

    run_checks(member, kind, wanted, method, query).await
}

async fn run_named_check(
    member: &Member,
    kind: &str,
    checks: &[HealthCheck],
    name: &str,
    method: &Method,
    uri: &Uri,
) -> Response {
    match checks.iter().find(|check| check.name() == name) {
        Some(check) => {
            run_checks(member, kind, vec![*check], method, &QueryString::from_uri(uri)).await
        }
        None => not_found(),
    }
}

/// Runs `checks`, and builds the response. `kind` is `livez` or `readyz`, and labels the metrics.
async fn run_checks(
    member: &Member,
    kind: &str,
    checks: Vec<HealthCheck>,
    method: &Method,
    query: &QueryString<'_>,
) -> Response {
    if method != Method::GET {
        return method_not_allowed();
    }

    let mut lines = String::new();
    let mut is_good = true;
    for check in checks {
        let name = check.name();
        let outcome = check.run(member).await;

        let status = if outcome.is_ok() { "success" } else { "error" };
        let metrics = &member.metrics;
        metrics.checks.with_label_values(&[kind, name, status]).inc();
        metrics.check_states.with_label_values(&[kind, name]).set(i64::from(outcome.is_ok()));

        match outcome {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(reason) => {
                lines += &format!("[-]{name} failed: {reason}\n");
                is_good = false;
            }
        }
    }
    if !is_good {
        return error_response(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }

    let reported = if query.first_value("verbose").is_some() { lines } else { String::new() };
    let mut response = respond(StatusCode::OK, PLAIN_CONTENT_TYPE, reported + "ok\n");
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// The query of a URI. The names and values that are used here need no decoding.
struct QueryString<'a>(&'a str);

impl<'a> QueryString<'a> {
    fn from_uri(uri: &'a Uri) -> QueryString<'a> {
        QueryString(uri.query().unwrap_or(""))
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    fn first_value(&self, name: &str) -> Option<&'a str> {
        self.pairs().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    fn has_pair(&self, name: &str, value: &str) -> bool {
        self.pairs().any(|pair| pair == (name, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_read_by_name_and_value() {
        let uri = Uri::from_static("/health?exclude=NOSPACE&exclude=CORRUPT&verbose");
        let query = QueryString::from_uri(&uri);
        assert!(query.has_pair("exclude", "NOSPACE") && query.has_pair("exclude", "CORRUPT"));
        assert!(!query.has_pair("exclude", "NO") && !query.has_pair("verbose", "1"));
        assert_eq!(
            (query.first_value("verbose"), query.first_value("serializable")),
            (Some(""), None)
        );
        assert_eq!(
            QueryString::from_uri(&Uri::from_static("/health")).first_value("verbose"),
            None
        );
    }
}
