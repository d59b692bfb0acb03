//! Small requests that need much work: the server refuses them at once, or executes them
//! without delaying other clients, and stops when the client cancels.

use std::io::Read as _;

use flate2::Compression;
use flate2::read::GzEncoder;
use futures::future::join_all;
use pb::range_request::{SortOrder, SortTarget};

use super::*;
use crate::support::disk::noise;
use crate::support::wait::block_on;

const KEYS: usize = 65_536;
const VALUE_BYTES: usize = 100;
const TXN: &str = "/etcdserverpb.KV/Txn";
const TOO_MANY: &str = "200 OK application/grpc 3 etcdserver: too many operations in txn request";

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A txn with `outer` nested txns, each with `inner` operations.
fn nested(outer: usize, inner: usize, request: &Op) -> pb::TxnRequest {
    let txn = pb::TxnRequest { success: vec![op(request.clone()); inner], ..Default::default() };
    pb::TxnRequest { success: vec![op(Op::RequestTxn(txn)); outer], ..Default::default() }
}

/// A compressed message with the prefix of a gRPC frame.
fn packed(message: &impl Message) -> Bytes {
    let plain = message.encode_to_vec();
    let mut zipped = Vec::new();
    GzEncoder::new(&plain[..], Compression::best()).read_to_end(&mut zipped).unwrap();
    let length = u32::try_from(zipped.len()).unwrap().to_be_bytes();
    [&[1], &length[..], &zipped].concat().into()
}

fn packed_head() -> http::Request<()> {
    let mut request = head(TXN);
    request.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
    request
}

#[test]
fn a_txn_with_too_many_operations_is_refused_before_it_costs_anything() {
    block_on(async {
        let (etcd, kat) = (Server::etcd(), Server::kat());
        fill(&kat, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&kat).await;
        let before = kat.reset_memory_peak();
        let (to_etcd, to_kat) = (raw(&etcd).await, raw(&kat).await);
        // 100 txns with 100 ranges each: more operations than 128 lists may have.
        let txn = nested(100, 100, &Op::RequestRange(everything()));
        let bare = pb::TxnRequest {
            success: vec![pb::RequestOp::default(); 1 << 20],
            ..Default::default()
        };
        for txn in [txn, bare] {
            let plain = (head(TXN), framed(&txn));
            for (request, body) in [plain, (packed_head(), packed(&txn))] {
                let again = |request: &http::Request<()>| {
                    let mut again = head(TXN);
                    again.headers_mut().clone_from(request.headers());
                    again
                };
                let expected = call(&to_etcd, again(&request), body.clone()).await;
                let calls = (0..8).map(|_| call(&to_kat, again(&request), body.clone()));
                for answered in join_all(calls).await {
                    assert_eq!(answered, expected);
                    assert_eq!(answered, TOO_MANY);
                }
            }
        }
        let grown = kat.memory_peak().saturating_sub(before);
        assert!(grown < 96 * MIB, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}

#[test]
fn a_txn_with_long_reads_does_not_delay_writers() {
    block_on(async {
        let kat = Server::kat();
        fill(&kat, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&kat).await;
        let send = raw(&kat).await;
        // Each list has the allowed length, and there are more than 128 lists.
        let many = nested(64, 63, &Op::RequestRange(everything()));
        let all =
            pb::TxnRequest { success: vec![op(Op::RequestTxn(many)); 5], ..Default::default() };
        assert_eq!(call(&send, packed_head(), packed(&all)).await, TOO_MANY);
        // Reads all keys a hundred times in a txn that writes, which blocks other writers.
        let mut txn = nested(1, 100, &Op::RequestRange(everything()));
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        txn.success.push(op(Op::RequestPut(put)));
        assert_eq!(call(&send, head(TXN), framed(&txn)).await, TOO_MANY);
        txn.success.truncate(1);
        let Some(Op::RequestTxn(inner)) = &mut txn.success[0].request else { panic!("a txn") };
        inner.success.truncate(2);
        txn.success
            .push(op(Op::RequestPut(pb::PutRequest { key: "a".into(), ..Default::default() })));
        assert!(call(&send, head(TXN), framed(&txn)).await.ends_with("application/grpc 0 "));
        assert!(other.stop().await > 0);
    });
}

#[test]
fn cancelled_work_ends_and_does_not_delay_a_stop() {
    const READS: usize = 256;
    block_on(async {
        let mut kat = Server::kat();
        fill(&kat, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&kat).await;
        // Sorts all keys a hundred times, to return one key each: minutes of work.
        let sorted = pb::RangeRequest {
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Value.into(),
            ..everything()
        };
        let reads = pb::TxnRequest {
            success: vec![op(Op::RequestRange(sorted)); 100],
            ..Default::default()
        };
        let send = raw(&kat).await;
        let mut waiting = Vec::new();
        for _ in 0..READS {
            let mut send = send.clone().ready().await.unwrap();
            let (response, mut stream) = send.send_request(head(TXN), false).unwrap();
            stream.send_data(framed(&reads), true).unwrap();
            waiting.push(response);
        }
        // Other clients are served meanwhile, also with long reads.
        let range = pb::RangeRequest { limit: 5000, ..everything() };
        let mut client = KvClient::new(channel(&kat).await);
        let listed = timeout(TIMEOUT, client.range(range)).await.expect("it has its turn");
        assert_eq!(listed.unwrap().into_inner().kvs.len(), 5000);
        assert!(other.stop().await > 0);
        drop(waiting);
        kat.terminate();
    });
}

#[test]
fn many_large_puts_at_once_are_all_served() {
    const CLIENTS: usize = 200;
    const LARGE_BYTES: usize = 1_400_000;
    block_on(async {
        // Requests time out after two election timeouts, and a busy machine needs long for these.
        let kat = Server::kat_with(&["--election-timeout=40000"]);
        let value = Bytes::from(noise(0, LARGE_BYTES));
        let puts = (0..CLIENTS).map(async |number| {
            let mut client = KvClient::new(channel(&kat).await);
            let (key, value) = (format!("k{number}").into(), value.clone());
            client.put(pb::PutRequest { key, value, ..Default::default() }).await
        });
        let refused: Vec<_> = join_all(puts).await.into_iter().filter_map(Result::err).collect();
        assert!(refused.is_empty(), "{} of them: {}", refused.len(), refused[0]);
    });
}
