//! Runs a call's long computation on another thread, and charges the CPU time to the call.

use tonic::Status;

use kat_core::replica::Meter;

/// Runs work on a thread of tokio's blocking pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let meter = Meter::of_call();
    crate::net::blocking::run_blocking(meter.wrap(work)).await
}
