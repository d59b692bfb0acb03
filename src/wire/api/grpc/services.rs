//! [`Services`]: the gRPC services of a member, as tonic serves them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use crate::api::certificates::ClientCertificates;
use crate::api::grpc::request::RequestBody;
use crate::api::load::window::Load;
use crate::api::member::Member;
use crate::api::memory::budget::Budget;
use crate::api::memory::unsent::Total;
use crate::api::metrics::registry::Metrics;
use crate::api::options::Options;
use crate::api::services::auth::AuthService;
use crate::api::services::cluster::ClusterService;
use crate::api::services::election::ElectionService;
use crate::api::services::health::HealthService;
use crate::api::services::kv::KvService;
use crate::api::services::lease::LeaseService;
use crate::api::services::lock::LockService;
use crate::api::services::maintenance::MaintenanceService;
use crate::api::services::migration::MigrationService;
use crate::api::services::query::QueryService;
use crate::api::services::watch::WatchService;
use crate::transport::Transport;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::auth_server::AuthServer;
use kat_proto::etcdserverpb::cluster_server::ClusterServer;
use kat_proto::etcdserverpb::kv_server::KvServer;
use kat_proto::etcdserverpb::lease_server::LeaseServer;
use kat_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use kat_proto::etcdserverpb::watch_server::WatchServer;
use kat_proto::health::health_server::HealthServer;
use kat_proto::kat::migration::migration_server::MigrationServer;
use kat_proto::kat::query::query_server::QueryServer;
use kat_proto::v3electionpb::election_server::ElectionServer;
use kat_proto::v3lockpb::lock_server::LockServer;

/// The services of one member.
pub(crate) struct Services {
    pub(crate) member: Arc<Member>,
    pub(crate) keys: Arc<KvService>,
    /// The servers of tonic, by the full name of their service.
    pub(crate) servers: BTreeMap<&'static str, Box<Server>>,
    /// Limits the open calls of the JSON gateway, as HTTP/2 does for other clients.
    pub(crate) gateway_calls: Arc<Semaphore>,
    /// The unsent bytes of all connections.
    pub(crate) unsent: Arc<Total>,
    /// The certificates of all connections.
    pub(crate) certificates: ClientCertificates,
    /// The calls of the last minute, by client and prefix.
    pub(crate) load: Arc<Load>,
}

type Server = dyn Fn(http::Request<RequestBody>) -> Reply + Send + Sync;
type Reply = BoxFuture<http::Response<tonic::body::Body>, Infallible>;

/// Returns the name of a tonic server, and a function that calls it.
fn entry<S>(server: S) -> (&'static str, Box<Server>)
where
    S: Service<http::Request<RequestBody>, Future = Reply>,
    S: NamedService + Clone + Send + Sync + 'static,
{
    (S::NAME, Box::new(move |request| server.clone().call(request)))
}

/// Makes the table of tonic servers, with the limits that all services have.
macro_rules! servers {
    ($bytes_max:expr, $($server:expr,)*) => {
        BTreeMap::from([$(entry(
            $server
                .max_decoding_message_size($bytes_max)
                .max_encoding_message_size(usize::MAX)
                .accept_compressed(Gzip)
                .send_compressed(Gzip),
        )),*])
    };
}

impl Services {
    /// The services of a replica that is connected to other members through `peers`.
    pub(crate) fn new(replica: Replica, peers: Transport, options: Options) -> Services {
        let metrics = Metrics::new(&options);
        let budget = Budget::new(kat_core::budget::scaled(options.answers_bytes_max));
        let unsent = Arc::<Total>::default();
        let pool = unsent.pool.clone();
        let (audience, plaintext_url, contenders, slow_lines) = Default::default();
        let member = Arc::new(Member {
            replica,
            peers,
            metrics,
            budget,
            options,
            pool,
            audience,
            plaintext_url,
            contenders,
            slow_lines,
        });
        let streams_max = usize::try_from(member.options.streams_max).unwrap_or(usize::MAX);
        let shared = || Arc::clone(&member);
        let keys = Arc::new(KvService::new(shared()));
        Services {
            unsent,
            certificates: ClientCertificates::default(),
            load: Arc::new(Load::new(Instant::now())),
            gateway_calls: Arc::new(Semaphore::new(streams_max.min(Semaphore::MAX_PERMITS))),
            servers: servers!(
                member.message_bytes_max(),
                KvServer::from_arc(Arc::clone(&keys)),
                WatchServer::new(WatchService::new(shared())),
                LeaseServer::new(LeaseService::new(shared())),
                ClusterServer::new(ClusterService::new(shared())),
                MaintenanceServer::new(MaintenanceService::new(shared())),
                AuthServer::new(AuthService::new(shared())),
                LockServer::new(LockService::new(shared(), Arc::clone(&keys))),
                ElectionServer::new(ElectionService::new(shared(), Arc::clone(&keys))),
                MigrationServer::new(MigrationService(shared())),
                QueryServer::new(QueryService(shared())),
                HealthServer::new(HealthService::new(&member)),
            ),
            keys,
            member,
        }
    }
}
