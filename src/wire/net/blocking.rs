//! Runs work outside the task of its request: long computations, which would delay the other
//! requests of the connection's thread, and steps that must not end with the client's timeout.

use kat_core::refusals;
use kat_core::tasks::{boxed, spawn_blocking};
use tonic::Status;

/// Runs work on a thread of tokio's blocking pool.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Status::internal(format!("a blocking task failed: {error}")))
}

/// Runs `steps` to completion in a separate task. A handler is dropped at any `await` once its
/// client disconnects, so use this if partial work is worse than none. The caller must bound the
/// number of tasks.
pub(crate) async fn run_uncancellable<T: Send + 'static>(
    steps: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    tokio::spawn(boxed(steps)).await.map_err(|error| {
        if error.is_cancelled() {
            Status::from(refusals::STOPPED)
        } else {
            Status::internal(format!("a task failed: {error}"))
        }
    })?
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn the_steps_go_on_without_their_caller() {
        let (done, when) = oneshot::channel();
        let steps = async move {
            tokio::task::yield_now().await;
            Ok(done.send(()))
        };
        assert!(run_uncancellable(steps).now_or_never().is_none());
        assert_eq!(when.await, Ok(()));
    }
}
