//! A watch that survives the loss of its connection.
//!
//! A task pumps events from the store into a bounded backlog. It remembers the
//! first revision that it has not delivered yet; when the connection breaks, it
//! goes on from there at whichever endpoint answers:
//!
//! - A response holds whole revisions, because the watch does not ask for fragments. So the watch
//!   resumes at the revision after the response's last event.
//! - A progress notification says that nothing happened up to its revision, and also advances the
//!   resume point. So a quiet watch does not fall into compacted history.
//! - A full backlog cancels the watcher in the store, which would otherwise block the shared
//!   stream. When the reader has caught up, the watch resumes as after a broken connection.
//!
//! Dropping the stream ends the task, and with it the watch in the store.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use etcd_client::GetOptions;
use futures::Stream;
use tokio::task::coop;
use tokio_util::task::AbortOnDropHandle;

use crate::backlog::WatchBacklog;
use crate::connection::{Backoff, Connection, retry_until_available};
use crate::error::{Error, Result};
use crate::keys::{header_revision, prefix_start_key};
use crate::multiplexer::WatchGroup;
use crate::route::EndpointClients;
use crate::source::{RawWatch, WatchTarget, convert_events, progress_revision};
use crate::types::WatchEvent;
use kat_proto::ids::Revision;

/// The events of a watch, in the order of their revisions.
///
/// An error is the last item. A broken connection is not an error: the watch resumes at any
/// endpoint, without a gap and without a duplicate.
#[derive(Debug)]
pub struct WatchStream {
    created: Revision,
    backlog: Arc<WatchBacklog>,
    _task: AbortOnDropHandle<()>,
}

// A panic of the reader leaves the backlog consistent.
impl std::panic::UnwindSafe for WatchStream {}
impl std::panic::RefUnwindSafe for WatchStream {}

impl WatchStream {
    /// Returns the store's revision at the time the watch was created.
    pub fn created_revision(&self) -> Revision {
        self.created
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // A reader with a long backlog lets other tasks run, such as those that renew leases.
        let budget = ready!(coop::poll_proceed(cx));
        let item = ready!(self.backlog.poll_next(cx));
        budget.made_progress();
        Poll::Ready(item)
    }
}

/// Opens a watch that resumes after failures. Returns once the store has confirmed the watch.
pub(crate) async fn open_resumable_watch(
    connection: &Connection,
    target: WatchTarget,
    start: Revision,
) -> Result<WatchStream> {
    let target = target.with_previous_values();
    let source = RawWatch::open(connection, &target, start).await?;

    // `created` is the member's revision when it confirmed the watch. `reached` is a revision that
    // the cluster has certainly reached, by which a resumed watch detects a restore.
    let RawWatch { created, reached, .. } = source;

    // A start of 0 asks for the events after the watch's creation.
    let next = if start.0 == 0 { Revision(created.0 + 1) } else { start };

    let backlog = Arc::new(connection.new_watch_backlog());
    let ended = connection.shutdown_token().clone();
    let connection = connection.clone();
    let mut pump = WatchTask { connection, target, backlog: Arc::clone(&backlog), next, reached };

    let task = tokio::spawn(async move {
        if let Some(Err(error)) = ended.run_until_cancelled(pump.run(source)).await {
            pump.backlog.end_with_error(error);
        }
    });
    Ok(WatchStream { created, backlog, _task: AbortOnDropHandle::new(task) })
}

struct WatchTask {
    connection: Connection,
    target: WatchTarget,
    backlog: Arc<WatchBacklog>,
    /// The first revision that was not delivered yet.
    next: Revision,
    /// The highest revision seen in any response from the cluster.
    reached: Revision,
}

/// Ends the stream with `Closed` when the task is dropped, as when its client or runtime ends.
impl Drop for WatchTask {
    fn drop(&mut self) {
        self.backlog.end_with_error(Error::Closed);
    }
}

impl WatchTask {
    /// Fills the reader's queue, and resumes the watch after each pause or outage. Returns only
    /// with an error that a retry cannot fix.
    async fn run(&mut self, mut source: RawWatch) -> Result<Infallible> {
        let mut backoff = Backoff::new();
        loop {
            match self.fill_backlog(source, &mut backoff).await {
                // The queue is full, and the watch is dropped. It resumes on a stream for paused
                // watches.
                Ok(()) => {
                    self.target.group = WatchGroup::Resumed;
                    self.backlog.wait_until_drained().await;
                }
                Err(error) if error.is_unavailable() => backoff.wait().await,
                // etcd's gRPC proxy also ends the watchers that it has joined to a compacted one.
                Err(Error::Compacted { compact_revision })
                    if 0 < compact_revision.0 && compact_revision < self.next =>
                {
                    backoff.wait().await;
                }
                Err(error) => return Err(error),
            }

            source = retry_until_available(|| self.resume()).await?;
        }
    }

    /// Moves the watch's events into the reader's queue. Returns `Ok` once that queue is full.
    async fn fill_backlog(&mut self, mut source: RawWatch, backoff: &mut Backoff) -> Result<()> {
        loop {
            let response = source.next_response().await?;
            *backoff = Backoff::new();
            let mut events = convert_events(&response);
            let last = progress_revision(&response);
            events.retain(|event| self.next <= event.kv.version);
            self.reached = self.reached.max(last);

            if let Some(left_out) = self.backlog.extend(events).await {
                // Earlier revisions are delivered or empty, so they may be compacted in the pause.
                self.next = left_out;
                return Ok(());
            }
            self.next = self.next.max(Revision(last.0 + 1));
        }
    }

    /// Reopens the watch. Fails with `Compacted` if a restore has lowered the cluster's revision,
    /// because the watch would skip events.
    async fn resume(&self) -> Result<RawWatch> {
        let source = RawWatch::reopen(&self.connection, &self.target, self.next).await?;
        if source.reached < self.reached {
            // The member may only be lagging, so check with a linearizable read.
            let call = |mut clients: EndpointClients| async move {
                let options = Some(GetOptions::new().with_count_only());
                clients.kv.get(prefix_start_key(&self.target.key), options).await
            };
            let response = self.connection.send_read("read the revision", call).await?;
            let current = header_revision(response.header());
            if current < self.reached {
                return Err(Error::Compacted { compact_revision: current });
            }
        }
        Ok(source)
    }
}
