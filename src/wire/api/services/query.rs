//! The service `Query`, through which an administrator sends queries such as `top` to a member.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::load::tally::SharedTally;
use crate::api::member::Member;
use kat_proto::kat::query::query_server::Query;
use kat_proto::kat::query::{QueryRequest, QueryResponse};

/// The service `Query`.
pub(crate) struct QueryService(pub(crate) Arc<Member>);

#[tonic::async_trait]
impl Query for QueryService {
    async fn ask(&self, request: Request<QueryRequest>) -> Result<Response<QueryResponse>, Status> {
        let QueryService(member) = self;
        member.check_admin(&Credentials::from_request(&request)).await?;
        if matches!(request.get_ref().name.as_str(), "ping" | "top") {
            SharedTally::from_request(&request).exclude_from_load();
        }
        let QueryRequest { name, arguments } = request.into_inner();
        let answer = member.peers.queries().answer(&name, &arguments).await?;
        Ok(Response::new(QueryResponse { answer }))
    }
}
