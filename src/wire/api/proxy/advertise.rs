//! [`ProxyMemberList`]: the member list that a gRPC proxy gives its clients, which names proxies.
//!
//! Clients that follow the member list, such as Go's with `AutoSyncInterval`, may be unable to
//! reach the members. Proxies that share a prefix register under it and list each other. The keys
//! have the form of etcd's proxy and of its gRPC resolver, so both kinds of proxy can be mixed.

use std::future::ready;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;

use crate::net::forwarder::{Forwarder, with_call_timeout};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::lease_client::LeaseClient;

/// How often a proxy renews its lease and rereads the list of registered proxies. No lease is
/// shorter than two seconds.
const REGISTRATION_REFRESH_INTERVAL: Duration = Duration::from_millis(700);
/// How long a proxy that stops tries to remove its key, which otherwise expires.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The member list that a gRPC proxy advertises: its own URL, and those of other registered
/// proxies.
pub struct ProxyMemberList {
    url: String,
    /// The name of this machine.
    name: String,
    registry: Option<Registry>,
    registered: Mutex<Vec<pb::Member>>,
}

/// The key prefix under which proxies register, and the TTL of their leases.
pub struct Registry {
    pub prefix: String,
    pub ttl_seconds: i64,
}

impl ProxyMemberList {
    pub fn new(url: &str, registry: Option<Registry>) -> ProxyMemberList {
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        ProxyMemberList { url: url.to_owned(), name, registry, registered: Mutex::default() }
    }

    /// Responds to a call of `MemberList`.
    pub(super) async fn serve_member_list(&self, request: Request) -> Response {
        let mut members = self.registered.lock().clone();
        if members.is_empty() {
            members.push(proxy_as_member(&self.name, &self.url));
        }
        let list = pb::MemberListResponse { header: Some(pb::ResponseHeader::default()), members };
        let service = tower::service_fn(move |_: tonic::Request<pb::MemberListRequest>| {
            ready(Ok::<_, Status>(tonic::Response::new(list.clone())))
        });
        let codec = ProstCodec::<pb::MemberListResponse, pb::MemberListRequest>::default();
        Grpc::new(codec).unary(service, request).await.map(Body::new)
    }

    /// Keeps this proxy registered until `stop`, if there is a registry.
    pub(super) async fn run_registration(&self, forwarder: &Forwarder, stop: &CancellationToken) {
        let Some(registry) = &self.registry else { return };

        let mut lease = None;
        let staying = async {
            let mut logged = None;
            loop {
                let why = self.renew_until_error(registry, forwarder, &mut lease).await.err();
                let why = why.map(|why| why.message().to_owned());
                // An error that repeats is logged only once.
                if why != logged {
                    tracing::warn!(why, "cannot register the proxy");
                    logged = why;
                }
                sleep(REGISTRATION_REFRESH_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(Box::pin(staying)).await;

        // Revoking the lease deletes the key now, instead of at its expiry.
        let Some(id) = lease else { return };
        let leaving = async {
            let mut leases = LeaseClient::new(forwarder.channel_to_best_member().await?);
            leases.lease_revoke(pb::LeaseRevokeRequest { id }).await
        };
        timeout(DEREGISTRATION_TIMEOUT, Box::pin(leaving)).await.ok();
    }

    /// Renews the registration through one member, until a call fails.
    async fn renew_until_error(
        &self,
        registry: &Registry,
        forwarder: &Forwarder,
        lease: &mut Option<i64>,
    ) -> Result<(), Status> {
        let channel = forwarder.channel_to_best_member().await?;
        let mut keys = KvClient::new(channel.clone());
        let mut leases = LeaseClient::new(channel);
        let Registry { prefix, ttl_seconds } = registry;
        let own = format!("{prefix}/{}", self.url);
        let mut is_listed = false;

        loop {
            let id = with_call_timeout(renew_or_grant(&mut leases, *lease, *ttl_seconds)).await?;

            // A new lease needs a new key, and so does a key that was deleted.
            let has_new_lease = lease.replace(id) != Some(id);
            if has_new_lease || !is_listed {
                let key = own.clone().into();
                let value = encode_registration(&self.name, &self.url).into();
                let put = pb::PutRequest { key, value, lease: id, ..Default::default() };
                with_call_timeout(keys.put(put)).await?;
                tracing::info!(addr = self.url, "registered session with lease");
            }

            // `0` follows `/`.
            let key = format!("{prefix}/").into();
            let range_end = format!("{prefix}0").into();
            let range = pb::RangeRequest { key, range_end, ..Default::default() };
            let found = with_call_timeout(keys.range(range)).await?.into_inner().kvs;
            is_listed = found.iter().any(|found| found.key == own.as_bytes());
            *self.registered.lock() =
                found.iter().filter_map(|kv| decode_registration(&kv.value)).collect();

            sleep(REGISTRATION_REFRESH_INTERVAL).await;
        }
    }
}

/// Renews `lease`, or grants a new lease if there is none or it has expired. Returns the lease's
/// ID.
async fn renew_or_grant(
    leases: &mut LeaseClient<tonic::transport::Channel>,
    lease: Option<i64>,
    ttl: i64,
) -> Result<i64, Status> {
    if let Some(id) = lease {
        let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let renewed = leases.lease_keep_alive(request).await?.into_inner().message().await?;
        if renewed.is_some_and(|renewed| renewed.ttl > 0) {
            return Ok(id);
        }
    }
    Ok(leases.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?.into_inner().id)
}

fn proxy_as_member(name: &str, url: &str) -> pb::Member {
    pb::Member { name: name.to_owned(), client_ur_ls: vec![url.to_owned()], ..Default::default() }
}

/// The value of a proxy's key. Its metadata is a string that holds JSON.
fn encode_registration(name: &str, url: &str) -> String {
    json!({ "Op": 0, "Addr": url, "Metadata": json!({ "name": name }).to_string() }).to_string()
}

fn decode_registration(value: &[u8]) -> Option<pb::Member> {
    let value: Value = serde_json::from_slice(value).ok()?;
    let metadata: Value = serde_json::from_str(value["Metadata"].as_str()?).ok()?;
    Some(proxy_as_member(metadata["name"].as_str()?, value["Addr"].as_str()?))
}
