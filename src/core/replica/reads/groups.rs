//! [`LinearizableReadGroups`]: lets the linearizable reads of one thread share their wait.
//!
//! A thread that serves connections reads all requests that have arrived, and then requests one
//! read index for all of them. It is woken once with the result, so its responses need few writes.

use futures::FutureExt as _;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::runtime::Id;
use tokio::sync::oneshot;

use crate::replica::failure::Unavailable;

type ReadGroupOutcome = Result<(), Unavailable>;

/// For each tokio runtime, the open group of linearizable reads that will share one read index.
#[derive(Default)]
pub(in crate::replica) struct LinearizableReadGroups {
    forming: Mutex<Vec<(Id, Shared<oneshot::Receiver<ReadGroupOutcome>>)>>,
}

impl LinearizableReadGroups {
    /// Adds a linearizable read to the open group of a tokio runtime, and returns the future of the
    /// group's outcome. The group's first read also gets the outcome's sender, and must start a
    /// task that calls [`LinearizableReadGroups::close_open_group`] and then requests the read
    /// index.
    pub(in crate::replica) fn join_open_group(
        &self,
        runtime: Id,
    ) -> (impl Future<Output = ReadGroupOutcome> + use<>, Option<oneshot::Sender<ReadGroupOutcome>>)
    {
        let mut forming = self.forming.lock();
        let (outcome, sender) = match forming.iter().find(|(id, _)| *id == runtime) {
            Some((_, outcome)) => (outcome.clone(), None),
            None => {
                let (sender, outcome) = oneshot::channel();
                let outcome = outcome.shared();
                forming.push((runtime, outcome.clone()));
                (outcome, Some(sender))
            }
        };
        (outcome.map(|outcome| outcome.unwrap_or(Err(Unavailable::Stopped))), sender)
    }

    /// Closes the open group of reads of a tokio runtime. A later read starts a new group, because
    /// it must not use a read index that was requested before it arrived.
    pub(in crate::replica) fn close_open_group(&self, runtime: Id) {
        self.forming.lock().retain(|(id, _)| *id != runtime);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_read_that_comes_after_its_group_has_asked_begins_another() {
        let groups = LinearizableReadGroups::default();
        let id = tokio::runtime::Handle::current().id();
        let (first, sender) = groups.join_open_group(id);
        let (second, none) = groups.join_open_group(id);
        groups.close_open_group(id);
        let (late, other_sender) = groups.join_open_group(id);
        assert!(none.is_none() && other_sender.is_some());
        sender.unwrap().send(Ok(())).unwrap();
        assert_eq!((first.await, second.await), (Ok(()), Ok(())));
        assert_eq!(late.now_or_never(), None);
    }
}
