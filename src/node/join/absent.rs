//! Removes learners that were added but never connected.
//!
//! A joining node connects as soon as it has received its snapshot. If it dies before that, and its
//! `join` is never repeated, its entry would stay in the member list. A member that has connected
//! once is never removed automatically.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::changes::{is_reachable, remove_if_learner};
use crate::context::node::NodeContext;
use kat_core::tasks::next_check;
use kat_proto::ids::MemberId;
use kat_server::errors::Report;

/// How long a new learner may take to connect for the first time, while no snapshot is sent to it.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(600);
const LEARNER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// When this raft leader first saw each new learner, by member id; `None` once it has connected.
type LearnerFirstSeenTimes = BTreeMap<u64, Option<Instant>>;

/// Removes absent learners while this member is the raft leader. It never returns.
pub(crate) async fn remove_absent_learners(local: NodeContext) {
    let mut seen = LearnerFirstSeenTimes::new();

    loop {
        next_check(LEARNER_CHECK_INTERVAL).await;
        if !local.replica.status().is_leader {
            // The timeouts start again if this member regains the leadership.
            seen.clear();
            continue;
        }

        // A learner with a name has run before.
        let members = local.replica.reader().members().into_iter();
        let new = members.filter(|member| member.is_learner && member.name.is_empty());
        // A snapshot transfer may take hours. If it breaks off, the learner's timeout restarts.
        let new = new.filter(|member| !local.peers.sends_store_to(MemberId(member.id)));
        let new =
            new.map(|member| (member.id, is_reachable(&local.replica, &local.peers, member.id)));

        for id in timed_out_learners(&mut seen, &new.collect::<Vec<_>>(), Instant::now()) {
            let member = format!("{id:x}");
            match remove_if_learner(&local.replica, id).await {
                Ok(()) => {
                    let text = "removed a learner that never connected";
                    tracing::warn!(event = "absent_learner", member, "{text}");
                }
                Err(Report { what, .. }) => {
                    tracing::warn!(event = "absent_learner", member, what, "cannot remove it");
                }
            }
        }
    }
}

/// Returns the ids of the learners that have not connected in time. `new` has each new learner's
/// id, and whether it is connected.
fn timed_out_learners(
    seen: &mut LearnerFirstSeenTimes,
    new: &[(u64, bool)],
    now: Instant,
) -> Vec<u64> {
    seen.retain(|id, _| new.iter().any(|(known, _)| known == id));

    let mut absent = Vec::new();
    for (id, is_connected) in new {
        let since = seen.entry(*id).or_insert(Some(now));
        if *is_connected {
            *since = None;
        }
        if since.is_some_and(|since| now.duration_since(since) >= FIRST_CONNECT_TIMEOUT) {
            absent.push(*id);
        }
    }
    absent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_learners_that_never_connected_are_removed() {
        let begin = Instant::now();
        let mut seen = LearnerFirstSeenTimes::new();
        let mut look = |minutes: u64, new: &[(u64, bool)]| {
            timed_out_learners(&mut seen, new, begin + Duration::from_secs(60 * minutes))
        };
        assert_eq!(look(0, &[(1, false), (2, false)]), [0; 0]);
        assert_eq!(look(5, &[(1, true), (2, false), (3, false)]), [0; 0]);
        assert_eq!(look(10, &[(1, false), (2, false), (3, false)]), [2]);
        assert_eq!(look(15, &[(1, false), (3, false)]), [3]);
        // The third one has begun to receive the store, and dies.
        assert_eq!(look(16, &[(1, false)]), [0; 0]);
        assert_eq!(look(25, &[(1, false), (3, false)]), [0; 0]);
        assert_eq!(look(35, &[(1, false), (3, false)]), [3]);
    }
}
