//! Ranges: revisions, order, limit, filters, streams.

use futures::{StreamExt as _, stream};
use http::uri::PathAndQuery;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::{
    DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse, TxnResponse, WatchResponse,
};
use prost::Message;
use tonic::Request;
use tonic::client::Grpc;
use tonic_prost::ProstCodec;

use super::gateway::{ask, ask_all, ask_with, begin};
use super::requests::{ON, all, compact, delete, get, put, range};
use super::wire::Wire;

const ORDERS: [SortOrder; 3] = [SortOrder::None, SortOrder::Ascend, SortOrder::Descend];
const TARGETS: [SortTarget; 5] =
    [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];

/// More than the buffers between a server and a client that does not read.
const LARGE: usize = 24;

/// Five keys with different orders by key, value, version and revision.
async fn some_keys(wire: &mut Wire) {
    for (key, value) in [
        ("b", "3"),
        ("a", "5"),
        ("d", "1"),
        ("c", "3"),
        ("a", "4"),
        ("e", "2"),
        ("b", "3"),
        ("b", "3"),
        ("gone", "x"),
    ] {
        wire.put(put(key, value)).await;
    }
    wire.delete_range(delete("gone")).await;
}

comparison!(reading_one_key);
async fn reading_one_key(wire: &mut Wire) {
    wire.range(get("a")).await;
    wire.range(get("")).await;
    wire.put(put("a", "1")).await;
    wire.range(get("a")).await;
    wire.range(get("b")).await;
    wire.put(put("a", "")).await;
    wire.range(get("a")).await;
    wire.range(RangeRequest { serializable: true, ..get("a") }).await;
    wire.range(RangeRequest { keys_only: true, ..get("a") }).await;
    wire.range(RangeRequest { count_only: true, ..get("a") }).await;
    wire.put(put("a\0", "a key may hold any byte")).await;
    let odd = b"\xff\xfe\x00\x01";
    let odd_put =
        PutRequest { key: odd.as_slice().into(), value: odd.as_slice().into(), ..put("", "") };
    wire.put(odd_put).await;
    wire.range(RangeRequest { key: odd.as_slice().into(), ..get("") }).await;
    wire.range(get("a")).await;
    wire.range(range("a", "a\0\0")).await;
    wire.range(all()).await;
    wire.delete_range(delete("a")).await;
    wire.range(get("a")).await;
    wire.put(put("a", "born again")).await;
    wire.range(get("a")).await;
}

comparison!(reading_a_range);
async fn reading_a_range(wire: &mut Wire) {
    some_keys(wire).await;
    for (key, end) in [
        ("a", "c"),
        ("a", "b"),
        ("a", "a"),
        ("c", "a"),
        ("b", ON),
        ("\0", ON),
        ("", ON),
        ("", "c"),
        ("\0", ""),
        ("\0", "b"),
        ("bb", "zz"),
        ("x", ON),
    ] {
        wire.range(range(key, end)).await;
        wire.range(RangeRequest { count_only: true, ..range(key, end) }).await;
        wire.range(RangeRequest { keys_only: true, limit: 2, ..range(key, end) }).await;
    }
    let both = RangeRequest { keys_only: true, count_only: true, limit: 1, ..all() };
    wire.range(both).await;
    wire.range(RangeRequest { serializable: true, ..all() }).await;
}

/// A key and a range end that is encoded although it is empty, which prost would leave out. Ranges,
/// deletions and watches have these fields.
#[derive(Clone, Message)]
struct Span {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, optional, tag = "2")]
    range_end: Option<String>,
}

/// A compare of the version, which must be 2.
#[derive(Clone, Message)]
struct SpanCompare {
    #[prost(string, tag = "3")]
    key: String,
    #[prost(int64, tag = "4")]
    version: i64,
    #[prost(string, optional, tag = "64")]
    range_end: Option<String>,
}

/// An operation of a txn; with `first` alone also a request that creates a watch.
#[derive(Clone, Message)]
struct SpanOp {
    #[prost(message, optional, tag = "1")]
    first: Option<Span>,
    #[prost(message, optional, tag = "3")]
    delete: Option<Span>,
}

#[derive(Clone, Message)]
struct SpanTxn {
    #[prost(message, optional, tag = "1")]
    compare: Option<SpanCompare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<SpanOp>,
}

fn span(key: &str) -> Span {
    Span { key: key.to_owned(), range_end: Some(String::new()) }
}

async fn call<R>(wire: &mut Wire, path: &'static str, request: impl Message + 'static) -> R
where
    R: Message + Default + std::fmt::Debug + 'static,
{
    let mut grpc = Grpc::new(wire.channel());
    grpc.ready().await.expect("the channel is open");
    let path_and_query = PathAndQuery::from_static(path);
    let response = grpc.unary(Request::new(request), path_and_query, ProstCodec::default()).await;
    wire.note(path, response).expect("the call succeeds")
}

comparison!(sending_an_empty_range_end);
async fn sending_an_empty_range_end(wire: &mut Wire) {
    some_keys(wire).await;
    let mut grpc = Grpc::new(wire.channel());
    grpc.ready().await.expect("the channel is open");
    let create = SpanOp { first: Some(span("c")), delete: None };
    let requests = Request::new(stream::iter([create]).chain(stream::pending()));
    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    let watch = grpc.streaming(requests, path, ProstCodec::<_, WatchResponse>::default()).await;
    let mut watch = watch.expect("a stream").into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);

    let found: RangeResponse = call(wire, "/etcdserverpb.KV/Range", span("b")).await;
    let gone: DeleteRangeResponse = call(wire, "/etcdserverpb.KV/DeleteRange", span("d")).await;
    assert_eq!((found.count, gone.deleted), (1, 1));
    let compare = SpanCompare { key: "a".to_owned(), version: 2, range_end: Some(String::new()) };
    let success = vec![
        SpanOp { first: Some(span("a")), delete: None },
        SpanOp { first: None, delete: Some(span("c")) },
    ];
    let txn = SpanTxn { compare: Some(compare), success };
    assert!(call::<TxnResponse>(wire, "/etcdserverpb.KV/Txn", txn).await.succeeded);
    let events = watch.message().await.unwrap().unwrap().events;
    wire.write("the first events", format!("{events:?}"));
    assert_eq!(wire.range(all()).await.unwrap().count, 3);
}

comparison!(sending_an_empty_range_end_as_json);
/// Keys are base64: `YQ==` is a, `Yg==` is b, `Yw==` is c, `ZA==` is d.
async fn sending_an_empty_range_end_as_json(wire: &mut Wire) {
    some_keys(wire).await;
    let create = r#"{"create_request":{"key":"Yw==","range_end":""}}"#;
    let mut watch = begin(wire, "POST /v3/watch", "", create);
    wire.write("created", watch.line());
    let txn = r#"{"compare":[{"key":"YQ==","range_end":"","version":2}],"success":[
        {"request_range":{"key":"YQ==","range_end":""}},
        {"request_delete_range":{"key":"Yw==","range_end":""}}]}"#;
    ask(wire, "kv/range", r#"{"key":"Yg==","range_end":""}"#);
    ask(wire, "kv/deleterange", r#"{"key":"ZA==","range_end":""}"#);
    ask(wire, "kv/txn", txn);
    wire.write("the first events", watch.line());
    assert_eq!(wire.range(all()).await.unwrap().count, 3);

    let grant = r#"{"name":"a","perm":{"permType":"READWRITE","key":"YQ==","range_end":""}}"#;
    ask_all(
        wire,
        &[
            ("auth/user/add", r#"{"name":"root","password":"r00t"}"#),
            ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
            ("auth/role/add", r#"{"name":"a"}"#),
            ("auth/role/grant", grant),
            ("auth/user/add", r#"{"name":"a","password":"a"}"#),
            ("auth/user/grant", r#"{"user":"a","role":"a"}"#),
            ("auth/enable", "{}"),
        ],
    );
    wire.log_in("a", "a").await;
    let token = wire.token.clone().expect("the password is right");
    wire.hide(token.clone(), "TOKEN");
    for path in ["POST /v3/kv/range", "POST /v3/kv/deleterange"] {
        for key in ["YQ==", "Yg=="] {
            let body = format!(r#"{{"key":"{key}","range_end":""}}"#);
            ask_with(wire, path, &format!("Authorization: {token}\r\n"), &body);
        }
    }
}

comparison!(reading_the_past);
async fn reading_the_past(wire: &mut Wire) {
    wire.range(RangeRequest { revision: 1, ..all() }).await;
    wire.range(RangeRequest { revision: 2, ..all() }).await;
    some_keys(wire).await;
    for revision in -1..14 {
        wire.range(RangeRequest { revision, ..all() }).await;
        wire.range(RangeRequest { revision, limit: 2, ..range("b", "e") }).await;
        wire.range(RangeRequest { revision, count_only: true, ..range("a", "d") }).await;
    }
    wire.compact(compact(6)).await;
    for revision in [-1, 0, 1, 5, 6, 7, 11, 12] {
        wire.range(RangeRequest { revision, ..all() }).await;
        wire.range(RangeRequest { revision, serializable: true, ..get("gone") }).await;
        wire.range(RangeRequest { revision, count_only: true, ..all() }).await;
    }
}

comparison!(sorting_and_limiting);
async fn sorting_and_limiting(wire: &mut Wire) {
    some_keys(wire).await;
    for sort_order in ORDERS {
        for sort_target in TARGETS {
            let sorted = RangeRequest {
                sort_order: sort_order.into(),
                sort_target: sort_target.into(),
                ..all()
            };
            for limit in [-1, 0, 1, 3, 5, 6] {
                wire.range(RangeRequest { limit, ..sorted.clone() }).await;
            }
            wire.range(RangeRequest { limit: 2, keys_only: true, ..sorted.clone() }).await;
            wire.range(RangeRequest { limit: 2, revision: 7, ..sorted.clone() }).await;
            wire.range(RangeRequest { limit: 2, min_mod_revision: 5, ..sorted.clone() }).await;
            wire.range(RangeRequest { limit: 2, count_only: true, ..sorted }).await;
        }
    }
    for bad in [-1, 3, 99] {
        wire.range(RangeRequest { sort_order: bad, ..all() }).await;
        wire.range(RangeRequest { sort_target: bad + 2, ..all() }).await;
    }
    // Several errors in one request show the order of the checks.
    wire.range(RangeRequest { sort_order: 99, ..get("") }).await;
    wire.range(RangeRequest { sort_order: 99, revision: 99, ..get("a") }).await;
}

comparison!(filtering_by_revision);
async fn filtering_by_revision(wire: &mut Wire) {
    some_keys(wire).await;
    for bound in [-1, 1, 3, 4, 6, 8, 99] {
        for limit in [0, 1, 2] {
            let limited = RangeRequest { limit, ..all() };
            for request in [
                RangeRequest { min_mod_revision: bound, ..limited.clone() },
                RangeRequest { max_mod_revision: bound, ..limited.clone() },
                RangeRequest { min_create_revision: bound, ..limited.clone() },
                RangeRequest { max_create_revision: bound, ..limited.clone() },
            ] {
                wire.range(request).await;
            }
        }
    }
    let band = RangeRequest { min_mod_revision: 4, max_mod_revision: 7, ..all() };
    wire.range(band.clone()).await;
    wire.range(RangeRequest { max_create_revision: 4, ..band.clone() }).await;
    wire.range(RangeRequest { count_only: true, ..band.clone() }).await;
    wire.range(RangeRequest { revision: 5, ..band.clone() }).await;
    wire.range(RangeRequest { min_mod_revision: 8, max_mod_revision: 2, ..all() }).await;
    let sorted = RangeRequest { limit: 1, sort_target: SortTarget::Value.into(), ..band };
    wire.range(sorted).await;
}

comparison!(streaming_a_range);
async fn streaming_a_range(wire: &mut Wire) {
    wire.range_stream(all()).await;
    some_keys(wire).await;
    for request in [
        all(),
        get("a"),
        get("nothing"),
        get(""),
        range("b", "d"),
        range("d", "b"),
        RangeRequest { limit: 2, ..all() },
        RangeRequest { limit: 5, ..all() },
        RangeRequest { limit: -1, ..all() },
        RangeRequest { revision: 6, ..all() },
        RangeRequest { revision: 99, ..all() },
        RangeRequest { keys_only: true, ..all() },
        RangeRequest { count_only: true, ..all() },
        RangeRequest { serializable: true, ..all() },
        RangeRequest { min_mod_revision: 3, ..all() },
        RangeRequest { max_create_revision: 3, ..all() },
        RangeRequest { sort_order: SortOrder::Descend.into(), ..all() },
        RangeRequest { sort_order: SortOrder::Ascend.into(), ..all() },
        RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Mod.into(),
            ..all()
        },
        RangeRequest { sort_order: 7, ..all() },
        RangeRequest { sort_order: 7, min_mod_revision: 3, ..get("") },
    ] {
        wire.range_stream(request).await;
    }
    for i in 0..200 {
        let key = format!("many/{i:03}");
        let many = PutRequest { key: key.into(), ..put("", "value") };
        wire.put(many).await;
    }
    for limit in [0, 9, 10, 11, 31, 150, 199, 200, 205, 206] {
        wire.range_stream(RangeRequest { limit, ..all() }).await;
        wire.range_stream(RangeRequest { limit, revision: 100, ..range("many/", ON) }).await;
    }
    wire.compact(compact(20)).await;
    wire.range_stream(RangeRequest { revision: 19, ..all() }).await;
    wire.range_stream(RangeRequest { revision: 20, ..all() }).await;
}

comparison!(streaming_past_a_compaction);
/// A stream ends when its revision is compacted while it is sent.
async fn streaming_past_a_compaction(wire: &mut Wire) {
    let mut client = KvClient::new(wire.channel()).max_decoding_message_size(usize::MAX);
    for number in 0..LARGE {
        let key = format!("large/{number:02}").into();
        let value = vec![b'x'; 1 << 20].into();
        let answer = client.put(PutRequest { key, value, ..PutRequest::default() }).await;
        wire.note(format!("large put {number}"), answer);
    }
    // A compaction at the revision of the stream does no harm.
    for (revision, compacted) in [(20, 20), (20, 22), (0, 28)] {
        let request = RangeRequest { revision, ..all() };
        let mut stream = client.range_stream(request).await.expect("a stream").into_inner();
        let first = stream.message().await.expect("a piece").and_then(|piece| piece.range_response);
        let first = first.expect("a piece of a range");
        wire.write("the first piece has a header", first.header.is_some().to_string());
        wire.put(put("a", "1")).await;
        wire.compact(compact(compacted)).await;
        let end = loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => break "the end".to_owned(),
                Err(status) => break format!("{:?} {:?}", status.code(), status.message()),
            }
        };
        wire.write("the stream goes on", end);
    }
}

comparison!(streaming_with_a_sort_target);
/// A sort target without an order. The values are unique, because etcd's sort is unstable.
async fn streaming_with_a_sort_target(wire: &mut Wire) {
    for i in 0..60_u32 {
        let (key, value) = (format!("k{i:02}").into(), (i * 37 % 60).to_string().into());
        wire.put(PutRequest { key, value, ..put("", "") }).await;
    }
    for i in (0..60_u32).filter(|i| i * 7 % 5 == 0) {
        let (key, value) = (format!("k{:02}", i * 11 % 60).into(), format!("again {i}").into());
        wire.put(PutRequest { key, value, ..put("", "") }).await;
    }
    for target in [SortTarget::Create, SortTarget::Mod, SortTarget::Value] {
        let sorted = |limit| RangeRequest { sort_target: target.into(), limit, ..all() };
        for limit in [-2, 0, 1, 3, 10, 11, 30, 59, 60, 61] {
            wire.range_stream(sorted(limit)).await;
        }
        wire.range_stream(RangeRequest { keys_only: true, ..sorted(0) }).await;
        wire.range_stream(RangeRequest { count_only: true, ..sorted(0) }).await;
        wire.range_stream(RangeRequest { revision: 40, ..sorted(0) }).await;
        wire.range_stream(RangeRequest { range_end: "k13".into(), ..sorted(12) }).await;
    }
    let by_version = RangeRequest { sort_target: SortTarget::Version.into(), ..all() };
    wire.range_stream(RangeRequest { range_end: "k09".into(), ..by_version.clone() }).await;
    wire.range_stream(RangeRequest { limit: 8, range_end: "k12".into(), ..by_version }).await;
}
