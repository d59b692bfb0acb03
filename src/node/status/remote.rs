//! The status at `--endpoints`: the survey of a member, completed through etcd's API.
//!
//! Only a member can check the connections between members, so its survey is preferred, also if
//! the endpoints name only stock etcd. Without such a member, etcd's API gives all rows.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use jiff::Timestamp;
use serde::Deserialize;

use super::etcd_api::{self, Looks};
use super::setup::Setup;
use super::verdict::Verdict;
use crate::admin::{Connection, Remote, garbled, query, report};
use kat_proto::ids::ClusterId;
use kat_server::errors::Report;
use kat_server::member::status::{Row, Survey};

/// The answer to the query `status`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Answer {
    Survey(Survey),
    /// A node judges its cluster itself.
    Verdict(Box<Verdict>),
}

impl Answer {
    /// Whether a read of any member has shown that the raft leader has a quorum.
    fn is_confirmed(&self) -> bool {
        match self {
            Answer::Survey(survey) => survey.rows.iter().any(Row::is_current),
            Answer::Verdict(verdict) => verdict.has_quorum,
        }
    }
}

/// Takes the status of the cluster at these endpoints.
pub async fn at_endpoints(remote: &Remote) -> Result<Verdict, Report> {
    let first = remote.choose(true).await.map_err(|refusals| report("status", &refusals))?;
    remote.connections.iter().for_each(|other| other.share_token(&first.connection));
    let (answer, looks) = match first.has_queries {
        true => (best_answer(remote, &first.connection).await?, None),
        false => {
            let (cluster, mut rows) = etcd_api::members(remote, &first.connection).await?;
            let looks = Box::pin(Looks::at(remote, cluster, &rows, &rows)).await;
            let Some(member) = looks.member_with_queries() else {
                let is_compatible = looks.describe_all(&mut rows, &first.connection)?;
                let (cluster, now) = (cluster.to_string(), Timestamp::now());
                return Ok(judge(Survey { cluster, now, is_compatible, rows }, Setup::EtcdApi));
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
            None => Box::pin(Looks::at(remote, cluster, &bare, &survey.rows)).await,
        };
        survey.rows.iter_mut().filter(|row| is_bare(row)).for_each(|row| looks.complete(row));
    }
    Ok(judge(survey, Setup::Members))
}

fn judge(survey: Survey, setup: Setup) -> Verdict {
    let id = survey.cluster.clone();
    Verdict::of(survey, setup, id.clone(), id)
}

/// Asks the first member. If that one sees no quorum, it may be cut off from one that another
/// endpoint sees.
async fn best_answer(remote: &Remote, first: &Arc<Connection>) -> Result<Answer, Report> {
    let answer = ask(remote, first).await;
    if answer.as_ref().is_ok_and(Answer::is_confirmed) {
        return answer;
    }
    let others = remote.connections.iter().filter(|other| !Arc::ptr_eq(other, first));
    let asked: Vec<_> = others.map(|other| ask(remote, other)).collect();
    let others = join_all(asked).await.into_iter().flatten();
    let best = others.max_by_key(Answer::is_confirmed);
    match best {
        Some(best) if best.is_confirmed() || answer.is_err() => Ok(best),
        _ => answer,
    }
}

async fn ask(remote: &Remote, member: &Connection) -> Result<Answer, Report> {
    let limit = remote.timeout.max(etcd_api::SURVEY_WITHIN);
    let answer = query(member, "status", Bytes::from_static(b"null"), limit).await;
    let answer = answer.map_err(|why| report("status", &vec![(member.url.clone(), why)]))?;
    serde_json::from_slice(&answer).map_err(|why| garbled("status", &why))
}
