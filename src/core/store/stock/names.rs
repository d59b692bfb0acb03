//! Names of users and roles that are not UTF-8, which etcd accepts up to 3.6.
//!
//! The store has such a name as `non-utf8:` and its bytes in hex. A valid name that already looks
//! like an escaped name is escaped too, so that no two of etcd's names collide.

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message;

use crate::store::schema::USER_KEY_PREFIX;
use kat_proto::authpb::{Role, UserAddOptions};

const ESCAPED_NAME_PREFIX: &str = "non-utf8:";

/// An `authpb.User` whose roles may be any bytes.
#[derive(Clone, PartialEq, Message)]
struct RawUser {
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
        _ => Cow::Owned(format!("{ESCAPED_NAME_PREFIX}{}", hex::encode(name))),
    }
}

/// Returns the original bytes of a user or role name that `escape` may have changed.
pub(super) fn unescape(name: &[u8]) -> Cow<'_, [u8]> {
    let digits = name.strip_prefix(ESCAPED_NAME_PREFIX.as_bytes());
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
pub(in crate::store) fn import_account_row(
    kind: &str,
    name: &[u8],
    row: &[u8],
) -> Option<(String, Vec<u8>)> {
    let row = convert_row_names(kind, row, |name| escape(name).into_owned().into())?;
    Some((escape(name).into_owned(), row))
}

/// Converts a user or role from the store's form to etcd's, unescaping its names. Returns the name
/// and the row.
pub(in crate::store) fn export_account_row(
    kind: &str,
    name: &[u8],
    row: &[u8],
) -> (Vec<u8>, Vec<u8>) {
    let renamed = convert_row_names(kind, row, |name| unescape(name).into_owned().into());
    (unescape(name).into_owned(), renamed.unwrap_or_else(|| row.to_vec()))
}

/// Applies `convert` to the names in an encoded user or role; `None` if the row is malformed. If no
/// name changes, the bytes stay the same.
fn convert_row_names(kind: &str, row: &[u8], convert: fn(&[u8]) -> Bytes) -> Option<Vec<u8>> {
    if kind != USER_KEY_PREFIX {
        let role = Role::decode(row).ok()?;
        let new = Role { name: convert(&role.name), ..role.clone() };
        return Some(if new == role { row.to_vec() } else { new.encode_to_vec() });
    }

    let user = RawUser::decode(row).ok()?;
    let roles = user.roles.iter().map(|role| convert(role)).collect();
    let mut new = RawUser { name: convert(&user.name), roles, ..user.clone() };
    if new == user {
        return Some(row.to_vec());
    }

    // Both kat and etcd use a binary search on a user's roles.
    new.roles.sort();
    Some(new.encode_to_vec())
}
