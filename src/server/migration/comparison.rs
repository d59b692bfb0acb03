//! Compares a member's store with its peers' during the compatible phase, and logs the phase.
//!
//! Two programs apply the same log in this phase, so HashKV is compared automatically: at startup,
//! after each compaction, whose hash costs nothing, and every ten minutes. Hashes are comparable if
//! their compact revisions are equal. HashKV covers only keys; `agreement.rs` compares the rest.
//!
//! If a quorum of stock members agrees on another hash, this member records that in
//! `member/diverged` and exits. It then refuses to start and to migrate back. Any other difference
//! raises the alarm `CORRUPT`, as in etcd.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::files::{MigrationPaths, diverged_error, remove_if_exists};
use super::{agreement, quota};
use crate::data_dir::{DataDir, MemberFile};
use crate::errors::Report;
use crate::member::{cannot_catch_up, raise_corrupt};
use kat_core::replica::Replica;
use kat_core::store::KvHash;
use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::ids::MemberId;
use kat_upkeep::hashes::{self, majority, others};
use kat_wire::net::blocking::run_blocking;
use kat_wire::transport::{Transport, check_stock_version};

/// How often the migration phase and new compactions are polled.
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the HashKV of the whole store is compared with the peers' hashes.
const HASH_COMPARE_INTERVAL: Duration = Duration::from_secs(600);
/// The pause before the next comparison if no peer had a comparable hash.
const COMPARE_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of requests to one peer for one hash.
const HASH_REQUEST_ATTEMPTS_MAX: usize = 4;
/// How often the operator is reminded that the migration can be finished.
const FINISH_REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// Compares a member with its peers until the migration from etcd is finished, and then removes
/// etcd's old files. Returns only with the error that must stop the member: its store has diverged,
/// or it is a learner that cannot use the leader's snapshots.
pub(crate) async fn supervise_migration(
    replica: &Replica,
    peers: &Transport,
    data_dir: &DataDir,
    wal_dir: Option<&Path>,
) -> Report {
    tokio::select! {
        report = cannot_catch_up(peers) => report,
        report = monitor_migration_phase(
            replica, peers, MigrationPaths::new(data_dir, wal_dir)
        ) => report,
    }
}

/// Watches a compatible member until the migration is finished, and then removes etcd's old files.
/// Returns only if this member has diverged.
async fn monitor_migration_phase(
    replica: &Replica,
    peers: &Transport,
    files: MigrationPaths,
) -> Report {
    let event = "migration_phase";
    // The pin makes a later removal fail if the path of the WAL leads to another directory by then.
    let wal = files.pin_wal_dir();

    if replica.reader().is_compatible() {
        let text = "the cluster is compatible: members may run stock etcd, and go back to it";
        tracing::info!(event, phase = "compatible", "{text}");
        tokio::select! {
            why = compare_until_diverged(replica, peers) => {
                tracing::error!(event = "migration_diverged", why, "this member has diverged");
                let marked =
                    files.write_synced_file(MemberFile::Diverged, format!("{why}\n").as_bytes());
                return marked.err().unwrap_or_else(|| diverged_error(&why));
            }
            () = agreement::monitor_peer_metadata(replica, peers) => {}
            () = quota::monitor_etcd_quota(replica, &files) => {}
            () = await_migration_finish(replica, peers) => {}
        }

        peers.set_differing_members(0);
        tracing::info!(event, phase = "finished", "the migration from etcd is finished");
    }

    // A restored member begins in this phase. Its old files stay until its cluster has a leader.
    while replica.ready().await.is_err() {
        sleep(MIGRATION_POLL_INTERVAL).await;
    }

    let removing = run_blocking(move || {
        let _wal = wal?;
        files.remove_old_etcd_files()?;
        remove_if_exists(&files.member_path(MemberFile::WalDir))?;
        remove_if_exists(&files.member_path(MemberFile::Quota))
    });
    if let Ok(Err(Report { what, why, .. })) = removing.await {
        tracing::warn!(why, "the old files of etcd stay: {what}");
    }
    std::future::pending().await
}

async fn await_migration_finish(replica: &Replica, peers: &Transport) {
    let mut next_reminder = Instant::now();
    while replica.reader().is_compatible() {
        // A new learner knows no other member yet.
        let has_list = !replica.reader().members().is_empty();
        if Instant::now() >= next_reminder && has_list && peers.all_run_kat() {
            next_reminder = Instant::now() + FINISH_REMINDER_INTERVAL;
            let cluster = replica.identity().cluster;
            let hint = format!("kat-agent migrate finish --endpoints URL --confirm {cluster}");
            let text = "all members run kat; writes are slower until the migration is finished";
            tracing::info!(event = "migration_unfinished", hint, "{text}");
        }
        sleep(MIGRATION_POLL_INTERVAL).await;
    }
}

/// Periodically compares HashKV with the peers. Returns only if this member's hash differs from
/// that of a quorum of stock etcd members, with a description of the difference.
async fn compare_until_diverged(replica: &Replica, peers: &Transport) -> String {
    let mut next_scan = Instant::now();
    // `compacted` is the revision of the last compaction hash that was compared.
    let mut compacted = 0;
    loop {
        sleep(MIGRATION_POLL_INTERVAL).await;
        if replica.reader().members().len() < 2 {
            continue;
        }

        // The hash of a new compaction costs nothing, so it is preferred to a scan of the store.
        let newest = replica.reader().compaction_hashes().pop();
        let own = match newest.filter(|hashed| hashed.revision > compacted) {
            Some(hashed) => {
                compacted = hashed.revision;
                hashed
            }
            // A member that has just started catches up before it compares.
            None if Instant::now() >= next_scan && replica.linearize().await.is_ok() => {
                next_scan = Instant::now() + HASH_COMPARE_INTERVAL;
                log_unsupported_stock_versions(replica, peers).await;
                let reader = replica.reader().clone();
                // Revision 0 is the current revision.
                let Ok(Ok(hashed)) = run_blocking(move || reader.hash_kv(0)).await else {
                    continue;
                };
                hashed
            }
            None => continue,
        };

        let mut hashes = query_peer_hashes(replica, peers, own).await;
        // Without any key, a scan and a compaction give different hashes, which proves nothing.
        if hashes.values().any(|hash| *hash != own.hash)
            && !has_keys_at_revision(replica, own.revision).await
        {
            hashes.clear();
        }

        // A scan that no peer could confirm is repeated soon.
        if hashes.is_empty() && own.revision != compacted {
            next_scan = Instant::now() + COMPARE_RETRY_INTERVAL;
        }

        if let Err(why) = act_on_comparison(replica, peers, own, &hashes).await {
            return why;
        }
    }
}

/// Returns whether any key is known to exist at a revision. Without a key, a scan and a compaction
/// give different hashes, in etcd too.
async fn has_keys_at_revision(replica: &Replica, revision: i64) -> bool {
    let reader = replica.reader().clone();
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        count_only: true,
        ..Default::default()
    };
    matches!(run_blocking(move || reader.range(&all)).await, Ok(Ok(found)) if found.count > 0)
}

/// If authentication is on, logs an error for each stock etcd member whose version checks
/// permissions differently from kat. A takeover refuses such members, but a new member cannot know
/// that authentication is on, and it may be enabled later.
async fn log_unsupported_stock_versions(replica: &Replica, peers: &Transport) {
    for member in replica.reader().members() {
        let id = MemberId(member.id);
        if replica.reader().is_auth_on()
            && peers.runs_stock(id)
            && let Ok(versions) = peers.version(&member.peer_ur_ls).await
            && let Err(why) = check_stock_version(&versions.server, true)
        {
            let event = "migration_unsupported";
            let member = id.to_string();
            tracing::error!(event, member, why, "the stores may diverge: upgrade or swap etcd");
        }
    }
}

/// Queries the peers for their HashKV at the revision of `own`, this member's hash, and returns the
/// hashes that have the same compact revision. A differing hash counts only if the peer has
/// returned it twice.
async fn query_peer_hashes(
    replica: &Replica,
    peers: &Transport,
    own: KvHash,
) -> BTreeMap<MemberId, u32> {
    let answers = join_all(others(replica).into_iter().map(async |member| {
        let mut attempts = 0;
        let mut previous = None;
        let accept = |answer: hashes::Answer| {
            attempts += 1;
            if let Ok(answer) = answer
                && answer.compact_revision == own.compact_revision
            {
                let hash = answer.hash;
                if hash == own.hash || previous.replace(hash) == Some(hash) {
                    return Some(Some(hash));
                }
            }
            // `None` asks the peer again, and `Some(None)` gives up.
            if attempts == HASH_REQUEST_ATTEMPTS_MAX { Some(None) } else { None }
        };

        let hash = hashes::ask(peers, replica, &member, own.revision, accept).await;
        Some((MemberId(member.id), hash?))
    }));
    answers.await.into_iter().flatten().collect()
}

/// Logs the result of a hash comparison, or raises the `CORRUPT` alarm. An error means that this
/// member has diverged and must stop.
async fn act_on_comparison(
    replica: &Replica,
    peers: &Transport,
    own: KvHash,
    hashes: &BTreeMap<MemberId, u32>,
) -> Result<(), String> {
    let revision = own.revision;
    let voters = replica.reader().voters();
    let id = replica.identity().member;

    match classify_hashes(own.hash, hashes, &voters, |member| peers.runs_stock(member)) {
        HashComparison::Equal if hashes.is_empty() => {}
        HashComparison::Equal => {
            peers.set_equal_revision(revision);
            let event = "migration_hash_equal";
            let members = hashes.len();
            tracing::info!(event, revision, members, "HashKV equals that of the other members");
        }
        HashComparison::Diverged(hash) => {
            let own = own.hash;
            return Err(format!(
                "HashKV at revision {revision} is {own}, and {hash} on stock etcd"
            ));
        }
        HashComparison::Differ(members) => {
            for member in members {
                let peer = member.to_string();
                tracing::error!("peer-id" = peer, revision, "found different hash values");
                // A learner may be a trial, which must not stop the cluster's writes.
                if voters.contains(&id) {
                    raise_corrupt(replica, member).await;
                }
            }
        }
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
enum HashComparison {
    Equal,
    /// A quorum of stock etcd members agrees on the given hash, which differs from this member's.
    Diverged(u32),
    /// The listed members have another hash than this member, and will not detect that and stop by
    /// themselves.
    Differ(Vec<MemberId>),
}

/// Compares this member's hash `own` with the `hashes` of its peers.
fn classify_hashes(
    own: u32,
    hashes: &BTreeMap<MemberId, u32>,
    voters: &[MemberId],
    is_stock: impl Fn(MemberId) -> bool,
) -> HashComparison {
    if hashes.values().all(|hash| *hash == own) {
        return HashComparison::Equal;
    }

    let stock = hashes.iter().filter(|(id, _)| is_stock(**id) && voters.contains(id));
    // Only a hash that a quorum of the voters has on stock etcd counts as the right one.
    let reference = majority(stock.map(|(_, hash)| *hash), voters.len());
    if let Some(hash) = reference
        && hash != own
    {
        return HashComparison::Diverged(hash);
    }

    // A kat member that differs from a quorum of stock members stops by itself.
    let differing = hashes.iter().filter(|(_, hash)| **hash != own).map(|(id, _)| *id);
    HashComparison::Differ(differing.filter(|id| reference.is_none() || is_stock(*id)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_of_stock_members_stops_this_one() {
        // Members 1 to 3 run stock etcd; this one is 9, and has the hash 0.
        let check = |voters: &[u64], hashes: &[(u64, u32)], expected: HashComparison| {
            let voters: Vec<_> = voters.iter().copied().map(MemberId).collect();
            let hashes = hashes.iter().map(|(id, hash)| (MemberId(*id), *hash)).collect();
            assert_eq!(classify_hashes(0, &hashes, &voters, |id| id.0 <= 3), expected);
        };
        let differ =
            |ids: &[u64]| HashComparison::Differ(ids.iter().copied().map(MemberId).collect());
        check(&[1, 2, 9], &[(1, 0), (2, 0)], HashComparison::Equal);
        check(&[1, 2, 9], &[(1, 7), (2, 7)], HashComparison::Diverged(7));
        check(&[1, 2, 3], &[(1, 7), (2, 7), (3, 0)], HashComparison::Diverged(7));
        check(&[1, 2, 9], &[(1, 7), (2, 8)], differ(&[1, 2]));
        check(&[1, 8, 9], &[(1, 7), (8, 7)], differ(&[1, 8]));
        check(&[1, 8, 9], &[(1, 7), (2, 7), (8, 0)], differ(&[1, 2]));
        // Member 8 runs kat, and stops by itself.
        check(&[1, 2, 9], &[(1, 0), (2, 0), (8, 7)], differ(&[]));
    }
}
