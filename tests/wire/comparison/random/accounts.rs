//! Users, roles and logins of a [`Session`].

use kat_proto::authpb::{Permission, UserAddOptions};
use kat_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};

use super::generator::{ENDS, Generator, KEYS};
use super::session::Session;
use super::streams::MARKER;
use crate::differences::faults::EtcdFault;

const USERS: [&str; 4] = ["root", "alice", "bob", ""];
const ROLES: [&str; 4] = ["root", "a", "b", ""];
const PASSWORDS: [&str; 3] = ["1", "2", ""];

/// A token that no server issued.
const FORGED: &str = "aaaaaaaaaaaaaaaa.1";

impl Session {
    /// Chooses the user of the next requests; `root` most often.
    pub(super) fn choose_user(&mut self, random: &mut Generator) {
        let name = random.pick(&["root", "root", "root", "alice", "alice", "bob", "", "forged"]);
        self.wire.token = match name {
            "forged" => Some(FORGED.to_owned()),
            name => self.tokens.get(name).cloned().flatten(),
        };
    }

    /// Logs in as `root` if authentication is on; returns the previous token.
    pub(super) async fn log_in_as_root(&mut self) -> Option<String> {
        let token = self.wire.token.clone();
        if self.has_accounts {
            self.log_in("root", self.passwords.get("root").copied().unwrap_or_default()).await;
        }
        token
    }

    async fn log_in(&mut self, name: &'static str, password: &str) {
        self.wire.log_in(name, password).await;
        if self.wire.token.is_some() {
            self.tokens.insert(name, self.wire.token.clone());
        }
    }

    async fn add_user(&mut self, name: &'static str, password: &'static str, bare: bool) {
        let options = bare.then_some(UserAddOptions { no_password: true });
        let password = if name == "root" && password.is_empty() { "1" } else { password };
        let request = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            options,
            ..Default::default()
        };
        if self.wire.user_add(request).await.is_some() {
            self.passwords.insert(name, password);
        }
    }

    async fn grant_role(&mut self, user: &'static str, role: &'static str) {
        self.grants.push((user, role));
        let request = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.wire.user_grant_role(request).await;
    }

    async fn permit(&mut self, role: &str, perm: Permission) {
        let held = self.permissions.entry(role.to_owned()).or_default();
        let mut same_key = held.iter().filter(|it| it.key == perm.key);
        let is_missed = same_key.position(|it| it.range_end == perm.range_end) > Some(0);
        if is_missed && self.wire.avoids(EtcdFault::GrantKeepsOldPermission) {
            return;
        }
        let request =
            AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm.clone()) };
        if self.wire.role_grant_permission(request).await.is_some() {
            held.push(perm);
        }
    }

    /// Creates users and roles; authentication is on in most sequences.
    pub(super) async fn open_accounts(&mut self, mut random: Generator) {
        self.wire.token = None;
        self.add_user("root", "1", false).await;
        self.grant_role("root", "root").await;
        for role in ["a", "b"] {
            self.wire.role_add(AuthRoleAddRequest { name: role.into() }).await;
            let marker = Permission { perm_type: 0, key: MARKER.into(), range_end: "".into() };
            self.permit(role, marker).await;
            for _ in 0..3 {
                self.permit(role, permission(&mut random)).await;
            }
        }
        for (user, role) in [("alice", "a"), ("bob", "b")] {
            self.add_user(user, "1", false).await;
            self.grant_role(user, role).await;
        }
        if random.percent(80) {
            self.wire.auth_enable(Default::default()).await;
            for user in ["alice", "bob", "root"] {
                self.log_in(user, "1").await;
            }
        }
    }

    /// Changes or reads accounts.
    pub(super) async fn administer(&mut self, random: &mut Generator) {
        self.choose_user(random);
        if random.percent(50) {
            self.wire.token = self.tokens.get("root").cloned().flatten();
        }
        let (user, role) = (random.pick(&USERS), random.pick(&ROLES));
        let (name, password) = (user.to_owned(), random.pick(&PASSWORDS));
        match random.below(100) {
            0..8 => self.add_user(user, password, user != "root" && random.percent(15)).await,
            8..13 => {
                self.end_streams_of(&[user]).await;
                self.wire.user_delete(AuthUserDeleteRequest { name }).await;
            }
            13..20 => drop(self.wire.user_get(AuthUserGetRequest { name }).await),
            20..23 => drop(self.wire.user_list(Default::default()).await),
            23..30 => self.change_password(user, password).await,
            30..39 => self.grant_role(user, role).await,
            39..44 => {
                self.end_streams_of(&[user]).await;
                let role = role.into();
                let request = AuthUserRevokeRoleRequest { name, role };
                self.wire.user_revoke_role(request).await;
            }
            44..73 => self.change_roles(random, role).await,
            73..76 => drop(self.wire.auth_status(Default::default()).await),
            76..92 => {
                let password = if random.percent(80) { "1" } else { password };
                self.log_in(user, password).await;
            }
            92..97 => {
                self.end_streams().await;
                self.wire.auth_enable(Default::default()).await;
            }
            _ => drop(self.wire.auth_disable(Default::default()).await),
        }
    }

    async fn change_roles(&mut self, random: &mut Generator, role: &str) {
        let name = role.to_owned();
        let holders = Vec::from_iter(self.grants.iter().filter(|it| it.1 == role).map(|it| it.0));
        match random.below(30) {
            0..5 => drop(self.wire.role_add(AuthRoleAddRequest { name }).await),
            5..8 => {
                self.end_streams_of(&holders).await;
                let request = AuthRoleDeleteRequest { role: name };
                if self.wire.role_delete(request).await.is_some() {
                    self.permissions.remove(role);
                }
            }
            8..13 => drop(self.wire.role_get(AuthRoleGetRequest { role: name }).await),
            13..15 => drop(self.wire.role_list(Default::default()).await),
            15..25 => self.permit(role, permission(random)).await,
            _ => {
                self.end_streams_of(&holders).await;
                let Permission { key, range_end, .. } = permission(random);
                let request = AuthRoleRevokePermissionRequest { role: name, key, range_end };
                if self.wire.role_revoke_permission(request.clone()).await.is_some() {
                    let held = self.permissions.entry(request.role).or_default();
                    held.retain(|it| it.key != request.key || it.range_end != request.range_end);
                }
            }
        }
    }

    /// The session must know the password of `root`, which must not be empty.
    async fn change_password(&mut self, user: &'static str, password: &'static str) {
        let password = if user == "root" && password.is_empty() { "2" } else { password };
        if password.is_empty() || self.passwords.get(user) != Some(&password) {
            self.end_streams_of(&[user]).await;
        }
        let (name, word) = (user.to_owned(), password.to_owned());
        let request = AuthUserChangePasswordRequest { name, password: word, ..Default::default() };
        if self.wire.user_change_password(request).await.is_some() {
            self.passwords.insert(user, password);
        }
    }

    pub(super) async fn list_accounts(&mut self) {
        self.wire.auth_status(Default::default()).await;
        let users = self.wire.user_list(Default::default()).await.unwrap_or_default().users;
        for name in users {
            self.wire.user_get(AuthUserGetRequest { name }).await;
        }
        let roles = self.wire.role_list(Default::default()).await.unwrap_or_default().roles;
        for role in roles {
            self.wire.role_get(AuthRoleGetRequest { role }).await;
        }
    }

    /// Deletes all users and roles.
    pub(super) async fn close_accounts(&mut self) {
        self.wire.auth_disable(Default::default()).await;
        self.wire.token = None;
        let users = self.wire.user_list(Default::default()).await.unwrap_or_default().users;
        for name in users {
            self.wire.user_delete(AuthUserDeleteRequest { name }).await;
        }
        let roles = self.wire.role_list(Default::default()).await.unwrap_or_default().roles;
        for role in roles {
            self.wire.role_delete(AuthRoleDeleteRequest { role }).await;
        }
        self.tokens.clear();
        self.permissions.clear();
        self.has_accounts = false;
    }
}

fn permission(random: &mut Generator) -> Permission {
    let perm_type = random.pick(&[0, 1, 2, 2, 2]);
    let (key, range_end) =
        if random.percent(20) { ("\0", "\0") } else { (random.pick(&KEYS), random.pick(&ENDS)) };
    Permission { perm_type, key: key.into(), range_end: range_end.into() }
}
