//! Names of users and roles that are not UTF-8, which etcd accepts up to 3.6.
//!
//! The store has such a name as `non-utf8:` and its bytes in hex. A valid name that already looks
//! like an escaped name is escaped too, so that no two of etcd's names collide.

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message;

use crate::store::schema::USER;
use kat_proto::authpb::{Role, UserAddOptions};

const PREFIX: &str = "non-utf8:";

/// An `authpb.User` whose roles may be any bytes.
#[derive(Clone, PartialEq, Message)]
struct User {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    password: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    roles: Vec<Bytes>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserAddOptions>,
}

/// Escapes a user or role name from etcd, if it is not UTF-8 or already looks escaped.
pub(super) fn escape(name: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(name) {
        Ok(name) if !is_escaped(name) => Cow::Borrowed(name),
        _ => Cow::Owned(format!("{PREFIX}{}", hex::encode(name))),
    }
}

/// Returns the original bytes of a user or role name that `escape` may have changed.
pub(super) fn unescape(name: &[u8]) -> Cow<'_, [u8]> {
    let digits = name.strip_prefix(PREFIX.as_bytes());
    let bytes = digits.and_then(|digits| hex::decode(digits).ok());
    // Each level of this recursion halves the length.
    let bytes = bytes.filter(|bytes| escape(bytes).as_bytes() == name);
    bytes.map_or(Cow::Borrowed(name), Cow::Owned)
}

pub(super) fn is_escaped(name: &str) -> bool {
    matches!(unescape(name.as_bytes()), Cow::Owned(_))
}

/// Converts a user or role from etcd's form to the store's, escaping names that are not UTF-8.
/// Returns the name and the row; `None` if the row is damaged.
pub(in crate::store) fn import(kind: &str, name: &[u8], row: &[u8]) -> Option<(String, Vec<u8>)> {
    let row = rename(kind, row, |name| escape(name).into_owned().into())?;
    Some((escape(name).into_owned(), row))
}

/// Converts a user or role from the store's form to etcd's, unescaping its names. Returns the name
/// and the row.
pub(in crate::store) fn export(kind: &str, name: &[u8], row: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let renamed = rename(kind, row, |name| unescape(name).into_owned().into());
    (unescape(name).into_owned(), renamed.unwrap_or_else(|| row.to_vec()))
}

/// Applies `convert` to the names in an encoded user or role; `None` if the row is malformed. If no
/// name changes, the bytes stay the same.
fn rename(kind: &str, row: &[u8], convert: fn(&[u8]) -> Bytes) -> Option<Vec<u8>> {
    if kind != USER {
        let role = Role::decode(row).ok()?;
        let new = Role { name: convert(&role.name), ..role.clone() };
        return Some(if new == role { row.to_vec() } else { new.encode_to_vec() });
    }
    let user = User::decode(row).ok()?;
    let roles = user.roles.iter().map(|role| convert(role)).collect();
    let mut new = User { name: convert(&user.name), roles, ..user.clone() };
    if new == user {
        return Some(row.to_vec());
    }
    // Both kat and etcd use a binary search on a user's roles.
    new.roles.sort();
    Some(new.encode_to_vec())
}
