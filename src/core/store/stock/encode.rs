//! Encodes a command as an entry of stock etcd.

use bytes::Bytes;
use prost::Message as _;

use super::decode::{RELEASE_ANNOUNCEMENT_KEY, canonical_base64};
use super::releases::Release;
use crate::store::auth::ROOT_NAME;
use crate::store::command::{AccountChange, Caller, Request};
use crate::store::reader::Reader;
use crate::store::rejection::Rejection;
use crate::store::snapshot::export;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{Member, RangeRequest, TxnRequest};
use kat_proto::ids::MemberId;
use kat_proto::kat::CONF_CHANGE_TAG;
use kat_proto::kat::etcd_log::conf_change::Kind;
use kat_proto::kat::etcd_log::entry::Request as Etcd;
use kat_proto::kat::etcd_log::{self as etcd};
use kat_proto::kat::log;

/// The deepest nesting of txns that can be decoded again. prost allows 100 levels of messages: one
/// for the txn, two for each nested txn, and two for an operation.
const TXN_NESTING_DEPTH_MAX: usize = 48;

/// Encodes a command as an entry in etcd's format, with `id` as etcd's request ID. etcd knows no
/// agent, so the agent's commands run as the user `root`.
///
/// # Errors
/// Fails if etcd's format cannot express the request, or if kat does not propose such a request
/// during a migration.
pub fn encode(
    reader: &Reader,
    id: u64,
    caller: &Caller,
    request: Request,
) -> Result<Vec<u8>, Rejection> {
    let request = match request {
        Request::Put(put) => Etcd::Put(put),
        Request::DeleteRange(delete) => Etcd::DeleteRange(delete),
        Request::Txn(txn) if txn_nesting_depth(&txn) > TXN_NESTING_DEPTH_MAX => {
            return Err(Rejection::Malformed);
        }
        Request::Txn(txn) => Etcd::Txn(txn),
        Request::Compact(compact) => Etcd::Compact(compact),
        Request::LeaseGrant(grant) => Etcd::LeaseGrant(grant),
        Request::LeaseRevoke(revoke) => Etcd::LeaseRevoke(revoke),
        Request::LeaseCheckpoint(checkpoint) => Etcd::LeaseCheckpoint(checkpoint),
        Request::Alarm(alarm) => Etcd::Alarm(alarm),
        Request::Accounts(accounts) => {
            to_etcd_auth_request(accounts.change.ok_or(Rejection::Malformed)?)
        }
        Request::MemberAttributes(log::MemberAttributes { member, name, client_urls }) => {
            let attributes = Some(etcd::Attributes { name, client_urls });
            Etcd::MemberAttributes(etcd::MemberAttributes { member, attributes })
        }
        Request::ClusterVersion(log::ClusterVersion { version, .. }) => {
            Etcd::ClusterVersion(etcd::ClusterVersion { version })
        }
        Request::LeaseExpire(_) | Request::Downgrade(_) => return Err(Rejection::Malformed),
        Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberPromote(_)
        | Request::MemberUpdate(_) => return encode_conf_change(reader, id, request),
    };

    let (user, auth_revision) = if caller.is_agent {
        (ROOT_NAME.to_owned(), reader.auth_revision())
    } else {
        (caller.user.clone(), caller.auth_revision)
    };

    // The flag makes kat members compute the results of the txn's ranges.
    let wants_ranges = matches!(request, Etcd::Txn(_));
    let header = Some(etcd::Header { id, user, auth_revision, wants_ranges });
    Ok(etcd::Entry { id: 0, header, request: Some(request) }.encode_to_vec())
}

/// Encodes the entry that announces which release the stock etcd members run. `None` announces that
/// there are no such members.
pub(crate) fn encode_release_announcement(id: u64, release: Option<Release>) -> Vec<u8> {
    let range_end = release.map(|it| it.to_string()).unwrap_or_default().into();
    let range =
        RangeRequest { key: RELEASE_ANNOUNCEMENT_KEY.into(), range_end, ..Default::default() };
    let header = Some(etcd::Header { id, ..Default::default() });
    etcd::Entry { id: 0, header, request: Some(Etcd::Range(range)) }.encode_to_vec()
}

/// Returns the nesting depth of a txn; 0 if it contains no txn.
fn txn_nesting_depth(txn: &TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(Op::RequestTxn(nested)) => 1 + txn_nesting_depth(nested),
        _ => 0,
    });
    nested.max().unwrap_or(0)
}

/// Converts a change of users, roles or authentication to the request in etcd's log.
fn to_etcd_auth_request(change: AccountChange) -> Etcd {
    match change {
        AccountChange::Enable(enable) => Etcd::AuthEnable(enable),
        AccountChange::Disable(disable) => Etcd::AuthDisable(disable),
        AccountChange::Login(log::Login { name, prefix: token_prefix }) => {
            Etcd::Login(etcd::Login { name, token_prefix })
        }
        AccountChange::UserAdd(add) => Etcd::UserAdd(add),
        AccountChange::UserChangePassword(mut change) => {
            change.hashed_password = canonical_base64(change.hashed_password);
            Etcd::UserChangePassword(change)
        }
        AccountChange::UserDelete(delete) => Etcd::UserDelete(delete),
        AccountChange::UserGrantRole(grant) => Etcd::UserGrantRole(grant),
        AccountChange::UserRevokeRole(revoke) => Etcd::UserRevokeRole(revoke),
        AccountChange::RoleAdd(add) => Etcd::RoleAdd(add),
        AccountChange::RoleDelete(delete) => Etcd::RoleDelete(delete),
        AccountChange::RoleGrantPermission(grant) => Etcd::RoleGrantPermission(grant),
        AccountChange::RoleRevokePermission(revoke) => Etcd::RoleRevokePermission(revoke),
    }
}

/// Encodes a membership change as an entry in etcd's format, with the member as JSON in its
/// context.
fn encode_conf_change(reader: &Reader, id: u64, request: Request) -> Result<Vec<u8>, Rejection> {
    let json = |member: &Member, is_promotion: bool| {
        let mut json = serde_json::json!(export::EtcdMemberJson::from_member(member));
        json["isPromote"] = is_promotion.into();
        Bytes::from(json.to_string())
    };
    let change = |kind: Kind, member: u64, context: Bytes| etcd::ConfChange {
        id,
        kind: Some(kind.into()),
        member,
        context,
    };

    let change = match request {
        Request::MemberAdd(log::MemberAdd { member: Some(member), .. }) => {
            let kind = if member.is_learner { Kind::AddLearner } else { Kind::AddVoter };
            change(kind, member.id, json(&member, false))
        }
        Request::MemberPromote(log::MemberPromote { member: id }) => {
            change(Kind::AddVoter, id, json(&Member { id, ..Member::default() }, true))
        }
        Request::MemberUpdate(log::MemberUpdate { member: id, peer_urls: peer_ur_ls }) => {
            // etcd overwrites this flag together with the URLs.
            let is_learner = reader.members().iter().any(|row| row.id == id && row.is_learner)
                || reader.mislisted_members().contains(&MemberId(id));
            let member = Member { id, peer_ur_ls, is_learner, ..Member::default() };
            change(Kind::Update, id, json(&member, false))
        }
        Request::MemberRemove(remove) => change(Kind::Remove, remove.member, Bytes::new()),
        _ => return Err(Rejection::Malformed),
    };
    Ok([&[CONF_CHANGE_TAG], &change.encode_to_vec()[..]].concat())
}
