//! What an operator may set for the API. The defaults are those of etcd, except for
//! which browsers are served.

use std::sync::Arc;
use std::time::Duration;

use crate::api::access::Access;
use crate::api::tokens::jwt::Jwt;

/// How long a request may take beyond two election timeouts, as in etcd.
const REQUEST_MARGIN: Duration = Duration::from_secs(5);

/// How long a request may wait for the raft log, or for the raft leader.
pub fn request_timeout(election: Duration) -> Duration {
    REQUEST_MARGIN + 2 * election
}

/// The options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The largest encoded proposal; a message may be 512 KiB larger.
    pub request_bytes_max: usize,
    /// Operations in each list of a txn.
    pub txn_ops_max: usize,
    /// What all answers may take that are whole in memory.
    pub answers_bytes_max: usize,
    /// How often quiet watchers that asked for it are told of progress.
    pub progress_every: Duration,
    /// HTTP/2 streams per connection.
    pub streams_max: u32,
    /// Seconds of the shortest lease: one and a half election timeouts.
    pub lease_ttl_min: i64,
    /// What a login is worth.
    pub tokens: TokenKind,
    /// The cost of hashing a password: each more takes twice the time.
    pub bcrypt_cost: u32,
    /// How many learners there may be.
    pub learners_max: u32,
    /// Whether members can be added.
    pub adds_members: bool,
    /// Only the agent writes keys that begin so. Clients may read and delete them.
    pub agent_keys: Option<&'static str>,
    /// Whether changes of members are refused that would cost quorum.
    pub strict_reconfig: bool,
    /// How long raft waits for its leader; streams that want one wait thrice.
    pub election_timeout: Duration,
    /// After how long a silent client is asked whether it lives; zero is never.
    pub ping_every: Duration,
    /// How long it may take to answer that.
    pub ping_timeout: Duration,
    /// From when on a unary call is slow, and told in the log.
    pub slow_after: Duration,
    /// From when on a read is slow, and told in the log as applying is.
    pub slow_apply: Duration,
    /// Whether the duration of every call is measured.
    pub is_extensive: bool,
    /// The switches of features, to be told.
    pub features: Vec<Feature>,
    /// What is served over HTTP/1.1, and to whom.
    pub web: Web,
}

/// A feature that can be switched.
#[derive(Clone, Debug)]
pub struct Feature {
    /// Its name.
    pub name: &'static str,
    /// How far it has come.
    pub stage: &'static str,
    /// Whether it is on.
    pub is_on: bool,
}

/// What is served over HTTP/1.1, and to whom.
#[derive(Clone, Debug)]
pub struct Web {
    /// Which requests of browsers are served.
    pub access: Access,
    /// Whether there is a JSON gateway.
    pub has_gateway: bool,
}

impl Default for Web {
    fn default() -> Web {
        Web { access: Access::Local, has_gateway: true }
    }
}

/// What those get who know a password.
#[derive(Clone, Debug)]
pub enum TokenKind {
    /// Letters that members remember, for as long after each use.
    Simple(Duration),
    /// A signed token, which every member verifies by itself.
    Signed(Arc<Jwt>),
    /// No token: logins are refused.
    None,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            request_bytes_max: 1_572_864,
            txn_ops_max: 128,
            answers_bytes_max: 256 << 20,
            progress_every: Duration::from_secs(600),
            streams_max: u32::MAX,
            lease_ttl_min: 2,
            tokens: TokenKind::Simple(Duration::from_secs(300)),
            bcrypt_cost: 10,
            learners_max: 1,
            adds_members: true,
            agent_keys: None,
            strict_reconfig: true,
            election_timeout: Duration::from_secs(1),
            ping_every: Duration::from_secs(2 * 3600),
            ping_timeout: Duration::from_secs(20),
            slow_after: Duration::from_millis(300),
            slow_apply: Duration::from_millis(100),
            is_extensive: false,
            features: Vec::new(),
            web: Web::default(),
        }
    }
}
