//! Enforces a root password that the operator has configured outside the store.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tonic::Status;

use crate::api::blocking::run_blocking;
use crate::api::member::Member;
use kat_core::replica::Failure;
use kat_core::store::{AccountChange as Change, Caller, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::kat::log;

const ROOT_NAME: &str = "root";

/// The maximum attempts to set the root password. Members that start at the same time can undo each
/// other's first steps.
const PASSWORD_SETUP_ATTEMPTS_MAX: usize = 8;

/// Gives the user root this password and the role root, and enables authentication. Proposes
/// nothing if both are already in effect. Members may run this concurrently, and repeat it after a
/// crash.
pub(crate) async fn ensure_root_password(member: &Member, password: String) -> Result<(), Status> {
    let replica = &member.replica;
    let cost = member.options.bcrypt_cost;
    let mut refusal = String::new();
    for _attempt in 0..PASSWORD_SETUP_ATTEMPTS_MAX {
        replica.linearize().await?;
        let is_on = replica.reader().is_auth_on();

        // The store gives out a hash only while authentication is on.
        let stored = replica.reader().password_of(ROOT_NAME).map(|(hash, _)| hash).ok();
        if is_on && stored.is_none() {
            tracing::warn!(
                "the user root has no password, and cannot get one: it needs a certificate"
            );
            return Ok(());
        }

        let password = password.clone();
        let stored = stored.unwrap_or_default();
        // The closure returns `None` if the stored hash matches the password, so nothing must
        // change.
        let hash = move || match bcrypt::verify(&password, &String::from_utf8_lossy(&stored)) {
            Ok(true) => None,
            _ => Some(bcrypt::hash(password, cost)),
        };
        let Some(hash) = run_blocking(hash).await? else { return Ok(()) };
        let hash = STANDARD.encode(hash.map_err(|why| Status::internal(why.to_string()))?);

        // A rejected change may only have been unnecessary. The next attempt checks the result.
        for change in root_password_changes(is_on, hash) {
            let request = Request::Accounts(log::Accounts { change: Some(change) });
            match replica.propose(&Caller::agent(), request).await {
                Err(Failure::Rejected(why)) => refusal = why.to_string(),
                outcome => drop(outcome?),
            }
        }
    }
    Err(Status::failed_precondition(refusal))
}

/// Returns the auth changes that give root a password; if authentication is off (`is_on` is false),
/// they also create root and enable it. The store may reject a change that is unnecessary.
fn root_password_changes(is_on: bool, hashed_password: String) -> Vec<Change> {
    let name = || ROOT_NAME.to_owned();
    if is_on {
        let request =
            pb::AuthUserChangePasswordRequest { name: name(), hashed_password, ..<_>::default() };
        return vec![Change::UserChangePassword(request)];
    }
    vec![
        // An existing root user may have been created without a password.
        Change::UserDelete(pb::AuthUserDeleteRequest { name: name() }),
        Change::RoleAdd(pb::AuthRoleAddRequest { name: name() }),
        Change::UserAdd(pb::AuthUserAddRequest { name: name(), hashed_password, ..<_>::default() }),
        Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name(), role: name() }),
        Change::Enable(pb::AuthEnableRequest {}),
    ]
}
