//! Helpers for tokio tasks: type-erased tasks, which shorten the build, and the timer of periodic
//! checks.
//!
//! tokio compiles its task machinery anew for each type of future or closure, and twice for a
//! future. Code that does not run for each request pays an allocation instead.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep_until};

type ErasedTaskOutput = Box<dyn Any + Send>;

/// Boxes a future, so that tokio's `spawn` functions are compiled once per output type instead of
/// once per future type.
pub fn boxed<'a, T>(task: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(task)
}

/// Waits until [`next_check_time`]. A loop of short checks runs once in each `interval`.
pub async fn next_check(interval: Duration) {
    sleep_until(next_check_time(interval)).await;
}

/// Returns a multiple of `interval` on a clock that the whole process shares. Periodic checks that
/// run at such times wake their thread together. The time is at least half an interval away, so
/// that two checks in a row are separate observations.
pub fn next_check_time(interval: Duration) -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let start = *START;
    start + next_multiple(start.elapsed(), interval)
}

fn next_multiple(now: Duration, interval: Duration) -> Duration {
    let earliest = (now + interval / 2).as_nanos();
    Duration::from_nanos_u128(earliest.next_multiple_of(interval.as_nanos().max(1)))
}

/// Starts `work` on tokio's blocking pool. Dropping the returned future does not stop the work.
pub fn spawn_blocking<T: Any + Send>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    BlockingTask(spawn_blocking_erased(Box::new(move || Box::new(work()))), PhantomData)
}

#[inline(never)]
fn spawn_blocking_erased(
    work: Box<dyn FnOnce() -> ErasedTaskOutput + Send>,
) -> JoinHandle<ErasedTaskOutput> {
    tokio::task::spawn_blocking(work)
}

/// The future of the work that [`spawn_blocking`] has started.
pub struct BlockingTask<T>(JoinHandle<ErasedTaskOutput>, PhantomData<fn() -> T>);

impl<T: Any> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map_ok(|any| *any.downcast().expect("the work returns a T"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_fall_together_and_never_follow_at_once() {
        let next = |now| next_multiple(Duration::from_millis(now), Duration::from_secs(1));
        assert_eq!([0, 3, 500, 501, 999, 1002].map(|now| next(now).as_secs()), [1, 1, 1, 2, 2, 2]);
    }
}
