//! Queries the other members for their status, concurrently.
//!
//! A member runs its checks, and then responds on its peer port. Stock etcd reports no status on
//! its peer port, so it is marked as unchecked, and the command queries its client port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use tokio::time::{Instant, timeout};

use super::checks::{PeerUnreachable, distance_allowance, identify_peer};
use super::facts::{Fault, MemberState};
use super::observer::Observer;
use super::own::{self, MemberStatusReport};
use super::survey::{Program, Row, Survey};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;

/// The HTTP path on the peer port at which a member reports its own status.
pub(super) const OWN_STATUS_PATH: &str = "/kat/node";
/// The URL query string that makes a member run its checks before it reports.
pub(super) const RUN_CHECKS_QUERY_STRING: &str = "check";

/// The timeout for the status checks and the response of a peer that is near.
const PEER_STATUS_TIMEOUT: Duration = Duration::from_millis(2500);

impl Observer {
    /// Runs this member's status checks, and collects the reports of all other members.
    pub async fn survey(self: &Arc<Observer>) -> Survey {
        let identity = self.replica.identity();
        let reader = self.replica.reader();
        let (listed, others): (Vec<_>, Vec<_>) =
            reader.members().into_iter().partition(|member| member.id == identity.member.0);
        let asked = join_all(others.iter().map(|member| query_peer_row(self, member)));
        let (report, mut rows) = tokio::join!(own::collect_report_with_checks(self), asked);

        let mut own = Row::of(&listed.into_iter().next().unwrap_or_default());
        let node = &mut own.node;
        let facts = &report.facts;
        node.name = facts.name.clone();
        node.member = facts.member.clone();
        node.role = facts.role;
        node.is_this = true;
        node.clock_ahead_millis = Some(0);
        fill_row_from_report(&mut own, report);
        rows.push(own);

        Survey {
            cluster: identity.cluster.to_string(),
            is_compatible: reader.is_compatible(),
            now: Timestamp::now(),
            rows,
        }
    }
}

fn fill_row_from_report(Row { node, extra }: &mut Row, report: MemberStatusReport) {
    let MemberStatusReport { facts, stall, is_way_back_closed, notes } = report;
    node.version = Some(facts.version.clone());
    node.facts = Some(facts);
    node.reason = stall;
    extra.program = Some(Program::Kat);
    extra.is_way_back_closed = is_way_back_closed;
    extra.notes = notes;
}

/// Returns the status row of a peer. A peer that cannot be queried is shown as down.
async fn query_peer_row(observer: &Observer, member: &Member) -> Row {
    let mut row = Row::of(member);
    let Err(PeerUnreachable { fault, reason }) =
        fill_row_from_peer(observer, member, &mut row).await
    else {
        return row;
    };

    // The failed query may have filled a part of the row, so the row starts over.
    let mut row = Row::of(member);
    let node = &mut row.node;
    let since = observer.peers.lost_since(MemberId(member.id));
    node.state = MemberState::Down;
    node.fault = Some(fault);
    node.reason = Some(reason);
    node.down_seconds = since.map(|since| since.elapsed().as_secs());
    node.facts = observer.timeline.last_peer_facts(&node.member);
    node.version = node.facts.as_ref().map(|facts| facts.version.clone());
    row
}

/// Queries a peer, and fills its row with the response.
async fn fill_row_from_peer(
    observer: &Observer,
    member: &Member,
    row: &mut Row,
) -> Result<(), PeerUnreachable> {
    let (url, found) = identify_peer(observer, member).await?;
    let answer = timeout(peer_status_timeout(observer), async {
        // Only stock etcd reports no member ID.
        if found.member.is_none() {
            return fill_stock_etcd_row(observer, &url, row).await;
        }

        fetch_peer_report(observer, &url, row).await
    });
    Ok(answer.await.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))?)
}

/// Allows for the distance twice, because the peer sends requests of its own before it responds.
fn peer_status_timeout(observer: &Observer) -> Duration {
    PEER_STATUS_TIMEOUT + 2 * distance_allowance(observer)
}

async fn fill_stock_etcd_row(observer: &Observer, url: &str, row: &mut Row) -> io::Result<()> {
    let versions = observer.peers.version(&[url.to_owned()]).await;
    let versions = versions.map_err(|why| io::Error::other(why.message().to_owned()))?;
    observer.timeline.forget_peer_facts(&row.node.member);
    row.node.version = Some(format!("etcd {}", versions.server));
    row.node.fault = Some(Fault::Unreachable);
    row.extra.program = Some(Program::Etcd);
    Ok(())
}

/// Fetches a peer's status report into `row`, and estimates how far its clock is ahead.
async fn fetch_peer_report(observer: &Observer, url: &str, row: &mut Row) -> io::Result<()> {
    let sent = Timestamp::now();
    let begin = Instant::now();
    let path = format!("{OWN_STATUS_PATH}?{RUN_CHECKS_QUERY_STRING}");
    let limit = peer_status_timeout(observer);
    let body = observer.peers.read_route_as_member(url, &path, limit).await?;
    let body = body.ok_or_else(|| io::Error::other("it reports no status"))?;

    // The peer read its clock at some time between the request and the response.
    let half = i64::try_from(begin.elapsed().as_millis() / 2).unwrap_or(i64::MAX);
    let report: MemberStatusReport = serde_json::from_slice(&body)
        .map_err(|why| io::Error::other(format!("unexpected response: {why}")))?;
    if report.facts.member != row.node.member {
        return Err(io::Error::other(format!("{} answers there", report.facts.name)));
    }

    let ahead = report.facts.now.as_millisecond() - sent.as_millisecond() - half;
    observer.timeline.save_peer_facts(&report.facts);
    // A difference within the uncertainty of the measurement counts as none.
    row.node.clock_ahead_millis = Some(if ahead.abs() <= half + 1 { 0 } else { ahead });
    fill_row_from_report(row, report);
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::member::tests::{open_member, origin, retry_timeouts, serve_peer};

    #[tokio::test]
    async fn the_report_of_another_member_does_not_fill_a_row() {
        let (_folder, member) = open_member(&origin(false)).await;
        let observer = member.observer();
        let mut report = own::collect_report(observer).await;
        report.facts.member = MemberId(2).to_string();
        report.facts.name = "b".to_owned();
        let route = get(Json(json!(report)));
        let url = serve_peer(Router::new().route(OWN_STATUS_PATH, route)).await;
        let fetch = async |row: &mut Row| {
            let call = async || fetch_peer_report(observer, &url, row).await;
            retry_timeouts(call, |why| why.kind() == io::ErrorKind::TimedOut).await
        };

        let mut other = Row::of(&Member { id: 3, ..Member::default() });
        assert_eq!(fetch(&mut other).await.unwrap_err().to_string(), "b answers there");
        assert!(other.node.facts.is_none());
        assert!(observer.timeline.last_peer_facts(&report.facts.member).is_none());

        let mut expected = Row::of(&Member { id: 2, ..Member::default() });
        fetch(&mut expected).await.unwrap();
        assert_eq!(expected.node.facts.unwrap().name, "b");
    }
}
