//! Collects the checksums that the peers have computed at a scrub's mark in the raft log.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::verdict::MemberDigest;
use crate::network::{Network, QueryError};
use kat_core::store::Digest;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId};

/// The name of the query for a peer's scrub checksums. Its argument is the log index of the scrub
/// mark, the raft entry that started the scrub.
pub const DIGEST_QUERY: &str = "scrub-digest";

/// How long a peer may be unreachable, or not have applied the raft entry that started the scrub,
/// before it is left out of the comparison.
const PEER_ABSENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial delay between two digest queries. It doubles up to `DIGEST_POLL_DELAY_MAX`.
const DIGEST_POLL_DELAY_MIN: Duration = Duration::from_millis(50);
const DIGEST_POLL_DELAY_MAX: Duration = Duration::from_secs(1);

/// The response to [`DIGEST_QUERY`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    /// The checksums of the peer.
    Digest(Digest),
    /// The peer is still computing its checksums.
    Pending,
    /// The peer has not yet applied the raft entry that starts the scrub.
    Behind,
    /// The peer is damaged, or has missed the raft entry that starts the scrub because of a restart
    /// or a snapshot.
    Missing,
}

/// Returns the name of a member, or its id before it has published one.
pub(super) fn member_name_or_id(member: &Member) -> String {
    if member.name.is_empty() { MemberId(member.id).to_string() } else { member.name.clone() }
}

/// Polls a peer for its checksums at the scrub mark (the raft entry that started the scrub), for as
/// long as the peer is still computing them.
///
/// # Errors
/// Fails with the reason if the peer sends no checksums.
pub(super) async fn fetch_peer_digest(
    network: &dyn Network,
    peer: &Member,
    mark: LogIndex,
) -> Result<MemberDigest, String> {
    let clock = network.clock();
    let mut seen = clock.now();
    let mut pause = DIGEST_POLL_DELAY_MIN;
    loop {
        let response =
            network.ask(MemberId(peer.id), DIGEST_QUERY, mark.0.into(), PEER_ABSENCE_TIMEOUT).await;
        let parse =
            |json| serde_json::from_value(json).map_err(|why| QueryError::Failed(why.to_string()));
        let is_late = clock.now() - seen > PEER_ABSENCE_TIMEOUT;
        match response.and_then(parse) {
            Ok(Response::Digest(digest)) => {
                let name = member_name_or_id(peer);
                return Ok(MemberDigest { name, is_voter: !peer.is_learner, digest });
            }
            Ok(Response::Missing) => return Err("it has no checksums for this scrub".to_owned()),
            // The peer is still computing, so the timeout restarts.
            Ok(Response::Pending) => seen = clock.now(),
            Ok(Response::Behind) if is_late => return Err("it is behind".to_owned()),
            Err(_) if is_late => return Err("it does not answer".to_owned()),
            Ok(Response::Behind) | Err(_) => {}
        }

        clock.sleep(pause).await;
        pause = (pause * 2).min(DIGEST_POLL_DELAY_MAX);
    }
}
