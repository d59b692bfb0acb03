//! Observes an election: a stream of leaders.
//!
//! The observer keeps the whole queue of candidates, so it can report the next leader at the same
//! revision that removes the previous leader.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;
use tokio::sync::mpsc;

use crate::connection::{Backoff, Connection, retry_until_available};
use crate::error::{Error, Result};
use crate::multiplexer::WatchGroup;
use crate::queue::{CandidateQueue, Leader};
use crate::source::{RawWatch, WatchTarget};
use kat_proto::ids::{LeaseId, Revision};

/// The most leader changes buffered for a slow reader. The watch pauses while the buffer is full.
const BUFFERED_LEADER_CHANGES_MAX: usize = 256;

/// A stream of an election's leaders: the current one, then every change. `None` means no leader.
///
/// The stream survives reconnects. An error is the last item.
#[derive(Debug)]
pub struct LeaderStream(mpsc::Receiver<Result<Option<Leader>>>);

impl Stream for LeaderStream {
    type Item = Result<Option<Leader>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx)
    }
}

/// Starts observing the election at `prefix`. Returns once the current leader is known.
pub(crate) async fn open_leader_stream(
    connection: Connection,
    prefix: &str,
) -> Result<LeaderStream> {
    let (queue, source) = read_and_watch_queue(&connection, prefix, Revision(0)).await?;

    let (sender, receiver) = mpsc::channel(BUFFERED_LEADER_CHANGES_MAX);
    tokio::spawn(async move {
        let error = tokio::select! {
            () = sender.closed() => return,
            () = connection.shutdown_token().cancelled() => Error::Closed,
            Err(error) = forward_leader_changes(&connection, queue, source, &sender) => error,
        };
        drop(connection);
        // This fails only if the reader has gone.
        sender.send(Err(error)).await.ok();
    });
    Ok(LeaderStream(receiver))
}

async fn read_and_watch_queue(
    connection: &Connection,
    prefix: &str,
    at: Revision,
) -> Result<(CandidateQueue, RawWatch)> {
    let queue = match CandidateQueue::fetch_at_revision(connection, prefix, at).await {
        // After a restore, the revision may lie in the future.
        Err(Error::Compacted { .. } | Error::Misuse { .. }) => {
            CandidateQueue::fetch_at_revision(connection, prefix, Revision(0)).await?
        }
        queue => queue?,
    };
    let target = WatchTarget::prefix(prefix).in_group(WatchGroup::Elections);
    let start = Revision(queue.revision.0 + 1);
    Ok((queue, RawWatch::open(connection, &target, start).await?))
}

/// Sends each change of leader to `leaders`, until an error that a retry cannot fix.
async fn forward_leader_changes(
    connection: &Connection,
    mut queue: CandidateQueue,
    source: RawWatch,
    leaders: &mpsc::Sender<Result<Option<Leader>>>,
) -> Result<Infallible> {
    let mut reported = None;
    let mut found = vec![queue.leader()];
    let mut source = Some(source);
    loop {
        for leader in std::mem::take(&mut found) {
            if reported.as_ref() == Some(&leader) {
                continue;
            }
            reported = Some(leader.clone());
            // The watch's responses would queue without a limit while the send waits.
            if leaders.capacity() == 0 {
                source = None;
            }
            leaders.send(Ok(leader)).await.ok();
        }

        // The watch has failed or was dropped above, so the queue is read and watched anew.
        let Some(watch) = &mut source else {
            Backoff::new().wait().await;
            let reopen = || read_and_watch_queue(connection, &queue.prefix, queue.revision);
            let (new_queue, new_source) = retry_until_available(reopen).await?;
            queue = new_queue;
            source = Some(new_source);
            found.push(queue.leader());
            continue;
        };

        match watch.next_response().await {
            Ok(response) => {
                let keys = Vec::from_iter(response.events.into_iter().filter_map(|event| event.kv));

                // A revision's changes are atomic, so the leader is read only after all of them.
                for revision in keys.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                    for kv in revision {
                        queue.revision = queue.revision.max(Revision(kv.mod_revision));
                        queue.apply_key_change(
                            &kv.key,
                            &kv.value,
                            LeaseId(kv.lease),
                            Revision(kv.create_revision),
                        );
                    }
                    found.push(queue.leader());
                }
            }
            Err(Error::Unavailable { .. } | Error::Compacted { .. }) => source = None,
            Err(error) => return Err(error),
        }
    }
}
