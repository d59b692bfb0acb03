//! Spawns type-erased tokio tasks, to shorten the build.
//!
//! tokio compiles its task machinery anew for each type of future or closure, and twice for a
//! future. Code that does not run for each request pays an allocation instead.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};

type ErasedTaskOutput = Box<dyn Any + Send>;

/// Boxes a future, so that tokio's `spawn` functions are compiled once per output type instead of
/// once per future type.
pub fn boxed<'a, T>(task: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(task)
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
