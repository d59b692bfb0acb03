//! Collects the hashes of members, and finds their majority.
//!
//! Three comparisons use this, each with its own consequence: the scrub repairs, etcd's corruption
//! check raises an alarm, and a migration stops the member.

use std::time::Duration;

use crate::network::Network;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::{HashKvResponse, Member};

/// The delay before a HashKV request is retried: the member may lag, or still be compacting.
const HASH_KV_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The HashKV of a member, or the reason why it has sent none.
pub type Answer = Result<HashKvResponse, String>;

/// Returns all members but this one.
pub fn others(replica: &Replica) -> Vec<Member> {
    let own = replica.identity().member.0;
    replica.reader().members().into_iter().filter(|member| member.id != own).collect()
}

/// Requests a member's HashKV at a revision, and retries until `accept` returns `Some`.
pub async fn ask<T>(
    network: &dyn Network,
    replica: &Replica,
    member: &Member,
    revision: i64,
    mut accept: impl FnMut(Answer) -> Option<T>,
) -> T {
    loop {
        let answer = network.hash(replica.identity().cluster, member, revision).await;
        if let Some(result) = accept(answer) {
            return result;
        }
        network.clock().sleep(HASH_KV_RETRY_DELAY).await;
    }
}

/// Returns the hash that more than half of all `voters` have, if there is one.
pub fn majority<H: Copy + Eq>(votes: impl IntoIterator<Item = H>, voters: usize) -> Option<H> {
    let votes: Vec<_> = votes.into_iter().collect();
    let count = |hash: &H| votes.iter().filter(|vote| *vote == hash).count();
    votes.iter().copied().find(|hash| voters / 2 < count(hash))
}
