//! [`Keyspace`]: a model of keys and their history. It is a list of events, which each read replays
//! and then filters, sorts and limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::response_op::Response;
use kat_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp};
use kat_proto::mvccpb::KeyValue;

/// All events in order. A deletion has version 0.
#[derive(Default)]
pub struct Keyspace(Vec<KeyValue>);

impl Keyspace {
    /// Lists the keys of a revision in key order.
    fn at(&self, revision: i64) -> Vec<KeyValue> {
        let events = self.0.iter().filter(|kv| kv.mod_revision <= revision);
        let newest: BTreeMap<_, _> = events.map(|kv| (&kv.key, kv)).collect();
        newest.into_values().filter(|kv| kv.version > 0).cloned().collect()
    }

    /// Lists the keys that a range chooses from, in a store at revision `now`.
    pub fn visible_to(&self, range: &RangeRequest, now: i64) -> Vec<KeyValue> {
        self.at(if range.revision > 0 { range.revision } else { now })
    }

    /// Applies the operations of a txn, and checks its responses unless they were lost. Nested
    /// txns have no compares.
    pub fn apply(
        &mut self,
        ops: &[RequestOp],
        revision: i64,
        responses: Option<&[ResponseOp]>,
    ) -> Result<(), String> {
        for (at, op) in ops.iter().enumerate() {
            let response = responses.and_then(|all| all[at].response.as_ref());
            match (op.request.as_ref().expect("no operation is empty"), response) {
                (Request::RequestPut(put), _) => self.put(put, revision),
                (Request::RequestDeleteRange(delete), _) => {
                    self.delete(&delete.key, &delete.range_end, revision);
                }
                (Request::RequestTxn(txn), _) => self.apply(&txn.success, revision, None)?,
                (Request::RequestRange(range), Some(Response::ResponseRange(found))) => {
                    check_range(self.visible_to(range, revision), range, found)?;
                }
                (Request::RequestRange(_), _) => assert!(responses.is_none(), "{response:?}"),
            }
        }
        Ok(())
    }

    fn put(&mut self, put: &PutRequest, revision: i64) {
        let before = self.0.iter().rfind(|kv| kv.key == put.key).filter(|kv| kv.version > 0);
        self.0.push(KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            lease: put.lease,
            create_revision: before.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: before.map_or(1, |kv| kv.version + 1),
        });
    }

    fn delete(&mut self, first: &[u8], end: &[u8], mod_revision: i64) {
        let keys = self.at(mod_revision).into_iter().map(|kv| kv.key);
        let deleted = keys.filter(|key| holds(first, end, key));
        self.0.extend(deleted.map(|key| KeyValue { key, mod_revision, ..KeyValue::default() }));
    }

    /// Checks that these are all events from one revision up to and including another.
    pub fn check_events(&self, from: i64, to: i64, found: &[KeyValue]) -> Result<(), String> {
        let events = self.0.iter().filter(|kv| (from..=to).contains(&kv.mod_revision));
        let expected: Vec<_> = events.cloned().collect();
        compare(&expected, found).map_err(|why| format!("the events from revision {from}: {why}"))
    }
}

/// Whether a key is in the range with this first key and this end.
pub fn holds(first: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == first,
        [0] => first <= key,
        _ => first <= key && key < end,
    }
}

/// Checks the response to a range, given all keys in key order.
pub fn check_range(
    mut kvs: Vec<KeyValue>,
    range: &RangeRequest,
    found: &RangeResponse,
) -> Result<(), String> {
    kvs.retain(|kv| holds(&range.key, &range.range_end, &kv.key));
    let count = i64::try_from(kvs.len()).expect("there are few keys");
    let within = |revision, min, max| min <= revision && (max == 0 || revision <= max);
    kvs.retain(|kv| {
        !range.count_only
            && within(kv.mod_revision, range.min_mod_revision, range.max_mod_revision)
            && within(kv.create_revision, range.min_create_revision, range.max_create_revision)
    });
    sort(&mut kvs, range);
    let limit = usize::try_from(range.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX);
    let expected = (count, limit < kvs.len());
    kvs.truncate(limit);
    if range.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    compare(&kvs, &found.kvs).map_err(|why| format!("{why}; {range:?}"))?;
    match (found.count, found.more) {
        found if found == expected => Ok(()),
        found => Err(format!("count and more are {found:?}, not {expected:?}; {range:?}")),
    }
}

/// Sorts in ascending order unless the range says otherwise. Ties stay in key order.
fn sort(kvs: &mut [KeyValue], range: &RangeRequest) {
    kvs.sort_by(|one, other| {
        let order = match range.sort_target() {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        if range.sort_order() == SortOrder::Descend { order.reverse() } else { order }
    });
}

/// Describes the first difference.
fn compare(expected: &[KeyValue], found: &[KeyValue]) -> Result<(), String> {
    let differs = |at: &usize| expected.get(*at) != found.get(*at);
    let Some(at) = (0..=expected.len()).find(differs) else { return Ok(()) };
    let [expected, found] = [expected, found].map(|kvs| format!("{:?}", kvs.get(at)));
    Err(format!("item {at} is {found:.200}, not {expected:.200}"))
}
