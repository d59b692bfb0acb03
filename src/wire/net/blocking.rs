//! Runs long computations on other threads, so that the requests of a connection's thread
//! do not wait for them.

use kat_core::tasks::spawn_blocking;
use tonic::Status;

/// Runs work on a thread of tokio's blocking pool.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Status::internal(format!("a blocking task failed: {error}")))
}
