//! A watch that survives the loss of its connection.
//!
//! A task pumps events from the store into a bounded queue. It remembers the
//! first revision that it has not delivered yet; when the connection breaks, it
//! goes on from there at whichever endpoint answers:
//!
//! - An answer holds whole revisions, because the watch does not ask for
//!   fragments; so after its last event the next revision is due.
//! - A progress notice says that nothing happened up to its revision, and moves
//!   that point too: a quiet watch does not age into compacted history.
//! - A full queue stops the pump, HTTP/2's window then stops the store, and
//!   nothing is skipped.
//!
//! Dropping the stream closes the queue, which ends the task and with it the
//! watch in the store.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use etcd_client::{Event, EventType, GetOptions, WatchResponse};
use futures::Stream;
use tokio::sync::mpsc;

use crate::connection::{Backoff, Clients, Connection, until_available};
use crate::error::{Error, Result};
use crate::keys::{first_key, key_value, revision};
use crate::source::{Source, Target};
use crate::types::{EventKind, WatchEvent};
use kat_proto::ids::Revision;

/// How many events may wait for a slow reader before the store has to.
const EVENTS_MAX: usize = 256;

/// The events of a watch, in the order of their revisions.
///
/// An error is the last item. A connection that breaks is no error: the watch
/// goes on elsewhere without a gap and without a duplicate.
#[derive(Debug)]
pub struct WatchStream {
    created: Revision,
    events: mpsc::Receiver<Result<WatchEvent>>,
}

impl WatchStream {
    /// The store's revision when the watch came to be.
    pub fn created_revision(&self) -> Revision {
        self.created
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_recv(cx)
    }
}

/// Returns once the store has confirmed the watch.
pub(crate) async fn open(
    connection: &Connection,
    target: Target,
    start: Revision,
) -> Result<WatchStream> {
    let source = Source::open(connection, &target, start).await?;
    let created = source.created;
    let next = if start.0 == 0 { Revision(created.0 + 1) } else { start };
    let pump = Pump { connection: connection.clone(), target, next, reached: created };
    Ok(WatchStream { created, events: feed(connection, |queue| pump.run(source, queue)) })
}

/// Runs a task that fills a queue, until the receiver is dropped. Its error is the last item.
pub(crate) fn feed<T: Send + 'static, F: Future<Output = Result<Infallible>> + Send + 'static>(
    connection: &Connection,
    fill: impl FnOnce(mpsc::Sender<Result<T>>) -> F,
) -> mpsc::Receiver<Result<T>> {
    let (sender, receiver) = mpsc::channel(EVENTS_MAX);
    let (filling, ended) = (Box::pin(fill(sender.clone())), connection.ended().clone());
    tokio::spawn(async move {
        let error = tokio::select! {
            () = sender.closed() => return,
            () = ended.cancelled() => Error::Closed,
            Err(error) = filling => error,
        };
        // This fails only if the reader has gone.
        sender.send(Err(error)).await.ok();
    });
    receiver
}

struct Pump {
    connection: Connection,
    target: Target,
    /// The first revision that was not delivered yet.
    next: Revision,
    /// The highest revision that the cluster has shown.
    reached: Revision,
}

impl Pump {
    async fn run(
        mut self,
        mut source: Source,
        queue: mpsc::Sender<Result<WatchEvent>>,
    ) -> Result<Infallible> {
        let mut backoff = Backoff::new();
        loop {
            let response = match source.next().await {
                Err(error) if error.is_unavailable() => {
                    backoff.wait().await;
                    source = until_available(|| self.resume()).await?;
                    continue;
                }
                response => response?,
            };
            backoff = Backoff::new();
            let last = response.events().last().and_then(Event::kv);
            let last = last.map_or(revision(response.header()), |kv| Revision(kv.mod_revision()));
            for event in events(&response) {
                if self.next <= event.kv.version {
                    queue.send(Ok(event)).await.ok();
                }
            }
            (self.next, self.reached) =
                (self.next.max(Revision(last.0 + 1)), self.reached.max(last));
        }
    }

    /// Opens the watch again, unless a restore has taken the cluster back: it would skip events.
    async fn resume(&self) -> Result<Source> {
        let source = Source::open(&self.connection, &self.target, self.next).await?;
        if source.created < self.reached {
            // The member may only lag.
            let call = |mut clients: Clients| async move {
                let options = Some(GetOptions::new().with_count_only());
                clients.kv.get(first_key(self.target.key()), options).await
            };
            let current = revision(self.connection.read("read the revision", call).await?.header());
            if current < self.reached {
                return Err(Error::Compacted { compact_revision: current });
            }
        }
        Ok(source)
    }
}

/// Translates the events of a response. A key that is not text is left out, and ends no watch.
pub(crate) fn events(response: &WatchResponse) -> Vec<WatchEvent> {
    let translate = |event: &Event| {
        let kind = match event.event_type() {
            EventType::Put => EventKind::Put,
            EventType::Delete => EventKind::Delete,
        };
        let prev_kv = event.prev_kv().and_then(|kv| key_value(kv).ok());
        Some(WatchEvent { kind, kv: key_value(event.kv()?).ok()?, prev_kv })
    };
    response.events().iter().filter_map(translate).collect()
}
