//! [`Peer`]: another member, and which of its connections a message takes.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::activity::Activity;
use super::codec::Channel;
use super::incoming::{self, Sender};
use super::known::Known;
use super::local::Local;
use super::outgoing::Outgoing;
use super::posts;
use super::probe::probe;
use super::queue::{Limits, Queue, Refused};
use super::snapshot::send;
use super::urls::Urls;
use kat_core::budget;
use kat_core::tasks::boxed;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Message, MessageType};

/// Bytes of appends and proposals that may wait for a member. Beyond, they are lost, and
/// raft sends one at a time until the member catches up.
const APPEND_BYTES_MAX: usize = 64 << 20;

/// Bytes of other messages that may wait: tens of thousands.
const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Another member.
pub(super) struct Peer {
    id: MemberId,
    pub(super) urls: Arc<Urls>,
    local: Arc<Local>,
    pub(super) activity: Arc<Activity>,
    pub(super) known: Arc<Known>,
    messages: Arc<Queue>,
    appends: Arc<Queue>,
    posts: Arc<Queue>,
    /// The tasks that send it the store.
    pub(super) uploads: TaskTracker,
    newest_upload: send::Newest,
    upload_pace: send::Pace,
    stop: CancellationToken,
}

/// Runs tasks of the connections, until `stop`.
#[derive(Clone)]
pub(super) struct Tasks {
    pub(super) runtime: Handle,
    pub(super) running: TaskTracker,
    pub(super) stop: CancellationToken,
}

impl Tasks {
    /// Starts a task.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let task = async move { stop.run_until_cancelled(task).await.unwrap_or(()) };
        self.running.spawn_on(boxed(task), &self.runtime);
    }

    /// The same, for tasks that may end earlier.
    pub(super) fn child(&self) -> Tasks {
        Tasks { stop: self.stop.child_token(), ..self.clone() }
    }
}

impl Peer {
    /// Starts to connect to a member.
    pub(super) fn start(id: MemberId, urls: &[String], local: &Arc<Local>, tasks: &Tasks) -> Peer {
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
            newest_upload: send::Newest::default(),
            upload_pace: send::Pace::default(),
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

    /// Takes a message to the member; false if it is lost.
    ///
    /// Appends and proposals may be megabytes, so they have a stream of their own. Without
    /// it, they take the other one.
    pub(super) fn send(&self, mut message: Message) -> bool {
        let is_large = matches!(message.r#type(), MessageType::MsgAppend | MessageType::MsgPropose);
        let streams = [is_large.then_some(&self.appends), Some(&self.messages), Some(&self.posts)];
        for queue in streams.into_iter().flatten() {
            match queue.push(message) {
                Ok(()) => return true,
                Err(Refused::Full) => return false,
                Err(Refused::NoConnection(back)) => message = *back,
            }
        }
        false
    }

    /// Tells whether the member has opened its stream to this one.
    pub(super) fn has_called(&self) -> bool {
        self.messages.is_connected()
    }

    /// Sends the store to the member, in place of an earlier one that is on its way.
    pub(super) fn upload(&self, message: Message) -> impl Future<Output = ()> + Send + 'static {
        let (local, urls) = (Arc::clone(&self.local), Arc::clone(&self.urls));
        let (replaced, pace) = (self.newest_upload.begin(), self.upload_pace.clone());
        let sending = send::send(local, self.id, urls, message, replaced, pace);
        self.uploads.track_future(sending)
    }

    /// The messages of a channel, for a connection that the member has opened. Its earlier
    /// one ends.
    pub(super) fn connect(&self, channel: Channel, is_stock: bool) -> Outgoing {
        self.activity.log_stream("writer", channel);
        let queue = match channel {
            Channel::Messages => {
                self.activity.on_called();
                &self.messages
            }
            Channel::Appends => &self.appends,
        };
        Outgoing::new(Arc::clone(&self.local), self.id, channel, is_stock, queue.connect())
    }
}

impl Drop for Peer {
    /// Ends all its connections.
    fn drop(&mut self) {
        self.stop.cancel();
        self.messages.close();
        self.appends.close();
    }
}
