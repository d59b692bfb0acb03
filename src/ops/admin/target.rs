//! [`QueryTarget`]: the member to which a command sends queries, on this machine or at an endpoint.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::AdminClient;
use super::probe::{EndpointProbe, send_query};
use super::remote::{RemoteCluster, endpoints_error};
use kat_server::errors::{Failure, Kind, Report};
use kat_server::member::QueryAllArguments;
use kat_server::member::status::PingResponse;
use kat_wire::transport::MemberAnswer;

/// The extra timeout for a member that forwards a query to all members, added to their timeout.
const FORWARD_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// The member to which a command sends queries; cheap to clone. Its connections belong to the Tokio
/// runtime of its first query.
#[derive(Clone)]
pub enum QueryTarget {
    /// The node of a local data directory, reached through its admin socket.
    Node(AdminClient),
    /// One of several client endpoints, preferably a member that serves linearizable reads.
    Remote(Arc<RemoteCluster>),
}

impl QueryTarget {
    /// Sends the named query, and decodes the response. `limit` is the timeout.
    pub async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Result<A, Failure> {
        let QueryTarget::Node(admin) = self else {
            return Ok(self.ask_named(name, arguments, limit).await?.0);
        };
        let arguments = serde_json::to_vec(arguments).map_err(|why| malformed_query(name, &why))?;
        admin.query(name, arguments, limit).await
    }

    /// Sends the named query, and returns the response and the identity of the member that sent it.
    pub async fn ask_named<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Result<(A, PingResponse), Failure> {
        let arguments = serde_json::to_vec(arguments).map_err(|why| malformed_query(name, &why))?;
        match self {
            QueryTarget::Node(admin) => {
                // `asked` is the node's response to `ping`, which has its name and IDs.
                let asked = admin.asked().await?;
                Ok((admin.query(name, arguments, limit).await?, asked))
            }
            QueryTarget::Remote(remote) => {
                let EndpointProbe { connection, asked, .. } =
                    Box::pin(remote.choose_query_member(name)).await?;
                let answer = send_query(&connection, name, arguments.into(), limit).await;
                let answer = answer
                    .map_err(|why| endpoints_error(name, &vec![(connection.url.clone(), why)]))?;
                let answer =
                    serde_json::from_slice(&answer).map_err(|why| malformed_query(name, &why))?;
                Ok((answer, asked))
            }
        }
    }

    /// Has the target forward the named query to all members. `limit` is the timeout for each
    /// member.
    pub async fn ask_all<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Result<Vec<MemberAnswer<A>>, Failure> {
        let arguments =
            serde_json::to_value(arguments).map_err(|why| malformed_query(name, &why))?;
        let forwarded = QueryAllArguments { name: name.to_owned(), arguments, limit };
        self.ask("all", &forwarded, limit + FORWARD_TIMEOUT_MARGIN).await
    }
}

/// Returns the error for query arguments or a response that this release cannot encode or decode.
pub fn malformed_query(name: &str, why: &serde_json::Error) -> Report {
    let what = format!("the query {name} has an unexpected form");
    Kind::QUERY.report(what, "run the command with the same release as the members").because(why)
}
