//! Checks members through etcd's API, for members that run stock etcd.
//!
//! `Status` gives the facts, and a linearizable read shows that the member has applied all that is
//! committed. No call writes to the log. Such a member keeps no record of how long its reads have
//! failed, so they are repeated for as long as an election may take.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::voters::UNCHECKED_REASON_KEY;
use crate::admin::{
    Connection, RemoteCluster, cause, endpoints_error, fetch_etcd_status, is_denied, send_query,
    try_linearizable_read,
};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::kat::migration::{FinishRequest, FinishResponse};
use kat_server::errors::Report;
use kat_server::member::status::facts::{Alarm, Checks, Fault, MemberState, NodeFacts, Role};
use kat_server::member::status::{APPLY_WITHIN, ELECTION_MAX, PeerUnreachable, Program, Row};

/// The minimum timeout for the `status` query, in which one member surveys all the others.
pub(super) const STATUS_QUERY_TIMEOUT_MIN: Duration = Duration::from_secs(7);
/// The delay before a failed linearizable read is retried.
const READ_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The version shown for a kat member that has the `Migration` service, but no query API.
const PRE_QUERY_API_VERSION: &str = "0.2";

/// The results of checking the members at their client URLs through etcd's API.
pub(super) struct EtcdApiChecks {
    /// The members that responded, by member id.
    found: BTreeMap<String, EtcdMemberCheck>,
    /// The errors of the client URLs that failed, by URL.
    failed: BTreeMap<String, Status>,
}

/// The results of checking one member through etcd's API.
struct EtcdMemberCheck {
    connection: Arc<Connection>,
    status: pb::StatusResponse,
    /// The result of a linearizable read; `None` for a learner, which serves no such read.
    read: Option<Result<(), Status>>,
    /// For how many seconds linearizable reads were retried on this member.
    tried_seconds: u64,
    has_queries: bool,
    /// The member's response to `Migration/Finish`, which only kat implements.
    migration: Result<FinishResponse, Status>,
}

/// Returns the cluster id and a status row for each member, from `MemberList`, which needs no
/// quorum. It tries `first` and then the other endpoints, because a learner refuses that RPC.
pub(super) async fn list_members(
    remote: &RemoteCluster,
    first: &Arc<Connection>,
) -> Result<(ClusterId, Vec<Row>), Report> {
    let mut refusals = Vec::new();
    let others = remote.connections.iter().filter(|other| !Arc::ptr_eq(other, first));
    for connection in [first].into_iter().chain(others).collect::<Vec<_>>() {
        let method = "/etcdserverpb.Cluster/MemberList";
        let request = pb::MemberListRequest::default();
        match connection.call(method, request, remote.timeout).await {
            Ok(pb::MemberListResponse { header, members }) => {
                let cluster = ClusterId(header.map_or(0, |header| header.cluster_id));
                return Ok((cluster, members.iter().map(Row::of).collect()));
            }
            Err(why) => refusals.push((connection.url.clone(), why)),
        }
    }
    Err(endpoints_error("status", &refusals))
}

impl EtcdApiChecks {
    /// Checks the `wanted` members at the endpoints and at their own client URLs. `all` is the
    /// whole member list.
    pub(super) async fn run(
        remote: &RemoteCluster,
        cluster: ClusterId,
        wanted: &[Row],
        all: &[Row],
    ) -> EtcdApiChecks {
        let begin = Instant::now();
        let endpoints = remote.connections.iter().map(|connection| &connection.url);
        let urls: BTreeSet<_> =
            endpoints.chain(wanted.iter().flat_map(|row| &row.extra.client_urls)).collect();
        let mut asked: FuturesUnordered<_> = urls
            .into_iter()
            .map(|url| check_member(remote.connection_to(url), cluster, remote.timeout / 2))
            .collect();

        let mut looks = EtcdApiChecks { found: BTreeMap::new(), failed: BTreeMap::new() };
        // The loop ends once all wanted members are found, so a dead URL delays it only if it
        // matters.
        while !wanted.iter().all(|row| looks.found.contains_key(&row.member))
            && let Some((url, outcome)) = asked.next().await
        {
            match outcome {
                Ok((id, look)) => drop(looks.found.insert(id, look)),
                Err(why) => drop(looks.failed.insert(url, why)),
            }
        }

        // An election fails all reads for a while, so they are repeated until it must have ended.
        // `first_read` estimates when the reads began: a failed one may have taken `APPLY_WITHIN`.
        let first_read = begin.elapsed().saturating_sub(APPLY_WITHIN);
        while looks.may_be_electing(all) {
            let tried_seconds = begin.elapsed().saturating_sub(first_read).as_secs();
            for look in looks.found.values_mut() {
                look.tried_seconds = tried_seconds;
            }
            if tried_seconds >= ELECTION_MAX {
                break;
            }
            sleep(READ_RETRY_DELAY).await;
            let retries = looks.found.values_mut().map(EtcdMemberCheck::retry_read_and_status);
            join_all(retries.collect::<Vec<_>>()).await;
        }
        looks
    }

    /// Returns whether an election may be in progress: a majority of the voters runs, but no
    /// linearizable read has succeeded.
    fn may_be_electing(&self, all: &[Row]) -> bool {
        let voters = all.iter().filter(|row| row.role == Role::Voter);
        let runs = |row: &&Row| {
            let has_answered = row.is_up() && row.extra.program.is_some();
            has_answered || self.found.contains_key(&row.member)
        };
        // A read that lacks permission would be denied again, so it ends the retries like a
        // success.
        let is_decided = |look: &EtcdMemberCheck| match &look.read {
            Some(read) => read.as_ref().err().is_none_or(is_denied),
            None => false,
        };
        voters.clone().filter(runs).count() > voters.count() / 2
            && !all.iter().any(Row::is_current)
            && !self.found.values().any(is_decided)
    }

    /// Returns a connection to a member that serves the `status` query, unless that member is
    /// partitioned from a quorum.
    pub(super) fn member_with_queries(&self) -> Option<Arc<Connection>> {
        let able = self.found.values().filter(|look| look.has_queries);
        let is_current = |look: &EtcdMemberCheck| matches!(look.read, Some(Ok(())));
        let best = able.min_by_key(|look| !is_current(look))?;
        let is_stale = matches!(best.read, Some(Err(_))) && self.found.values().any(is_current);
        if is_stale { None } else { Some(Arc::clone(&best.connection)) }
    }

    /// Fills every member's status row from the checks. Returns whether the cluster is still
    /// compatible with stock etcd, which holds until a migration is finished.
    pub(super) fn fill_all_rows(
        &self,
        rows: &mut [Row],
        asked: &Connection,
    ) -> Result<bool, Report> {
        // A denied call fails the whole status, because it says nothing about the member's health.
        let mut refusals = Vec::new();
        for look in self.found.values() {
            let read_error = look.read.as_ref().and_then(|read| read.as_ref().err());
            for why in [read_error, look.migration.as_ref().err()].into_iter().flatten() {
                if is_denied(why) {
                    refusals.push((look.connection.url.clone(), why.clone()));
                }
            }
        }
        if self.found.is_empty() {
            refusals.extend(self.failed.iter().map(|(url, why)| (url.clone(), why.clone())));
        }
        if !refusals.is_empty() {
            return Err(endpoints_error("status", &refusals));
        }

        // `this` is the member at the `asked` URL, or any member that was found if none is there.
        let this = self.found.iter().max_by_key(|(_, look)| look.connection.url == asked.url);
        let has_quorum = self.found.values().any(|look| matches!(look.read, Some(Ok(()))));
        for row in &mut *rows {
            row.is_this = this.is_some_and(|(id, _)| *id == row.member);
            if let Some(look) = self.found.get(&row.member) {
                (row.extra.program, row.version) = look.program_and_version().unzip();
                look.fill_row(row);
            } else {
                mark_unreached(row, self.unreachable_reason(row), has_quorum);
            }
        }

        let is_finished =
            |look: &EtcdMemberCheck| look.migration.as_ref().is_ok_and(|it| it.was_finished);
        Ok(!self.found.values().any(is_finished))
    }

    /// Fills the status row of a member that is up, but sent no details to the surveying kat
    /// member, with the results from etcd's API.
    pub(super) fn fill_missing_facts(&self, row: &mut Row) {
        match self.found.get(&row.member) {
            Some(look) => look.fill_row(row),
            None => {
                let reason = self.unreachable_reason(row).reason;
                row.extra.notes.fact(UNCHECKED_REASON_KEY, &reason);
            }
        }
    }

    /// The reason for which a member was not found at its client URLs.
    fn unreachable_reason(&self, row: &Row) -> PeerUnreachable {
        let urls = &row.extra.client_urls;
        let Some((url, why)) = urls.iter().find_map(|url| self.failed.get_key_value(url)) else {
            let (fault, reason) = match urls.first() {
                Some(url) => (Fault::OtherMember, format!("{url}: another member answers there")),
                None => (Fault::Unreachable, "it has no client URL".to_owned()),
            };
            return PeerUnreachable { fault, reason };
        };
        let PeerUnreachable { fault, reason } = io::Error::other(cause(why)).into();
        let fault = if why.code() == Code::NotFound { Fault::OtherCluster } else { fault };
        PeerUnreachable { fault, reason: format!("{url}: {reason}") }
    }
}

/// Records in its status row that a member has not responded. A failed TLS handshake shows that the
/// member runs, but without a confirmed quorum it still counts as down, so that no quorum is
/// inferred from it.
fn mark_unreached(
    row: &mut Row,
    PeerUnreachable { fault, reason }: PeerUnreachable,
    has_quorum: bool,
) {
    let node = &mut row.node;
    if fault == Fault::Untrusted && has_quorum {
        node.fault = Some(Fault::Unreachable);
        row.extra.notes.fact(UNCHECKED_REASON_KEY, &reason);
    } else {
        node.state = MemberState::Down;
        node.fault = Some(fault);
        node.reason = Some(reason);
    }
}

/// Checks the member at one client URL. Returns the URL, with the member's id and results.
async fn check_member(
    connection: Arc<Connection>,
    cluster: ClusterId,
    limit: Duration,
) -> (String, Result<(String, EtcdMemberCheck), Status>) {
    let url = connection.url.clone();
    let status = match fetch_etcd_status(&connection, limit).await {
        Ok(status) => status,
        Err(why) => return (url, Err(why)),
    };
    let header = status.header.unwrap_or_default();
    if header.cluster_id != cluster.0 {
        return (url, Err(Status::not_found("a member of another cluster answers there")));
    }

    // No cluster has the id 0, so this call changes nothing.
    let finish = FinishRequest { cluster_id: 0 };
    let (read, ping, migration) = tokio::join!(
        try_linearizable_read(&connection, status.is_learner),
        send_query(&connection, "ping", Bytes::from_static(b"null"), limit),
        connection.call("/kat.migration.Migration/Finish", finish, limit),
    );

    let has_queries = ping.is_ok();
    let look =
        EtcdMemberCheck { connection, status, read, tried_seconds: 0, has_queries, migration };
    (url, Ok((MemberId(header.member_id).to_string(), look)))
}

impl EtcdMemberCheck {
    async fn retry_read_and_status(&mut self) {
        self.read = try_linearizable_read(&self.connection, self.status.is_learner).await;
        if let Ok(status) = fetch_etcd_status(&self.connection, APPLY_WITHIN).await {
            self.status = status;
        }
    }

    /// Returns whether the member runs kat or etcd, and its version; `None` if that is unknown, as
    /// for a kat learner, which refuses the `Migration` call.
    fn program_and_version(&self) -> Option<(Program, String)> {
        match &self.migration {
            Ok(_) if self.has_queries => Some((Program::Kat, "unknown".to_owned())),
            Ok(_) => Some((Program::Kat, PRE_QUERY_API_VERSION.to_owned())),
            Err(why) if why.code() == Code::Unimplemented => {
                Some((Program::Etcd, format!("etcd {}", self.status.version)))
            }
            Err(_) => None,
        }
    }

    /// Fills a member's status row with the facts from its `Status` response and its read.
    fn fill_row(&self, Row { node, .. }: &mut Row) {
        let status = &self.status;
        let checks = self.read.as_ref().map(|read| Checks {
            is_current: read.is_ok(),
            stalled_seconds: read.is_err().then_some(self.tried_seconds),
            ..Checks::default()
        });
        node.fault = None;
        node.facts = Some(NodeFacts {
            name: node.name.clone(),
            member: node.member.clone(),
            role: node.role,
            version: node.version.clone().unwrap_or_default(),
            now: Timestamp::now(),
            term: status.raft_term,
            raft_leader: (status.leader != 0).then(|| MemberId(status.leader).to_string()),
            leaderless_seconds: (status.leader == 0).then_some(self.tried_seconds),
            log_index: status.raft_index,
            applied_index: status.raft_applied_index,
            revision: status.header.map_or(0, |header| header.revision),
            store_bytes: status.db_size,
            snapshot_bytes: status.db_size_in_use.unsigned_abs(),
            quota_bytes: status.db_size_quota,
            alarms: status.errors.iter().filter_map(|text| parse_alarm(text)).collect(),
            checks,
            ..NodeFacts::default()
        });
    }
}

/// Parses an alarm from one entry of `StatusResponse.errors`, which is in protobuf's text format.
fn parse_alarm(text: &str) -> Option<Alarm> {
    let field = |name| text.split_once(name)?.1.split_whitespace().next();
    let member = field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0);
    Some(Alarm { kind: field("alarm:")?.to_owned(), member: MemberId(member).to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_read_from_the_errors_of_a_status() {
        let read = |text| parse_alarm(text).map(|it| format!("{} {}", it.kind, it.member));
        assert_eq!(read("memberID:255 alarm:NOSPACE ").as_deref(), Some("NOSPACE ff"));
        assert_eq!(read("memberID: 16  alarm: CORRUPT").as_deref(), Some("CORRUPT 10"));
        assert_eq!(read("alarm:CORRUPT").as_deref(), Some("CORRUPT 0"));
        assert_eq!(read("etcdserver: no leader"), None);
    }

    #[test]
    fn a_member_whose_certificate_is_not_trusted_is_unchecked_beside_a_quorum() {
        let mark = |error: &str, has_quorum| {
            let mut row = Row::of(&pb::Member::default());
            mark_unreached(&mut row, io::Error::other(error).into(), has_quorum);
            (row.state, row.extra.notes.details.contains_key(UNCHECKED_REASON_KEY))
        };
        let untrusted = "tls: failed to verify certificate";
        assert_eq!(mark(untrusted, true), (MemberState::Up, true));
        assert_eq!(mark(untrusted, false), (MemberState::Down, false));
        assert_eq!(mark("connection refused", true), (MemberState::Down, false));
    }
}
