//! Lets a task wait for a disk without stopping the other tasks.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// Runs work that may block on a disk, after another thread has taken over this worker's tasks.
///
/// One blocked worker can stop a whole runtime, because an idle worker may leave the sockets and
/// the timers to the blocked one. A node whose disk hangs would then accept no connection.
pub fn may_block<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_one_waits() {
        let (sender, receiver) = mpsc::channel();
        let waiting = tokio::spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            may_block(|| receiver.recv_timeout(Duration::from_secs(60)))
        });
        assert_eq!(waiting.await.unwrap(), Ok(()));
    }
}
