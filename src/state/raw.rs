//! The transport of [`EtcdStore::client`](crate::EtcdStore::client): any request of
//! etcd's API, with the client's endpoints and login.

use etcd_client::{Client, GetOptions};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::{Request, Response};
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{BoxError, ServiceExt as _};

use crate::connection::Connection;
use crate::error::Error;
use crate::route::{EndpointClients, GrpcService, client_from_service};

/// The streaming RPCs that cannot be retried, or whose first response may never come.
const STREAMING_RPC_PATHS: [&str; 3] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/v3electionpb.Election/Observe",
];

pub(crate) fn build_raw_client(connection: Connection) -> Client {
    client_from_service(GrpcService::new(tower::service_fn(move |request: Request<Body>| {
        let sending = if STREAMING_RPC_PATHS.contains(&request.uri().path()) {
            open_stream(connection.clone(), request).boxed()
        } else {
            send_at_most_once(connection.clone(), request).boxed()
        };
        sending.map(|sent| sent.map_err(BoxError::from))
    })))
}

/// Sends a request at most once, like a write. Fails with the server's own status if there is one.
async fn send_at_most_once(
    connection: Connection,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let head = &head;
    let message = &body.collect().await?.to_bytes();
    let last = &Mutex::new(None);
    let call = |EndpointClients { route, .. }| async move {
        let request = Request::from_parts(head.clone(), Body::new(Full::new(message.clone())));
        let response = fail_on_grpc_error(call_service(route.raw.clone(), request).await?).await;
        Ok(response.inspect_err(|status| *last.lock() = Some(status.clone()))?)
    };

    connection.send_write_without_timeout(head.uri.path(), call).await.map_err(|error| {
        // `last` may be from an earlier attempt than the one whose error ended the call.
        let is_its_cause = |status: &Status| {
            matches!(error, Error::Compacted { .. }) || error.to_string().contains(status.message())
        };
        last.lock().take().filter(is_its_cause).unwrap_or_else(|| error_to_status(&error))
    })
}

/// Opens a stream at an endpoint that has just answered a read, and so has accepted the token.
async fn open_stream(
    connection: Connection,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let probe = |mut clients: EndpointClients| async move {
        match clients.kv.get([0], Some(GetOptions::new().with_count_only())).await {
            Err(etcd_client::Error::GRpcStatus(why)) if why.code() == Code::PermissionDenied => {}
            read => drop(read?),
        }
        Ok(clients.route)
    };
    let doing = request.uri().path().to_owned();
    let route =
        connection.send_read(&doing, probe).await.map_err(|error| error_to_status(&error))?;
    call_service(route.raw.clone(), request).await
}

fn call_service(
    service: GrpcService,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, Status>> {
    service.oneshot(request).map(|sent| sent.map_err(Status::from_error)).boxed()
}

/// Fails if a gRPC response has an error status, in its headers or trailers, before any message.
async fn fail_on_grpc_error(response: Response<Body>) -> Result<Response<Body>, Status> {
    let (head, mut body) = response.into_parts();
    let first = body.frame().await.transpose()?;
    let fields = first.as_ref().and_then(|frame| frame.trailers_ref()).unwrap_or(&head.headers);
    if let Some(status) = Status::from_header_map(fields).filter(|it| it.code() != Code::Ok) {
        return Err(status);
    }
    let frames = stream::iter(first.map(Ok)).chain(BodyStream::new(body));
    Ok(Response::from_parts(head, Body::new(StreamBody::new(frames))))
}

fn error_to_status(error: &Error) -> Status {
    let code = match error {
        Error::Denied { .. } => Code::Unauthenticated,
        Error::Closed => Code::Cancelled,
        _ => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}
