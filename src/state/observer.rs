//! Observes an election: a stream of leaders.
//!
//! It keeps the whole queue of candidates, so that it can name the next leader at
//! the very revision that ends the one before.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use etcd_client::Event;
use futures::Stream;
use tokio::sync::mpsc;

use crate::connection::{Backoff, Connection, until_available};
use crate::error::{Error, Result};
use crate::queue::{Leader, Queue};
use crate::source::{Source, Target};
use crate::watch::feed;
use kat_proto::ids::Revision;

/// First who leads now, then every change; `None` means that there is no leader.
///
/// It survives reconnects. An error is the last item.
#[derive(Debug)]
pub struct LeaderStream(mpsc::Receiver<Result<Option<Leader>>>);

impl Stream for LeaderStream {
    type Item = Result<Option<Leader>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx)
    }
}

/// Returns once the current leader is known.
pub(crate) async fn open(connection: Connection, prefix: &str) -> Result<LeaderStream> {
    let begun = begin(&connection, prefix, Revision(0)).await?;
    Ok(LeaderStream(feed(&connection, |leaders| follow(connection.clone(), begun, leaders))))
}

async fn begin(connection: &Connection, prefix: &str, at: Revision) -> Result<(Queue, Source)> {
    let queue = match Queue::read(connection, prefix, at).await {
        // After a restore, the revision may lie in the future.
        Err(Error::Compacted { .. } | Error::Misuse { .. }) => {
            Queue::read(connection, prefix, Revision(0)).await?
        }
        queue => queue?,
    };
    let (target, start) = (Target::Prefix(prefix.to_owned()), Revision(queue.revision.0 + 1));
    Ok((queue, Source::open(connection, &target, start).await?))
}

/// Reports changes until the watch cannot go on.
async fn follow(
    connection: Connection,
    (mut queue, mut source): (Queue, Source),
    leaders: mpsc::Sender<Result<Option<Leader>>>,
) -> Result<Infallible> {
    let (mut reported, mut found) = (None, vec![queue.leader()]);
    loop {
        for leader in std::mem::take(&mut found) {
            if reported.replace(leader.clone()) != reported {
                leaders.send(Ok(leader)).await.ok();
            }
        }
        match source.next().await {
            Ok(response) => {
                let keys = Vec::from_iter(response.events().iter().filter_map(Event::kv));
                for revision in keys.chunk_by(|a, b| a.mod_revision() == b.mod_revision()) {
                    revision.iter().for_each(|kv| queue.apply(kv));
                    found.push(queue.leader());
                }
            }
            Err(Error::Unavailable { .. } | Error::Compacted { .. }) => {
                Backoff::new().wait().await;
                let again = || begin(&connection, &queue.prefix, queue.revision);
                (queue, source) = until_available(again).await?;
                found.push(queue.leader());
            }
            Err(error) => return Err(error),
        }
    }
}
