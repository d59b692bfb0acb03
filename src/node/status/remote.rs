//! Gets the cluster status for `--endpoints`: one member's survey, completed through etcd's API.
//!
//! Only a kat member can check the connections between members, so its survey is preferred, even if
//! the endpoints name only stock etcd. Without such a member, etcd's API gives all rows.

use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;

use super::endpoints;
use super::etcd_api::{self, EtcdChecks};
use super::problems;
use super::setup::ClusterSetup;
use super::verdict::Verdict;
use crate::admin::{Connection, Probe, RemoteCluster, malformed_query, query, report};
use kat_proto::ids::ClusterId;
use kat_server::errors::Report;
use kat_server::member::status::{Row, Survey};

/// A member's response to the `status` query: the members' raw reports, or a finished status.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Answer {
    Survey(Survey),
    /// The finished status, which a node computes itself.
    Verdict(Box<Verdict>),
}

/// Gets the status of the cluster at `remote`'s endpoints, and checks each endpoint.
pub async fn at_endpoints(remote: &RemoteCluster) -> Result<Verdict, Report> {
    let (probes, refusals) = remote.probe(&remote.connections, remote.timeout / 2).await;
    let mut failure = None;
    for probe in &probes {
        match Box::pin(status_through(remote, probe)).await {
            Ok(mut verdict) => {
                endpoints::check(&mut verdict, &probe.asked, &probes, &refusals);
                return Ok(verdict);
            }
            Err(why) => failure = failure.or(Some(why)),
        }
    }
    Err(failure.unwrap_or_else(|| report("status", &refusals)))
}

async fn status_through(remote: &RemoteCluster, first: &Probe) -> Result<Verdict, Report> {
    remote.connections.iter().for_each(|other| other.share_token(&first.connection));
    let (answer, looks) = match first.has_queries {
        true => (ask(remote, &first.connection).await?, None),
        false => {
            let (cluster, mut rows) = etcd_api::members(remote, &first.connection).await?;
            let looks = Box::pin(EtcdChecks::at(remote, cluster, &rows, &rows)).await;
            let Some(member) = looks.member_with_queries() else {
                let is_compatible = looks.describe_all(&mut rows, &first.connection)?;
                let (cluster, now) = (cluster.to_string(), Timestamp::now());
                return Ok(judge(
                    Survey { cluster, now, is_compatible, rows },
                    ClusterSetup::EtcdApi,
                ));
            };
            (ask(remote, &member).await?, Some(looks))
        }
    };
    let mut survey = match answer {
        Answer::Verdict(verdict) => return Ok(*verdict),
        Answer::Survey(survey) => survey,
    };
    let is_bare = |row: &Row| row.is_up() && row.facts.is_none();
    let bare: Vec<_> = survey.rows.iter().filter(|row| is_bare(row)).cloned().collect();
    if !bare.is_empty() {
        let cluster = ClusterId(u64::from_str_radix(&survey.cluster, 16).unwrap_or_default());
        let looks = match looks {
            Some(looks) => looks,
            None => Box::pin(EtcdChecks::at(remote, cluster, &bare, &survey.rows)).await,
        };
        survey.rows.iter_mut().filter(|row| is_bare(row)).for_each(|row| looks.complete(row));
    }
    Ok(judge(survey, ClusterSetup::Members))
}

fn judge(survey: Survey, setup: ClusterSetup) -> Verdict {
    let id = survey.cluster.clone();
    problems::judge(survey, setup, id.clone(), id)
}

async fn ask(remote: &RemoteCluster, member: &Connection) -> Result<Answer, Report> {
    let limit = remote.timeout.max(etcd_api::SURVEY_WITHIN);
    let answer = query(member, "status", Bytes::from_static(b"null"), limit).await;
    let answer = answer.map_err(|why| report("status", &vec![(member.url.clone(), why)]))?;
    serde_json::from_slice(&answer).map_err(|why| malformed_query("status", &why))
}
