//! Gets the cluster status for `--endpoints`: one member's survey, completed through etcd's API.
//!
//! Only a kat member can check the connections between members, so its survey is preferred, even if
//! the endpoints name only stock etcd. Without such a member, etcd's API gives all rows.

use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;

use super::endpoints;
use super::etcd_api::{self, EtcdApiChecks};
use super::problems;
use super::setup::ClusterSetup;
use super::verdict::Verdict;
use crate::admin::{
    Connection, EndpointProbe, RemoteCluster, endpoints_error, malformed_query, send_query,
};
use kat_proto::ids::ClusterId;
use kat_server::errors::Report;
use kat_server::member::status::{Row, Survey};

/// A member's response to the `status` query: the members' raw reports, or a finished status.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum StatusQueryResponse {
    Survey(Survey),
    /// The finished status, which a node computes itself.
    Verdict(Box<Verdict>),
}

/// Gets the status of the cluster at `remote`'s endpoints, and checks each endpoint.
pub async fn at_endpoints(remote: &RemoteCluster) -> Result<Verdict, Report> {
    let (probes, refusals) = remote.probe_endpoints(&remote.connections, remote.timeout / 2).await;
    let mut failure = None;
    for probe in &probes {
        match Box::pin(status_via_member(remote, probe)).await {
            Ok(mut verdict) => {
                endpoints::add_endpoint_problems(&mut verdict, &probe.asked, &probes, &refusals);
                return Ok(verdict);
            }
            Err(why) => failure = failure.or(Some(why)),
        }
    }
    Err(failure.unwrap_or_else(|| endpoints_error("status", &refusals)))
}

async fn status_via_member(
    remote: &RemoteCluster,
    first: &EndpointProbe,
) -> Result<Verdict, Report> {
    remote.connections.iter().for_each(|other| other.share_token(&first.connection));
    let (answer, looks) = match first.has_queries {
        true => (send_status_query(remote, &first.connection).await?, None),
        false => {
            let (cluster, mut rows) = etcd_api::list_members(remote, &first.connection).await?;
            let looks = Box::pin(EtcdApiChecks::run(remote, cluster, &rows, &rows)).await;
            let Some(member) = looks.member_with_queries() else {
                let is_compatible = looks.fill_all_rows(&mut rows, &first.connection)?;
                let cluster = cluster.to_string();
                let now = Timestamp::now();
                return Ok(verdict_from_survey(
                    Survey { cluster, now, is_compatible, rows },
                    ClusterSetup::EtcdApi,
                ));
            };
            (send_status_query(remote, &member).await?, Some(looks))
        }
    };
    let mut survey = match answer {
        StatusQueryResponse::Verdict(verdict) => return Ok(*verdict),
        StatusQueryResponse::Survey(survey) => survey,
    };
    let is_bare = |row: &Row| row.is_up() && row.facts.is_none();
    let bare: Vec<_> = survey.rows.iter().filter(|row| is_bare(row)).cloned().collect();
    if !bare.is_empty() {
        let cluster = ClusterId(u64::from_str_radix(&survey.cluster, 16).unwrap_or_default());
        let looks = match looks {
            Some(looks) => looks,
            None => Box::pin(EtcdApiChecks::run(remote, cluster, &bare, &survey.rows)).await,
        };
        survey
            .rows
            .iter_mut()
            .filter(|row| is_bare(row))
            .for_each(|row| looks.fill_missing_facts(row));
    }
    Ok(verdict_from_survey(survey, ClusterSetup::Members))
}

fn verdict_from_survey(survey: Survey, setup: ClusterSetup) -> Verdict {
    let id = survey.cluster.clone();
    problems::judge(survey, setup, id.clone(), id)
}

async fn send_status_query(
    remote: &RemoteCluster,
    member: &Connection,
) -> Result<StatusQueryResponse, Report> {
    let limit = remote.timeout.max(etcd_api::STATUS_QUERY_TIMEOUT_MIN);
    let answer = send_query(member, "status", Bytes::from_static(b"null"), limit).await;
    let answer =
        answer.map_err(|why| endpoints_error("status", &vec![(member.url.clone(), why)]))?;
    serde_json::from_slice(&answer).map_err(|why| malformed_query("status", &why))
}
