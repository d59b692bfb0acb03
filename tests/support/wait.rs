//! How tests wait: for a condition, which must hold in time, and for async code.

use std::future::Future;
use std::time::{Duration, Instant};

use tokio::runtime::Builder;
use tokio::time::{interval, timeout};

/// How long a test waits for a condition before it fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// How long async code of a test may take: longer than all that goes on as it should.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a condition is looked at.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `look` returns a value, and fails the test when that takes too long.
pub(crate) fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(TIMEOUT, what, look)
}

/// [`until`] for a condition that takes many steps.
pub(crate) fn within<T>(limit: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begin.elapsed() < limit, "timed out: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// [`until`] for a condition that must be awaited; other tasks run meanwhile.
pub(crate) async fn until_async<T>(what: &str, look: impl AsyncFn() -> Option<T>) -> T {
    let mut ticks = interval(POLL_INTERVAL);
    let look = async {
        loop {
            ticks.tick().await;
            if let Some(found) = look().await {
                return found;
            }
        }
    };
    in_time(what, look).await
}

/// Awaits a future, and fails the test when that takes too long.
pub(crate) async fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    match timeout(TIMEOUT, work).await {
        Ok(done) => done,
        Err(_) => panic!("timed out: {what}"),
    }
}

/// Runs async code in a test that is not async itself, and fails the test if it hangs.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let done = async { timeout(BLOCK_TIMEOUT, work).await };
    runtime.expect("threads can be started").block_on(done).expect("a call of the test hangs")
}

/// Delays the bytes of a simulated slow link. It is no way to wait for a condition.
pub(crate) async fn latency(delay: Duration) {
    timeout(delay, std::future::pending::<()>()).await.ok();
}
