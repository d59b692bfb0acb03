//! Limits the size of users and roles, so that kat and etcd can read every snapshot.
//!
//! The proposing member checks the limits, because applying an entry must give the same result in
//! all releases. Concurrent grants can therefore exceed them.

use prost::Message;

use super::command::{AccountChange, Request};
use super::reader::Reader;

/// The longest user or role name, in bytes. It is bbolt's maximum key length: etcd exits when it
/// stores a longer name.
pub(super) const ACCOUNT_NAME_BYTES_MAX: usize = 32_768;

/// The size limit for the permissions of a role, and for the role names of a user. Each user or
/// role is one row, and a snapshot with a row of 256 MiB cannot be imported.
const ACCOUNT_GRANTS_BYTES_MAX: usize = 16 << 20;

impl Reader {
    /// Returns whether a request would exceed the limit on a user's or role's name, or on the total
    /// size of its grants.
    pub(crate) fn exceeds_account_size(&self, request: &Request) -> bool {
        let Request::Accounts(accounts) = request else { return false };
        match &accounts.change {
            Some(AccountChange::UserAdd(add)) => ACCOUNT_NAME_BYTES_MAX < add.name.len(),
            Some(AccountChange::RoleAdd(add)) => ACCOUNT_NAME_BYTES_MAX < add.name.len(),
            Some(AccountChange::UserGrantRole(grant)) => {
                let held = self.roles_of(&grant.user).unwrap_or_default();
                let bytes: usize = held.iter().chain([&grant.role]).map(String::len).sum();
                ACCOUNT_GRANTS_BYTES_MAX < bytes
            }
            Some(AccountChange::RoleGrantPermission(grant)) => {
                let mut held = self.permissions_of(&grant.name).unwrap_or_default();
                // A grant replaces the permission for the same range, so a role at the limit can
                // still have its access reduced.
                if let Some(new) = &grant.perm
                    && let Some(at) = held
                        .iter()
                        .position(|old| old.key == new.key && old.range_end == new.range_end)
                {
                    held.swap_remove(at);
                }

                let bytes: usize = held.iter().chain(&grant.perm).map(Message::encoded_len).sum();
                ACCOUNT_GRANTS_BYTES_MAX < bytes
            }
            _ => false,
        }
    }
}
