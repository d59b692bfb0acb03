//! [`EndpointProbe`]: the member at an endpoint, and whether it serves linearizable reads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tonic::{Code, Status};

use super::Connection;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::kat::query::{QueryRequest, QueryResponse};
use kat_server::member::status::{APPLY_WITHIN, PingResponse};

/// The result of probing a client endpoint: the connection, and the member that responded on it.
pub struct EndpointProbe {
    pub connection: Arc<Connection>,
    pub asked: PingResponse,
    /// Whether the member serves kat's query API; stock etcd does not.
    pub has_queries: bool,
}

impl EndpointProbe {
    /// Probes an endpoint with the `ping` query, or with etcd's API if the member does not describe
    /// itself in response.
    pub(super) async fn run(
        connection: Arc<Connection>,
        limit: Duration,
    ) -> Result<EndpointProbe, Status> {
        // `None` means that the member has no query API, like stock etcd.
        let answer = match send_query(&connection, "ping", Bytes::from_static(b"null"), limit).await
        {
            Err(why) if why.code() != Code::Unimplemented => return Err(why),
            answer => answer.ok(),
        };

        let mut asked = match answer.as_ref().and_then(|json| serde_json::from_slice(json).ok()) {
            Some(asked) => asked,
            None => {
                let status = fetch_etcd_status(&connection, limit).await?;
                let header = status.header.unwrap_or_default();
                let read = try_linearizable_read(&connection, status.is_learner).await;
                PingResponse {
                    name: MemberId(header.member_id).to_string(),
                    member: MemberId(header.member_id).to_string(),
                    cluster: ClusterId(header.cluster_id).to_string(),
                    is_current: matches!(read, Some(Ok(()))),
                    ..PingResponse::default()
                }
            }
        };
        asked.url = Some(connection.url.clone());
        Ok(EndpointProbe { connection, asked, has_queries: answer.is_some() })
    }
}

/// Sends the named query over gRPC on one connection, and returns the JSON response. `limit` is the
/// timeout.
pub async fn send_query(
    connection: &Connection,
    name: &str,
    arguments: Bytes,
    limit: Duration,
) -> Result<Bytes, Status> {
    let request = QueryRequest { name: name.to_owned(), arguments };
    let response: QueryResponse = connection.call("/kat.query.Query/Ask", request, limit).await?;
    Ok(response.answer)
}

/// Calls etcd's `Maintenance/Status` RPC on one connection. `limit` is the timeout.
pub async fn fetch_etcd_status(
    connection: &Connection,
    limit: Duration,
) -> Result<pb::StatusResponse, Status> {
    connection.call("/etcdserverpb.Maintenance/Status", pb::StatusRequest {}, limit).await
}

/// Tries a linearizable read. Returns `None` for a learner, which does not serve such reads.
pub async fn try_linearizable_read(
    connection: &Connection,
    is_learner: bool,
) -> Option<Result<(), Status>> {
    if is_learner {
        return None;
    }
    let request = pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
    let read =
        connection.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", request, APPLY_WITHIN);
    Some(read.await.map(drop))
}
