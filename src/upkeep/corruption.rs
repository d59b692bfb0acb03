//! Compares the stores of all members, and raises the alarm `CORRUPT` if they differ.
//!
//! Members compare checksums (HashKV) at a revision. Checksums with the same compact revision must
//! be equal. If the operator enables it, the raft leader periodically compares the whole store, or
//! the checksums that compactions have already computed. A member may also compare its store with
//! the others at startup, before it connects to them.

use std::time::Duration;

use futures::future::join_all;

use crate::hashes::{self, majority, others};
use crate::host::Host;
use crate::network::Network;
use kat_core::replica::Replica;
use kat_core::store::{Caller, KvHash, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::ids::MemberId;

/// The timeout for another member to compute a HashKV checksum.
const HASH_KV_TIMEOUT: Duration = Duration::from_secs(60);

/// How much longer than this member the others may take for HashKV in the check at startup. It is
/// short because the cluster may need this member's vote.
const STARTUP_HASH_KV_GRACE: Duration = Duration::from_secs(5);

/// The intervals of the leader's periodic corruption checks. `None` disables a check.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckIntervals {
    /// The interval between comparisons of the whole store's checksum.
    pub stores: Option<Duration>,
    /// The interval between comparisons of the checksums that compactions have computed.
    pub compactions: Option<Duration>,
}

/// Another member's ID and its HashKV response, which is `None` if the member did not answer.
type MemberHashResponse = (MemberId, Option<pb::HashKvResponse>);

/// Runs the periodic corruption checks, which compare all members' HashKV, whenever this member is
/// the raft leader.
pub async fn run(
    host: &dyn Host,
    replica: &Replica,
    network: &dyn Network,
    checks: CheckIntervals,
) {
    let stores = async {
        let Some(every) = checks.stores else { return };
        let mut last = host.clock().now();
        loop {
            await_interval_as_leader(host, replica, every, &mut last).await;
            if let Err(why) = check_store_hashes(host, replica, network).await {
                tracing::warn!(why, "failed to check hash KV");
            }
        }
    };

    let compactions = async {
        let Some(every) = checks.compactions else { return };
        let mut last = host.clock().now();
        let mut compared = 0;
        loop {
            await_interval_as_leader(host, replica, every, &mut last).await;
            check_compaction_hashes(replica, network, &mut compared).await;
        }
    };

    tokio::join!(stores, compactions);
}

/// Sleeps for periods of `every`, until one ends while this member is the leader. `last` is the
/// time at which the previous period ended, and is updated.
async fn await_interval_as_leader(
    host: &dyn Host,
    replica: &Replica,
    every: Duration,
    last: &mut Duration,
) {
    loop {
        host.clock().sleep(every.saturating_sub(host.clock().now() - *last)).await;
        *last = host.clock().now();
        if replica.status().is_leader {
            return;
        }
    }
}

/// Compares the store of a member that has just started with the other members' stores. As in etcd,
/// members that do not answer are skipped: none answers if all start at the same time.
///
/// # Errors
/// Fails if another member has the same compact revision but a different checksum, or if this
/// member's HashKV fails.
pub async fn check_at_start(
    host: &dyn Host,
    replica: &Replica,
    network: &dyn Network,
) -> Result<(), String> {
    let own = replica.identity().member;
    tracing::info!("local-member-id" = own.to_string(), "starting initial corruption check");

    let begin = host.clock().now();
    let hashed = hash_own_store(host, replica).await?;

    // The other members get as long as this member's own hashing took, and a grace period.
    let limit = host.clock().now() - begin + STARTUP_HASH_KV_GRACE;

    for (member, answer) in query_hashes(replica, network, hashed.revision, limit).await {
        if answer.is_some_and(|answer| is_hash_mismatch(&hashed, &answer)) {
            let other = member.to_string();
            tracing::warn!(
                "remote-peer-id" = other,
                "found different hash values from remote peer"
            );
            return Err(format!("{own} found data inconsistency with peers"));
        }
    }

    tracing::info!("initial corruption checking passed; no corruption");
    Ok(())
}

/// Returns whether another member has the same compact revision, but a different checksum.
fn is_hash_mismatch(own: &KvHash, answer: &pb::HashKvResponse) -> bool {
    own.compact_revision == answer.compact_revision && own.hash != answer.hash
}

/// Compares all members' hashes at the current revision, and raises an alarm for the first member
/// whose data must be wrong.
async fn check_store_hashes(
    host: &dyn Host,
    replica: &Replica,
    network: &dyn Network,
) -> Result<(), String> {
    let before = hash_own_store(host, replica).await?;
    let answers = query_hashes(replica, network, before.revision, HASH_KV_TIMEOUT).await;

    // After a linearizable read, no answer can be ahead of this member's store unless it is wrong.
    replica.linearize().await.map_err(|why| why.to_string())?;
    let after = hash_own_store(host, replica).await?;
    if let Some(member) = find_corrupt_member(replica.identity().member, &before, &after, &answers)
    {
        raise_alarm(replica, member).await;
    }

    let checked = answers.iter().filter(|(_, answer)| answer.is_some()).count();
    tracing::info!("number-of-peers-checked" = checked, "finished peer corruption check");
    Ok(())
}

/// Returns the first member whose data must be wrong, judged by the raft leader's checksums from
/// before and after it queried the others.
fn find_corrupt_member(
    leader: MemberId,
    before: &KvHash,
    after: &KvHash,
    answers: &[MemberHashResponse],
) -> Option<MemberId> {
    let is_same_history =
        (before.revision, before.compact_revision) == (after.revision, after.compact_revision);
    if is_same_history && before.hash != after.hash {
        return Some(leader);
    }

    let is_wrong = |answer: &pb::HashKvResponse| {
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        revision > after.revision
            || answer.compact_revision > after.compact_revision
            || is_hash_mismatch(before, answer)
    };
    let wrong = answers.iter().find(|(_, answer)| answer.as_ref().is_some_and(is_wrong));
    wrong.map(|(member, _)| *member)
}

/// Compares the checksums of compactions, newest first, until one is confirmed by all members or a
/// mismatch is found. `compared` is the newest revision that all members have confirmed.
async fn check_compaction_hashes(replica: &Replica, network: &dyn Network, compared: &mut i64) {
    let mut hashes = replica.reader().compaction_hashes();
    hashes.retain(|hashed| hashed.revision > *compared);
    let count = hashes.len();

    for hashed in hashes.into_iter().rev() {
        let answers = query_hashes(replica, network, hashed.revision, HASH_KV_TIMEOUT).await;
        match compare_compaction_hashes(replica.identity().member, &hashed, &answers) {
            HashComparison::Equal => *compared = hashed.revision,
            HashComparison::Incomplete => continue,
            HashComparison::Corrupt(members) => {
                for member in members {
                    tracing::error!(
                        "peer-id" = member.to_string(),
                        "Detected compaction hash mismatch"
                    );
                    raise_alarm(replica, member).await;
                }
            }
        }
        break;
    }

    tracing::info!("number-of-hashes" = count, "finished compaction hash check");
}

/// The result of comparing the checksums of one compaction.
#[derive(Debug, PartialEq, Eq)]
enum HashComparison {
    /// All members have the same checksum.
    Equal,
    /// Some members have sent no checksum, and the others agree.
    Incomplete,
    /// The members that differ from the majority. Without a majority it is member 0, as in etcd.
    Corrupt(Vec<MemberId>),
}

/// Compares the leader's checksum of a compaction with the answers that have the same compact
/// revision.
fn compare_compaction_hashes(
    leader: MemberId,
    hashed: &KvHash,
    answers: &[MemberHashResponse],
) -> HashComparison {
    let comparable = |(member, answer): &MemberHashResponse| {
        let answer = answer.as_ref()?;
        let is_comparable = answer.compact_revision == hashed.compact_revision;
        is_comparable.then_some((*member, answer.hash))
    };
    let mut all = vec![(leader, hashed.hash)];
    all.extend(answers.iter().filter_map(comparable));
    let member_count = answers.len() + 1;

    if all.iter().all(|(_, hash)| *hash == hashed.hash) {
        let is_complete = all.len() == member_count;
        return if is_complete { HashComparison::Equal } else { HashComparison::Incomplete };
    }

    // Without a majority no member can be blamed, so the alarm names member 0, as in etcd.
    let Some(right) = majority(all.iter().map(|(_, hash)| *hash), member_count) else {
        return HashComparison::Corrupt(vec![MemberId(0)]);
    };
    let wrong = all.iter().filter(|(_, hash)| *hash != right);
    HashComparison::Corrupt(wrong.map(|(member, _)| *member).collect())
}

/// Computes the HashKV of this member's store at its current revision.
async fn hash_own_store(host: &dyn Host, replica: &Replica) -> Result<KvHash, String> {
    let reader = replica.reader().clone();
    let hashed = host.run_blocking(move || reader.hash_kv(0)).await;
    hashed.map_err(|why| why.text)?.map_err(|why| why.to_string())
}

/// Requests HashKV at a revision from all other members. Needs no raft connection to them.
async fn query_hashes(
    replica: &Replica,
    network: &dyn Network,
    revision: i64,
    limit: Duration,
) -> Vec<MemberHashResponse> {
    let ask = async |member: pb::Member| {
        // `Some` accepts the first answer, whatever it says.
        let asking = hashes::ask(network, replica, &member, revision, Some);
        let answer = network.clock().timeout(limit, asking).await;
        let answer = answer.unwrap_or_else(|| Err("no answer in time".to_owned()));

        let member = MemberId(member.id);
        if let Err(error) = &answer {
            let peer = member.to_string();
            tracing::warn!("peer-id" = peer, revision, error, "failed hash kv request");
        }
        (member, answer.ok())
    };
    join_all(others(replica).into_iter().map(ask)).await
}

/// Raises the alarm `CORRUPT` for a member.
pub async fn raise_alarm(replica: &Replica, member: MemberId) {
    let action = AlarmAction::Activate.into();
    let alarm = pb::AlarmType::Corrupt.into();
    let request = pb::AlarmRequest { action, member_id: member.0, alarm };
    if let Err(why) = replica.propose(&Caller::default(), Request::Alarm(request)).await {
        tracing::error!(%why, "member hashes differ, but no alarm could be raised");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: MemberId = MemberId(1);

    fn hashed(hash: u32, compact_revision: i64, revision: i64) -> KvHash {
        KvHash { hash, compact_revision, revision }
    }

    /// Builds member `id`'s HashKV response, from the same arguments as [`hashed`].
    fn answer(id: u64, hash: u32, compact_revision: i64, revision: i64) -> MemberHashResponse {
        let header = Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() });
        let hash_revision = revision;
        let answer = pb::HashKvResponse { header, hash, compact_revision, hash_revision };
        (MemberId(id), Some(answer))
    }

    #[test]
    fn a_member_with_other_data_is_found() {
        let before = hashed(7, 2, 9);
        let after = hashed(8, 2, 10);
        let suspect = |answer| find_corrupt_member(LEADER, &before, &after, &[answer]);
        assert_eq!(suspect(answer(2, 7, 2, 9)), None);
        assert_eq!(suspect((MemberId(2), None)), None);
        assert_eq!(suspect(answer(2, 6, 1, 9)), None, "it has not compacted yet");
        assert_eq!(suspect(answer(2, 6, 2, 9)), Some(MemberId(2)));
        assert_eq!(suspect(answer(2, 7, 2, 11)), Some(MemberId(2)), "a revision too many");
        assert_eq!(suspect(answer(2, 7, 3, 9)), Some(MemberId(2)), "a compaction too many");
        let own = find_corrupt_member(LEADER, &before, &hashed(8, 2, 9), &[]);
        assert_eq!(own, Some(LEADER), "the same revision has another checksum");
    }

    #[test]
    fn the_majority_decides_which_compaction_is_right() {
        let own = hashed(7, 2, 9);
        let judge =
            |answers: &[MemberHashResponse]| compare_compaction_hashes(LEADER, &own, answers);
        let equal = |id| answer(id, 7, 2, 9);
        assert_eq!(judge(&[equal(2), equal(3)]), HashComparison::Equal);
        assert_eq!(judge(&[equal(2), (MemberId(3), None)]), HashComparison::Incomplete);
        assert_eq!(judge(&[equal(2), answer(3, 6, 1, 9)]), HashComparison::Incomplete);
        let corrupt =
            |ids: &[u64]| HashComparison::Corrupt(ids.iter().map(|id| MemberId(*id)).collect());
        assert_eq!(judge(&[equal(2), answer(3, 6, 2, 9)]), corrupt(&[3]));
        assert_eq!(judge(&[answer(2, 6, 2, 9), answer(3, 6, 2, 9)]), corrupt(&[1]));
        assert_eq!(judge(&[answer(2, 6, 2, 9)]), corrupt(&[0]));
        assert_eq!(judge(&[answer(2, 6, 2, 9), answer(3, 5, 2, 9)]), corrupt(&[0]));
    }
}
