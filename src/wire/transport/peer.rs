//! [`Peer`]: another member, and the choice of connection for each message to it.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::activity::Activity;
use super::codec::Channel;
use super::incoming::{self, Sender};
use super::known::PeerRecord;
use super::local::LocalMember;
use super::outgoing::OutgoingStream;
use super::posts;
use super::probe::probe;
use super::queue::{Limits, PushError, Queue};
use super::snapshot::send;
use super::urls::PeerUrls;
use kat_core::budget;
use kat_core::tasks::boxed;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Message, MessageType};

/// The most bytes of appends and proposals that may queue for a peer. Further ones are dropped, and
/// raft then sends one append at a time until the peer catches up.
const APPEND_BYTES_MAX: usize = 64 << 20;

/// The most bytes of other raft messages that may queue for a peer: tens of thousands of messages.
const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Another member of the cluster: its URLs, its send queues and its connection tasks.
pub(super) struct Peer {
    id: MemberId,
    pub(super) urls: Arc<PeerUrls>,
    local: Arc<LocalMember>,
    pub(super) activity: Arc<Activity>,
    pub(super) known: Arc<PeerRecord>,
    messages: Arc<Queue>,
    appends: Arc<Queue>,
    posts: Arc<Queue>,
    /// The tasks that send snapshots to this peer.
    pub(super) uploads: TaskTracker,
    newest_upload: send::NewestUpload,
    upload_pace: send::UploadBackoff,
    stop: CancellationToken,
}

/// Spawns the tasks of peer connections, and cancels them when `stop` is cancelled.
#[derive(Clone)]
pub(super) struct Tasks {
    pub(super) runtime: Handle,
    pub(super) running: TaskTracker,
    pub(super) stop: CancellationToken,
}

impl Tasks {
    /// Spawns a task that runs until it finishes or `stop` is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let task = async move { stop.run_until_cancelled(task).await.unwrap_or(()) };
        self.running.spawn_on(boxed(task), &self.runtime);
    }

    /// Returns a spawner whose tasks can be stopped separately, and also stop with this one's.
    pub(super) fn child(&self) -> Tasks {
        Tasks { stop: self.stop.child_token(), ..self.clone() }
    }
}

impl Peer {
    /// Starts to connect to a member.
    pub(super) fn start(
        id: MemberId,
        urls: &[String],
        local: &Arc<LocalMember>,
        tasks: &Tasks,
    ) -> Peer {
        let tasks = tasks.child();
        let peer = Peer {
            id,
            urls: Arc::default(),
            local: Arc::clone(local),
            activity: Arc::new(Activity::new(Arc::clone(&local.metrics), local.id(), id)),
            known: Arc::default(),
            messages: Queue::new(Limits::of_bytes(MESSAGE_BYTES_MAX)),
            appends: Queue::new(Limits::of_bytes(budget::scaled_queue(APPEND_BYTES_MAX))),
            posts: posts::queue(),
            uploads: TaskTracker::new(),
            newest_upload: send::NewestUpload::default(),
            upload_pace: send::UploadBackoff::default(),
            stop: tasks.stop.clone(),
        };
        peer.urls.update(urls);
        for channel in [Channel::Messages, Channel::Appends] {
            let (urls, activity) = (Arc::clone(&peer.urls), Arc::clone(&peer.activity));
            let sender = Sender { id, urls, activity, known: Arc::clone(&peer.known) };
            tasks.spawn(incoming::receive(Arc::clone(local), sender, channel));
        }
        let (urls, messages) = (Arc::clone(&peer.urls), peer.posts.connect());
        tasks.spawn(posts::send(Arc::clone(local), id, urls, messages));
        tasks.spawn(probe(Arc::clone(local), id, Arc::clone(&peer.urls)));
        peer
    }

    /// Queues a raft message for the peer. Returns false if the message is dropped.
    ///
    /// Appends and proposals may be megabytes, so they have their own stream. If that stream is not
    /// open, they use the message stream.
    pub(super) fn send(&self, mut message: Message) -> bool {
        let is_large = matches!(message.r#type(), MessageType::MsgAppend | MessageType::MsgPropose);
        let streams = [is_large.then_some(&self.appends), Some(&self.messages), Some(&self.posts)];
        for queue in streams.into_iter().flatten() {
            match queue.push(message) {
                Ok(()) => return true,
                Err(PushError::Full) => return false,
                Err(PushError::NoConnection(back)) => message = *back,
            }
        }
        false
    }

    /// Whether the peer has opened its message stream to this member.
    pub(super) fn has_opened_stream(&self) -> bool {
        self.messages.is_connected()
    }

    /// Sends a snapshot to the peer, and cancels any earlier snapshot that is still being sent.
    pub(super) fn upload(&self, message: Message) -> impl Future<Output = ()> + Send + 'static {
        let (local, urls) = (Arc::clone(&self.local), Arc::clone(&self.urls));
        let (replaced, pace) = (self.newest_upload.begin(), self.upload_pace.clone());
        let sending = send::send(local, self.id, urls, message, replaced, pace);
        self.uploads.track_future(sending)
    }

    /// Returns the response body for a stream that the peer has opened. The peer's previous stream
    /// of this channel ends.
    pub(super) fn connect(&self, channel: Channel, is_stock: bool) -> OutgoingStream {
        self.activity.log_stream("writer", channel);
        let queue = match channel {
            Channel::Messages => {
                self.activity.on_inbound_stream();
                &self.messages
            }
            Channel::Appends => &self.appends,
        };
        OutgoingStream::new(Arc::clone(&self.local), self.id, channel, is_stock, queue.connect())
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
