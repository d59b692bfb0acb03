//! The service `Migration`, which `kat-agent migrate finish` calls.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::member::Member;
use kat_proto::kat::migration::migration_server::Migration;
use kat_proto::kat::migration::{FinishRequest, FinishResponse};

/// The service `Migration`.
pub(crate) struct MigrationService(pub(crate) Arc<Member>);

#[tonic::async_trait]
impl Migration for MigrationService {
    async fn finish(
        &self,
        request: Request<FinishRequest>,
    ) -> Result<Response<FinishResponse>, Status> {
        let MigrationService(member) = self;
        member.check_admin(&Credentials::from_request(&request)).await?;
        let cluster_id = member.replica.identity().cluster.0;
        let was_finished = !member.reader().is_compatible();
        if !was_finished && request.get_ref().cluster_id == cluster_id {
            member.peers.finish_migration().await?;
        }
        Ok(Response::new(FinishResponse { cluster_id, was_finished }))
    }
}
