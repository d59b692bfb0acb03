//! Finds the leases that log entries revoke, without decoding their other commands.
//!
//! An expiry names only the id of its lease, and a client may revoke a lease and grant that id
//! again. So the leader proposes no expiry after a revocation that it has not applied yet: the
//! expiry would end the new lease.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use crate::store::stock::is_etcd_entry;
use kat_proto::etcdserverpb::LeaseRevokeRequest;
use kat_proto::ids::LeaseId;

/// Returns the ids of the leases that the given entries revoke, in kat's or etcd's entry format.
pub(in crate::replica) fn leases_revoked_by(entries: Vec<Bytes>) -> BTreeSet<LeaseId> {
    let mut requests = Vec::new();
    for data in entries {
        if is_etcd_entry(&data) {
            requests.extend(EtcdEntryRevocation::decode(data).unwrap_or_default().revoke);
        } else {
            let commands = KatEntryRevocations::decode(data).unwrap_or_default().commands;
            requests.extend(commands.into_iter().filter_map(|command| command.revoke));
        }
    }
    requests.into_iter().map(|request| LeaseId(request.id)).collect()
}

/// The fields of `kat.log.Entry` that are needed to find lease revocations.
#[derive(Message)]
struct KatEntryRevocations {
    #[prost(message, repeated, tag = "2")]
    commands: Vec<CommandRevocation>,
}

/// The lease revocation field of `kat.log.Command`.
#[derive(Message)]
struct CommandRevocation {
    #[prost(message, optional, tag = "15")]
    revoke: Option<LeaseRevokeRequest>,
}

/// The lease revocation field of `kat.etcd_log.Entry`.
#[derive(Message)]
struct EtcdEntryRevocation {
    #[prost(message, optional, tag = "9")]
    revoke: Option<LeaseRevokeRequest>,
}
