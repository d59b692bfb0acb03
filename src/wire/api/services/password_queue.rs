//! [`PasswordQueue`]: limits how many passwords are hashed at a time, in a fair order.
//!
//! Hashing a password keeps a processor busy for a while, and any client may ask for it. So
//! callers wait in a queue for each user and connection. Turns rotate over the users, and
//! for each user over its connections. A client that floods one user with wrong passwords
//! delays the logins of another user by one turn, and logins of the same user over other
//! connections by one turn for each connection.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::thread::available_parallelism;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::client::ConnectionNumber;
use crate::api::status;

/// The maximum number of concurrent password hashes. They are also limited to half of the
/// processors, so that the other half serves everything else.
const CONCURRENT_HASHES_MAX: usize = 4;

/// The maximum number of waiting callers for one user on one connection; further ones are refused
/// with "too many requests".
const WAITERS_PER_CONNECTION_MAX: usize = 4096;

/// A fair queue that limits concurrent password hashing; cheap to clone.
#[derive(Clone)]
pub(crate) struct PasswordQueue(Arc<Mutex<HashQueueState>>);

struct HashQueueState {
    /// The number of free hashing permits (turns).
    free: usize,
    users: BTreeMap<String, UserQueue>,
    /// The user whose caller had the last turn.
    last: String,
}

/// The callers that wait for one user. Each connection in the map has at least one.
#[derive(Default)]
struct UserQueue {
    connections: BTreeMap<ConnectionNumber, VecDeque<oneshot::Sender<HashPermit>>>,
    /// The connection that had the last turn.
    last: ConnectionNumber,
}

/// A permit to hash one password. Dropping it passes it to the next waiting caller.
struct HashPermit(Option<PasswordQueue>);

impl PasswordQueue {
    /// Creates a queue with a hashing permit for every second processor, up to
    /// `CONCURRENT_HASHES_MAX`.
    pub(crate) fn new() -> PasswordQueue {
        let processors = available_parallelism().map_or(1, usize::from);
        PasswordQueue::with_permits((processors / 2).clamp(1, CONCURRENT_HASHES_MAX))
    }

    fn with_permits(free: usize) -> PasswordQueue {
        let queue = HashQueueState { free, users: BTreeMap::new(), last: String::new() };
        PasswordQueue(Arc::new(Mutex::new(queue)))
    }

    /// Waits for a permit, and runs `work` on a new thread, because long reads may occupy the whole
    /// blocking pool. Work that has begun keeps its permit until it is done, even if its caller is
    /// cancelled.
    pub(crate) async fn run_with_permit<T: Send + 'static>(
        &self,
        user: &str,
        connection: ConnectionNumber,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self.acquire_permit(user, connection).await?;

        let (sender, done) = oneshot::channel();
        let meter = kat_core::replica::Meter::of_call();
        let work = meter.wrap(work);
        let work = move || {
            let done = work();
            drop(turn);
            // The caller may have gone.
            drop(sender.send(done));
        };

        let failed =
            |why: &dyn Display| Status::internal(format!("the password task failed: {why}"));
        let thread = std::thread::Builder::new().name("kat-password".to_owned()).spawn(work);
        thread.map_err(|why| failed(&why))?;
        done.await.map_err(|why| failed(&why))
    }

    async fn acquire_permit(
        &self,
        user: &str,
        connection: ConnectionNumber,
    ) -> Result<HashPermit, Status> {
        let turn = {
            let mut queue = self.0.lock();
            if queue.free > 0 {
                queue.free -= 1;
                return Ok(HashPermit(Some(self.clone())));
            }
            queue.enqueue_waiter(user, connection)?
        };
        turn.await.map_err(|_closed| status::STOPPED.into())
    }
}

impl Drop for HashPermit {
    fn drop(&mut self) {
        let Some(turns) = self.0.take() else { return };
        let mut queue = turns.0.lock();
        while let Some(next) = queue.pop_next_waiter() {
            match next.send(HashPermit(Some(turns.clone()))) {
                Ok(()) => return,
                // That caller does not wait any more.
                Err(mut turn) => turn.0 = None,
            }
        }
        queue.free += 1;
    }
}

impl HashQueueState {
    /// Queues a caller, and returns the receiver of its permit. Fails if the queue of this user and
    /// connection is full.
    fn enqueue_waiter(
        &mut self,
        user: &str,
        connection: ConnectionNumber,
    ) -> Result<oneshot::Receiver<HashPermit>, Status> {
        let user_queue = self.users.entry(user.to_owned()).or_default();
        let waiting = user_queue.connections.entry(connection).or_default();

        // Cancelled callers stay in the queue, and must not cause a refusal.
        if waiting.len() >= WAITERS_PER_CONNECTION_MAX {
            waiting.retain(|caller| !caller.is_closed());
        }
        if waiting.len() >= WAITERS_PER_CONNECTION_MAX {
            return Err(status::TOO_MANY_REQUESTS.into());
        }

        let (caller, turn) = oneshot::channel();
        waiting.push_back(caller);
        Ok(turn)
    }

    fn pop_next_waiter(&mut self) -> Option<oneshot::Sender<HashPermit>> {
        let user = next_key_wrapping(&self.users, &self.last)?;
        let user_queue = self.users.get_mut(&user)?;
        let connection = next_key_wrapping(&user_queue.connections, &user_queue.last)?;
        let waiting = user_queue.connections.get_mut(&connection)?;
        let next = waiting.pop_front();

        if waiting.is_empty() {
            user_queue.connections.remove(&connection);
        }
        user_queue.last = connection;
        if user_queue.connections.is_empty() {
            self.users.remove(&user);
        }
        self.last = user;
        next
    }
}

/// Returns the key after `last` in a map, wrapping around to the first key.
fn next_key_wrapping<K: Ord + Clone, V>(map: &BTreeMap<K, V>, last: &K) -> Option<K> {
    let behind = map.range((Excluded(last), Unbounded)).next();
    behind.or_else(|| map.first_key_value()).map(|(key, _)| key.clone())
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use futures::future::BoxFuture;

    use super::*;

    type Taking<'a> = BoxFuture<'a, Result<HashPermit, Status>>;

    /// Callers that wait in this order, by user and connection.
    fn callers<'a>(turns: &'a PasswordQueue, callers: &[(&'a str, u64)]) -> Vec<Taking<'a>> {
        let take = |&(user, connection): &(&'a str, u64)| -> Taking<'a> {
            let mut taking = Box::pin(turns.acquire_permit(user, ConnectionNumber(connection)));
            assert!(poll(&mut taking).is_none(), "the turn is still taken");
            taking
        };
        callers.iter().map(take).collect()
    }

    fn poll(
        taking: &mut (impl Future<Output = Result<HashPermit, Status>> + Unpin),
    ) -> Option<HashPermit> {
        let mut cx = Context::from_waker(Waker::noop());
        match std::pin::Pin::new(taking).poll(&mut cx) {
            Poll::Ready(turn) => Some(turn.unwrap()),
            Poll::Pending => None,
        }
    }

    /// Passes a turn on until no caller waits; returns the order in which the callers had
    /// it.
    fn order(turn: HashPermit, mut waiting: Vec<Option<Taking<'_>>>) -> Vec<usize> {
        let mut order = Vec::new();
        let mut held = Some(turn);
        while held.take().is_some() {
            for (number, place) in waiting.iter_mut().enumerate() {
                let turn = place.as_mut().and_then(poll);
                if turn.is_some() {
                    assert!(held.is_none(), "there is one turn");
                    (held, *place) = (turn, None);
                    order.push(number);
                }
            }
        }
        order
    }

    #[tokio::test]
    async fn turns_rotate_over_users_and_their_connections() {
        let turns = PasswordQueue::with_permits(1);
        let first = turns.acquire_permit("mallory", ConnectionNumber(1)).await.unwrap();
        let waiting = callers(
            &turns,
            &[("bob", 1), ("bob", 1), ("bob", 1), ("bob", 2), ("alice", 3), ("bob", 2)],
        );
        let order = order(first, waiting.into_iter().map(Some).collect());
        assert_eq!(order, [4, 0, 3, 1, 5, 2]);
        assert_eq!(turns.0.lock().free, 1);
    }

    #[tokio::test]
    async fn callers_that_no_longer_wait_are_skipped() {
        let turns = PasswordQueue::with_permits(1);
        let first = turns.acquire_permit("a", ConnectionNumber(1)).await.unwrap();
        let mut waiting: Vec<_> = callers(&turns, &[("a", 1); 5]).into_iter().map(Some).collect();
        waiting[0] = None;
        waiting[3] = None;
        assert_eq!(order(first, waiting), [1, 2, 4]);
        assert!(turns.0.lock().users.is_empty());
    }

    #[tokio::test]
    async fn work_keeps_its_turn_when_its_caller_has_gone() {
        let turns = PasswordQueue::with_permits(1);
        let (begun, has_begun) = oneshot::channel();
        let (end, ended) = oneshot::channel::<()>();
        let work = move || {
            begun.send(()).unwrap();
            ended.blocking_recv().unwrap();
        };
        let caller = turns.clone();
        let caller = tokio::spawn(async move {
            caller.run_with_permit("a", ConnectionNumber(1), work).await.unwrap();
        });
        has_begun.await.unwrap();
        caller.abort();
        assert!(caller.await.unwrap_err().is_cancelled());
        let mut next = callers(&turns, &[("a", 2)]).remove(0);
        assert!(poll(&mut next).is_none(), "the work goes on");
        end.send(()).unwrap();
        assert!(next.await.is_ok());
    }

    #[test]
    fn a_full_queue_refuses_only_its_own_user_and_connection() {
        let turns = PasswordQueue::with_permits(0);
        let enqueue =
            |user, connection| turns.0.lock().enqueue_waiter(user, ConnectionNumber(connection));
        let mut waiting: Vec<_> =
            (0..WAITERS_PER_CONNECTION_MAX).map(|_| enqueue("a", 1).unwrap()).collect();
        let why = enqueue("a", 1).map(drop).unwrap_err();
        assert_eq!(why.message(), status::TOO_MANY_REQUESTS.text());
        assert!(enqueue("a", 2).is_ok() && enqueue("b", 1).is_ok());

        waiting.pop();
        assert!(enqueue("a", 1).is_ok(), "a caller that has gone frees its place");
    }
}
