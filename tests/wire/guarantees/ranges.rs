//! Checks ranges with random options against a naive filter, sort and limit.

use kat_proto::etcdserverpb::RangeRequest;
use kat_proto::etcdserverpb::request_op::Request;

use super::calls::Connection;
use super::models::{Keyspace, Operations, check_range, op};
use super::{seeded, single_member};
use crate::support::wait::block_on;

/// The numbers of keys, and of ranges on them. The store reads the most keys in several slices.
const STAGES: [(usize, usize); 3] = [(8, 250), (60, 200), (1500, 80)];
const PUTS_IN_TXN: usize = 100;

/// The way in which a range is sent.
#[derive(Clone, Copy)]
enum Form {
    Alone,
    ReadOnlyTxn,
    WritingTxn,
}

/// The only client of a member.
struct Client {
    member: Connection,
    model: Keyspace,
    operations: Operations,
    compacted: i64,
    revision: i64,
}

impl Client {
    async fn fill(&mut self, keys: usize) {
        self.operations.keys = keys;
        for numbers in Vec::from_iter(0..keys).chunks(PUTS_IN_TXN) {
            let puts = numbers.iter().map(|number| self.operations.put(*number)).collect();
            self.revision = self.member.checked_txn(&mut self.model, puts).await;
        }
    }

    async fn maybe_write(&mut self) {
        if self.operations.rng.chance(300) {
            let writes = self.operations.writes();
            self.revision = self.member.checked_txn(&mut self.model, writes).await;
        }
        if self.operations.rng.chance(10) && self.compacted < self.revision {
            self.compacted = self.operations.revision(self.compacted + 1, self.revision);
            self.member.compact(self.compacted).await;
        }
    }

    async fn read(&mut self, form: Form) {
        let range = self.operations.range(self.compacted, self.revision);
        let mut ops = match form {
            Form::Alone => return self.read_alone(range).await,
            Form::ReadOnlyTxn => Vec::new(),
            Form::WritingTxn => self.operations.writes(),
        };
        ops.insert(self.operations.rng.place(ops.len() + 1), op(Request::RequestRange(range)));
        self.revision = self.member.checked_txn(&mut self.model, ops).await;
    }

    async fn read_alone(&self, range: RangeRequest) {
        let found = self.member.kv().range(range.clone()).await;
        let found = found.unwrap_or_else(|why| panic!("{why}: {range:?}")).into_inner();
        let keys = self.model.visible_to(&range, self.revision);
        check_range(keys, &range, &found).unwrap_or_else(|why| panic!("{why}"));
    }
}

fn check(form: Form) {
    let server = single_member();
    block_on(async {
        let (member, model) = (Connection::to(&server), Keyspace::default());
        let leases = vec![0, member.grant().await, member.grant().await];
        let operations = Operations { rng: seeded(), keys: 0, leases };
        let mut client = Client { member, model, operations, compacted: 0, revision: 1 };
        for (keys, ranges) in STAGES {
            client.fill(keys).await;
            for _ in 0..ranges {
                client.maybe_write().await;
                client.read(form).await;
            }
        }
    });
}

#[test]
fn a_range_agrees_with_the_model() {
    check(Form::Alone);
}

#[test]
fn a_range_in_a_read_only_txn_agrees_with_the_model() {
    check(Form::ReadOnlyTxn);
}

#[test]
fn a_range_in_a_writing_txn_agrees_with_the_model() {
    check(Form::WritingTxn);
}
