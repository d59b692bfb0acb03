//! gRPC's standard health service. It knows one service, the whole server, which is
//! `SERVING` while the server runs and its member is not stuck.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use tokio::time::sleep;
use tonic::{Request, Response, Status};

use crate::api::member::Member;
use crate::api::metrics::calls::MethodMetrics;
use kat_core::replica::Replica;
use kat_proto::health as pb;
use kat_proto::health::health_check_response::ServingStatus;
use kat_proto::health::health_server::Health;

/// How often a health `Watch` stream checks the member's state.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The service `Health`.
pub(crate) struct HealthService {
    call: Arc<MethodMetrics>,
    replica: Replica,
}

impl HealthService {
    /// Creates the `Health` service of a member.
    pub(crate) fn new(member: &Member) -> HealthService {
        let call = member.metrics.calls.get("/grpc.health.v1.Health/Watch");
        HealthService { call, replica: member.replica.clone() }
    }
}

/// The state of an open health `Watch` stream.
struct HealthWatch {
    call: Arc<MethodMetrics>,
    replica: Replica,
    /// The last status that the client has got.
    sent: Option<ServingStatus>,
}

type HealthResponseStream =
    Pin<Box<dyn Stream<Item = Result<pb::HealthCheckResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<pb::HealthCheckRequest>,
    ) -> Result<Response<pb::HealthCheckResponse>, Status> {
        if !request.into_inner().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(health_response(serving_status(&self.replica))))
    }

    async fn list(
        &self,
        _request: Request<pb::HealthListRequest>,
    ) -> Result<Response<pb::HealthListResponse>, Status> {
        let statuses = [(String::new(), health_response(serving_status(&self.replica)))];
        Ok(Response::new(pb::HealthListResponse { statuses: statuses.into() }))
    }

    type WatchStream = HealthResponseStream;

    /// Sends the state, and then each change. The stream ends when the server stops.
    async fn watch(
        &self,
        request: Request<pb::HealthCheckRequest>,
    ) -> Result<Response<HealthResponseStream>, Status> {
        // The only known service is the empty name, which means the whole server.
        let is_known = request.into_inner().service.is_empty();
        let watch =
            HealthWatch { call: Arc::clone(&self.call), replica: self.replica.clone(), sent: None };
        let states = stream::unfold(watch, move |mut watch| async move {
            loop {
                let status = if is_known {
                    serving_status(&watch.replica)
                } else {
                    ServingStatus::ServiceUnknown
                };
                if Some(status) != watch.sent {
                    watch.call.sent.inc();
                    watch.sent = Some(status);
                    return Some((Ok::<_, Status>(health_response(status)), watch));
                }
                sleep(HEALTH_POLL_INTERVAL).await;
            }
        });
        Ok(Response::new(Box::pin(states)))
    }
}

fn serving_status(replica: &Replica) -> ServingStatus {
    if replica.stall().is_some() { ServingStatus::NotServing } else { ServingStatus::Serving }
}

fn health_response(status: ServingStatus) -> pb::HealthCheckResponse {
    pb::HealthCheckResponse { status: status as i32 }
}
