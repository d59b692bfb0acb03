//! [`SharedLogin`]: the single auth token that a client uses for all its calls and endpoints.
//!
//! A login runs as a task. All calls that need it share its result, even a refusal, because the
//! server hashes the password for each login. A login that hangs at one endpoint delays no call at
//! another endpoint.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::AuthClient;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::error::{Error, Result, is_auth_off};

/// The name and password of a user of the store.
#[derive(Clone)]
pub struct Credentials {
    /// The user name.
    pub user: String,
    /// The password; never printed.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({}, <redacted>)", self.user)
    }
}

type PendingLogin = Shared<BoxFuture<'static, Result<u64>>>;

pub(crate) struct SharedLogin {
    credentials: Credentials,
    timeout: Duration,
    state: Mutex<LoginState>,
}

#[derive(Default)]
struct LoginState {
    /// The auth token; `None` while authentication is off.
    token: Option<HeaderValue>,
    /// The serial number of the current token, which counts the successful logins.
    number: u64,
    is_valid: bool,
    /// The running logins, by the name of their endpoint.
    running: BTreeMap<String, PendingLogin>,
}

impl SharedLogin {
    pub(crate) fn new(credentials: Credentials, timeout: Duration) -> Arc<SharedLogin> {
        Arc::new(SharedLogin { credentials, timeout, state: Mutex::default() })
    }

    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.state.lock().token.clone()
    }

    /// Logs in at the endpoint `name`, unless the token is valid. Returns the token's serial
    /// number.
    pub(crate) async fn ensure_token(
        self: &Arc<Self>,
        name: &str,
        auth: &AuthClient,
    ) -> Result<u64> {
        let running = {
            let mut state = self.state.lock();
            if state.is_valid {
                return Ok(state.number);
            }
            self.start_or_join_login(&mut state, name, auth)
        };
        running.await
    }

    /// Logs in again in the background, unless the token with serial `number` has already been
    /// replaced.
    pub(crate) fn refresh_token_in_background(
        self: &Arc<Self>,
        number: u64,
        name: &str,
        auth: &AuthClient,
    ) {
        let mut state = self.state.lock();
        if state.number == number {
            drop(self.start_or_join_login(&mut state, name, auth));
        }
    }

    /// Makes the next call log in, unless the token with serial `number` has already been replaced.
    pub(crate) fn invalidate_token(&self, number: u64) {
        let mut state = self.state.lock();
        state.is_valid &= state.number != number;
    }

    fn start_or_join_login(
        self: &Arc<Self>,
        state: &mut LoginState,
        name: &str,
        auth: &AuthClient,
    ) -> PendingLogin {
        let spawn = || {
            let task = tokio::spawn(Arc::clone(self).log_in(name.to_owned(), auth.clone()));
            task.map(|ended| ended.unwrap_or(Err(Error::Closed))).boxed().shared()
        };
        // A task that was dropped with its runtime has not removed itself.
        state.running.retain(|_, running| running.peek().is_none());
        state.running.entry(name.to_owned()).or_insert_with(spawn).clone()
    }

    async fn log_in(self: Arc<Self>, name: String, mut auth: AuthClient) -> Result<u64> {
        let Credentials { user, password } = self.credentials.clone();
        let doing = format!("log in as {user:?} at {name}");
        let token = match timeout(self.timeout, auth.authenticate(user, password)).await {
            Ok(Ok(response)) => Ok(response.token().parse().ok()),
            Ok(Err(error)) if is_auth_off(&error) => Ok(None),
            Ok(Err(error)) => Err(Error::from_etcd_client_error(&error, &doing, false)),
            Err(_) => Err(Error::timed_out(&doing, false)),
        };

        let mut state = self.state.lock();
        state.running.remove(&name);
        state.token = token?;
        state.number += 1;
        state.is_valid = true;
        Ok(state.number)
    }
}
