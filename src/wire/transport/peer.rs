//! [`Peer`]: another member, and the choice of connection for each message to it.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::activity::PeerActivity;
use super::codec::RaftStreamKind;
use super::incoming::{self, SendingPeer};
use super::known::PeerRecord;
use super::local::LocalMember;
use super::outgoing::OutgoingStream;
use super::posts;
use super::probe::probe_periodically;
use super::queue::{PushError, QueueLimits, SendQueue};
use super::snapshot::send;
use super::urls::PeerUrls;
use kat_core::budget;
use kat_core::tasks::boxed;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Message, MessageType};

/// The most bytes of appends and proposals that may queue for a peer. Further ones are dropped. The
/// peer rejects the first append after the gap, and raft then goes back to it.
const APPEND_QUEUE_BYTES_MAX: usize = 64 << 20;

/// The most bytes of other raft messages that may queue for a peer: tens of thousands of messages.
const MESSAGE_QUEUE_BYTES_MAX: usize = 8 << 20;

/// Another member of the cluster: its URLs, its send queues and its connection tasks.
pub(super) struct Peer {
    id: MemberId,
    pub(super) urls: Arc<PeerUrls>,
    local: Arc<LocalMember>,
    pub(super) activity: Arc<PeerActivity>,
    pub(super) known: Arc<PeerRecord>,
    messages: Arc<SendQueue>,
    appends: Arc<SendQueue>,
    posts: Arc<SendQueue>,
    /// The tasks that send snapshots to this peer.
    pub(super) uploads: TaskTracker,
    newest_upload: send::NewestUploadToken,
    upload_pace: send::UploadBackoff,
    stop: CancellationToken,
}

/// Spawns the tasks of peer connections, and cancels them when `stop` is cancelled.
#[derive(Clone)]
pub(super) struct TaskSpawner {
    pub(super) runtime: Handle,
    pub(super) running: TaskTracker,
    pub(super) stop: CancellationToken,
}

impl TaskSpawner {
    /// Spawns a task that runs until it finishes or `stop` is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let task = async move { stop.run_until_cancelled(task).await.unwrap_or(()) };
        self.running.spawn_on(boxed(task), &self.runtime);
    }

    /// Returns a spawner whose tasks can be stopped separately, and also stop with this one's.
    pub(super) fn child_spawner(&self) -> TaskSpawner {
        TaskSpawner { stop: self.stop.child_token(), ..self.clone() }
    }
}

impl Peer {
    /// Starts to connect to a member.
    pub(super) fn start(
        id: MemberId,
        urls: &[String],
        local: &Arc<LocalMember>,
        tasks: &TaskSpawner,
    ) -> Peer {
        let tasks = tasks.child_spawner();
        let peer = Peer {
            id,
            urls: Arc::default(),
            local: Arc::clone(local),
            activity: Arc::new(PeerActivity::new(Arc::clone(&local.metrics), local.id(), id)),
            known: Arc::default(),
            messages: SendQueue::new(QueueLimits::bytes_only(MESSAGE_QUEUE_BYTES_MAX)),
            appends: SendQueue::new(QueueLimits::bytes_only(budget::scaled_queue(
                APPEND_QUEUE_BYTES_MAX,
            ))),
            posts: posts::new_post_queue(),
            uploads: TaskTracker::new(),
            newest_upload: send::NewestUploadToken::default(),
            upload_pace: send::UploadBackoff::default(),
            stop: tasks.stop.clone(),
        };
        peer.urls.set_from_member_list(urls);

        // This member opens the streams on which it receives. The peer opens those on which
        // this member sends.
        for channel in [RaftStreamKind::Messages, RaftStreamKind::Appends] {
            let sender = SendingPeer {
                id,
                urls: Arc::clone(&peer.urls),
                activity: Arc::clone(&peer.activity),
                known: Arc::clone(&peer.known),
            };
            tasks.spawn(incoming::receive_messages(Arc::clone(local), sender, channel));
        }

        // The POST queue always has a consumer, so raft can reach a peer that has opened no stream.
        let urls = Arc::clone(&peer.urls);
        let messages = peer.posts.attach_consumer();
        tasks.spawn(posts::post_queued_messages(Arc::clone(local), id, urls, messages));
        tasks.spawn(probe_periodically(Arc::clone(local), id, Arc::clone(&peer.urls)));
        peer
    }

    /// Queues a raft message for the peer. Returns false if the peer is unreachable.
    ///
    /// Appends, proposals and the times of leases may be megabytes, so they have their own stream.
    /// If that stream is not open, they use the message stream.
    pub(super) fn send(&self, mut message: Message) -> bool {
        let is_large = matches!(message.r#type(), MessageType::MsgAppend | MessageType::MsgPropose)
            || !message.lease_times.is_empty();
        if is_large {
            match self.appends.push(message) {
                Ok(()) => return true,
                // The drop is not reported to raft, which would resend the queued entries. The
                // duplicates would saturate a low-bandwidth link.
                Err(PushError::Full) => {
                    self.local.count_send_failure(self.id);
                    return true;
                }
                Err(PushError::NoConnection(back)) => message = *back,
            }
        }

        // Only a missing connection moves the message to the next queue. A full queue drops it.
        match self.messages.push(message) {
            Err(PushError::NoConnection(back)) => self.posts.push(*back).is_ok(),
            pushed => pushed.is_ok(),
        }
    }

    /// Whether the peer has opened its message stream to this member.
    pub(super) fn has_opened_stream(&self) -> bool {
        self.messages.has_consumer()
    }

    /// Sends a snapshot to the peer, and cancels any earlier snapshot that is still being sent.
    pub(super) fn send_snapshot(
        &self,
        message: Message,
    ) -> impl Future<Output = ()> + Send + 'static {
        let local = Arc::clone(&self.local);
        let urls = Arc::clone(&self.urls);
        let replaced = self.newest_upload.supersede_previous();
        let pace = self.upload_pace.clone();
        let sending = send::send_snapshot(local, self.id, urls, message, replaced, pace);
        self.uploads.track_future(sending)
    }

    /// Returns the response body for a stream that the peer has opened. The peer's previous stream
    /// of this channel ends.
    pub(super) fn attach_outgoing_stream(
        &self,
        channel: RaftStreamKind,
        is_stock: bool,
    ) -> OutgoingStream {
        self.activity.log_stream_opened("writer", channel);
        let queue = match channel {
            RaftStreamKind::Messages => {
                self.activity.on_inbound_stream();
                &self.messages
            }
            RaftStreamKind::Appends => &self.appends,
        };
        OutgoingStream::new(
            Arc::clone(&self.local),
            self.id,
            channel,
            is_stock,
            queue.attach_consumer(),
        )
    }
}

impl Drop for Peer {
    /// Closes all connections to the peer.
    fn drop(&mut self) {
        self.stop.cancel();
        self.messages.close();
        self.appends.close();
    }
}
