//! Puts a root password in force, which the operator has declared outside the store.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tonic::Status;

use crate::api::blocking::run_blocking;
use crate::api::member::Member;
use kat_core::replica::Failure;
use kat_core::store::{AccountChange as Change, Caller, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::kat::log;

const ROOT: &str = "root";

/// Gives the user root this password and its role, and enables authentication. It proposes nothing
/// if that is so already. Members may do this at the same time, and repeat it after a crash.
pub(crate) async fn require_password(member: &Member, password: String) -> Result<(), Status> {
    let (replica, cost) = (&member.replica, member.options.bcrypt_cost);
    replica.linearize().await?;
    let stored = replica.reader().password_of(ROOT).map(|(hash, _)| hash).unwrap_or_default();
    let hash = move || match bcrypt::verify(&password, &String::from_utf8_lossy(&stored)) {
        Ok(true) => None,
        _ => Some(bcrypt::hash(password, cost)),
    };
    // The store gives out a hash only while authentication is on.
    let Some(hash) = run_blocking(hash).await? else { return Ok(()) };
    let hash = STANDARD.encode(hash.map_err(|why| Status::internal(why.to_string()))?);
    let (name, role) = (ROOT.to_owned(), ROOT.to_owned());
    let user = pb::AuthUserAddRequest {
        name: name.clone(),
        hashed_password: hash.clone(),
        ..<_>::default()
    };
    let password = pb::AuthUserChangePasswordRequest {
        name: name.clone(),
        hashed_password: hash,
        ..<_>::default()
    };
    for (change, may_exist) in [
        (Change::RoleAdd(pb::AuthRoleAddRequest { name: role.clone() }), true),
        (Change::UserAdd(user), true),
        (Change::UserChangePassword(password), false),
        (Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name, role }), false),
        (Change::Enable(pb::AuthEnableRequest {}), false),
    ] {
        let request = Request::Accounts(log::Accounts { change: Some(change) });
        match replica.propose(&Caller::agent(), request).await {
            Err(Failure::Rejected(_)) if may_exist => {}
            outcome => drop(outcome?),
        }
    }
    Ok(())
}
