//! [`Holder`]: the client in whose name watchers were created, and what it may
//! still read.

use bytes::Bytes;

use crate::store::{Caller, KeyRange, Reader, Rejection};

/// The client of a stream.
///
/// - That its token has expired since does not matter, as in etcd: what counts is
///   the user, its password and its rights.
#[derive(Clone, Debug, Default)]
pub struct Holder {
    /// The user, and the auth revision at which it was admitted.
    pub caller: Caller,
    /// The mark of its password, if it logged in with one.
    pub password: Option<Bytes>,
}

impl Holder {
    /// Whether rights may have been reduced since the holder was admitted.
    pub(super) fn is_outdated(&self, reader: &Reader) -> bool {
        reader.is_auth_on()
            && !self.caller.is_agent
            && reader.auth_revision() != self.caller.auth_revision
    }

    /// The caller as of now; `None` if it must log in again: it never did, or its
    /// password has changed since, or its user is gone.
    pub(super) fn renewed(&self, reader: &Reader) -> Option<Caller> {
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

/// Whether a caller may read a range that it watches.
pub(super) fn may_watch(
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
