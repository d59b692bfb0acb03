//! Decides whether a member has the history of a timeline, and may continue it.
//!
//! A restore or `--force-new-cluster` can reuse ids and revisions, so the id proves nothing. After
//! a compaction the last rows may be gone; then the other facts decide.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::names::{number_of, timeline_name};
use crate::past::all_keys;
use crate::timeline::Timeline;
use kat_core::replica::{History, Replica};
use kat_core::store::Reader;
use kat_proto::ids;
use kat_proto::kat::archive::Lineage;

/// The revisions that have a checksum.
const CHECKSUMS: i64 = 4;

/// Returns the lineage of a member at a revision that it has applied.
pub(crate) fn of(replica: &Replica, revision: i64) -> Lineage {
    let history = replica.history().map(|it| vec![it.revision, it.checksum, it.run]);
    Lineage {
        cluster: replica.identity().cluster.0,
        history: history.unwrap_or_default(),
        voters: replica.reader().voters().iter().map(|voter| voter.0).collect(),
        checksums: checksums(replica.reader(), revision),
    }
}

/// Leaves out deletions: a compaction removes those of its own revision.
fn checksums(reader: &Reader, last: i64) -> BTreeMap<i64, u64> {
    let checksum = |revision: i64| {
        let history = reader.history(&all_keys(), ids::Revision(revision), 1).ok()?;
        let changes = history.changes.iter().filter(|it| it.revision.0 == revision);
        let puts = changes.flat_map(|it| &it.events).filter(|event| !event.deleted);
        let hash = puts.fold(Sha256::new(), |hash, put| hash.chain_update(put.kv.encode_to_vec()));
        Some((revision, u64::from_be_bytes(*hash.finalize().first_chunk()?)))
    };
    ((last - CHECKSUMS + 1).max(1)..=last).filter_map(checksum).collect()
}

/// Returns why a member that has applied all committed entries cannot continue an object.
pub(crate) fn conflict(
    replica: &Replica,
    archived: &Lineage,
    revision: i64,
) -> Option<&'static str> {
    if replica.reader().revision() < revision {
        return Some("the store is older than the archive");
    }
    let own = of(replica, revision);
    let history = |numbers: &[u64]| match *numbers {
        [revision, checksum, run] => Some(History { revision, checksum, run }),
        _ => None,
    };
    let histories = history(&own.history).zip(history(&archived.history));
    let differs = |(revision, sum)| own.checksums.get(revision).is_some_and(|own| own != sum);
    if histories.is_some_and(|(own, archived)| own.conflicts_with(archived)) {
        Some("the cluster was restored or created again")
    } else if archived.checksums.iter().any(differs) {
        Some("the store has other writes than the archive")
    } else if own.voters.len() == 1 && archived.voters.len() > 1 {
        // The others may have continued too.
        Some("all other voters were removed")
    } else {
        None
    }
}

/// Names the timeline after all others.
pub(crate) fn next_timeline(replica: &Replica, all: &[Timeline]) -> Arc<str> {
    let last = all.iter().filter_map(|it| number_of(&it.name)).map(|(number, _)| number).max();
    // Not `run`: the members learn it at different times.
    let history = replica.history().map_or(0, |it| it.checksum & u64::from(u32::MAX));
    let history = u32::try_from(history).expect("it is masked");
    timeline_name(last.unwrap_or(0) + 1, replica.identity().cluster.0, history)
}
