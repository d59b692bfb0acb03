//! A store, its hub and its streams, driven by hand: `next` is polled, never
//! waited for, and dropped each time, which it must survive.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::runtime::Runtime;
use tokio::task::coop::unconstrained;

use crate::engine::Memory;
use crate::replica::watchers::batch::EventMemoryBudget;
use crate::replica::watchers::{WatchOptions, WatchStream, Watchers};
use crate::store::{
    AppliedEntry, Caller, ENGINE, Genesis, Options, Reader, Request, Store, append_command,
    begin_entry,
};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, Member, PutRequest, RequestOp, TxnRequest,
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kat_proto::ids::{ClusterId, LogIndex, ProposalId, Revision, Term};

/// Where history is read for streams that are polled outside of a runtime.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A store, its hub, and the applier that is the test itself.
pub(super) struct World {
    store: Store,
    index: LogIndex,
    pub(super) hub: Arc<Watchers>,
}

impl World {
    pub(super) fn new() -> World {
        World::on(Arc::new(Memory::new(ENGINE)), &Options::default())
    }

    pub(super) fn on(engine: Arc<Memory>, options: &Options) -> World {
        let member = Member { id: 1, ..Member::default() };
        let index = LogIndex(1);
        let genesis =
            Genesis { cluster: ClusterId(1), members: vec![member], index, term: Term(1) };
        Store::found(engine.as_ref(), &genesis);
        let store = Store::open(engine, options).unwrap();
        let hub = Watchers::new(store.reader());
        World { store, index, hub }
    }

    /// A world whose streams have so little memory that they read events while they send them.
    pub(super) fn with_memory(bytes: usize, free_bytes: usize) -> World {
        let world = World::new();
        let hub = Watchers::with_memory_budget(
            world.store.reader(),
            EventMemoryBudget::new(bytes, free_bytes),
        );
        World { hub, ..world }
    }

    /// Applies requests in one entry, and does not publish them.
    pub(super) fn apply(&mut self, requests: Vec<Request>) -> AppliedEntry {
        self.index.0 += 1;
        let mut entry = begin_entry();
        for request in requests {
            append_command(&mut entry, ProposalId::default(), &Caller::agent(), request);
        }
        self.store.apply(self.index, Term(1), &entry.into())
    }

    pub(super) fn publish(&self, applied: AppliedEntry) {
        self.hub.recheck(&applied.reduced);
        self.hub.publish(applied.changes, self.revision());
    }

    /// Applies requests, publishes them; the revision.
    pub(super) fn write(&mut self, requests: Vec<Request>) -> i64 {
        let applied = self.apply(requests);
        self.publish(applied);
        self.revision().0
    }

    pub(super) fn put(&mut self, key: &str, value: &str) -> i64 {
        self.write(vec![put(key, value)])
    }

    pub(super) fn compact(&mut self, revision: i64) {
        self.write(vec![Request::Compact(CompactionRequest { revision, physical: false })]);
        while self.store.purge() {}
    }

    pub(super) fn revision(&self) -> Revision {
        Revision(self.store.reader().revision())
    }

    pub(super) fn reader(&self) -> Reader {
        self.store.reader()
    }

    pub(super) fn stream(&self) -> WatchStream {
        self.hub.stream(WatchOptions {
            progress_every: Duration::from_millis(100),
            fragment_bytes: 1 << 20,
            reason: |rejection| rejection.to_string(),
        })
    }
}

pub(super) fn put(key: &str, value: &str) -> Request {
    Request::Put(put_op(key, value))
}

fn put_op(key: &str, value: &str) -> PutRequest {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let value = value.to_owned().into();
    PutRequest { key, value, ..PutRequest::default() }
}

pub(super) fn delete(key: &str, range_end: &str) -> Request {
    Request::DeleteRange(delete_op(key, range_end))
}

fn delete_op(key: &str, range_end: &str) -> DeleteRangeRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() }
}

/// A txn of puts, in which a value of "-" deletes.
pub(super) fn txn(ops: &[(&str, &str)]) -> Request {
    let op = |(key, value): &(&str, &str)| {
        let request = match *value {
            "-" => Op::RequestDeleteRange(delete_op(key, "")),
            value => Op::RequestPut(put_op(key, value)),
        };
        RequestOp { request: Some(request) }
    };
    Request::Txn(TxnRequest { success: ops.iter().map(op).collect(), ..TxnRequest::default() })
}

/// A request for a watcher of a range.
pub(super) fn on(key: &str, range_end: &str) -> WatchCreateRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() }
}

/// A request for a watcher of a range from a revision on.
pub(super) fn since(start_revision: i64, key: &str, range_end: &str) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..on(key, range_end) }
}

pub(super) fn create(stream: &mut WatchStream, request: WatchCreateRequest) {
    stream.request(WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
}

pub(super) fn cancel(stream: &mut WatchStream, watch_id: i64) {
    let request = WatchCancelRequest { watch_id };
    stream.request(WatchRequest { request_union: Some(RequestUnion::CancelRequest(request)) });
}

pub(super) fn ask_progress(stream: &mut WatchStream) {
    let request = WatchProgressRequest {};
    stream.request(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(request)) });
}

/// What the stream says now, if anything.
pub(super) fn poll(stream: &mut WatchStream) -> Option<WatchResponse> {
    let _runtime = RUNTIME.enter();
    // It also lets other tasks run when it has checked rights, and goes on the next time.
    let mut idle = 0;
    while idle < 2 {
        if let Some(response) = unconstrained(stream.next()).now_or_never() {
            return response;
        }
        idle = if stream.is_busy() { 0 } else { idle + 1 };
        std::thread::yield_now();
    }
    None
}

/// Everything that the stream says now, a line each.
pub(super) fn received(stream: &mut WatchStream) -> Vec<String> {
    std::iter::from_fn(|| poll(stream)).map(|response| line(&response)).collect()
}

/// `id@revision`, then what is unusual, then the events.
pub(super) fn line(response: &WatchResponse) -> String {
    let revision = response.header.as_ref().unwrap().revision;
    let mut line = format!("{}@{revision}", response.watch_id);
    for (is, word) in [
        (response.created, " created"),
        (response.canceled, " canceled"),
        (response.fragment, " fragment"),
    ] {
        line += if is { word } else { "" };
    }
    if response.compact_revision != 0 {
        line += &format!(" compact={}", response.compact_revision);
    }
    if !response.cancel_reason.is_empty() {
        line += &format!(" ({})", response.cancel_reason);
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let key = text(&kv.key);
        let value = text(&kv.value);
        line += &match event.r#type {
            0 => format!(" {key}={value}"),
            _ => format!(" -{key}"),
        };
        if let Some(previous) = &event.prev_kv {
            line += &format!("<{}:{}", text(&previous.value), previous.mod_revision);
        }
    }
    line
}
