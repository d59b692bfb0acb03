//! [`Load`]: 200 puts of 1 KiB a second, each to a new key. A put does not wait for earlier ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use kat_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use pb::kv_client::KvClient;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{interval, timeout};

use crate::clients::{connect, noise};
use crate::rows::Bench;

pub(super) const PREFIX: &str = "site/";
const PUT_EVERY: Duration = Duration::from_millis(5);
const PUT_TIMEOUT: Duration = Duration::from_secs(5);

static NEXT_KEY: AtomicUsize = AtomicUsize::new(0);

/// A put that was acknowledged.
#[derive(Clone)]
pub(super) struct Put {
    pub(super) key: String,
    pub(super) sent: Instant,
    pub(super) answered: Instant,
}

/// The puts to one member. They end with the value.
pub(super) struct Load {
    done: Arc<Mutex<Vec<Put>>>,
    task: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(bench: &Bench, endpoint: String) -> Result<Load> {
        let client = KvClient::new(bench.runtime.block_on(connect(&[endpoint]))?);
        let done = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&done);
        let task = bench.runtime.spawn(async move {
            let value = noise(1 << 10);
            let mut calls = JoinSet::new();
            let mut ticker = interval(PUT_EVERY);
            loop {
                ticker.tick().await;
                let key = format!("{PREFIX}{:08}", NEXT_KEY.fetch_add(1, Ordering::Relaxed));
                let request = pb::PutRequest {
                    key: key.clone().into(),
                    value: value.clone(),
                    ..<_>::default()
                };
                let mut client = client.clone();
                let done = Arc::clone(&shared);
                calls.spawn(async move {
                    let sent = Instant::now();
                    if let Ok(Ok(_)) = timeout(PUT_TIMEOUT, client.put(request)).await {
                        done.lock().push(Put { key, sent, answered: Instant::now() });
                    }
                });
            }
        });
        Ok(Load { done, task })
    }

    /// Returns the acknowledged puts, in the order of their responses.
    pub(super) fn puts(&self) -> Vec<Put> {
        self.done.lock().clone()
    }

    /// Returns when the last put that took longer than `limit` was answered, if puts have been
    /// faster for `span` since then.
    pub(super) fn fast_since(&self, limit: Duration, span: Duration) -> Option<Instant> {
        let done = self.done.lock();
        let slow = done.iter().rfind(|put| put.answered - put.sent > limit).or(done.first())?;
        (done.last()?.answered - slow.answered > span).then_some(slow.answered)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}
