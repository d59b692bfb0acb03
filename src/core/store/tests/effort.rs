//! Estimates of the work of requests, and compares of many values.

use super::corners::{Fixture, compact, delete, put};
use crate::rng::Rng;
use crate::store::{Cost, Operation, Options, Reply, Request};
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
    let effort = |request: Request| reader.estimate_command_price(&request).unwrap();
    let list = |limit| {
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let nested = on_failure(Op::RequestRange(pb::RangeRequest { limit, ..all }));
        Request::Txn(on_failure(Op::RequestTxn(nested)))
    };
    let deletion = |key: &'static str| {
        let key = key.into();
        let range_end = "z".into();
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
    assert_eq!(reader.estimate_command_price(&compact(1)), None);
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
        .map(|request| fixture.store.reader().estimate_command_price(&request).unwrap())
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

/// A random range, put or deletion among a hundred keys.
fn random_op(rng: &mut Rng, revision: i64) -> Op {
    let mut below = |end: i64| rng.below(end.cast_unsigned()).cast_signed();
    let first = below(100);
    let key = format!("k{first:03}").into();
    let end = if below(3) == 0 { String::new() } else { format!("k{:03}", first + below(60)) };
    let range_end = end.into();
    let prev_kv = below(2) == 0;
    let value = vec![7; 1 << below(14)].into();
    match below(12) {
        0 => Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv }),
        1..7 => Op::RequestPut(pb::PutRequest { key, value, prev_kv, ..Default::default() }),
        _ => Op::RequestRange(pb::RangeRequest {
            key,
            range_end,
            limit: below(2) * below(9),
            revision: below(2) * below(revision),
            sort_order: below(3).try_into().unwrap(),
            sort_target: below(5).try_into().unwrap(),
            keys_only: below(3) == 0,
            min_mod_revision: below(2) * below(revision),
            max_create_revision: below(2) * below(revision),
            ..Default::default()
        }),
    }
}

#[test]
fn no_response_and_no_deletion_is_larger_than_its_estimate() {
    use pb::response_op::Response;
    let mut fixture = Fixture::new(&Options::default());
    let mut rng = Rng::new(crate::seed::seed(1));
    for _ in 0..3000 {
        let reader = fixture.store.reader();
        let [first, second] = [(); 2].map(|()| random_op(&mut rng, reader.revision()));
        // The API refuses a txn that writes a key twice.
        let ops = [Some(first), Some(second).filter(|op| matches!(op, Op::RequestRange(_)))];
        let success = ops.into_iter().flatten().map(|op| pb::RequestOp { request: Some(op) });
        let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
        let estimates = [0, 1000].map(|steps| reader.estimate_within(Operation::Txn(&txn), steps));
        let before = Cost::thread_total();
        let Ok(Reply::Txn(reply)) = fixture.one(Request::Txn(txn.clone())) else {
            panic!("{txn:?}")
        };
        let kvs = reply.responses.into_iter().flat_map(|op| match op.response.unwrap() {
            Response::ResponseRange(range) => range.kvs,
            Response::ResponsePut(put) => put.prev_kv.into_iter().collect(),
            Response::ResponseDeleteRange(deletion) => deletion.prev_kvs,
            Response::ResponseTxn(_) => Vec::new(),
        });
        let sizes: Vec<_> = kvs.map(|kv| kv.key.len() + kv.value.len()).collect();
        for cost in estimates.map(|estimate| estimate.cost) {
            assert!(sizes.len() <= cost.held, "{txn:?}: {cost:?}");
            assert!(sizes.iter().sum::<usize>() <= cost.held_bytes, "{txn:?}: {cost:?}");
            assert!(Cost::thread_work_since(before).writes <= cost.writes, "{txn:?}: {cost:?}");
        }
    }
}

#[test]
fn a_txn_counts_as_the_costliest_part_of_each_branch() {
    let reader = filled().store.reader();
    let parts = |range_end| {
        let Request::Txn(txn) = compare(CompareTarget::Value, range_end) else { unreachable!() };
        let put = Op::RequestPut(pb::PutRequest { key: "out".into(), ..Default::default() });
        let txn = pb::TxnRequest { success: on_failure(put).failure, ..txn };
        reader.estimate_txn(&txn).1.map(|part| part.map(|it| (it.op, it.key.clone())).unwrap())
    };
    assert_eq!(parts(""), [("put", "out".into()), ("txn", "k0000".into())]);
    assert_eq!(parts("l"), [("txn", "k0000".into()), ("txn", "k0000".into())]);
}
