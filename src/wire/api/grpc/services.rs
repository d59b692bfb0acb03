//! [`Services`]: the gRPC services of a member, as tonic serves them.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;

use crate::api::certificates::ClientCertificates;
use crate::api::grpc::handlers::{self, Handlers};
use crate::api::load::window::Load;
use crate::api::member::Member;
use crate::api::memory::budget::ResponseBudget;
use crate::api::memory::unsent::UnsentTotal;
use crate::api::methods::METHODS;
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
use kat_proto::etcdserverpb::auth_server;
use kat_proto::etcdserverpb::cluster_server;
use kat_proto::etcdserverpb::kv_server;
use kat_proto::etcdserverpb::lease_server;
use kat_proto::etcdserverpb::maintenance_server;
use kat_proto::etcdserverpb::watch_server;
use kat_proto::health::health_server;
use kat_proto::kat::migration::migration_server;
use kat_proto::kat::query::query_server;
use kat_proto::v3electionpb::election_server;
use kat_proto::v3lockpb::lock_server;

/// The services of one member.
pub(crate) struct Services {
    pub(crate) member: Arc<Member>,
    pub(crate) keys: Arc<KvService>,
    pub(crate) handlers: Handlers,
    /// Limits the open calls of the JSON gateway, as HTTP/2 does for other clients.
    pub(crate) gateway_calls: Arc<Semaphore>,
    /// The unsent bytes of all connections.
    pub(crate) unsent: Arc<UnsentTotal>,
    /// The client certificates of all connections.
    pub(crate) certificates: ClientCertificates,
    /// The load statistics of the last minute, by client and prefix.
    pub(crate) load: Arc<Load>,
}

/// Builds the handler table from each service's trait, its instance, and its methods by streaming
/// kind.
macro_rules! handlers {
    ($($module:ident::$trait:ident = $service:expr => { $($kind:ident: $($name:ident)*;)* })*) => {{
        let mut all = Handlers::default();
        $(
            let service = $service;
            $($(
                let instance = Arc::clone(&service);
                let handler = handlers::$kind(instance, |instance, request| {
                    $module::$trait::$name(instance, request)
                });
                all.add($module::SERVICE_NAME, stringify!($name), handler);
            )*)*
        )*
        all
    }};
}

/// Creates the services, and registers a handler for every gRPC method.
fn all_handlers(member: &Arc<Member>, keys: &Arc<KvService>) -> Handlers {
    let shared = || Arc::clone(member);
    let all = handlers! {
        kv_server::Kv = Arc::clone(keys) => {
            unary: range put delete_range txn compact;
            server_streaming: range_stream;
        }
        watch_server::Watch = Arc::new(WatchService::new(shared())) => {
            streaming: watch;
        }
        lease_server::Lease = Arc::new(LeaseService::new(shared())) => {
            unary: lease_grant lease_revoke lease_time_to_live lease_leases;
            streaming: lease_keep_alive;
        }
        cluster_server::Cluster = Arc::new(ClusterService::new(shared())) => {
            unary: member_add member_remove member_update member_list member_promote;
        }
        maintenance_server::Maintenance = Arc::new(MaintenanceService::new(shared())) => {
            unary: alarm status defragment hash hash_kv move_leader downgrade;
            server_streaming: snapshot;
        }
        auth_server::Auth = Arc::new(AuthService::new(shared())) => {
            unary: auth_enable auth_disable auth_status authenticate user_add user_get user_list
                user_delete user_change_password user_grant_role user_revoke_role role_add role_get
                role_list role_delete role_grant_permission role_revoke_permission;
        }
        lock_server::Lock = Arc::new(LockService::new(shared(), Arc::clone(keys))) => {
            unary: lock unlock;
        }
        election_server::Election = Arc::new(ElectionService::new(shared(), Arc::clone(keys))) => {
            unary: campaign proclaim leader resign;
            server_streaming: observe;
        }
        migration_server::Migration = Arc::new(MigrationService(shared())) => {
            unary: finish;
        }
        query_server::Query = Arc::new(QueryService(shared())) => {
            unary: ask;
        }
        health_server::Health = Arc::new(HealthService::new(member)) => {
            unary: check list;
            server_streaming: watch;
        }
    };

    for method in METHODS.iter() {
        assert!(all.get(method).is_some(), "{} is missing from `all_handlers`", method.path);
    }
    all
}

impl Services {
    /// The services of a replica that is connected to other members through `peers`.
    pub(crate) fn new(replica: Replica, peers: Transport, options: Options) -> Services {
        let metrics = Metrics::new(&options);
        let budget = ResponseBudget::new(kat_core::budget::scaled(options.answers_bytes_max));
        let unsent = Arc::<UnsentTotal>::default();
        let member = Arc::new(Member {
            replica,
            peers,
            metrics,
            budget,
            options,
            pool: unsent.pool.clone(),
            is_holding: <_>::default(),
            audience: Default::default(),
            plaintext_url: std::sync::OnceLock::new(),
            client_tls: std::sync::OnceLock::new(),
            contenders: Arc::default(),
            slow_lines: Default::default(),
        });

        let streams_max = usize::try_from(member.options.streams_max).unwrap_or(usize::MAX);
        let keys = Arc::new(KvService::new(Arc::clone(&member)));
        Services {
            unsent,
            certificates: ClientCertificates::default(),
            load: Arc::new(Load::new(Instant::now())),
            gateway_calls: Arc::new(Semaphore::new(streams_max.min(Semaphore::MAX_PERMITS))),
            handlers: all_handlers(&member, &keys),
            keys,
            member,
        }
    }
}
