//! The join tokens in the store, under `/kat/join/tokens/`.
//!
//! A token's row has the hash of its secret. The row is bound to the first node that uses the
//! token, and is kept for a while after that, so that a second node learns why it is refused.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::token::{JoinToken, hash_secret};
use super::wire::{JoinCredentials, TokenRow};
use crate::keys::TOKEN_KEY_PREFIX;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{MemberId, Revision};
use kat_server::errors::{Kind, Report, store};
use kat_state::{Compare, KV, Op, StateStore};

/// The key prefix that clients of the store can read, but only kat's nodes can change.
pub(crate) const AGENT_ONLY_PREFIX: &str = "/kat/join/";

/// How long a token is kept after it has expired, in seconds.
const EXPIRED_TOKEN_RETENTION_SECONDS: i64 = 24 * 3600;

/// The stored value of a join token.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredToken {
    pub(super) hash: String,
    /// When the token expires, in seconds since 1970.
    pub(super) expires: i64,
    pub(super) is_learner: bool,
    /// The node to which the token is bound; `None` while the token is unused.
    #[serde(default)]
    pub(super) holder: Option<TokenHolder>,
    /// Whether the token's holder has completed its join.
    #[serde(default)]
    pub(super) is_spent: bool,
    /// The ID of the member that has created the token; `None` in a token of 0.7.0.
    #[serde(default)]
    pub(super) creator: Option<u64>,
}

/// The node to which a join token is bound.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TokenHolder {
    /// The hash of the node's public key.
    pub(super) key: String,
    /// The node's member id.
    pub(super) member: u64,
    pub(super) node: String,
}

impl StoredToken {
    /// Whether the token's creator has left. That machine may know the token, so it is void.
    fn is_orphaned(&self, members: &[Member]) -> bool {
        self.creator.is_some_and(|id| members.iter().all(|member| member.id != id))
    }

    /// Refuses an unused token whose creator has left.
    pub(super) fn check_creator(&self, members: &[Member]) -> Result<(), Report> {
        if self.holder.is_none() && self.is_orphaned(members) {
            let fix = "kat-agent token create   on a node of the cluster makes a new one";
            let why = "the node that has created it is no longer a member";
            return Err(Kind::TOKEN.report("the token has expired", fix).because(why));
        }
        Ok(())
    }

    /// Checks the credentials of a node that presents the token. The node to which the token is
    /// bound may continue after the token has expired.
    fn verify_credentials(&self, credentials: &JoinCredentials, now: i64) -> Result<(), Report> {
        let refused = |what: &str, why: String| {
            let fix = "kat-agent token create   on a node of the cluster makes a new one";
            Err(Kind::TOKEN.report(what, fix).because(why))
        };

        if self.hash != hash_secret(&credentials.secret) {
            return refused("the token is wrong", "its secret does not match its id".to_owned());
        }

        match &self.holder {
            Some(holder) if holder.key == credentials.key => Ok(()),
            Some(holder) => {
                let why = format!("a token works once, and {} has used it", holder.node);
                refused("the token is used", why)
            }
            None if now >= self.expires => refused(
                "the token has expired",
                format!("it was valid until {}", format_unix_time(self.expires)),
            ),
            None => Ok(()),
        }
    }
}

/// Stores a new token that is valid for `seconds`, and deletes tokens that expired long ago.
/// Returns the expiry time as text.
pub(super) async fn store_new_token(
    state: &dyn StateStore,
    token: &JoinToken,
    creator: MemberId,
    is_learner: bool,
    seconds: u64,
) -> Result<String, Report> {
    let now = Timestamp::now().as_second();
    for (id, row) in read_all_tokens(state).await? {
        if row.expires + EXPIRED_TOKEN_RETENTION_SECONDS < now {
            delete(state, &id).await?;
        }
    }

    let expires = now.saturating_add_unsigned(seconds);
    let hash = hash_secret(&token.secret);
    let creator = Some(creator.0);
    let row = StoredToken { hash, expires, is_learner, holder: None, is_spent: false, creator };
    let put = state.put(&token_key(&token.id), &encode(&row)).await;
    put.map_err(|why| store("store the token", &why))?;
    Ok(format_unix_time(expires))
}

/// Reads a stored join token and the revision of its key; `None` if there is no token with this id.
pub(super) async fn read_token(
    state: &dyn StateStore,
    id: &str,
) -> Result<Option<(StoredToken, Revision)>, Report> {
    let found = state.get(&token_key(id)).await.map_err(|why| store("read the token", &why))?;
    Ok(found.and_then(|kv| Some((decode(&kv)?, kv.version))))
}

/// Verifies the join token that a node presents. Returns the stored token and the revision of its
/// key.
pub(super) async fn find_and_verify(
    state: &dyn StateStore,
    credentials: &JoinCredentials,
) -> Result<(StoredToken, Revision), Report> {
    let (row, version) = read_token(state, &credentials.token).await?.ok_or_else(|| {
        let fix = "kat-agent token create   on a node of the cluster makes a new one";
        Kind::TOKEN.report("the cluster does not know the token", fix)
    })?;
    row.verify_credentials(credentials, Timestamp::now().as_second())?;
    Ok((row, version))
}

/// Overwrites a stored join token. Fails if its key has changed since `expected_version`.
pub(super) async fn replace_if_unchanged(
    state: &dyn StateStore,
    id: &str,
    row: &StoredToken,
    expected_version: Revision,
) -> Result<(), Report> {
    let check = [Compare { key: token_key(id), expected_version }];
    let done = state.do_transaction(&check, &[Op::put(token_key(id), encode(row))], &[]).await;
    match done {
        Ok(done) if done.committed => Ok(()),
        Ok(_) => {
            let what = "two nodes use the token at the same time";
            Err(Kind::TOKEN.report(what, "kat-agent token create   makes one for each node"))
        }
        Err(why) => Err(store("update the token", &why)),
    }
}

/// Lists the join tokens with their states, for `token list`.
pub(super) async fn list(
    state: &dyn StateStore,
    members: &[Member],
) -> Result<Vec<TokenRow>, Report> {
    let now = Timestamp::now().as_second();
    let listed = |(id, row): (String, StoredToken)| TokenRow {
        id,
        expires: format_unix_time(row.expires),
        is_learner: row.is_learner,
        state: match &row.holder {
            Some(_) if row.is_spent => "used",
            Some(_) => "joining",
            None if now >= row.expires || row.is_orphaned(members) => "expired",
            None => "unused",
        }
        .to_owned(),
        node: row.holder.map(|holder| holder.node),
    };
    Ok(read_all_tokens(state).await?.into_iter().map(listed).collect())
}

/// Deletes a token. Returns whether the token existed.
pub(super) async fn delete(state: &dyn StateStore, id: &str) -> Result<bool, Report> {
    state.delete(&token_key(id)).await.map_err(|why| store("delete the token", &why))
}

pub(super) async fn read_all_tokens(
    state: &dyn StateStore,
) -> Result<Vec<(String, StoredToken)>, Report> {
    let found = state.list(TOKEN_KEY_PREFIX).await.map_err(|why| store("list the tokens", &why))?;
    let row = |kv: KV| Some((kv.key.strip_prefix(TOKEN_KEY_PREFIX)?.to_owned(), decode(&kv)?));
    Ok(found.items.into_iter().filter_map(row).collect())
}

fn token_key(id: &str) -> String {
    format!("{TOKEN_KEY_PREFIX}{id}")
}

fn encode(row: &StoredToken) -> Vec<u8> {
    serde_json::to_vec(row).expect("a row is plain data")
}

fn decode(kv: &KV) -> Option<StoredToken> {
    serde_json::from_slice(&kv.value).ok()
}

fn format_unix_time(seconds: i64) -> String {
    Timestamp::from_second(seconds).map_or_else(|_| "never".to_owned(), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_works_once_and_for_a_while() {
        let credentials = |secret: &str, key: &str| JoinCredentials {
            token: "1".into(),
            secret: secret.into(),
            key: key.into(),
        };
        let holder = TokenHolder { key: "k".into(), member: 7, node: "node-b".into() };
        let new = StoredToken {
            hash: hash_secret("s"),
            expires: 100,
            is_learner: false,
            holder: None,
            is_spent: false,
            creator: None,
        };
        let used = StoredToken { holder: Some(holder), ..new.clone() };
        let said = |row: &StoredToken, secret: &str, key: &str, now| {
            row.verify_credentials(&credentials(secret, key), now).err().map(|report| report.what)
        };
        assert_eq!(said(&new, "s", "k", 99), None);
        assert_eq!(said(&new, "x", "k", 99).unwrap(), "the token is wrong");
        assert_eq!(said(&new, "s", "k", 100).unwrap(), "the token has expired");
        assert_eq!(said(&used, "s", "k", 100), None, "its node goes on");
        assert_eq!(said(&used, "s", "other", 99).unwrap(), "the token is used");
        assert_eq!(said(&used, "x", "k", 99).unwrap(), "the token is wrong");
    }
}
