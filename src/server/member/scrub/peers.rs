//! Collects the digests that the peers have computed at a mark.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::verdict::Witness;
use kat_core::store::Digest;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};
use kat_wire::api::Transport;

/// The query for a digest. Its argument is the index of the mark.
pub(super) const QUERY: &str = "scrub-digest";

/// How long a peer may be unreachable, or behind the mark.
const ABSENCE_MAX: Duration = Duration::from_secs(5);
/// The first and the longest pause between two queries.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The response to [`QUERY`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Response {
    Digest(Digest),
    /// It is still reading.
    Pending,
    /// It has not applied the mark.
    Behind,
    /// It is damaged, or has missed the mark by a restart or a snapshot.
    Missing,
}

/// A mark, as peers are asked for it.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) cluster: ClusterId,
    pub(super) index: LogIndex,
    pub(super) revision: i64,
}

/// Returns the name of a member, or its id before it has published one.
pub(super) fn name(member: &Member) -> String {
    if member.name.is_empty() { MemberId(member.id).to_string() } else { member.name.clone() }
}

/// Waits for the digest of a peer for as long as that peer reads.
///
/// # Errors
/// The reason why it has none.
pub(super) async fn witness(
    transport: &Transport,
    peer: &Member,
    place: Place,
) -> Result<Witness, String> {
    let of =
        |digest, scrubs| Witness { name: name(peer), is_voter: !peer.is_learner, digest, scrubs };
    let (mut seen, mut pause) = (Instant::now(), PAUSE_MIN);
    loop {
        let response = transport.query(MemberId(peer.id), QUERY, &place.index.0, ABSENCE_MAX).await;
        let is_late = seen.elapsed() > ABSENCE_MAX;
        match response {
            Ok(Response::Digest(digest)) => return Ok(of(digest, true)),
            Ok(Response::Missing) => return Err("it has no checksums for this scrub".to_owned()),
            Ok(Response::Pending) => seen = Instant::now(),
            Ok(Response::Behind) if is_late => return Err("it is behind".to_owned()),
            Err(why) if why.code() == Code::Unimplemented => break,
            Err(_) if is_late => return Err("it does not answer".to_owned()),
            Ok(Response::Behind) | Err(_) => {}
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    hash_keys(transport, peer, place).await.map(|digest| of(digest, false))
}

/// Asks a peer that does not scrub for HashKV at the revision of the mark.
async fn hash_keys(transport: &Transport, peer: &Member, place: Place) -> Result<Digest, String> {
    let (Place { cluster, revision, .. }, deadline) = (place, Instant::now() + ABSENCE_MAX);
    loop {
        match transport.hash_kv(cluster, &peer.peer_ur_ls, revision).await {
            Ok(hashed) => {
                let (compact_revision, keys) = (hashed.compact_revision, hashed.hash);
                return Ok(Digest { revision, compact_revision, keys, ..Digest::default() });
            }
            // It may not have applied the revision yet.
            Err(_) if Instant::now() < deadline => sleep(PAUSE_MAX).await,
            Err(why) => return Err(why.message().to_owned()),
        }
    }
}
