//! [`Connection`]: gRPC calls to one client URL, with the login of a user.

use std::time::Duration;

use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::channel::connect_to;
use super::tls::ClientTls;
use kat_core::refusals;
use kat_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use kat_proto::report::causes;

/// The size limit of a response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The credentials with which a client authenticates, apart from its TLS certificate.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Login {
    /// No credentials: calls are sent without an auth token.
    #[default]
    None,
    /// A user and password, which are exchanged for an auth token.
    Password {
        /// The user's name.
        user: String,
        /// The user's password.
        password: String,
    },
    /// A token from an earlier login.
    Token(String),
}

/// A gRPC connection to one member's client URL, with an optional login. It connects lazily, on the
/// tokio runtime of its first call.
pub struct Connection {
    /// The client URL.
    pub url: String,
    tls: Option<ClientTls>,
    login: Login,
    channel: Mutex<Option<Channel>>,
    token: Mutex<Option<String>>,
}

impl Connection {
    /// Creates the connection, without connecting yet.
    pub fn new(url: String, tls: Option<ClientTls>, login: Login) -> Connection {
        Connection { url, tls, login, channel: Mutex::default(), token: Mutex::default() }
    }

    /// Makes a unary call within the timeout `limit`, and logs in first if necessary.
    pub async fn call<Q, A>(
        &self,
        method: &'static str,
        message: Q,
        limit: Duration,
    ) -> Result<A, Status>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let calling = Box::pin(async {
            let known = self.token.lock().clone();
            if known.is_some() {
                match self.send_unary(method, request_with_token(message.clone(), known)).await {
                    Err(why) if is_stale_token(&why) => *self.token.lock() = None,
                    outcome => return outcome,
                }
            }

            match self.log_in().await {
                Ok(token) => self.send_unary(method, request_with_token(message, token)).await,
                // A login needs a quorum and a voter. Authentication may be off, so try anyway.
                Err(why)
                    if lacks_quorum(&why) || matches_refusal(&why, refusals::NOT_FOR_LEARNER) =>
                {
                    let outcome = self.send_unary(method, request_with_token(message, None)).await;
                    // A denial shows that the login was needed, so the login's error is the cause.
                    outcome.map_err(|refused| if is_denied(&refused) { why } else { refused })
                }
                Err(why) => Err(why),
            }
        });

        timeout(limit, calling).await.unwrap_or_else(|_elapsed| {
            // The connection may be dead, and the kernel takes a minute to notice that.
            *self.channel.lock() = None;
            Err(Status::deadline_exceeded("timed out"))
        })
    }

    /// Makes a server-streaming gRPC call with the cached auth token. It never logs in, so the
    /// caller must first make a unary call that does.
    pub async fn stream<Q, A>(
        &self,
        method: &'static str,
        message: Q,
    ) -> Result<Streaming<A>, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let token = match &self.login {
            Login::Token(token) => Some(token.clone()),
            _ => self.token.lock().clone(),
        };
        let mut grpc = self.ready_grpc_client().await?;
        let path = PathAndQuery::from_static(method);
        let response =
            grpc.server_streaming(request_with_token(message, token), path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Copies the auth token of `other`, a connection to another member, unless this connection
    /// already has a token.
    pub fn share_token(&self, other: &Connection) {
        let token = other.token.lock().clone();
        let mut own = self.token.lock();
        *own = own.take().or(token);
    }

    /// Logs in and returns the auth token; `None` without credentials, or if authentication is off.
    pub async fn log_in(&self) -> Result<Option<String>, Status> {
        let (name, password) = match &self.login {
            Login::None => return Ok(None),
            Login::Token(token) => return Ok(Some(token.clone())),
            Login::Password { user, password } => (user.clone(), password.clone()),
        };

        let mut login = Request::new(AuthenticateRequest { name, password });
        // With `hasleader`, a member without a raft leader fails at once instead of waiting. With
        // `kat-command`, the login is left out of `top`.
        for name in ["hasleader", "kat-command"] {
            login.metadata_mut().insert(name, tonic::metadata::MetadataValue::from_static("true"));
        }

        match self.send_unary("/etcdserverpb.Auth/Authenticate", login).await {
            Ok(AuthenticateResponse { token, .. }) => {
                *self.token.lock() = Some(token.clone());
                Ok(Some(token))
            }
            Err(why) if matches_refusal(&why, refusals::AUTH_NOT_ENABLED) => Ok(None),
            Err(why) => Err(why),
        }
    }

    async fn send_unary<Q, A>(&self, method: &'static str, request: Request<Q>) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.ready_grpc_client().await?;
        let path = PathAndQuery::from_static(method);
        Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
    }

    async fn ready_grpc_client(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel()?).max_decoding_message_size(RESPONSE_BYTES_MAX);
        grpc.ready().await.map_err(|why| Status::from_error(why.into()))?;
        Ok(grpc)
    }

    fn channel(&self) -> Result<Channel, Status> {
        let mut channel = self.channel.lock();
        if let Some(channel) = &*channel {
            return Ok(channel.clone());
        }
        let made = connect_to(&self.url, self.tls.as_ref());
        let made = made.map_err(|why| Status::unavailable(format!("not a URL: {why}")))?;
        Ok(channel.insert(made).clone())
    }
}

fn request_with_token<Q>(message: Q, token: Option<String>) -> Request<Q> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("kat-command", tonic::metadata::MetadataValue::from_static("true"));
    if let Some(token) = token.and_then(|token| token.parse().ok()) {
        request.metadata_mut().insert("token", token);
    }
    request
}

fn matches_refusal(why: &Status, refusal: refusals::Refusal) -> bool {
    why.message() == refusal.text()
}

/// Whether an error means that the auth token has expired, or predates a change of users or roles.
fn is_stale_token(why: &Status) -> bool {
    why.code() == Code::Unauthenticated || matches_refusal(why, refusals::AUTH_OLD_REVISION)
}

/// Whether an error means that the member has no raft leader.
pub fn lacks_quorum(why: &Status) -> bool {
    matches_refusal(why, refusals::NO_LEADER)
}

/// Whether an error means that authentication failed: a wrong user or password, or a stale token.
pub fn is_unidentified(why: &Status) -> bool {
    is_stale_token(why) || matches_refusal(why, refusals::AUTH_FAILED)
}

/// Whether an error means that the caller failed authentication or lacks permission.
pub fn is_denied(why: &Status) -> bool {
    why.code() == Code::PermissionDenied
        || is_unidentified(why)
        || matches_refusal(why, refusals::USER_EMPTY)
        || matches_refusal(why, refusals::USER_NOT_FOUND)
}

/// Returns the message of a gRPC status, or that of its innermost source if a transport error
/// caused it.
pub fn cause(why: &Status) -> String {
    causes(why).skip(1).last().map_or_else(|| why.message().to_owned(), ToString::to_string)
}
