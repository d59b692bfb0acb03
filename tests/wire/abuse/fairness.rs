//! A client that keeps many costly writes in flight does not make other writes wait for them.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::*;
use crate::support::wait::block_on;

const TXNS: usize = 64;

/// A txn that compares all values a few times, and puts.
fn costly() -> pb::TxnRequest {
    let pb::RangeRequest { key, range_end, .. } = everything();
    let compare = pb::Compare {
        key,
        range_end,
        target: CompareTarget::Value.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value("other".into())),
    };
    let put = pb::PutRequest { key: "greedy".into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(Op::RequestPut(put)) }];
    pb::TxnRequest { compare: vec![compare; 4], success, failure: Vec::new() }
}

#[test]
fn small_writes_and_other_connections_pass_a_queue_of_costly_txns() {
    block_on(async {
        let kat = Server::kat();
        fill(&kat, 4000, 4096).await;
        let (greedy, other) = (channel(&kat).await, channel(&kat).await);
        let txn = async |channel: &Channel| {
            let response = KvClient::new(channel.clone()).txn(costly()).await.unwrap().into_inner();
            assert!(response.succeeded);
            response.header.unwrap().revision
        };
        let put = async |channel: &Channel| {
            let put = pb::PutRequest { key: "polite".into(), ..Default::default() };
            let response = KvClient::new(channel.clone()).put(put).await.unwrap().into_inner();
            response.header.unwrap().revision
        };
        let mut queue: FuturesUnordered<_> = (0..TXNS).map(|_| txn(&greedy)).collect();
        queue.next().await;
        // The greedy client has sent all its txns by now. Revisions show the order of the log.
        let (queued, own_put, other_put, other_txn) =
            tokio::join!(queue.collect::<Vec<_>>(), put(&greedy), put(&other), txn(&other));
        for revision in [own_put, other_put, other_txn] {
            let passed = queued.iter().filter(|queued| **queued > revision).count();
            assert!(passed >= 8, "{revision} passed {passed} of {queued:?}");
        }
    });
}
