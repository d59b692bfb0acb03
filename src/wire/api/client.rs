//! The client of a connection ([`ClientInfo`]), and the user of a call ([`Credentials`]).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use http::Extensions;
use http::header::HeaderMap;

use crate::api::certificates::ClientCertificate;

/// The clients that can connect to a listener, from the fewest to the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Audience {
    /// Those with a certificate.
    #[default]
    Certified,
    /// All on this machine.
    Local,
    All,
}

/// What is known of the client of a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientInfo {
    /// Whether the connection is encrypted.
    pub(crate) is_secured: bool,
    /// Whether its certificate is revoked. Only the peer port keeps such a connection.
    pub(crate) is_revoked: bool,
    /// The user that the client's certificate names.
    pub(crate) common_name: Option<Arc<str>>,
    /// That certificate, until the connection is served.
    pub(crate) certificate: Option<Box<ClientCertificate>>,
    /// The client's address, if it has one.
    pub(crate) remote: Option<SocketAddr>,
    /// Whether it is a real client, the gateway or the agent.
    pub(crate) source: Source,
}

/// Where the requests of a connection come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    /// A client outside this process.
    #[default]
    Client,
    /// The JSON gateway. It calls with the rights of its own clients.
    Gateway,
    /// The agent of this member.
    Agent,
}

/// The user of a call, not verified yet.
///
/// A token is verified only where permissions matter: while authentication is off, any
/// token is accepted, as by etcd.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Credentials {
    /// The agent of this member: users and roles do not apply to it.
    Agent,
    /// A client.
    Client {
        /// The token from a login.
        token: Option<String>,
        /// The user that its certificate names.
        common_name: Option<CommonName>,
        /// Receives the user of the token, if there is a token.
        user: Option<VerifiedUser>,
    },
}

/// The user of a call's token, once a service has verified that. The load of the call is counted
/// under this name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VerifiedUser(Arc<OnceLock<Arc<str>>>);

impl VerifiedUser {
    /// The name of the user.
    pub(crate) fn get(&self) -> Option<&Arc<str>> {
        self.0.get()
    }

    /// Lets the credentials of a call report their user, if it has a token.
    pub(crate) fn add_to<B>(call: &mut http::Request<B>) -> Option<VerifiedUser> {
        let has_token = TOKENS.iter().any(|name| call.headers().contains_key(*name));
        let user = has_token.then(VerifiedUser::default)?;
        call.extensions_mut().insert(user.clone());
        Some(user)
    }
}

/// Marks a call of this member's agent. The server adds it to calls of the agent's own
/// connection; clients cannot send it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByAgent;

/// Marks a call of a client that has connected without TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plaintext;

/// The user that a client certificate names.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CommonName(pub(crate) Arc<str>);

/// The headers that may hold a token: gRPC clients send the first, HTTP clients the second.
const TOKENS: [&str; 2] = ["token", "authorization"];

/// Sent by JSON gateways. The certificate of such a call is the gateway's, not the
/// client's.
const GATEWAY: &str = "grpcgateway-accept";

impl From<Source> for ClientInfo {
    fn from(source: Source) -> ClientInfo {
        ClientInfo { source, ..ClientInfo::default() }
    }
}

impl ClientInfo {
    /// The gateway, when it calls for this client. The name and the address only say whose load
    /// it is; a certificate gives no permissions through the gateway.
    pub(crate) fn through_gateway(&self) -> ClientInfo {
        let (common_name, remote) = (self.common_name.clone(), self.remote);
        ClientInfo { common_name, remote, is_secured: self.is_secured, ..Source::Gateway.into() }
    }

    /// Adds the user of the connection's certificate, or the agent's mark, to a call.
    pub(crate) fn add_to(&self, call: &mut Extensions) {
        if let Some(name) = self.common_name.as_ref().filter(|_| self.source == Source::Client) {
            call.insert(CommonName(Arc::clone(name)));
        }
        if self.source == Source::Agent {
            call.insert(ByAgent);
        }
    }
}

impl Default for Credentials {
    fn default() -> Credentials {
        Credentials::Client { token: None, common_name: None, user: None }
    }
}

impl Credentials {
    /// Reads the credentials of a call.
    pub(crate) fn read(headers: &HeaderMap, extensions: &Extensions) -> Credentials {
        if extensions.get::<ByAgent>().is_some() {
            return Credentials::Agent;
        }
        let value = TOKENS.iter().find_map(|name| headers.get(*name));
        let token = value.map(|value| {
            let token = String::from_utf8_lossy(value.as_bytes());
            token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
        });
        let common_name = extensions.get::<CommonName>();
        let common_name = common_name.filter(|_| !headers.contains_key(GATEWAY)).cloned();
        let user = value.map(|_| extensions.get::<VerifiedUser>().cloned().unwrap_or_default());
        Credentials::Client { token, common_name, user }
    }

    /// Reads the credentials of a request to a tonic service.
    pub(crate) fn of<T>(request: &tonic::Request<T>) -> Credentials {
        Credentials::read(request.metadata().as_ref(), request.extensions())
    }

    /// The token.
    pub(crate) fn token(&self) -> Option<&str> {
        match self {
            Credentials::Client { token, .. } => token.as_deref(),
            Credentials::Agent => None,
        }
    }

    /// Receives the user of the token.
    pub(crate) fn user(&self) -> Option<&VerifiedUser> {
        match self {
            Credentials::Client { user, .. } => user.as_ref(),
            Credentials::Agent => None,
        }
    }

    /// Notes the user that the token belongs to.
    pub(crate) fn on_verified(&self, name: &str) {
        if let Some(user) = self.user() {
            user.0.get_or_init(|| name.into());
        }
    }

    /// The user that the client's certificate names; a token takes precedence.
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
    /// A number that no connection had before.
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
            Credentials::read(&headers(list), &Extensions::new())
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
        let read =
            |list: &[(&'static str, &'static [u8])]| Credentials::read(&headers(list), &extensions);
        assert_eq!(read(&[]).common_name(), Some("alice"));
        assert_eq!(read(&[("grpcgateway-accept", b"*/*")]).common_name(), None);
    }

    #[test]
    fn the_gateway_gets_no_permissions_from_the_certificate_of_its_client() {
        let client = ClientInfo { common_name: Some("root".into()), ..ClientInfo::default() };
        let mut extensions = Extensions::new();
        client.through_gateway().add_to(&mut extensions);
        assert_eq!(Credentials::read(&headers(&[]), &extensions), Credentials::default());
    }

    #[test]
    fn no_metadata_makes_a_client_the_agent() {
        let claims = headers(&[("byagent", b"true"), ("is-agent", b"1"), ("token", b"agent")]);
        let client = Credentials::read(&claims, &Extensions::new());
        assert!(matches!(client, Credentials::Client { .. }));
        let mut extensions = Extensions::new();
        extensions.insert(ByAgent);
        assert_eq!(Credentials::read(&claims, &extensions), Credentials::Agent);
    }
}
