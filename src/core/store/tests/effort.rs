//! Estimates of the work of requests, and compares of many values.

use super::corners::{Fixture, compact, delete, put};
use crate::store::{Options, Reply, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::request_op::Request as Op;

const KEYS: usize = 1200;

/// A store whose values are not in memory.
fn filled() -> Fixture {
    let mut fixture = Fixture::new(&Options { cache_bytes: 0, ..Options::default() });
    let value = "v".repeat(4096);
    fixture.apply((0..KEYS).map(|number| put(&format!("k{number:04}"), &value)).collect());
    fixture
}

fn compare(target: CompareTarget, range_end: &'static str) -> Request {
    let compare = pb::Compare {
        key: "k0000".into(),
        range_end: range_end.into(),
        target: target.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value("other".into())),
    };
    Request::Txn(pb::TxnRequest { compare: vec![compare], ..Default::default() })
}

fn on_failure(op: Op) -> pb::TxnRequest {
    pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(op) }], ..Default::default() }
}

#[test]
fn short_requests_that_touch_many_keys_cost_much() {
    let reader = filled().store.reader();
    let effort = |request: Request| reader.effort(&request).unwrap();
    let list = |limit| {
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let nested = on_failure(Op::RequestRange(pb::RangeRequest { limit, ..all }));
        Request::Txn(on_failure(Op::RequestTxn(nested)))
    };
    let deletion = |key: &'static str| {
        let (key, range_end) = (key.into(), "z".into());
        Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let small = 3 * effort(put("a", "b"));
    for cheap in [compare(CompareTarget::Value, ""), delete("k0000"), deletion("l"), list(1)] {
        assert!(effort(cheap.clone()) < small, "{cheap:?}");
    }
    for costly in [compare(CompareTarget::Value, "l"), deletion("k"), list(0)] {
        assert!(effort(costly.clone()) > 50 * small, "{costly:?}");
    }
    let by_index = effort(compare(CompareTarget::Mod, "l"));
    assert!(small < by_index && 10 * by_index < effort(compare(CompareTarget::Value, "l")));
    assert_eq!(reader.effort(&compact(1)), None);
}

#[test]
fn a_short_request_for_one_large_value_costs_its_size() {
    let mut fixture = Fixture::new(&Options::default());
    fixture.apply(vec![put("large", &"v".repeat(1 << 20)), put("small", "v")]);
    let efforts = |key: &'static str| {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        let get = pb::RangeRequest { key: key.into(), ..Default::default() };
        let deletion = pb::DeleteRangeRequest { key: key.into(), prev_kv: true, ..<_>::default() };
        let kept = pb::PutRequest { ignore_value: true, ..put.clone() };
        [
            Request::Put(kept.clone()),
            Request::Put(pb::PutRequest { prev_kv: true, ..put }),
            Request::DeleteRange(deletion),
            Request::Txn(on_failure(Op::RequestPut(kept))),
            Request::Txn(on_failure(Op::RequestRange(get))),
        ]
        .map(|request| fixture.store.reader().effort(&request).unwrap())
    };
    assert!(efforts("large").iter().all(|effort| *effort > 256 << 10), "{:?}", efforts("large"));
    assert!(efforts("small").iter().all(|effort| *effort < 4 << 10), "{:?}", efforts("small"));
}

#[test]
fn a_compare_sees_every_value_of_its_range_also_those_of_its_own_entry() {
    let mut fixture = filled();
    let mut holds = |before: Request| {
        let mut answers = fixture.apply(vec![before, compare(CompareTarget::Value, "l")]);
        matches!(answers.remove(1).outcome, Ok(Reply::Txn(txn)) if txn.succeeded)
    };
    for number in [0, 3, 4, 67, 68, 1023, KEYS - 1] {
        let key = format!("k{number:04}");
        assert!(!holds(put(&key, "other")), "{key}");
        assert!(!holds(put("a", "")), "{key}");
        assert!(holds(put(&key, "v")), "{key}");
    }
}
