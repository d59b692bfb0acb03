//! Decodes an entry of stock etcd into a command.

use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::proto::kat::CONF_CHANGE_TAG;
use crate::proto::kat::etcd_log::{self as etcd, conf_change::Kind, entry::Request as Etcd};
use crate::proto::kat::log;
use crate::store::command::{AccountChange, Caller, Request};
use crate::store::snapshot::export;

/// The first byte of field 1. In kat's entries that is the format, a number of one byte. In
/// etcd's it is the long id of a v2 request.
const FIRST_FIELD: u8 = 0x08;

/// The request of an entry, with etcd's request id.
#[derive(Debug, PartialEq)]
pub(super) struct Command {
    pub(super) id: u64,
    pub(super) caller: Caller,
    pub(super) request: Request,
}

/// The reason why kat cannot apply something that etcd has written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error("it has v2 data")]
    V2Data,
    #[error("{0}")]
    Malformed(String),
}

/// The subject of an entry, as far as a migration depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The members or the cluster version, in a form that every version reads.
    Members,
    /// The same, in a form that 3.4 does not read.
    MembersSince35,
    /// An alarm, a downgrade, or whether authentication is on.
    Condition,
    /// A hashed password, which 3.4 does not read.
    PasswordHash,
    Other,
}

/// The name and the client URLs of a member, as the v2 store and its requests have them.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Attributes {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub(super) client_urls: Vec<String>,
}

/// Tells whether an entry is in etcd's form.
pub(crate) fn is_etcd_entry(data: &[u8]) -> bool {
    match data {
        [] | [FIRST_FIELD] => false,
        [FIRST_FIELD, next, ..] => *next >= 0x80,
        _ => true,
    }
}

/// Reads an entry of etcd, and returns its subject.
pub(crate) fn subject(data: &Bytes) -> Result<Subject, Unreadable> {
    let Some(Command { request, .. }) = decode(data)? else { return Ok(Subject::Other) };
    let hash =
        |hashed: &str| if hashed.is_empty() { Subject::Other } else { Subject::PasswordHash };
    Ok(match request {
        _ if matches!(data[0], CONF_CHANGE_TAG | FIRST_FIELD) => Subject::Members,
        Request::MemberAttributes(_) | Request::ClusterVersion(_) => Subject::MembersSince35,
        Request::Alarm(_) | Request::Downgrade(_) => Subject::Condition,
        Request::Accounts(log::Accounts { change: Some(change) }) => match change {
            AccountChange::Enable(_) | AccountChange::Disable(_) => Subject::Condition,
            AccountChange::UserAdd(add) => hash(&add.hashed_password),
            AccountChange::UserChangePassword(change) => hash(&change.hashed_password),
            _ => Subject::Other,
        },
        _ => Subject::Other,
    })
}

/// Decodes an entry; `None` if it changes nothing.
pub(super) fn decode(data: &Bytes) -> Result<Option<Command>, Unreadable> {
    let (id, caller, request) = match data.first() {
        None => return Ok(None),
        Some(&CONF_CHANGE_TAG) => {
            let change = etcd::ConfChange::decode(data.slice(1..)).map_err(malformed)?;
            (change.id, Caller::default(), Some(conf_change(&change)?))
        }
        Some(&FIRST_FIELD) => {
            let request = etcd::V2Request::decode(data.clone()).map_err(malformed)?;
            (request.id, Caller::default(), v2(&request)?)
        }
        Some(_) => {
            let entry = etcd::Entry::decode(data.clone()).map_err(malformed)?;
            let etcd::Header { id, user, auth_revision } = entry.header.unwrap_or_default();
            let request = entry.request.ok_or_else(|| malformed("its request is unknown"))?;
            (id, Caller { user, auth_revision, is_agent: false }, v3(request)?)
        }
    };
    Ok(request.map(|request| Command { id, caller, request }))
}

fn v3(request: Etcd) -> Result<Option<Request>, Unreadable> {
    let auth = |change| Request::Accounts(log::Accounts { change: Some(change) });
    Ok(Some(match request {
        Etcd::V2(request) => return v2(&request),
        Etcd::Put(put) => Request::Put(put),
        Etcd::DeleteRange(delete) => Request::DeleteRange(delete),
        Etcd::Txn(txn) => Request::Txn(txn),
        Etcd::Compact(compact) => Request::Compact(compact),
        Etcd::LeaseGrant(grant) => Request::LeaseGrant(grant),
        Etcd::LeaseRevoke(revoke) => Request::LeaseRevoke(revoke),
        Etcd::Alarm(alarm) => Request::Alarm(alarm),
        Etcd::LeaseCheckpoint(checkpoint) => Request::LeaseCheckpoint(checkpoint),
        Etcd::AuthEnable(enable) => auth(AccountChange::Enable(enable)),
        Etcd::AuthDisable(disable) => auth(AccountChange::Disable(disable)),
        Etcd::Login(etcd::Login { name, token_prefix: prefix }) => {
            auth(AccountChange::Login(log::Login { name, prefix }))
        }
        Etcd::UserAdd(add) => auth(AccountChange::UserAdd(add)),
        Etcd::UserChangePassword(change) => auth(AccountChange::UserChangePassword(change)),
        Etcd::UserDelete(delete) => auth(AccountChange::UserDelete(delete)),
        Etcd::UserGrantRole(grant) => auth(AccountChange::UserGrantRole(grant)),
        Etcd::UserRevokeRole(revoke) => auth(AccountChange::UserRevokeRole(revoke)),
        Etcd::RoleAdd(add) => auth(AccountChange::RoleAdd(add)),
        Etcd::RoleDelete(delete) => auth(AccountChange::RoleDelete(delete)),
        Etcd::RoleGrantPermission(grant) => auth(AccountChange::RoleGrantPermission(grant)),
        Etcd::RoleRevokePermission(revoke) => auth(AccountChange::RoleRevokePermission(revoke)),
        Etcd::ClusterVersion(set) => cluster_version(set.version),
        Etcd::MemberAttributes(etcd::MemberAttributes { member, attributes }) => {
            let etcd::Attributes { name, client_urls } = attributes.unwrap_or_default();
            Request::MemberAttributes(log::MemberAttributes { member, name, client_urls })
        }
        Etcd::Downgrade(etcd::Downgrade { enabled, version }) => {
            let target = if enabled { version } else { String::new() };
            Request::Downgrade(log::Downgrade { target })
        }
        Etcd::Range(_)
        | Etcd::AuthStatus(_)
        | Etcd::UserGet(_)
        | Etcd::UserList(_)
        | Etcd::RoleList(_)
        | Etcd::RoleGet(_)
        | Etcd::DowngradeTest(_) => return Ok(None),
    }))
}

fn cluster_version(version: String) -> Request {
    Request::ClusterVersion(log::ClusterVersion { version, format: 0, writer: String::new() })
}

fn v2(request: &etcd::V2Request) -> Result<Option<Request>, Unreadable> {
    let path = String::from_utf8_lossy(&request.path);
    let path: Vec<&str> = path.split('/').collect();
    match (request.method.as_str(), &path[..]) {
        ("SYNC" | "QGET", _) => Ok(None),
        ("PUT", ["", "0", "version"]) => {
            let version = String::from_utf8(request.value.to_vec()).map_err(malformed)?;
            Ok(Some(cluster_version(version)))
        }
        ("PUT", ["", "0", "members", id, "attributes"]) => {
            let member = u64::from_str_radix(id, 16).map_err(malformed)?;
            let Attributes { name, client_urls } =
                serde_json::from_slice(&request.value).map_err(malformed)?;
            Ok(Some(Request::MemberAttributes(log::MemberAttributes { member, name, client_urls })))
        }
        ("PUT" | "POST" | "DELETE", _) => Err(Unreadable::V2Data),
        _ => Err(malformed("its request is unknown")),
    }
}

/// The part of a change's JSON that is no part of the member.
#[derive(Deserialize)]
struct Promotion {
    #[serde(rename = "isPromote", default)]
    is_promotion: bool,
}

fn conf_change(change: &etcd::ConfChange) -> Result<Request, Unreadable> {
    let member = change.member;
    let kind = Kind::try_from(change.kind.unwrap_or_default()).map_err(malformed)?;
    if kind == Kind::Remove {
        return Ok(Request::MemberRemove(log::MemberRemove { member }));
    }
    let Promotion { is_promotion } = serde_json::from_slice(&change.context).map_err(malformed)?;
    let row: export::Member = serde_json::from_slice(&change.context).map_err(malformed)?;
    if row.id != member {
        return Err(malformed("it names two members"));
    }
    let mut row = row.into_member();
    Ok(match kind {
        Kind::Update => {
            Request::MemberUpdate(log::MemberUpdate { member, peer_urls: row.peer_ur_ls })
        }
        Kind::AddVoter if is_promotion => Request::MemberPromote(log::MemberPromote { member }),
        _ => {
            // The store and raft must agree on this.
            row.is_learner = kind == Kind::AddLearner;
            Request::MemberAdd(log::MemberAdd { member: Some(row), learners_max: 0, replaces: 0 })
        }
    })
}

pub(super) fn malformed(why: impl std::fmt::Display) -> Unreadable {
    Unreadable::Malformed(why.to_string())
}
