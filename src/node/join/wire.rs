//! What a new node and a node of the cluster tell each other, as JSON, and what the commands
//! about tokens get.

use serde::{Deserialize, Serialize};

/// The answer to a node that knows nothing yet.
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// The certificate of the CA, as PEM.
    pub(crate) authority: String,
    /// The clock, in seconds since 1970.
    pub(crate) now: i64,
}

/// How a node shows that it may join.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Credentials {
    /// The id of the token.
    pub(crate) token: String,
    pub(crate) secret: String,
    /// The hash of the node's public key.
    pub(crate) key: String,
}

/// A node asks whether it may join.
#[derive(Serialize, Deserialize)]
pub(crate) struct Question {
    pub(crate) credentials: Credentials,
    /// The name that the node will have.
    pub(crate) node: String,
    /// Whether it joins although a voter is down.
    pub(crate) allow_degraded: bool,
}

/// What a node needs to know to prepare its start.
#[derive(Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) cluster: String,
    pub(crate) uid: String,
    /// The stored configuration.
    pub(crate) config: String,
    /// The ids of all members.
    pub(crate) members: Vec<u64>,
    /// Whether the node stays a learner.
    pub(crate) is_learner: bool,
    /// Whether the node takes the place of one that is down.
    pub(crate) replaces: bool,
}

/// A node asks to become a learner.
#[derive(Serialize, Deserialize)]
pub(crate) struct Application {
    pub(crate) question: Question,
    pub(crate) peer_urls: Vec<String>,
    /// A certificate request as PEM, and the names for the certificate.
    pub(crate) request: String,
    pub(crate) hosts: Vec<String>,
}

/// The node is a learner.
#[derive(Serialize, Deserialize)]
pub(crate) struct Admission {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    /// The certificate of the node, and the key of the CA, as PEM.
    pub(crate) certificate: String,
    pub(crate) authority_key: String,
    /// How many members there are now.
    pub(crate) members: usize,
}

/// How a node that joins stands in the cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct Standing {
    /// The last committed entry of the log.
    pub(crate) commit: u64,
    /// The voters of the cluster.
    pub(crate) voters: usize,
    /// Whether the join is complete.
    pub(crate) is_complete: bool,
}

/// The wish for a token.
#[derive(Serialize, Deserialize)]
pub(crate) struct TokenWish {
    pub(crate) is_learner: bool,
    pub(crate) seconds: u64,
}

/// A new token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Its text, which is a secret.
    pub token: String,
    /// Where the new node connects.
    pub url: String,
    /// When it expires.
    pub expires: String,
}

/// A token, as it is listed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenRow {
    /// Names the token.
    pub id: String,
    /// When it expires, if no node uses it.
    pub expires: String,
    /// Whether its node stays a learner.
    pub is_learner: bool,
    /// `unused`, `joining`, `used` or `expired`.
    pub state: String,
    /// The node that uses it.
    pub node: Option<String>,
}
