//! The commands that the store applies, and their replies.
//!
//! An entry is read in two steps, because prost refuses what is nested too
//! deeply: a command that cannot be decoded in whole still has an id, and the
//! caller that waits for it gets an answer.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::stamp;
use super::stock::{is_etcd_entry, is_readable};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{MemberId, ProposalId};
use kat_proto::kat::log;

/// One change, as the log holds it: etcd's own request.
pub type Request = log::command::Request;

/// One change of users, roles and rights.
pub type AccountChange = log::accounts::Change;

/// The user or agent that sent a command. The default is a client without a user,
/// which is right while authentication is off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The user's name.
    pub user: String,
    /// The auth revision at which the rights were last checked.
    pub auth_revision: u64,
    /// Whether this is the agent of a member, which users and roles do not bind.
    pub is_agent: bool,
}

impl Caller {
    /// The agent of a member, on its own behalf.
    pub fn agent() -> Caller {
        Caller { is_agent: true, ..Caller::default() }
    }

    /// The agent that has made its member the only one. Its compaction may name a future revision,
    /// at which the store then continues. No other command of an agent has a user.
    #[doc(hidden)]
    pub fn recovery() -> Caller {
        Caller { user: "recover".to_owned(), ..Caller::agent() }
    }
}

/// The answer to a command that was carried out. Headers carry the revision alone
/// (sub-responses of a txn too); the gRPC service adds the ids and the term.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// To a put.
    Put(pb::PutResponse),
    /// To a deletion.
    DeleteRange(pb::DeleteRangeResponse),
    /// To a txn.
    Txn(pb::TxnResponse),
    /// To a compaction.
    Compact(pb::CompactionResponse),
    /// To a grant.
    LeaseGrant(pb::LeaseGrantResponse),
    /// To a revocation.
    LeaseRevoke(pb::LeaseRevokeResponse),
    /// To a checkpoint of leases.
    LeaseCheckpoint(pb::LeaseCheckpointResponse),
    /// To a question about alarms.
    Alarm(pb::AlarmResponse),
    /// To a change of users, roles and rights: the revision of the keyspace,
    /// which it leaves alone.
    Accounts(i64),
    /// To a login: the token.
    Token {
        /// What the user shows from now on.
        token: String,
        /// The revision of the keyspace.
        revision: i64,
    },
    /// To a change of members: all of them, as they are behind it.
    Members(Vec<pb::Member>),
    /// To a command that only members propose.
    Done,
}

/// The name of a request in metrics and logs, as in etcd.
pub(super) fn operation(request: &Request) -> &'static str {
    use log::accounts::Change;
    match request {
        Request::Put(_) => "Put",
        Request::DeleteRange(_) => "DeleteRange",
        Request::Txn(_) => "Txn",
        Request::Compact(_) => "Compaction",
        Request::LeaseGrant(_) => "LeaseGrant",
        // A lease that runs out is revoked by the raft leader.
        Request::LeaseRevoke(_) | Request::LeaseExpire(_) => "LeaseRevoke",
        Request::LeaseCheckpoint(_) => "LeaseCheckpoint",
        Request::Alarm(_) => "Alarm",
        Request::MemberAttributes(_) => "ClusterMemberAttrSet",
        Request::ClusterVersion(_) => "ClusterVersionSet",
        Request::Downgrade(_) => "DowngradeInfoSet",
        Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberPromote(_)
        | Request::MemberUpdate(_) => "ConfChange",
        Request::Accounts(accounts) => match &accounts.change {
            Some(Change::Enable(_)) => "AuthEnable",
            Some(Change::Disable(_)) => "AuthDisable",
            Some(Change::UserAdd(_)) => "AuthUserAdd",
            Some(Change::UserChangePassword(_)) => "AuthUserChangePassword",
            Some(Change::UserDelete(_)) => "AuthUserDelete",
            Some(Change::UserGrantRole(_)) => "AuthUserGrantRole",
            Some(Change::UserRevokeRole(_)) => "AuthUserRevokeRole",
            Some(Change::RoleAdd(_)) => "AuthRoleAdd",
            Some(Change::RoleDelete(_)) => "AuthRoleDelete",
            Some(Change::RoleGrantPermission(_)) => "AuthRoleGrantPermission",
            Some(Change::RoleRevokePermission(_)) => "AuthRoleRevokePermission",
            Some(Change::Login(_)) => "Authenticate",
            None => "unknown",
        },
    }
}

/// The format of entries.
const FORMAT: u32 = 1;
/// The number of the field `commands` in an entry.
const COMMANDS_TAG: u32 = 2;

/// The first bytes of an entry (`kat.log.Entry`): its format.
pub fn begin_entry() -> Vec<u8> {
    log::Entry { format: FORMAT, commands: Vec::new() }.encode_to_vec()
}

/// Appends a command to the bytes of an entry, or to an empty vector: the
/// result is the encoded `commands` field, so that entries are concatenations.
pub fn append_command(out: &mut Vec<u8>, id: ProposalId, caller: &Caller, request: Request) {
    append_stamped(out, id, caller, request, None);
}

/// Does the same for a command that may have a stamp.
pub(crate) fn append_stamped(
    out: &mut Vec<u8>,
    id: ProposalId,
    caller: &Caller,
    request: Request,
    stamp: Option<&log::Stamp>,
) {
    let command = log::Command {
        id: Some(log::ProposalId { member: id.member.0, boot: id.boot, count: id.count }),
        user: caller.user.clone(),
        auth_revision: caller.auth_revision,
        is_agent: caller.is_agent,
        request: Some(request),
    };
    let length = stamp.map_or(0, Message::encoded_len) + command.encoded_len();
    out.reserve(length + 8);
    encode_key(COMMANDS_TAG, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
    let stamped = stamp.map_or(Ok(()), |stamp| stamp.encode(out));
    stamped.and_then(|()| command.encode(out)).expect("a vector grows");
}

/// An entry whose commands are still bytes.
#[derive(Message)]
struct Envelope {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    commands: Vec<Bytes>,
}

/// A command of which nothing is wanted but its name.
#[derive(Message)]
struct Named {
    #[prost(message, optional, tag = "1")]
    id: Option<log::ProposalId>,
}

/// What a command holds: its name, and who asks for what, if that can be read at all.
type Command = (ProposalId, Option<(Caller, Request)>, Option<log::Stamp>);

/// Whether an entry is one that this version can carry out. All members end that meet
/// another one in their logs, so a raft leader takes none from a newer member, or from one
/// that is not of this kind.
pub fn is_known_entry(data: &Bytes) -> bool {
    if is_etcd_entry(data) { is_readable(data) } else { parse_entry(data).is_ok() }
}

/// The commands of an entry.
pub(super) fn read_entry(data: &Bytes) -> Vec<Command> {
    if data.is_empty() {
        return Vec::new();
    }
    parse_entry(data).unwrap_or_else(|why| panic!("an entry of the log: {why}"))
}

fn parse_entry(data: &Bytes) -> Result<Vec<Command>, String> {
    let entry = Envelope::decode(data.clone()).map_err(|why| why.to_string())?;
    if entry.format != FORMAT {
        return Err(format!("it has format {}: a newer member wrote it", entry.format));
    }
    entry.commands.into_iter().map(read_command).collect()
}

fn read_command(bytes: Bytes) -> Result<Command, String> {
    let Ok(command) = log::Command::decode(bytes.clone()) else {
        let named = Named::decode(bytes).map_err(|why| format!("a command has no name: {why}"))?;
        return Ok((name(named.id), None, None));
    };
    // Members that skip what they do not know would no longer be alike.
    let is_known = match &command.request {
        None => false,
        Some(Request::Accounts(accounts)) => accounts.change.is_some(),
        Some(_) => true,
    };
    let request = command.request.filter(|_| is_known);
    let request = request.ok_or("unknown command: a newer member wrote it")?;
    let log::Command { user, auth_revision, is_agent, .. } = command;
    let caller = Caller { user, auth_revision, is_agent };
    Ok((name(command.id), Some((caller, request)), stamp::read(&bytes)))
}

fn name(id: Option<log::ProposalId>) -> ProposalId {
    let id = id.unwrap_or_default();
    ProposalId { member: MemberId(id.member), boot: id.boot, count: id.count }
}
