//! Checks that reads without a range are linearizable: txns without operations, and the list of
//! leases. A member that lags may refuse them, but must not answer from its old state.

use futures::future::{join, join_all};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::request_op::Request;

use super::calls::retry;
use super::lag::{Round, Trial};
use super::models::op;

/// The txn with which a leader asks whether it still has its key.
fn fence(key: &str, lease: i64) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Lease.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::Lease(lease)),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![compare], ..Default::default() }
}

async fn stale_reads(round: &Round<'_>) -> Vec<&'static str> {
    let (Round { ahead, behind, .. }, key) = (round, format!("leader/{}", round.number));
    let old = behind.grant().await;
    behind.put(&key, old).await;
    let list = async || behind.leases().lease_leases(pb::LeaseLeasesRequest {}).await;
    let has = |list: &pb::LeaseLeasesResponse, id| list.leases.contains(&pb::LeaseStatus { id });
    assert!(retry("a txn", async || behind.kv().txn(fence(&key, old)).await).await.succeeded);
    assert!(has(&retry("the list of leases", &list).await, old));

    round.begin_lag().await;
    ahead.revoke(old).await;
    let new = ahead.grant().await;
    let revision = ahead.put(&key, new).await;

    let success = vec![op(Request::RequestTxn(pb::TxnRequest::default()))];
    let txns = [
        ("compare of the old holder", fence(&key, old), false),
        ("compare of the new holder", fence(&key, new), true),
        ("empty txn", pb::TxnRequest::default(), true),
        ("nested txn", pb::TxnRequest { success, ..fence(&key, old) }, false),
    ];
    let txns = txns.map(|(name, txn, succeeds)| async move {
        let found = behind.kv().txn(txn).await.ok()?.into_inner();
        (found.succeeded != succeeds || found.header.unwrap().revision < revision).then_some(name)
    });
    let (txns, listed) = round.end_lag_during(join(join_all(txns), list())).await;
    let is_stale = listed.is_ok_and(|it| has(it.get_ref(), old) || !has(it.get_ref(), new));
    txns.into_iter().flatten().chain(is_stale.then_some("LeaseLeases")).collect()
}

#[test]
fn txns_without_operations_and_lease_lists_are_never_stale() {
    Trial::start().run("", &stale_reads);
}
