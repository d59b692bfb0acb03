//! [`Target`]: the member to which a command sends queries, on this machine or at an endpoint.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::Admin;
use super::probe::{Probe, query};
use super::remote::{Remote, report};
use kat_server::errors::{Failure, Kind, Report};
use kat_server::member::ForAll;
use kat_server::member::status::Asked;
use kat_wire::transport::Answered;

/// The extra timeout for a member that forwards a query to all members, added to their timeout.
const MARGIN: Duration = Duration::from_secs(5);

/// The member to which a command sends queries; cheap to clone. Its connections belong to the Tokio
/// runtime of its first query.
#[derive(Clone)]
pub enum Target {
    /// The node of a local data directory, reached through its admin socket.
    Node(Admin),
    /// One of several client endpoints, preferably a member that serves linearizable reads.
    Remote(Arc<Remote>),
}

impl Target {
    /// Sends the named query, and decodes the response. `limit` is the timeout.
    pub async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Result<A, Failure> {
        let Target::Node(admin) = self else {
            return Ok(self.ask_named(name, arguments, limit).await?.0);
        };
        let arguments = serde_json::to_vec(arguments).map_err(|why| garbled(name, &why))?;
        admin.query(name, arguments, limit).await
    }

    /// Sends the named query, and returns the response and the identity of the member that sent it.
    pub async fn ask_named<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Result<(A, Asked), Failure> {
        let arguments = serde_json::to_vec(arguments).map_err(|why| garbled(name, &why))?;
        match self {
            Target::Node(admin) => {
                let asked = admin.asked().await?;
                Ok((admin.query(name, arguments, limit).await?, asked))
            }
            Target::Remote(remote) => {
                let Probe { connection, asked, .. } = Box::pin(remote.choose(name)).await?;
                let answer = query(&connection, name, arguments.into(), limit).await;
                let answer =
                    answer.map_err(|why| report(name, &vec![(connection.url.clone(), why)]))?;
                Ok((serde_json::from_slice(&answer).map_err(|why| garbled(name, &why))?, asked))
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
    ) -> Result<Vec<Answered<A>>, Failure> {
        let arguments = serde_json::to_value(arguments).map_err(|why| garbled(name, &why))?;
        self.ask("all", &ForAll { name: name.to_owned(), arguments, limit }, limit + MARGIN).await
    }
}

/// Returns the error for query arguments or a response that this release cannot encode or decode.
pub(crate) fn garbled(name: &str, why: &serde_json::Error) -> Report {
    let what = format!("the query {name} has an unexpected form");
    Kind::QUERY.report(what, "run the command with the same release as the members").because(why)
}
