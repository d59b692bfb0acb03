//! Finds the agent that owns a key of the KAT Leader election, and removes keys that block it.
//!
//! Node names need not be unique, so an agent encodes its identity in its lease ids, and each
//! election key ends with a lease id. A node can then find the keys of its earlier runs without a
//! record on disk, which a crash could leave incomplete. The layout of a lease id is:
//!
//! ```text
//!   0x6b6174 ("kat") │ 24 bits of the member id, or random without one │ a counter of 16 bits
//! ```

use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::timeout;

use crate::context::node::NodeContext;
use crate::data_dir::state_file::ElectionKey;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::{Member, PutRequest};
use kat_proto::ids::{LeaseId, Revision};
use kat_state::{Compare, Error, EtcdStore, KV, LEADER_ELECTION, Op, StateStore as _};

const LEASE_ID_PREFIX: u64 = 0x6b_6174;

/// The maximum number of waiting candidates' keys that one transaction deletes.
const DELETIONS_PER_TXN_MAX: usize = 100;

/// How long the KAT Leader may take to resign before its node is removed.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// The 24-bit id of the agent (the kat process on a node) that owns a key of the KAT Leader
/// election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AgentId(u64);

impl AgentId {
    pub(super) fn from_member_or_random(member: Option<&Replica>) -> AgentId {
        AgentId::from_low_bits(member.map_or_else(random_u64, |member| member.identity().member.0))
    }

    /// Returns the owner of an election key; `None` for a key of another program.
    pub(super) fn from_election_key(key: &str) -> Option<AgentId> {
        let lease = u64::from_str_radix(key.rsplit('/').next()?, 16).ok()?;
        (lease >> 40 == LEASE_ID_PREFIX).then(|| AgentId::from_low_bits(lease >> 16))
    }

    pub(super) fn first_lease_id(self) -> LeaseId {
        LeaseId(((LEASE_ID_PREFIX << 40) | (self.0 << 16) | (random_u64() & 0xffff)).cast_signed())
    }

    fn from_low_bits(id: u64) -> AgentId {
        AgentId(id & 0xff_ffff)
    }
}

/// Formats the owner as the six hex digits that appear in its keys and end its member id.
impl std::fmt::Display for AgentId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:06x}", self.0)
    }
}

fn random_u64() -> u64 {
    getrandom::u64().expect("the system has random numbers")
}

/// Lists the keys of the KAT Leader election. It reads through `EtcdStore::view`, which skips keys
/// that are not UTF-8.
async fn list_election_keys(store: &EtcdStore) -> Result<Vec<KV>, Error> {
    Ok(store.view(&format!("{LEADER_ELECTION}/")).await?.list()?.items)
}

/// Deletes the election keys of this node's earlier runs, so that the election does not wait for
/// their leases to expire.
///
/// The agents queued after a stale key may have crashed too, so the same transaction deletes their
/// keys. None of them can lead while the stale key exists, and a live agent campaigns again.
pub(super) async fn remove_stale_keys(
    store: &EtcdStore,
    member: &Replica,
    node: &str,
    held: Option<ElectionKey>,
) -> Result<(), Error> {
    let all = list_election_keys(store).await?;
    let own = Some(AgentId::from_member_or_random(Some(member)));
    // `held` is the key with which this node led in an earlier run. Its other keys have its agent
    // id in their lease id, and its name as their value.
    let is_own = |kv: &&KV| {
        let is_held =
            |held: &ElectionKey| held.key == kv.key && held.create_revision == kv.version.0;
        held.as_ref().is_some_and(is_held)
            || (AgentId::from_election_key(&kv.key) == own && kv.value == node.as_bytes())
    };

    let leader = store.election(LEADER_ELECTION).leader().await?;
    for stale in all.iter().filter(is_own) {
        // Only a leader's key is ever written twice. During an alarm, no agent gets a new lease.
        let waits = |kv: &&KV| {
            stale.version < kv.version
                && AgentId::from_election_key(&kv.key).is_some()
                && leader.as_ref().is_some_and(|leader| leader.key != kv.key)
                && member.reader().alarms().is_empty()
        };

        let keys = all.iter().filter(waits).take(DELETIONS_PER_TXN_MAX).chain([stale]);
        let deletions = Vec::from_iter(keys.map(|kv| Op::delete(&kv.key)));
        let exists = Compare { key: stale.key.clone(), expected_version: stale.version };
        if store.do_transaction(&[exists], &deletions, &[]).await?.committed {
            let key = stale.key.as_str();
            tracing::info!(event = "stale_key", key, "removed the key of an earlier run");
        }
    }
    Ok(())
}

/// Ends the leadership or the candidacy of a node that is about to be removed. After its removal
/// the node cannot resign, and the election would wait until its lease expires.
pub(super) async fn withdraw_from_election(local: &NodeContext, member: &Member) {
    let store = &*local.state;
    let node = member.name.as_str();
    // A key without an agent id, which `etcdctl elect` writes, is matched by the node name alone.
    let is_of_member = |kv: &KV| {
        kv.value == node.as_bytes()
            && AgentId::from_election_key(&kv.key)
                .is_none_or(|agent| agent == AgentId::from_low_bits(member.id))
    };

    let withdrawn = async {
        for KV { key, .. } in list_election_keys(store).await?.into_iter().filter(is_of_member) {
            // While another key leads, this one only waits, and can be deleted at once.
            let leader = store.election(LEADER_ELECTION).leader().await?;
            if let Some(other) = leader.filter(|leader| leader.key != key) {
                let leads = Compare { key: other.key, expected_version: other.create_revision };
                if store.do_transaction(&[leads], &[Op::delete(&key)], &[]).await?.committed {
                    continue;
                }
            }

            // The key may be that of the leader, which should stop before its successor wins.
            timeout(RESIGN_TIMEOUT, ask_to_resign(local, &key)).await.ok();
            store.delete(&key).await?;
        }
        Ok::<_, Error>(())
    };

    if let Err(error) = Box::pin(withdrawn).await {
        tracing::warn!(event = "not_withdrawn", node, %error, "its lease is left to expire");
    }
}

/// Asks the KAT Leader to resign by rewriting its election key, and waits for the key's deletion.
/// The leader then stops before its successor wins, which a plain deletion does not ensure.
async fn ask_to_resign(local: &NodeContext, key: &str) -> Option<()> {
    let put = PutRequest {
        key: key.to_owned().into(),
        ignore_value: true,
        ignore_lease: true,
        ..PutRequest::default()
    };
    let written = KvClient::new(local.api.agent_channel()).put(put).await.ok()?;
    let after = Revision(written.into_inner().header?.revision + 1);
    local.state.watch_key(key, after).await.ok()?.next().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_its_agent() {
        for owner in [0, 1, u64::MAX].map(AgentId::from_low_bits) {
            let key = format!("{LEADER_ELECTION}/{}", owner.first_lease_id());
            assert_eq!(AgentId::from_election_key(&key), Some(owner));
        }
        assert_eq!(AgentId::from_election_key("/kat/leader_election/694d9b3e8a7c1f05"), None);
    }
}
