//! Runs the reads of a scrub on a thread, at a pace that clients do not notice.
//!
//! The thread keeps its priority: it takes the store's lock for each row, and the applier would
//! wait for a thread that does not get the processor.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::Builder;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use kat_core::replica::{Replica, ScrubResult};
use kat_core::store::ScrubMark;

/// The maximum rate at which a scrub reads the member's files, in bytes per second.
const SCRUB_BYTES_PER_SECOND_MAX: u64 = 64 << 20;
/// The ratio of a scrub's pause to the duration of the reads before it, so that a busy disk or
/// processor slows the scrub down.
const PAUSE_TO_READ_RATIO: u32 = 7;
/// The cap on the pause from `PAUSE_TO_READ_RATIO`, so that a scrub ends on any machine.
const SCRUB_PAUSE_MAX: Duration = Duration::from_millis(20);
/// How long a stopping member waits for the scrub thread, whose disk may hang.
const THREAD_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard that stops the scrub thread when dropped, and waits for it: the thread keeps the engines
/// open.
struct ScrubThreadGuard {
    running: Option<Sender<()>>,
    ended: Receiver<()>,
}

impl Drop for ScrubThreadGuard {
    fn drop(&mut self) {
        self.running = None;
        self.ended.recv_timeout(THREAD_STOP_TIMEOUT).ok();
    }
}

/// Scrubs (reads and verifies) a member's files on a new thread, at a limited rate, and adds the
/// bytes read to `done`. `mark` is the store's state at the log entry at which all members hash
/// their stores.
///
/// # Errors
/// Fails if the thread cannot start, or the member has crashed.
pub(in crate::member) async fn run_throttled_scrub(
    replica: Replica,
    mark: Option<ScrubMark>,
    done: Arc<AtomicU64>,
) -> Result<ScrubResult, String> {
    let (running, stopped) = mpsc::channel::<()>();
    let (ending, ended) = mpsc::channel::<()>();
    let (respond, response) = oneshot::channel();

    let thread = Builder::new().name("kat-scrub".to_owned()).spawn(move || {
        let mut resumed = Instant::now();
        let scrubbed = replica.scrub(mark, &mut |bytes| {
            done.fetch_add(bytes, Ordering::Relaxed);
            let waited = stopped.recv_timeout(pause_after_read(bytes, resumed.elapsed()));
            resumed = Instant::now();
            waited == Err(RecvTimeoutError::Timeout)
        });
        drop(replica);
        drop(ending);
        respond.send(scrubbed).ok();
    });

    thread.map_err(|why| format!("cannot start a thread: {why}"))?;
    let _stop = ScrubThreadGuard { running: Some(running), ended };
    response.await.ok().flatten().ok_or_else(|| "the member has crashed".to_owned())
}

/// Returns how long the scrub pauses after it has read `bytes` in the time `took`.
fn pause_after_read(bytes: u64, took: Duration) -> Duration {
    let least = Duration::from_micros(bytes.saturating_mul(1_000_000) / SCRUB_BYTES_PER_SECOND_MAX);
    least.saturating_sub(took).max((took * PAUSE_TO_READ_RATIO).min(SCRUB_PAUSE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_limits_the_rate_and_the_share_of_time() {
        let millis = Duration::from_millis;
        assert_eq!(pause_after_read(SCRUB_BYTES_PER_SECOND_MAX, millis(1)), millis(999));
        assert_eq!(pause_after_read(1, millis(2)), millis(14));
        assert_eq!(pause_after_read(1, millis(500)), SCRUB_PAUSE_MAX);
    }
}
