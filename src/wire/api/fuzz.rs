//! Entry points for fuzzing (`crate::fuzz`): decode and check the bytes of a call, as far
//! as the request that the store would get.
//!
//! Authentication and the store itself are left out on purpose.

use bytes::Bytes;
use prost::Message;
use prost_reflect::DynamicMessage;
use tonic::Status;

pub use crate::api::gateway::{Example, examples, take_json};
use crate::api::grpc::request::{self, MessageReader};
use crate::api::methods::METHODS;
use crate::api::services::txn_size;
use crate::api::services::validate;
use crate::api::status;
use kat_core::store::{AccountChange as Change, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::kat::log;

/// The maximum size of a fuzzed message, in bytes.
const MESSAGE_BYTES_MAX: usize = 4096;
/// The maximum number of operations in each list of a fuzzed txn.
const TXN_OPS_MAX: usize = 16;

/// The store operation that a decoded and validated call requests.
#[derive(Debug)]
pub enum DecodedCall {
    /// A write, which goes through the log.
    Write(Request),
    /// A Range request.
    Range(pb::RangeRequest),
    /// A RangeStream request.
    Stream(pb::RangeRequest),
    /// A txn that only reads.
    Txn(pb::TxnRequest),
    /// The creation of a watcher.
    Watch(pb::WatchCreateRequest),
    /// The hash of the keys at a revision.
    Hash(i64),
    /// A lookup of the lease with this ID, and of its keys.
    Lease(i64),
    /// A lookup of the user with this name.
    User(String),
    /// A lookup of the role with this name.
    Role(String),
    /// A valid call for which the fuzzer runs no store operation.
    Nothing,
}

type DecodeResult = Result<DecodedCall, Status>;
type DecodeFn = fn(Bytes) -> DecodeResult;

/// The gRPC methods that reach the store, each with the function that decodes and validates its
/// message.
const METHOD_DECODERS: &[(&str, DecodeFn)] = &[
    ("/etcdserverpb.KV/Put", |m| {
        decode_and_validate(m, validate::check_put, |put| DecodedCall::Write(Request::Put(put)))
    }),
    ("/etcdserverpb.KV/Range", |m| {
        decode_and_validate(m, validate::check_range, DecodedCall::Range)
    }),
    ("/etcdserverpb.KV/Txn", decode_txn),
    ("/etcdserverpb.KV/DeleteRange", |m| {
        decode_and_validate(m, validate::check_delete_range, |deletion| {
            DecodedCall::Write(Request::DeleteRange(deletion))
        })
    }),
    ("/etcdserverpb.KV/RangeStream", |m| {
        decode_and_validate(m, validate::check_range_stream, DecodedCall::Stream)
    }),
    ("/etcdserverpb.KV/Compact", |m| decode_call(m, |it| DecodedCall::Write(Request::Compact(it)))),
    ("/etcdserverpb.Lease/LeaseGrant", |m| {
        decode_call(m, |it| DecodedCall::Write(Request::LeaseGrant(it)))
    }),
    ("/etcdserverpb.Lease/LeaseRevoke", |m| {
        decode_call(m, |it| DecodedCall::Write(Request::LeaseRevoke(it)))
    }),
    ("/etcdserverpb.Lease/LeaseKeepAlive", |m| {
        decode_call(m, |it: pb::LeaseKeepAliveRequest| DecodedCall::Lease(it.id))
    }),
    ("/etcdserverpb.Lease/LeaseTimeToLive", |m| {
        decode_call(m, |it: pb::LeaseTimeToLiveRequest| DecodedCall::Lease(it.id))
    }),
    ("/etcdserverpb.Watch/Watch", |m| decode_call(m, classify_watch_request)),
    ("/etcdserverpb.Maintenance/Alarm", |m| {
        decode_call(m, |it| DecodedCall::Write(Request::Alarm(it)))
    }),
    ("/etcdserverpb.Maintenance/HashKV", |m| {
        decode_call(m, |it: pb::HashKvRequest| DecodedCall::Hash(it.revision))
    }),
    ("/etcdserverpb.Cluster/MemberAdd", |m| {
        let check =
            |it: &pb::MemberAddRequest| validate::normalize_peer_urls(&it.peer_ur_ls).map(drop);
        decode_and_validate(m, check, |_| DecodedCall::Nothing)
    }),
    ("/etcdserverpb.Cluster/MemberUpdate", |m| {
        let check =
            |it: &pb::MemberUpdateRequest| validate::normalize_peer_urls(&it.peer_ur_ls).map(drop);
        decode_and_validate(m, check, |_| DecodedCall::Nothing)
    }),
    ("/etcdserverpb.Auth/Authenticate", |m| {
        decode_call(m, |it: pb::AuthenticateRequest| DecodedCall::User(it.name))
    }),
    ("/etcdserverpb.Auth/AuthEnable", |m| decode_auth_change(m, Change::Enable)),
    ("/etcdserverpb.Auth/AuthDisable", |m| decode_auth_change(m, Change::Disable)),
    ("/etcdserverpb.Auth/UserAdd", |m| decode_auth_change(m, Change::UserAdd)),
    ("/etcdserverpb.Auth/UserGet", |m| {
        decode_call(m, |it: pb::AuthUserGetRequest| DecodedCall::User(it.name))
    }),
    ("/etcdserverpb.Auth/UserDelete", |m| decode_auth_change(m, Change::UserDelete)),
    ("/etcdserverpb.Auth/UserChangePassword", |m| {
        decode_auth_change(m, Change::UserChangePassword)
    }),
    ("/etcdserverpb.Auth/UserGrantRole", |m| decode_auth_change(m, Change::UserGrantRole)),
    ("/etcdserverpb.Auth/UserRevokeRole", |m| decode_auth_change(m, Change::UserRevokeRole)),
    ("/etcdserverpb.Auth/RoleAdd", |m| decode_auth_change(m, Change::RoleAdd)),
    ("/etcdserverpb.Auth/RoleGet", |m| {
        decode_call(m, |it: pb::AuthRoleGetRequest| DecodedCall::Role(it.role))
    }),
    ("/etcdserverpb.Auth/RoleDelete", |m| decode_auth_change(m, Change::RoleDelete)),
    ("/etcdserverpb.Auth/RoleGrantPermission", |m| {
        decode_auth_change(m, Change::RoleGrantPermission)
    }),
    ("/etcdserverpb.Auth/RoleRevokePermission", |m| {
        decode_auth_change(m, Change::RoleRevokePermission)
    }),
];

/// Returns the index in `METHODS` of the gRPC method with this path.
pub fn number(path: &str) -> Option<u8> {
    let at = METHODS.iter().position(|method| method.path.path() == path)?;
    u8::try_from(at).ok()
}

/// Assembles a call's message from the chunks of its body, then decodes and validates it. `call` is
/// an index into `METHODS`, which wraps around.
pub fn take(call: u8, body: &[&[u8]]) -> Result<DecodedCall, Status> {
    let mut reader = MessageReader::new(MESSAGE_BYTES_MAX);
    for piece in body {
        reader.push_chunk(Bytes::copy_from_slice(piece))?;
    }
    take_message(call, reader.into_message()?)
}

/// Decodes and validates the request message of a gRPC call. `call` is an index into `METHODS`,
/// which wraps around.
pub fn take_message(call: u8, message: Bytes) -> Result<DecodedCall, Status> {
    let method = &METHODS[usize::from(call) % METHODS.len()];
    match METHOD_DECODERS.iter().find(|(path, _)| method.path.path() == *path) {
        Some((_, take)) => take(message),
        None => DynamicMessage::decode(method.input.clone(), message)
            .map(|_| DecodedCall::Nothing)
            .map_err(|error| status::malformed_message_error(&error.to_string(), method.kind)),
    }
}

fn decode_call<M: Message + Default>(
    message: Bytes,
    wish: impl FnOnce(M) -> DecodedCall,
) -> DecodeResult {
    request::decode(message).map(wish)
}

fn decode_and_validate<M: Message + Default, E: Into<Status>>(
    message: Bytes,
    check: impl FnOnce(&M) -> Result<(), E>,
    wish: impl FnOnce(M) -> DecodedCall,
) -> DecodeResult {
    let message = request::decode(message)?;
    check(&message).map_err(Into::into)?;
    Ok(wish(message))
}

fn decode_auth_change<M: Message + Default>(
    message: Bytes,
    change: fn(M) -> Change,
) -> DecodeResult {
    let write =
        |it| DecodedCall::Write(Request::Accounts(log::Accounts { change: Some(change(it)) }));
    decode_call(message, write)
}

fn decode_txn(message: Bytes) -> DecodeResult {
    txn_size::check_encoded_txn(&message, TXN_OPS_MAX)?;
    let wish = |txn| {
        if is_read_only_txn(&txn) {
            DecodedCall::Txn(txn)
        } else {
            DecodedCall::Write(Request::Txn(txn))
        }
    };
    decode_and_validate(message, |txn| validate::check_txn(txn, TXN_OPS_MAX), wish)
}

fn classify_watch_request(request: pb::WatchRequest) -> DecodedCall {
    match request.request_union {
        Some(RequestUnion::CreateRequest(create)) => DecodedCall::Watch(create),
        Some(RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_)) | None => {
            DecodedCall::Nothing
        }
    }
}

fn is_read_only_txn(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(pb::request_op::Request::RequestTxn(nested)) => is_read_only_txn(nested),
        other => matches!(other, Some(pb::request_op::Request::RequestRange(_))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_names_a_method() {
        let unknown: Vec<_> =
            METHOD_DECODERS.iter().filter(|(path, _)| number(path).is_none()).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}
