//! The client of a connection ([`ClientInfo`]), and the user of a call ([`Credentials`]).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use http::Extensions;
use http::header::{AUTHORIZATION, HeaderMap, HeaderName};

use crate::api::certificates::ClientCertificate;
use crate::net::tls::CertificateFacts;
use kat_core::refusals::{self, Refusal};

/// The DNS name that limits a client certificate to metrics, probes and the status.
pub const MONITORING_DNS_NAME: &str = "monitoring.kat.internal";

/// The set of clients that can connect to a listener, ordered from narrowest to widest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ListenerAudience {
    /// Only clients with a TLS client certificate.
    #[default]
    Certified,
    /// Some users of this machine, and clients with a login.
    SomeLocal,
    /// All clients on this machine.
    Local,
    All,
}

/// The limit that a connection puts on its calls, before etcd's users and roles apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientAccess {
    #[default]
    Unlimited,
    /// The client is a local user that the listener does not admit by itself.
    NeedsLogin,
    /// The client has a monitoring certificate, and may learn no key.
    Monitoring,
}

impl ClientAccess {
    pub(crate) fn of_certificate(certificate: &CertificateFacts) -> ClientAccess {
        let is_monitoring = certificate.hosts.iter().any(|host| host == MONITORING_DNS_NAME);
        if is_monitoring { ClientAccess::Monitoring } else { ClientAccess::Unlimited }
    }

    /// Returns the error for a request beyond the limit; `None` if there is no limit.
    pub(crate) fn refusal(self) -> Option<Refusal> {
        match self {
            ClientAccess::Unlimited => None,
            ClientAccess::NeedsLogin => Some(refusals::LOCAL_USER),
            // `etcdctl endpoint health` takes this error for a healthy member's.
            ClientAccess::Monitoring => Some(refusals::PERMISSION_DENIED),
        }
    }

    /// Adds a limit to a request's extensions. Most requests have none, and allocate nothing.
    pub(crate) fn add_to_extensions(self, request: &mut Extensions) {
        if self != ClientAccess::Unlimited {
            request.insert(self);
        }
    }
}

/// The identity and transport security of a connection's client.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientInfo {
    /// Whether the connection is encrypted.
    pub(crate) is_secured: bool,
    /// Whether the client's certificate is revoked. Only the peer port keeps such a connection.
    pub(crate) is_revoked: bool,
    pub(crate) access: ClientAccess,
    /// The user that the client's certificate names.
    pub(crate) common_name: Option<Arc<str>>,
    /// The client's certificate, kept only until the server begins to serve the connection.
    pub(crate) certificate: Option<Box<ClientCertificate>>,
    /// The client's address, if it has one.
    pub(crate) remote: Option<SocketAddr>,
    /// Whether the client is external, the JSON gateway or the in-process agent.
    pub(crate) source: ClientKind,
}

/// The source of a connection's requests: an external client, the JSON gateway or the agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// A client outside this process.
    #[default]
    Client,
    /// The JSON gateway, which calls with the permissions of its own clients.
    Gateway,
    /// The agent in this member's process, or the program that embeds the member.
    Agent,
}

/// The credentials that a gRPC call presents, before they are verified.
///
/// A token is verified only where permissions matter: while authentication is off, any
/// token is accepted, as by etcd.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Credentials {
    /// kat's own agent in this member's process, which bypasses permission checks.
    Agent,
    /// An ordinary client, which is subject to authentication.
    Client {
        /// The token from a login.
        token: Option<String>,
        /// The user that the client's certificate names.
        common_name: Option<CommonName>,
        /// The slot that receives the user's name once the token is verified; `None` without a
        /// token.
        user: Option<VerifiedUser>,
        access: ClientAccess,
    },
}

/// A shared slot for the user of a call's token, filled once a service has verified the token. The
/// load statistics count the call under this user.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VerifiedUser(Arc<OnceLock<Arc<str>>>);

impl VerifiedUser {
    /// Returns the user's name, or `None` if the token has not been verified.
    pub(crate) fn user_name(&self) -> Option<&Arc<str>> {
        self.0.get()
    }

    /// Adds an empty slot to a call's extensions and returns it; `None` if the call has no token.
    pub(crate) fn attach_to_request<B>(call: &mut http::Request<B>) -> Option<VerifiedUser> {
        let has_token = TOKEN_HEADERS.iter().any(|name| call.headers().contains_key(name));
        if !has_token {
            return None;
        }

        let user = VerifiedUser::default();
        call.extensions_mut().insert(user.clone());
        Some(user)
    }
}

/// A request extension that marks a gRPC call of the in-process agent. The server adds it only on
/// the agent's own connection; clients cannot send it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgentCallMarker;

/// Marks a call of a client that has connected without TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlaintextCallMarker;

/// The common name (CN) of a client certificate, which is the name of an etcd user.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CommonName(pub(crate) Arc<str>);

/// The headers that may hold a token: gRPC clients send the first, HTTP clients the second.
static TOKEN_HEADERS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];

/// The header that marks a gRPC call as coming from a JSON gateway. The TLS certificate of such a
/// call belongs to the gateway, so it does not identify the user.
static GATEWAY_MARKER_HEADER: HeaderName = HeaderName::from_static("grpcgateway-accept");

impl From<ClientKind> for ClientInfo {
    fn from(source: ClientKind) -> ClientInfo {
        ClientInfo { source, ..ClientInfo::default() }
    }
}

impl ClientInfo {
    /// Returns the identity under which the JSON gateway makes gRPC calls for this client. The
    /// common name and address are kept only for the load statistics: a certificate gives no
    /// permissions through the gateway.
    pub(crate) fn to_gateway_client(&self) -> ClientInfo {
        ClientInfo {
            common_name: self.common_name.clone(),
            remote: self.remote,
            is_secured: self.is_secured,
            access: self.access,
            ..ClientKind::Gateway.into()
        }
    }

    /// Adds the `ClientAccess`, and the certificate's `CommonName` or the `AgentCallMarker`, to a
    /// request's extensions.
    pub(crate) fn add_to_extensions(&self, call: &mut Extensions) {
        self.access.add_to_extensions(call);
        if let Some(name) = self.certified_name() {
            call.insert(name);
        }
        if self.source == ClientKind::Agent {
            call.insert(AgentCallMarker);
        }
    }

    /// Returns the credentials of a call on this connection, as [`Credentials::from_headers`] reads
    /// them after [`ClientInfo::add_to_extensions`].
    pub(crate) fn credentials(&self, headers: &HeaderMap) -> Credentials {
        if self.source == ClientKind::Agent {
            return Credentials::Agent;
        }
        Credentials::of_client(headers, self.certified_name(), self.access, None)
    }

    /// Returns the user that the certificate names. It gives no permissions through the gateway.
    fn certified_name(&self) -> Option<CommonName> {
        if self.source == ClientKind::Client {
            self.common_name.clone().map(CommonName)
        } else {
            None
        }
    }
}

impl Default for Credentials {
    fn default() -> Credentials {
        Credentials::Client {
            token: None,
            common_name: None,
            user: None,
            access: ClientAccess::Unlimited,
        }
    }
}

impl Credentials {
    /// Reads the auth token and the certificate's common name from a request's headers and
    /// extensions.
    pub(crate) fn from_headers(headers: &HeaderMap, extensions: &Extensions) -> Credentials {
        if extensions.get::<AgentCallMarker>().is_some() {
            return Credentials::Agent;
        }

        let access = extensions.get().copied().unwrap_or_default();
        Credentials::of_client(headers, extensions.get().cloned(), access, extensions.get())
    }

    /// Returns the credentials of an ordinary client. `user` is the slot that a service fills once
    /// it has verified the token.
    fn of_client(
        headers: &HeaderMap,
        common_name: Option<CommonName>,
        access: ClientAccess,
        user: Option<&VerifiedUser>,
    ) -> Credentials {
        let value = TOKEN_HEADERS.iter().find_map(|name| headers.get(name));
        let token = value.map(|value| {
            let token = String::from_utf8_lossy(value.as_bytes());
            token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
        });
        let user = if token.is_some() { Some(user.cloned().unwrap_or_default()) } else { None };

        // The certificate of a gateway does not identify the user of its calls.
        let is_gateway = common_name.is_some() && headers.contains_key(&GATEWAY_MARKER_HEADER);
        let common_name = if is_gateway { None } else { common_name };
        Credentials::Client { token, common_name, user, access }
    }

    /// Returns the limit of the call's connection.
    pub(crate) fn access(&self) -> ClientAccess {
        match self {
            Credentials::Client { access, .. } => *access,
            Credentials::Agent => ClientAccess::Unlimited,
        }
    }

    /// Reads the credentials of a request to a tonic service.
    pub(crate) fn from_request<T>(request: &tonic::Request<T>) -> Credentials {
        Credentials::from_headers(request.metadata().as_ref(), request.extensions())
    }

    /// Returns the call's auth token, if it has one.
    pub(crate) fn token(&self) -> Option<&str> {
        match self {
            Credentials::Client { token, .. } => token.as_deref(),
            Credentials::Agent => None,
        }
    }

    /// Returns the slot for the token's verified user; `None` if the call has no token.
    pub(crate) fn verified_user_slot(&self) -> Option<&VerifiedUser> {
        match self {
            Credentials::Client { user, .. } => user.as_ref(),
            Credentials::Agent => None,
        }
    }

    /// Records the user that the verified token belongs to.
    pub(crate) fn set_verified_user(&self, name: &str) {
        if let Some(user) = self.verified_user_slot() {
            user.0.get_or_init(|| name.into());
        }
    }

    /// Returns the common name of the client's certificate, which names the user if there is no
    /// token.
    pub(crate) fn common_name(&self) -> Option<&str> {
        match self {
            Credentials::Client { common_name, .. } => common_name.as_ref().map(|name| &*name.0),
            Credentials::Agent => None,
        }
    }
}

/// Identifies a client's connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionNumber(pub(crate) u64);

impl ConnectionNumber {
    /// Returns a connection number that is unique in this process.
    pub(crate) fn next() -> ConnectionNumber {
        static LAST: AtomicU64 = AtomicU64::new(0);
        ConnectionNumber(LAST.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

#[cfg(test)]
mod tests {
    use http::header::{HeaderName, HeaderValue};

    use super::*;

    fn headers(list: &[(&'static str, &'static [u8])]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in list {
            let value = HeaderValue::from_bytes(value).unwrap();
            headers.append(HeaderName::from_static(name), value);
        }
        headers
    }

    #[test]
    fn a_token_is_in_one_of_two_headers() {
        let read = |list: &[(&'static str, &'static [u8])]| {
            Credentials::from_headers(&headers(list), &Extensions::new())
        };
        assert_eq!(read(&[("token", b"a.1"), ("authorization", b"b.2")]).token(), Some("a.1"));
        assert_eq!(read(&[("authorization", b"b.2")]).token(), Some("b.2"));
        assert_eq!(read(&[("authorization", b"Bearer b.2")]).token(), Some("b.2"));
        assert_eq!(read(&[("token", b"Bearer a.1"), ("token", b"b.2")]).token(), Some("a.1"));
        assert_eq!(read(&[("token", b"\xff")]).token(), Some("\u{fffd}"));
        assert_eq!(read(&[("tokens", b"a.1")]).token(), None);
    }

    #[test]
    fn a_certificate_names_its_user_but_not_through_a_gateway() {
        let mut extensions = Extensions::new();
        extensions.insert(CommonName("alice".into()));
        let read = |list: &[(&'static str, &'static [u8])]| {
            Credentials::from_headers(&headers(list), &extensions)
        };
        assert_eq!(read(&[]).common_name(), Some("alice"));
        assert_eq!(read(&[("grpcgateway-accept", b"*/*")]).common_name(), None);
    }

    #[test]
    fn the_gateway_gets_no_permissions_from_the_certificate_of_its_client() {
        let client = ClientInfo { common_name: Some("root".into()), ..ClientInfo::default() };
        let mut extensions = Extensions::new();
        client.to_gateway_client().add_to_extensions(&mut extensions);
        assert_eq!(Credentials::from_headers(&headers(&[]), &extensions), Credentials::default());
    }

    #[test]
    fn no_metadata_makes_a_client_the_agent() {
        let claims = headers(&[("byagent", b"true"), ("is-agent", b"1"), ("token", b"agent")]);
        let client = Credentials::from_headers(&claims, &Extensions::new());
        assert!(matches!(client, Credentials::Client { .. }));
        let mut extensions = Extensions::new();
        extensions.insert(AgentCallMarker);
        assert_eq!(Credentials::from_headers(&claims, &extensions), Credentials::Agent);
    }
}
