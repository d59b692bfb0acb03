//! Checks that a watch from the compaction revision has all events, also of txns that write a key
//! several times, and also after a restart.

use futures::{StreamExt as _, stream};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::watch_client::WatchClient;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::mvccpb::KeyValue;

use super::calls::Connection;
use super::models::{Keyspace, OPEN_END, Operations, PREFIX, op};
use super::{seeded, single_member};
use crate::support::wait::{block_on, in_time};

const RESTARTS: usize = 8;
const COMPACTIONS_PER_START: usize = 10;

/// The only client of a member.
struct Client {
    model: Keyspace,
    operations: Operations,
    compacted: i64,
}

impl Client {
    /// Writes a key several times, among other writes, and compacts at that revision.
    async fn write_and_compact(&mut self, member: &Connection) {
        member.checked_txn(&mut self.model, self.operations.writes()).await;
        let repeated = self.operations.repeated_writes();
        self.compacted = member.checked_txn(&mut self.model, repeated).await;
        for _ in 0..self.operations.rng.place(3) {
            member.checked_txn(&mut self.model, self.operations.repeated_writes()).await;
        }
        member.compact(self.compacted).await;
    }

    async fn check(&mut self, member: &Connection, when: &str) {
        // The rows that are kept for watchers must not bring a deleted key back.
        let list = |revision| {
            let (key, range_end) = (PREFIX.into(), OPEN_END.into());
            let range = pb::RangeRequest { key, range_end, revision, ..Default::default() };
            op(Request::RequestRange(range))
        };
        // The event of this put ends the watch.
        let ops = vec![list(self.compacted), list(0), self.operations.put(0)];
        let last = member.checked_txn(&mut self.model, ops).await;
        let events = in_time("the last event arrives", watch(member, self.compacted, last)).await;
        let checked = self.model.check_events(self.compacted, last, &events);
        checked.unwrap_or_else(|why| panic!("{when}, {why}"));
    }
}

async fn watch(member: &Connection, start_revision: i64, last: i64) -> Vec<KeyValue> {
    let (key, range_end) = (PREFIX.into(), OPEN_END.into());
    let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut client = WatchClient::new(member.channel.clone());
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    let mut events: Vec<KeyValue> = Vec::new();
    while events.last().is_none_or(|kv| kv.mod_revision < last) {
        let response = responses.message().await.unwrap().expect("the stream stays open");
        assert!(!response.canceled, "{response:?}");
        events.extend(response.events.into_iter().filter_map(|event| event.kv));
    }
    events
}

#[test]
fn a_watch_from_the_compaction_revision_has_all_events() {
    let mut server = single_member();
    let operations = Operations { rng: seeded(), keys: 5, leases: vec![0] };
    let mut client = Client { model: Keyspace::default(), operations, compacted: 0 };
    for restart in 0..RESTARTS {
        block_on(async {
            let member = Connection::to(&server);
            for _ in 0..COMPACTIONS_PER_START {
                client.write_and_compact(&member).await;
                client.check(&member, "after a compaction").await;
            }
        });
        // A stopped member loads its rows; a killed one replays its log.
        if restart % 4 != 0 {
            server.terminate();
        }
        server.start_again();
        block_on(async { client.check(&Connection::to(&server), "after a restart").await });
    }
}
