//! Detects that this member cannot take part in its cluster, where its own store cannot show that:
//! it was removed before it received a snapshot, or the other members have a different history.

use std::time::Duration;

use axum::body::Body;
use prost::Message as _;

use super::outgoing::PEER_IDLE_TIMEOUT;
use super::transport::Transport;
use kat_core::tasks::next_check;
use kat_proto::kat::peer::Message;

/// How often a member without a snapshot asks its peers whether it was removed.
const REMOVAL_CHECK_EVERY: Duration = Duration::from_secs(5);

/// The number of removal checks between two warnings that no raft leader has connected.
const CHECKS_PER_WARNING: u64 = 6;

/// How often a member checks whether too many voters have a conflicting history fingerprint (origin
/// of their data) for it to reach a quorum.
const HISTORY_CHECK_EVERY: Duration = Duration::from_secs(1);

impl Transport {
    /// Waits until so many voters have a conflicting history fingerprint (origin of their data)
    /// that this member cannot reach a quorum, and returns a description of the conflict.
    pub async fn diverged(&self) -> String {
        loop {
            let local = self.local_member().ok();
            let difference =
                local.and_then(|local| local.differing.describe_if_outvoted(&local.replica));
            if let Some(difference) = difference {
                // The other members need time to see the difference.
                tokio::time::sleep(HISTORY_CHECK_EVERY).await;
                return difference;
            }
            next_check(HISTORY_CHECK_EVERY).await;
        }
    }

    /// Waits until this new member has received its first snapshot. Meanwhile it periodically asks
    /// the members at `urls` whether it was removed; if so, [`Transport::excluded`] returns.
    pub async fn await_store(&self, urls: &[String]) {
        for round in 0_u64.. {
            tokio::time::sleep(REMOVAL_CHECK_EVERY).await;
            let Ok(local) = self.local_member() else { continue };
            if !local.replica.reader().members().is_empty() {
                return;
            }

            if round % CHECKS_PER_WARNING == 1 && local.replica.status().leader.is_none() {
                let hint = "the other members must have a quorum, and resolve and reach the peer \
                            URL of this one: see their logs";
                let text = "no raft leader has connected to this new member";
                tracing::warn!(event = "join_waits", hint, "{text}");
            }
            self.ask_whether_removed(urls).await;
        }
    }

    /// Sends each URL a raft message without a recipient. Every member rejects it, and the error
    /// shows whether this member was removed.
    pub(super) async fn ask_whether_removed(&self, urls: &[String]) {
        let Ok(local) = self.local_member() else { return };
        let message = Message { from: local.id().0, ..Message::default() }.encode_to_vec();

        for url in urls {
            let request = local.peer_post_builder("application/protobuf");
            let body = Body::from(message.clone());
            let sent = local
                .client
                .send_and_read_short(url, "/raft", request, body, PEER_IDLE_TIMEOUT)
                .await;
            match sent {
                Ok(answer) => local.handle_error_response(
                    url,
                    answer.status,
                    &answer.headers,
                    &answer.body_text(),
                ),
                Err(why) => tracing::debug!(url, %why, "a member does not answer"),
            }
        }
    }
}
