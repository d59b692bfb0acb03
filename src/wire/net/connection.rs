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

/// The proof of a user's identity, apart from a certificate.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Login {
    /// No login.
    #[default]
    None,
    /// A login, which yields a token.
    Password {
        /// The user's name.
        user: String,
        /// The user's password.
        password: String,
    },
    /// A token from an earlier login.
    Token(String),
}

/// One client URL. It connects with its first call, on the runtime of that call.
pub struct Connection {
    /// The client URL.
    pub url: String,
    tls: Option<ClientTls>,
    login: Login,
    channel: Mutex<Option<Channel>>,
    token: Mutex<Option<String>>,
}

impl Connection {
    /// Prepares the connection.
    pub fn new(url: String, tls: Option<ClientTls>, login: Login) -> Connection {
        Connection { url, tls, login, channel: Mutex::default(), token: Mutex::default() }
    }

    /// Makes a call, after a login if it needs one.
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
                match self.send(method, request(message.clone(), known)).await {
                    Err(why) if is_stale(&why) => *self.token.lock() = None,
                    outcome => return outcome,
                }
            }
            match self.log_in().await {
                Ok(token) => self.send(method, request(message, token)).await,
                // A login needs a quorum, and a voter. Authentication may be off, though.
                Err(why) if lacks_quorum(&why) || is(&why, refusals::NOT_FOR_LEARNER) => {
                    let outcome = self.send(method, request(message, None)).await;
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

    /// Makes a call with a streamed response, right after another call has logged in.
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
        let (mut grpc, path) = (self.grpc().await?, PathAndQuery::from_static(method));
        let response = grpc.server_streaming(request(message, token), path, ProstCodec::default());
        Ok(response.await?.into_inner())
    }

    /// Uses the token of another member of the cluster, unless this one has its own.
    pub fn share_token(&self, other: &Connection) {
        let token = other.token.lock().clone();
        let mut own = self.token.lock();
        *own = own.take().or(token);
    }

    /// Returns the token of the user, if the member needs one.
    pub async fn log_in(&self) -> Result<Option<String>, Status> {
        let (name, password) = match &self.login {
            Login::None => return Ok(None),
            Login::Token(token) => return Ok(Some(token.clone())),
            Login::Password { user, password } => (user.clone(), password.clone()),
        };
        let mut login = Request::new(AuthenticateRequest { name, password });
        // Without a raft leader the member refuses at once, and does not wait for one.
        // The login of a command is left out of `top`.
        for name in ["hasleader", "kat-command"] {
            login.metadata_mut().insert(name, tonic::metadata::MetadataValue::from_static("true"));
        }
        match self.send("/etcdserverpb.Auth/Authenticate", login).await {
            Ok(AuthenticateResponse { token, .. }) => {
                *self.token.lock() = Some(token.clone());
                Ok(Some(token))
            }
            Err(why) if is(&why, refusals::AUTH_NOT_ENABLED) => Ok(None),
            Err(why) => Err(why),
        }
    }

    async fn send<Q, A>(&self, method: &'static str, request: Request<Q>) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let (mut grpc, path) = (self.grpc().await?, PathAndQuery::from_static(method));
        Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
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

fn request<Q>(message: Q, token: Option<String>) -> Request<Q> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("kat-command", tonic::metadata::MetadataValue::from_static("true"));
    if let Some(token) = token.and_then(|token| token.parse().ok()) {
        request.metadata_mut().insert("token", token);
    }
    request
}

fn is(why: &Status, refusal: refusals::Refusal) -> bool {
    why.message() == refusal.text()
}

/// Whether a token has expired, or is older than a change of the users.
fn is_stale(why: &Status) -> bool {
    why.code() == Code::Unauthenticated || is(why, refusals::AUTH_OLD_REVISION)
}

/// Tells whether the member has no raft leader.
pub fn lacks_quorum(why: &Status) -> bool {
    is(why, refusals::NO_LEADER)
}

/// Tells whether the member does not accept the user, or its token or password.
pub fn is_unidentified(why: &Status) -> bool {
    is_stale(why) || is(why, refusals::AUTH_FAILED)
}

/// Tells whether the member refuses a call because of the user who makes it.
pub fn is_denied(why: &Status) -> bool {
    why.code() == Code::PermissionDenied
        || is_unidentified(why)
        || is(why, refusals::USER_EMPTY)
        || is(why, refusals::USER_NOT_FOUND)
}

/// Returns the text of an error, or that of its cause if the connection has failed.
pub fn cause(why: &Status) -> String {
    causes(why).skip(1).last().map_or_else(|| why.message().to_owned(), ToString::to_string)
}
