//! [`RoleAuditor`]: checks the permissions of a role after each grant and revocation.
//!
//! After an unanswered request it continues with a new role. `checkers/agreement.rs` compares all
//! roles between the members. Authentication is off: `tests/wire/guarantees/` checks the accesses.

use kat_core::store::{
    AccountChange, AuthRejection, GRANTS_FORMAT, Reader, Rejection, Reply, Request,
};
use kat_proto::authpb::Permission;
use kat_proto::etcdserverpb as pb;
use kat_proto::kat::log::Accounts;

use super::session::Auditor;
use crate::models::{Role, random_permission};
use crate::rng::Rng;

/// The only client that changes roles.
pub struct RoleAuditor {
    rng: Rng,
    /// The number in the name of the current role.
    number: u64,
    model: Role,
    /// Whether the model has all changes of the role.
    is_known: bool,
    sent: Sent,
}

enum Sent {
    Add,
    /// A grant, and the storage format that its member had before.
    Grant(Permission, u32),
    Revoke(Permission),
}

impl RoleAuditor {
    /// An auditor of a store without roles.
    pub fn new(rng: Rng) -> RoleAuditor {
        RoleAuditor { rng, number: 0, model: Role::default(), is_known: false, sent: Sent::Add }
    }

    fn name(&self) -> String {
        format!("role-{}", self.number)
    }

    fn draw(&mut self, format: u32) -> (Sent, AccountChange) {
        if !std::mem::take(&mut self.is_known) {
            self.number += 1;
            let add = pb::AuthRoleAddRequest { name: self.name() };
            return (Sent::Add, AccountChange::RoleAdd(add));
        }
        let (name, permission) = (self.name(), random_permission(&mut self.rng));
        if self.rng.chance(800) {
            let grant = pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission.clone()) };
            return (Sent::Grant(permission, format), AccountChange::RoleGrantPermission(grant));
        }
        let Permission { key, range_end, .. } = permission.clone();
        let revoke = pb::AuthRoleRevokePermissionRequest { role: name, key, range_end };
        (Sent::Revoke(permission), AccountChange::RoleRevokePermission(revoke))
    }
}

impl Auditor for RoleAuditor {
    fn request(&mut self, store: &Reader) -> Request {
        let (sent, change) = self.draw(store.format());
        self.sent = sent;
        Request::Accounts(Accounts { change: Some(change) })
    }

    fn on_answer(
        &mut self,
        answer: Result<Reply, Rejection>,
        store: &Reader,
    ) -> Result<(), String> {
        let mut refusal = None;
        match &self.sent {
            Sent::Add => self.model = Role::default(),
            Sent::Grant(given, GRANTS_FORMAT..) => self.model.grant(given.clone()),
            // The format has changed meanwhile, so either rule may have applied.
            Sent::Grant(..) if GRANTS_FORMAT <= store.format() => return Ok(()),
            Sent::Grant(given, _) => grant_as_etcd(&mut self.model, given.clone()),
            Sent::Revoke(taken) => {
                refusal =
                    (!self.model.revoke(taken)).then(|| AuthRejection::PermissionNotGranted.into());
            }
        }
        if answer.as_ref().err() != refusal.as_ref() {
            return Err(format!("the answer for {:?} is {answer:?}", self.model));
        }
        self.is_known = true;
        let listed = store.permissions_of(&self.name()).map_err(|why| why.to_string())?;
        self.model.check(&listed).map_err(|why| format!("in format {}, {why}", store.format()))
    }
}

/// The rule of the older formats: a grant can replace only the first permission with its key.
fn grant_as_etcd(role: &mut Role, given: Permission) {
    match role.0.iter_mut().find(|held| held.key == given.key) {
        Some(first) if first.range_end == given.range_end => *first = given,
        _ => role.0.push(given),
    }
}
