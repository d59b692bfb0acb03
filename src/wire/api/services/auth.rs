//! The service `Auth`: users, roles, permissions, and tokens for users who log in.
//!
//! The member that receives a password hashes it, or compares it with the stored hash, so
//! passwords never get into the log. This takes long, so it is done on threads of its own
//! (`password_queue.rs`). Requests that only read are served from the store.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tonic::{Request, Response, Status};

use crate::api::blocking::run_blocking;
use crate::api::client::ConnectionNumber;
use crate::api::client::Credentials;
use crate::api::load::tally::SharedTally;
use crate::api::member::{Member, panic_on_unexpected_reply};
use crate::api::options::TokenKind;
use crate::api::services::known_passwords::PasswordCache;
use crate::api::services::password_queue::PasswordQueue;
use crate::api::status::{self, Refusal};
use crate::api::tokens::jwt::{self, TokenContent};
use kat_core::store::{self, AccountChange as Change, GRANTS_FORMAT, Reply};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::auth_server::Auth;
use kat_proto::kat::log;

/// The maximum password length for bcrypt, in bytes. bcrypt ignores the rest of a longer password.
pub const PASSWORD_BYTES_MAX: usize = 72;

/// The name of the peer query that makes the raft leader raise the cluster's storage format
/// version, if all members support a newer one.
pub const FORMAT_QUERY: &str = "format";
/// How long to wait for the raft leader to answer the request to raise the storage format.
const FORMAT_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of random letters at the start of a simple auth token.
const TOKEN_PREFIX_LENGTH: usize = 16;

/// The service `Auth`.
pub(crate) struct AuthService {
    member: Arc<Member>,
    turns: PasswordQueue,
    known: Arc<PasswordCache>,
}

/// Returns the number of the connection on which a request arrived.
fn connection_number<T>(request: &Request<T>) -> ConnectionNumber {
    request.extensions().get().copied().unwrap_or_default()
}

type ServiceResult<T> = Result<Response<T>, Status>;

impl AuthService {
    /// Creates the `Auth` service of a member.
    pub(crate) fn new(member: Arc<Member>) -> AuthService {
        AuthService { member, turns: PasswordQueue::new(), known: Arc::new(PasswordCache::new()) }
    }

    /// Proposes a change of users, roles or the auth state; returns the header of the response.
    async fn propose_auth_change(
        &self,
        credentials: &Credentials,
        change: Change,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        // The applier checks the role, but not whether the token has been revoked.
        self.member.check_admin_linearized(credentials).await?;
        if let Change::RoleGrantPermission(grant) = &change {
            self.raise_format_for_grant(grant).await;
        }

        let request = store::Request::Accounts(log::Accounts { change: Some(change) });
        match self.member.propose_with_credentials(credentials, request).await? {
            Reply::Accounts(revision) => Ok(Some(self.member.response_header(revision))),
            other => panic_on_unexpected_reply(&other),
        }
    }

    /// Asks the raft leader to raise the storage format version now, if the result of a permission
    /// grant depends on that version. Otherwise the leader raises it only seconds after a
    /// bootstrap, an upgrade or a migration.
    async fn raise_format_for_grant(&self, grant: &pb::AuthRoleGrantPermissionRequest) {
        let Member { replica, peers, .. } = &*self.member;
        let reader = replica.reader();
        if GRANTS_FORMAT <= reader.format() || reader.is_compatible() {
            return;
        }

        let Some(given) = &grant.perm else { return };
        let Some(leader) = replica.status().leader else { return };
        let held = reader.permissions_of(&grant.name).unwrap_or_default();
        if held.iter().filter(|permission| permission.key == given.key).count() > 1 {
            peers.query::<_, ()>(leader, FORMAT_QUERY, &(), FORMAT_QUERY_TIMEOUT).await.ok();
        }
    }

    /// Hashes the new password of a user, if the caller may set it. The permission is checked again
    /// when the change is applied. An unchanged password keeps its hash, so that the user's watches
    /// continue.
    async fn hash_new_password(
        &self,
        credentials: &Credentials,
        connection: ConnectionNumber,
        user: &str,
        password: String,
    ) -> Result<String, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(status::PASSWORD_TOO_LONG.into());
        }
        let caller = self.member.identify_caller_linearized(credentials).await?;
        self.member.reader().may_administer(&caller)?;

        let cost = self.member.options.bcrypt_cost;
        // `stored` is the user's current hash. It is kept only if it has the configured cost.
        let stored = self.member.reader().password_mark(user).unwrap_or_default();
        let stored = String::from_utf8_lossy(&stored).into_owned();
        let has_cost = stored.parse().is_ok_and(|hash: bcrypt::HashParts| hash.get_cost() == cost);
        let work = move || {
            let is_unchanged = has_cost && bcrypt::verify(&password, &stored).unwrap_or(false);
            if is_unchanged { Ok(stored) } else { bcrypt::hash(password, cost) }
        };

        let hashed = self.turns.run_with_permit(&caller.user, connection, work).await?;
        hashed
            .map(|hash| STANDARD.encode(hash))
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Returns whether `password` matches the bcrypt `hash`. A password that was verified before
    /// skips the queue and bcrypt.
    async fn verify_password(
        &self,
        name: &str,
        connection: ConnectionNumber,
        password: Vec<u8>,
        hash: Vec<u8>,
    ) -> Result<bool, Status> {
        let fingerprint = self.known.fingerprint(&password, &hash);
        if self.known.is_verified(name, fingerprint) {
            return Ok(true);
        }

        let known = Arc::clone(&self.known);
        let user = name.to_owned();
        let compare = move || {
            // Another login may have verified this password in the meantime.
            if known.is_verified(&user, fingerprint) {
                return true;
            }

            // A user without a hash has no password, so none is right.
            let hash = String::from_utf8(hash).unwrap_or_default();
            let is_right = bcrypt::verify(password, &hash).unwrap_or(false);
            if is_right {
                known.insert_verified(user, fingerprint);
            }
            is_right
        };
        self.turns.run_with_permit(name, connection, compare).await
    }

    /// Issues a token for a user whose password was correct at `auth_revision`. `password` is the
    /// fingerprint of the password's hash (`jwt::password_fingerprint`). Returns `None` if users or
    /// roles have changed since.
    async fn issue_token(
        &self,
        name: &str,
        password: String,
        auth_revision: u64,
    ) -> Result<Option<pb::AuthenticateResponse>, Status> {
        // Only a simple token has a random prefix; a JWT is signed below.
        let prefix = match self.member.options.tokens {
            TokenKind::Simple(_) => random_token_prefix(),
            TokenKind::Signed(_) | TokenKind::None => String::new(),
        };
        let login = log::Login { name: name.to_owned(), prefix };
        let change = Some(Change::Login(login));
        let request = store::Request::Accounts(log::Accounts { change });
        let (token, revision) = match self.member.propose_as_server(request).await? {
            Reply::Token { token, revision } => (token, revision),
            other => panic_on_unexpected_reply(&other),
        };

        let token = match &self.member.options.tokens {
            TokenKind::Simple(_) => token,
            TokenKind::Signed(jwt) => {
                let jwt = Arc::clone(jwt);
                let user = name.to_owned();
                let known = TokenContent { user, auth_revision, password: Some(password) };
                let signed = run_blocking(move || jwt.sign(&known)).await?;
                signed.map_err(Refusal::from)?
            }
            TokenKind::None => return Err(status::AUTH_FAILED.into()),
        };

        if self.member.reader().auth_revision() != auth_revision {
            return Ok(None);
        }
        let header = Some(self.member.response_header(revision));
        Ok(Some(pb::AuthenticateResponse { header, token }))
    }
}

/// Truncates a password to the bytes that bcrypt compares, so that the rest is freed before the
/// caller waits in the password queue.
fn truncate_password(password: String) -> Vec<u8> {
    let mut compared = password.into_bytes();
    compared.truncate(PASSWORD_BYTES_MAX);
    compared.shrink_to_fit();
    compared
}

/// A random prefix for a token.
fn random_token_prefix() -> String {
    const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let draw = || uuid::Uuid::new_v4().as_u128();
    // Some bits of a UUID are fixed; the other UUID makes them random too.
    let mut left = draw() ^ draw().rotate_left(64);
    let letters = (0..TOKEN_PREFIX_LENGTH).map(|_| {
        let letter = LETTERS[usize::try_from(left % 52).unwrap_or(0)];
        left /= 52;
        char::from(letter)
    });
    letters.collect()
}

/// Implements `Auth` from a block of methods, and a list of the calls that only propose their
/// request.
macro_rules! serve {
    ({ $($served:item)* } $($call:ident($request:ident) -> $response:ident = $change:ident;)*) => {
        #[tonic::async_trait]
        impl Auth for AuthService {
            $($served)*
            $(async fn $call(
                &self,
                request: Request<pb::$request>,
            ) -> ServiceResult<pb::$response> {
                let credentials = Credentials::from_request(&request);
                let change = Change::$change(request.into_inner());
                let header = self.propose_auth_change(&credentials, change).await?;
                Ok(Response::new(pb::$response { header }))
            })*
        }
    };
}

serve! {
    {
        async fn auth_status(
            &self,
            request: Request<pb::AuthStatusRequest>,
        ) -> ServiceResult<pb::AuthStatusResponse> {
            self.member.identify_caller_linearized(&Credentials::from_request(&request)).await?;
            let reader = self.member.reader();
            Ok(Response::new(pb::AuthStatusResponse {
                header: self.member.current_response_header(),
                enabled: reader.is_auth_on(),
                auth_revision: reader.auth_revision(),
            }))
        }

        async fn authenticate(
            &self,
            request: Request<pb::AuthenticateRequest>,
        ) -> ServiceResult<pb::AuthenticateResponse> {
            let connection = connection_number(&request);
            // kat's own commands set this header, so that `top` does not list their logins.
            let is_command = request.metadata().contains_key("kat-command");
            let tally = SharedTally::from_request(&request);
            let pb::AuthenticateRequest { name, password } = request.into_inner();
            let password = truncate_password(password);

            self.member.replica.linearize().await?;
            loop {
                let (hash, auth_revision) = self.member.reader().password_of(&name)?;
                let mark = jwt::password_fingerprint(&hash);
                if !self.verify_password(&name, connection, password.clone(), hash).await? {
                    return Err(status::AUTH_FAILED.into());
                }

                // There is no token if users or roles have changed during the comparison. The next
                // round then compares with the current hash.
                if let Some(response) = self.issue_token(&name, mark, auth_revision).await? {
                    if is_command {
                        tally.exclude_from_load();
                    }
                    return Ok(Response::new(response));
                }
            }
        }

        async fn user_add(
            &self,
            request: Request<pb::AuthUserAddRequest>,
        ) -> ServiceResult<pb::AuthUserAddResponse> {
            let credentials = Credentials::from_request(&request);
            let connection = connection_number(&request);
            let mut request = request.into_inner();

            let password = std::mem::take(&mut request.password);
            let has_no_password = request.options.is_some_and(|options| options.no_password);
            request.hashed_password = if has_no_password {
                String::new()
            } else {
                self.hash_new_password(&credentials, connection, &request.name, password).await?
            };

            let header = self.propose_auth_change(&credentials, Change::UserAdd(request)).await?;
            Ok(Response::new(pb::AuthUserAddResponse { header }))
        }

        async fn user_change_password(
            &self,
            request: Request<pb::AuthUserChangePasswordRequest>,
        ) -> ServiceResult<pb::AuthUserChangePasswordResponse> {
            let credentials = Credentials::from_request(&request);
            let connection = connection_number(&request);
            let mut request = request.into_inner();

            let password = std::mem::take(&mut request.password);
            // Without a password, the hash in the request is used, as in etcd.
            if !password.is_empty() {
                let user = &request.name;
                request.hashed_password =
                    self.hash_new_password(&credentials, connection, user, password).await?;
            }

            let header =
                self.propose_auth_change(&credentials, Change::UserChangePassword(request)).await?;
            Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
        }

        async fn user_list(
            &self,
            request: Request<pb::AuthUserListRequest>,
        ) -> ServiceResult<pb::AuthUserListResponse> {
            self.member.check_admin_linearized(&Credentials::from_request(&request)).await?;
            let header = self.member.current_response_header();
            let users = self.member.reader().users();
            Ok(Response::new(pb::AuthUserListResponse { header, users }))
        }

        async fn role_list(
            &self,
            request: Request<pb::AuthRoleListRequest>,
        ) -> ServiceResult<pb::AuthRoleListResponse> {
            self.member.check_admin_linearized(&Credentials::from_request(&request)).await?;
            let header = self.member.current_response_header();
            let roles = self.member.reader().roles();
            Ok(Response::new(pb::AuthRoleListResponse { header, roles }))
        }

        async fn user_get(
            &self,
            request: Request<pb::AuthUserGetRequest>,
        ) -> ServiceResult<pb::AuthUserGetResponse> {
            let credentials = Credentials::from_request(&request);
            let caller = self.member.identify_caller_linearized(&credentials).await?;
            let name = request.into_inner().name;
            let reader = self.member.reader();

            // A user may read its own account.
            if name != caller.user {
                reader.may_administer(&caller)?;
            }

            let header = self.member.current_response_header();
            let roles = reader.roles_of(&name)?;
            Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
        }

        async fn role_get(
            &self,
            request: Request<pb::AuthRoleGetRequest>,
        ) -> ServiceResult<pb::AuthRoleGetResponse> {
            let credentials = Credentials::from_request(&request);
            let caller = self.member.identify_caller_linearized(&credentials).await?;
            let role = request.into_inner().role;
            let reader = self.member.reader();

            let own = reader.roles_of(&caller.user).unwrap_or_default();
            // A user may read its own roles.
            if !own.contains(&role) {
                reader.may_administer(&caller)?;
            }

            let header = self.member.current_response_header();
            let perm = reader.permissions_of(&role)?;
            Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
        }
    }
    auth_enable(AuthEnableRequest) -> AuthEnableResponse = Enable;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse = Disable;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse = UserDelete;
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse = UserGrantRole;
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse = UserRevokeRole;
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse = RoleAdd;
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse = RoleDelete;
    role_grant_permission(AuthRoleGrantPermissionRequest)
        -> AuthRoleGrantPermissionResponse = RoleGrantPermission;
    role_revoke_permission(AuthRoleRevokePermissionRequest)
        -> AuthRoleRevokePermissionResponse = RoleRevokePermission;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_long_password_is_freed() {
        assert_eq!(truncate_password("secret".to_owned()), b"secret");
        let long = truncate_password("ä".repeat(1 << 20));
        assert_eq!((long.len(), long.capacity()), (PASSWORD_BYTES_MAX, PASSWORD_BYTES_MAX));
        let hash = bcrypt::hash("ä".repeat(36), 4).unwrap();
        assert!(bcrypt::verify(long, &hash).unwrap());
    }

    #[test]
    fn prefixes_are_random_letters() {
        let one = random_token_prefix();
        let other = random_token_prefix();
        assert_ne!(one, other);
        assert!(one.len() == TOKEN_PREFIX_LENGTH && one.chars().all(|c| c.is_ascii_alphabetic()));
    }
}
