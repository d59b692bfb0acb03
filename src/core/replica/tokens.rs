//! [`AuthTokens`]: the authentication tokens of users, in the memory of this member.
//!
//! Every member applies every login, so a token is valid on all members. No token survives a
//! restart. Each use of a token resets its time to live.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::store::TokenChange;

/// The maximum number of auth tokens. At the limit, the least recently used half is dropped, and
/// those users must log in again.
const AUTH_TOKENS_MAX: usize = 1 << 16;

/// The valid auth tokens, each with its user and the time of its last use.
#[derive(Default)]
pub(super) struct AuthTokens(Mutex<BTreeMap<String, AuthTokenState>>);

struct AuthTokenState {
    user: String,
    /// The hash of the password with which the user logged in.
    password: Bytes,
    used: Duration,
}

impl AuthTokens {
    /// Adds and revokes auth tokens, as the `changes` of an applied log entry require.
    pub(super) fn apply_token_changes(&self, changes: Vec<TokenChange>, now: Duration) {
        let mut tokens = self.0.lock();
        for change in changes {
            match change {
                TokenChange::Assigned { token, user, password } => {
                    if tokens.len() >= AUTH_TOKENS_MAX {
                        evict_least_recent_half(&mut tokens);
                    }
                    tokens.insert(token, AuthTokenState { user, password, used: now });
                }
                TokenChange::Dropped(user) => tokens.retain(|_, token| token.user != user),
                TokenChange::Cleared => tokens.clear(),
            }
        }
    }

    /// Validates a token, and resets its time to live. Returns its user and the password hash at
    /// login; `None` if the token is unknown or was unused for `ttl`.
    pub(super) fn authenticate(
        &self,
        token: &str,
        now: Duration,
        ttl: Duration,
    ) -> Option<(String, Bytes)> {
        let mut tokens = self.0.lock();
        let found = tokens.get_mut(token)?;
        if now.saturating_sub(found.used) >= ttl {
            tokens.remove(token);
            return None;
        }
        found.used = now;
        Some((found.user.clone(), found.password.clone()))
    }
}

fn evict_least_recent_half(tokens: &mut BTreeMap<String, AuthTokenState>) {
    let mut used: Vec<_> = tokens.values().map(|token| token.used).collect();
    used.sort_unstable();
    let median = used[used.len() / 2];
    let mut left = tokens.len() / 2;
    tokens.retain(|_, token| {
        let goes = token.used <= median && left > 0;
        left -= usize::from(goes);
        !goes
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::replica::{NoPeers, found_in_memory, start_in_memory};
    use crate::store::{AccountChange as Change, Caller, Reply, Request};
    use kat_proto::etcdserverpb as pb;
    use kat_proto::ids::MemberId;
    use kat_proto::kat::log::{Accounts, Login};

    const TTL: Duration = Duration::from_secs(300);

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn assigned(token: &str, user: &str) -> TokenChange {
        TokenChange::Assigned { token: token.into(), user: user.into(), password: Bytes::new() }
    }

    fn user(tokens: &AuthTokens, token: &str, now: Duration, ttl: Duration) -> Option<String> {
        tokens.authenticate(token, now, ttl).map(|(user, _)| user)
    }

    #[test]
    fn being_used_keeps_a_token_alive() {
        let tokens = AuthTokens::default();
        tokens.apply_token_changes(vec![assigned("a.1", "alice")], s(0));
        assert_eq!(user(&tokens, "a.1", s(299), TTL).as_deref(), Some("alice"));
        assert_eq!(user(&tokens, "a.1", s(598), TTL).as_deref(), Some("alice"));
        assert_eq!(user(&tokens, "a.1", s(898), TTL), None);
        assert_eq!(user(&tokens, "a.1", s(898), TTL), None);
    }

    #[test]
    fn a_user_loses_all_tokens_at_once() {
        let tokens = AuthTokens::default();
        let given =
            vec![assigned("a.1", "alice"), assigned("b.1", "bob"), assigned("c.2", "alice")];
        tokens.apply_token_changes(given, s(0));
        tokens.apply_token_changes(vec![TokenChange::Dropped("alice".into())], s(1));
        assert_eq!(user(&tokens, "a.1", s(1), TTL), None);
        assert_eq!(user(&tokens, "c.2", s(1), TTL), None);
        assert_eq!(user(&tokens, "b.1", s(1), TTL).as_deref(), Some("bob"));
        tokens.apply_token_changes(vec![TokenChange::Cleared], s(2));
        assert_eq!(user(&tokens, "b.1", s(2), TTL), None);
    }

    #[test]
    fn the_least_recently_used_tokens_are_dropped_first() {
        let tokens = AuthTokens::default();
        for count in 0..AUTH_TOKENS_MAX as u64 {
            tokens.apply_token_changes(vec![assigned(&format!("t.{count}"), "u")], s(count));
        }
        let now = s(AUTH_TOKENS_MAX as u64);
        let forever = Duration::MAX;
        assert!(user(&tokens, "t.0", now, forever).is_some());
        tokens.apply_token_changes(vec![assigned("last", "u")], now);
        assert!(user(&tokens, "t.0", now, forever).is_some());
        assert!(user(&tokens, "t.1", now, forever).is_none());
        assert!(user(&tokens, "last", now, forever).is_some());
        assert_eq!(tokens.0.lock().len(), AUTH_TOKENS_MAX / 2 + 1);
    }

    #[tokio::test]
    async fn a_token_ends_with_its_password_though_it_is_not_dropped_yet() {
        let founder = pb::Member { id: 1, ..pb::Member::default() };
        let engines = found_in_memory(MemberId(1), vec![founder]);
        let running = start_in_memory(engines, Arc::new(NoPeers));
        let replica = running.replica();
        replica.ready().await.unwrap();
        let change = async |change| {
            let request = Request::Accounts(Accounts { change: Some(change) });
            replica.propose(&Caller::agent(), request).await.unwrap()
        };
        let name = "root";
        let role = "root".to_owned();
        let hashed_password = "aGFzaA==".to_owned();
        let root = pb::AuthUserAddRequest { name: name.into(), hashed_password, ..<_>::default() };
        change(Change::UserAdd(root)).await;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role };
        change(Change::UserGrantRole(grant)).await;
        change(Change::Enable(pb::AuthEnableRequest {})).await;
        let login = Login { name: name.into(), prefix: "random".into() };
        let Reply::Token { token, .. } = change(Change::Login(login)).await else { panic!() };
        let tokens = &replica.shared_state().tokens;
        let (user, password) =
            tokens.authenticate(&token, replica.shared_state().now(), TTL).unwrap();
        let revision = replica.reader().auth_revision();
        assert_eq!(replica.user_of(&token, TTL).await, Some((user.clone(), revision)));
        let hashed_password = "b3RoZXI=".to_owned();
        let other = pb::AuthUserChangePasswordRequest {
            name: name.into(),
            hashed_password,
            ..<_>::default()
        };
        change(Change::UserChangePassword(other)).await;
        // As it is after the store has changed, and before the token is dropped.
        let assigned = TokenChange::Assigned { token: token.clone(), user, password };
        tokens.apply_token_changes(vec![assigned], replica.shared_state().now());
        assert_eq!(replica.user_of(&token, TTL).await, None);
        running.stop();
    }
}
