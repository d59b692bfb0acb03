//! [`WatchOwner`]: the client that owns a watch stream, and the checks of its read permissions.

use bytes::Bytes;

use crate::store::{Caller, KeyRange, Reader, Rejection};

/// The authenticated client of a watch stream.
///
/// - As in etcd, the expiry of its token does not end the stream. Only the user, its password and
///   its permissions count.
#[derive(Clone, Debug, Default)]
pub struct WatchOwner {
    /// The user, and the auth revision at which it was authenticated.
    pub caller: Caller,
    /// The hash of the user's password, if the client logged in with a password.
    pub password: Option<Bytes>,
}

impl WatchOwner {
    /// Whether permissions may have been reduced since the client was authenticated.
    pub(super) fn has_stale_auth_revision(&self, reader: &Reader) -> bool {
        reader.is_auth_on()
            && !self.caller.is_agent
            && reader.auth_revision() != self.caller.auth_revision
    }

    /// Returns the stream's user at the current auth revision; `None` if the client must log in,
    /// because it never did, its password has changed, or its user was deleted.
    pub(super) fn revalidated_caller(&self, reader: &Reader) -> Option<Caller> {
        if self.caller.is_agent {
            return Some(self.caller.clone());
        }
        let auth_revision = reader.auth_revision();
        let user = self.caller.user.clone();
        let has_password = || reader.password_mark(&user) == self.password;
        let is_known = !user.is_empty() && (self.password.is_none() || has_password());
        is_known.then(|| Caller { user: user.clone(), auth_revision, ..Caller::default() })
    }
}

/// Checks that a caller has the permission to read a watched range.
pub(super) fn check_watch_permission(
    reader: &Reader,
    caller: &Caller,
    range: &KeyRange,
) -> Result<(), Rejection> {
    let end = match (range.single(), &range.to) {
        (Some(_), _) => Bytes::new(),
        (None, Some(to)) => to.clone(),
        (None, None) => Bytes::from_static(&[0]),
    };
    reader.may_read(caller, &range.from, &end)
}
