//! [`Load`]: clients that write, read and watch while members fail.
//!
//! Each client stays with one member, so that every member is asked at all times, also one
//! that has lost the others. Watchers go on at another member when theirs is silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{
    Client, Compare, CompareOp, Error, GetOptions, ResponseHeader, Txn, TxnOp, TxnOpResponse,
    WatchOptions, WatchResponse, WatchStream,
};
use kat_proto::mvccpb::KeyValue;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{interval, timeout};

use super::history::{Held, History, Operation, PREFIX, Reply};
use crate::support::rng::Rng;
use crate::support::server::connect;
use crate::support::simulator::{Answer, Call, Value};
use crate::support::wait::{in_time, until, until_async};

/// Clients that write and read at each member.
const CLIENTS_EACH: usize = 3;
/// The longest pause between an answer and the next call.
const PAUSE: Duration = Duration::from_millis(20);
/// The pause after a call that failed.
const RETRY: Duration = Duration::from_millis(200);
/// How long a client waits for an answer. The call may still have an effect later.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a watcher waits for a response before it asks for its progress.
const SILENCE: Duration = Duration::from_secs(1);
/// So many revisions stay when a client compacts.
const HISTORY: i64 = 1000;

/// What clients and tests share.
struct Shared {
    endpoints: Vec<String>,
    history: Mutex<History>,
    /// How many changes each member has acknowledged.
    changes: Vec<AtomicUsize>,
    pauses: Mutex<Pauses>,
    is_over: AtomicBool,
}

/// How long no member acknowledged a change.
struct Pauses {
    last_change: Instant,
    longest: Duration,
}

impl Pauses {
    fn on_change(&mut self) {
        self.longest = self.longest.max(self.last_change.elapsed());
        self.last_change = Instant::now();
    }
}

/// Running clients. They end with the value.
pub(super) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
    runtime: Runtime,
}

impl Load {
    /// Starts the clients of all members.
    pub(super) fn start(endpoints: Vec<String>, rng: &mut Rng) -> Load {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("threads can be started");
        let shared = Arc::new(Shared {
            changes: endpoints.iter().map(|_| AtomicUsize::new(0)).collect(),
            endpoints,
            history: Mutex::default(),
            pauses: Mutex::new(Pauses { last_change: Instant::now(), longest: Duration::ZERO }),
            is_over: AtomicBool::new(false),
        });
        let mut clients = Vec::new();
        for at in 0..shared.endpoints.len() {
            for _ in 0..CLIENTS_EACH {
                clients.push(runtime.spawn(shared.clone().call(at, rng.fork())));
            }
            drop(runtime.spawn(shared.clone().watch(at, rng.fork())));
        }
        clients.push(runtime.spawn(shared.clone().compact()));
        Load { shared, clients, runtime }
    }

    /// How many changes each member has acknowledged.
    fn changes(&self) -> Vec<usize> {
        self.shared.changes.iter().map(|count| count.load(Ordering::SeqCst)).collect()
    }

    /// The longest time without an acknowledged change since the last call.
    pub(super) fn take_longest_pause(&self) -> Duration {
        std::mem::take(&mut self.shared.pauses.lock().longest)
    }

    /// Waits until some members have acknowledged more changes.
    pub(super) fn await_changes(&self, what: &str, members: &[usize]) {
        let before = self.changes();
        until(what, || {
            self.shared.history.lock().check_answers().unwrap();
            let now = self.changes();
            members.iter().all(|at| now[*at] > before[*at] + 5).then_some(())
        });
    }

    /// Ends the clients and checks the whole history; returns how many changes there were.
    pub(super) fn end(&mut self) -> usize {
        let Load { shared, clients, runtime } = self;
        runtime.block_on(async {
            shared.is_over.store(true, Ordering::SeqCst);
            for client in clients {
                in_time("the client ends", client).await.unwrap();
            }
            // Revisions of lost calls may follow the last answer: this one comes behind them.
            let mut client = connect(&shared.endpoints[0]).await;
            let last = client.put(format!("{PREFIX}last"), "0", None).await.unwrap();
            let last = revision(last.header());
            until_async("all watchers are told the last change", async || {
                let history = shared.history.lock();
                history.check_answers().unwrap();
                history.has_told(shared.endpoints.len(), last).then_some(())
            })
            .await;
            let mut hashes = Vec::new();
            for endpoint in &shared.endpoints {
                let mut client = connect(endpoint).await;
                let found = find_all(&mut client).await;
                shared.history.lock().check(&found).unwrap();
                hashes.push(client.hash_kv(last).await.unwrap().hash());
            }
            assert!(hashes.iter().all(|hash| *hash == hashes[0]), "members differ: {hashes:?}");
        });
        shared.history.lock().changes()
    }
}

impl Shared {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    /// A client that writes and reads at one member.
    async fn call(self: Arc<Shared>, member: usize, mut rng: Rng) {
        let mut client = connect(&self.endpoints[member]).await;
        let mut ticks = interval(RETRY);
        while !self.is_over() {
            let operation = self.history.lock().begin(&mut rng);
            match timeout(PATIENCE, ask(&mut client, &operation)).await {
                Ok(Ok(reply)) => {
                    self.history.lock().end(operation, &reply);
                    if reply.has_changed {
                        self.changes[member].fetch_add(1, Ordering::SeqCst);
                        self.pauses.lock().on_change();
                    }
                    ticks.reset_after(rng.time(PAUSE));
                }
                Ok(Err(_)) | Err(_) => ticks.reset_after(RETRY),
            }
            ticks.tick().await;
        }
    }

    /// An operator that compacts the history from time to time.
    async fn compact(self: Arc<Shared>) {
        let mut ticks = interval(SILENCE);
        for member in (0..self.endpoints.len()).cycle() {
            ticks.tick().await;
            if self.is_over() {
                return;
            }
            let revision = self.history.lock().newest() - HISTORY;
            let mut client = connect(&self.endpoints[member]).await;
            if revision > 0 {
                // It may fail like all calls, and the next one compacts more.
                timeout(PATIENCE, client.compact(revision, None)).await.ok();
            }
        }
    }

    /// A client that watches all keys, first at one member, then at others.
    async fn watch(self: Arc<Shared>, number: usize, mut rng: Rng) {
        let mut next = 1;
        let mut ticks = interval(RETRY);
        for member in (0..self.endpoints.len()).cycle().skip(number) {
            ticks.tick().await;
            let mut client = connect(&self.endpoints[member]).await;
            let options = WatchOptions::new().with_prefix().with_start_revision(next);
            if let Ok(Ok(stream)) = timeout(PATIENCE, client.watch(PREFIX, Some(options))).await {
                self.listen(stream, number, &mut next, &mut rng).await;
            }
        }
    }

    /// Takes what a watcher is told until the stream ends or stays silent.
    async fn listen(&self, mut stream: WatchStream, number: usize, next: &mut i64, rng: &mut Rng) {
        let mut is_silent = false;
        loop {
            let told = timeout(SILENCE, stream.message()).await;
            if told.is_err() && is_silent {
                return;
            }
            is_silent = told.is_err();
            match told {
                Ok(Ok(Some(response))) => {
                    if !take(&mut self.history.lock(), number, next, &response) {
                        return;
                    }
                }
                Ok(_) => return,
                Err(_) => {}
            }
            if (is_silent || rng.chance(20)) && stream.request_progress().await.is_err() {
                return;
            }
        }
    }
}

/// Takes a response to a watcher; returns whether its stream goes on.
fn take(history: &mut History, number: usize, next: &mut i64, response: &WatchResponse) -> bool {
    if response.canceled() {
        if response.compact_revision() < *next {
            let reason = response.cancel_reason();
            history.judge(Err(format!("watcher {number} at {next} ended: {reason}")));
        }
        *next = response.compact_revision();
        history.on_compacted(number, *next);
        return false;
    }
    for kv in response.events().iter().filter_map(etcd_client::Event::kv) {
        history.on_event(
            number,
            &KeyValue {
                key: kv.key().to_vec().into(),
                value: kv.value().to_vec().into(),
                create_revision: kv.create_revision(),
                mod_revision: kv.mod_revision(),
                ..KeyValue::default()
            },
        );
        *next = kv.mod_revision() + 1;
    }
    if response.events().is_empty() && !response.created() {
        let revision = revision(response.header());
        history.on_progress(number, revision);
        *next = (*next).max(revision + 1);
    }
    true
}

/// Sends the request of an operation, and returns what the member answered.
async fn ask(client: &mut Client, operation: &Operation) -> Result<Reply, Error> {
    let key = operation.key.clone();
    let done = |header, has_changed| Reply {
        answer: Answer::Done,
        revision: revision(header),
        has_changed,
    };
    match operation.call {
        Call::Get => {
            let found = client.get(key, None).await?;
            let answer = Answer::Saw(found.kvs().first().map(value));
            Ok(Reply { answer, revision: revision(found.header()), has_changed: false })
        }
        Call::Put(value) => {
            let put = client.put(key, value.to_string(), None).await?;
            Ok(done(put.header(), true))
        }
        Call::Delete => {
            let deleted = client.delete(key, None).await?;
            Ok(done(deleted.header(), deleted.deleted() > 0))
        }
        Call::Swap(from, to) => {
            let is_held = match from {
                Some(from) => Compare::value(key.clone(), CompareOp::Equal, from.to_string()),
                None => Compare::create_revision(key.clone(), CompareOp::Equal, 0),
            };
            let put = TxnOp::put(key.clone(), to.to_string(), None);
            let txn = Txn::new().when([is_held]).and_then([put]);
            let swapped = client.txn(txn.or_else([TxnOp::get(key, None)])).await?;
            let answer = match swapped.op_responses().first() {
                Some(TxnOpResponse::Get(found)) => Answer::Saw(found.kvs().first().map(value)),
                _ => Answer::Done,
            };
            let has_changed = swapped.succeeded();
            Ok(Reply { answer, revision: revision(swapped.header()), has_changed })
        }
    }
}

/// The keys that a member has, by the revision of their last change.
async fn find_all(client: &mut Client) -> BTreeMap<i64, Held> {
    let found = client.get(PREFIX, Some(GetOptions::new().with_prefix())).await.unwrap();
    let held = |kv: &etcd_client::KeyValue| (kv.key().to_vec(), Some(kv.value().to_vec()));
    found.kvs().iter().map(|kv| (kv.mod_revision(), held(kv))).collect()
}

fn value(kv: &etcd_client::KeyValue) -> Value {
    kv.value_str().unwrap().parse().expect("values are numbers")
}

fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.expect("each response has a header").revision()
}
