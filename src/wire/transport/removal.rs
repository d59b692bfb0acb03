//! Finds out that a member cannot take part in its cluster, where its own store cannot show it: it
//! was removed before it had a snapshot, or the others began with other data.

use std::time::Duration;

use axum::body::Body;
use prost::Message as _;

use super::outgoing::SILENCE_MAX;
use super::transport::Transport;
use kat_proto::kat::peer::Message;

/// How often the members are asked.
const ASK_EVERY: Duration = Duration::from_secs(5);

/// After how many of those questions a member logs again that it has heard of no raft leader.
const WARN_EVERY_ASKS: u64 = 6;

/// How often a member checks whether its history can still have a quorum.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

impl Transport {
    /// Returns the difference once this member cannot have a quorum, because too many voters began
    /// with other data.
    #[doc(hidden)]
    pub async fn diverged(&self) -> String {
        loop {
            let local = self.attached().ok();
            let difference = local.and_then(|local| local.differing.outvote(&local.replica));
            // Also before it returns: the others need time to see the difference for themselves.
            tokio::time::sleep(COMPARE_EVERY).await;
            if let Some(difference) = difference {
                return difference;
            }
        }
    }

    /// Asks the members at these URLs whether they have removed this one, until it has the store.
    /// If they have, [`Transport::excluded`] returns.
    pub async fn await_store(&self, urls: &[String]) {
        for round in 0_u64.. {
            tokio::time::sleep(ASK_EVERY).await;
            let Ok(local) = self.attached() else { continue };
            if !local.replica.reader().members().is_empty() {
                return;
            }
            if round % WARN_EVERY_ASKS == 1 && local.replica.status().leader.is_none() {
                let hint = "the other members must have a quorum, and resolve and reach the peer \
                            URL of this one: see their logs";
                let text = "no raft leader has connected to this new member";
                tracing::warn!(event = "join_waits", hint, "{text}");
            }
            self.ask_whether_removed(urls).await;
        }
    }

    /// Sends a message that is for no member: all refuse it, and say so if they have removed its
    /// sender.
    pub(super) async fn ask_whether_removed(&self, urls: &[String]) {
        let Ok(local) = self.attached() else { return };
        let message = Message { from: local.id().0, ..Message::default() }.encode_to_vec();
        for url in urls {
            let (request, body) = (local.post("application/protobuf"), Body::from(message.clone()));
            match local.client.ask(url, "/raft", request, body, SILENCE_MAX).await {
                Ok(it) => local.check_refusal(url, it.status, &it.headers, &it.text()),
                Err(why) => tracing::debug!(url, %why, "a member does not answer"),
            }
        }
    }
}
