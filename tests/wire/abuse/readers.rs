//! Clients that read large answers, slowly or not at all.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use futures::future::{join_all, select_all};
use futures::stream;
use h2::RecvStream;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinSet;

use super::*;
use crate::support::wait::block_on;

const KEYS: usize = 65_536;
const VALUE_BYTES: usize = 1024;

#[test]
fn many_long_lists_at_once_cost_little_and_are_complete() {
    const LISTS: usize = 8;
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let lists = (0..LISTS).map(async |number| {
            let channel = channel(&server).await;
            let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
            let mut seen = 0_usize;
            let mut count = 0;
            let mut take = |range: pb::RangeResponse| {
                for kv in range.kvs {
                    assert_eq!(kv.key, format!("k{seen:08}"));
                    assert_eq!(kv.value.len(), VALUE_BYTES);
                    seen += 1;
                }
                count = range.count;
            };
            if number % 2 == 0 {
                take(client.range(everything()).await.unwrap().into_inner());
            } else {
                let mut pieces = client.range_stream(everything()).await.unwrap().into_inner();
                while let Some(piece) = pieces.message().await.unwrap() {
                    take(piece.range_response.unwrap());
                }
            }
            assert_eq!((seen, count), (KEYS, i64::try_from(KEYS).unwrap()));
        });
        timeout(TIMEOUT * 2, join_all(lists)).await.expect("lists end");
        let grown = server.memory_peak().saturating_sub(before);
        // The lists are 544 MiB together.
        assert!(grown < 96 * MIB, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}

#[test]
fn unread_lists_cost_one_message_each() {
    const LISTS: usize = 200;
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let send = raw(&server).await;
        let mut unread = Vec::new();
        for _ in 0..LISTS {
            let mut send = send.clone().ready().await.unwrap();
            let (response, mut stream) =
                send.send_request(head("/etcdserverpb.KV/Range"), false).unwrap();
            stream.send_data(framed(&everything()), true).unwrap();
            unread.push(timeout(TIMEOUT, response).await.unwrap().unwrap());
        }
        // The lists share the space that the client has on the connection, and some list has
        // begun in it; the server keeps no more than there is room for.
        let begun = unread.iter_mut().map(|list| Box::pin(list.body_mut().data()));
        let (data, ..) = timeout(TIMEOUT, select_all(begun)).await.unwrap();
        assert_eq!(data.unwrap().unwrap()[0], 0);
        let grown = server.memory_peak().saturating_sub(before);
        // The lists are 13.6 GiB together.
        assert!(grown < 256 * MIB, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
        drop(unread);
    });
}

#[test]
fn unread_streams_do_not_make_their_messages_all_at_once() {
    const STREAMS: usize = 200;
    /// More than the server keeps in memory, or messages would share them.
    const VALUES: usize = 24;
    block_on(async {
        let server = Server::kat();
        let mut client =
            KvClient::new(channel(&server).await).max_decoding_message_size(usize::MAX);
        for number in 0..VALUES {
            let (key, value) = (format!("k{number:02}").into(), vec![b'v'; 1 << 20].into());
            client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        }
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        // Each stream has room on the connection, so the server could begin all of them.
        let endpoint = Endpoint::from_shared(server.endpoint()).unwrap();
        let channel = endpoint.initial_connection_window_size(1 << 30).connect().await.unwrap();
        let mut unread = JoinSet::new();
        for number in 0..STREAMS {
            let mut client = KvClient::new(channel.clone());
            let from = format!("k{:02}", number % VALUES).into();
            let request = pb::RangeRequest { key: from, ..everything() };
            unread.spawn(async move { client.range_stream(request).await.unwrap() });
        }
        let first = timeout(TIMEOUT, unread.join_next()).await.expect("one begins");
        // A client that reads is served. That takes longer than to make a message for each of
        // the others.
        for _ in 0..8 {
            let mut pieces = client.range_stream(everything()).await.unwrap().into_inner();
            let mut count = 0;
            while let Some(piece) = timeout(TIMEOUT, pieces.message()).await.unwrap().unwrap() {
                count += piece.range_response.unwrap().kvs.len();
            }
            assert_eq!(count, VALUES);
        }
        let grown = server.memory_peak().saturating_sub(before);
        // The first messages are 700 MiB together.
        assert!(grown < 256 * MIB, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
        drop((first, unread));
    });
}

/// A list that the client does not read yet.
async fn begin_list(server: &Server) -> RecvStream {
    let mut send = raw(server).await.ready().await.unwrap();
    let (response, mut stream) = send.send_request(head("/etcdserverpb.KV/Range"), false).unwrap();
    stream.send_data(framed(&everything()), true).unwrap();
    timeout(TIMEOUT, response).await.unwrap().unwrap().into_body()
}

/// The rest of a list, and its status code.
async fn read(mut list: RecvStream) -> (BytesMut, HeaderValue) {
    let mut bytes = BytesMut::new();
    while let Some(data) = timeout(TIMEOUT, list.data()).await.unwrap() {
        let data = data.unwrap();
        list.flow_control().release_capacity(data.len()).unwrap();
        bytes.extend_from_slice(&data);
    }
    let trailers = list.trailers().await.unwrap().unwrap();
    (bytes, trailers["grpc-status"].clone())
}

/// Compacts all history, and waits until its space is free.
async fn compact(client: &mut KvClient<Channel>) -> i64 {
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    let revision = client.put(put).await.unwrap().into_inner().header.unwrap().revision;
    let compact = pb::CompactionRequest { revision, physical: true };
    timeout(TIMEOUT, client.compact(compact)).await.expect("it is purged").unwrap();
    revision
}

#[test]
fn a_list_that_is_not_read_stops_no_compaction_and_is_complete() {
    const KEYS: usize = 16_384;
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let list = begin_list(&server).await;
        let mut client = KvClient::new(channel(&server).await);
        let pb::RangeRequest { key, range_end, .. } = everything();
        let deletion = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        client.delete_range(deletion).await.unwrap();
        let revision = compact(&mut client).await;
        let (bytes, code) = read(list).await;
        assert_eq!(code, "0");
        let list = pb::RangeResponse::decode(&bytes[5..]).unwrap();
        assert_eq!((list.kvs.len(), list.header.unwrap().revision), (KEYS, revision - 2));
        assert!(list.kvs.iter().all(|kv| kv.value.len() == VALUE_BYTES));
    });
}

#[test]
fn an_unread_list_ends_when_writers_need_its_space() {
    const KEYS: usize = 16_384;
    block_on(async {
        let server = Server::kat_with(&["--quota-backend-bytes=30000000"]);
        fill(&server, KEYS, VALUE_BYTES).await;
        let list = begin_list(&server).await;
        let mut client = KvClient::new(channel(&server).await);
        // The list ends with the second purge between which the server has read none of
        // it. Until the client's window is full, the server reads on: a few pieces.
        for _ in 0..8 {
            compact(&mut client).await;
        }
        let (_, code) = read(list).await;
        assert_eq!(code, "11");
    });
}

#[test]
fn a_full_store_frees_the_rows_of_an_unread_list_without_a_second_compaction() {
    block_on(async {
        let server = Server::kat_with(&["--quota-backend-bytes=20000000"]);
        fill(&server, 16_384, VALUE_BYTES).await;
        let list = begin_list(&server).await;
        let mut client = crate::support::server::connect(&server.endpoint()).await;
        let all = etcd_client::DeleteOptions::new().with_all_keys();
        client.delete("", Some(all)).await.unwrap();
        compact(&mut KvClient::new(channel(&server).await)).await;
        let is_free = async || {
            let in_use = client.maintenance_client().status().await.unwrap().raft_used_db_size();
            (in_use < 2_000_000).then_some(())
        };
        crate::support::wait::until_async("the rows are purged", is_free).await;
        assert_eq!(read(list).await.1, "11");
    });
}

#[test]
fn unread_watch_streams_cost_little() {
    const STREAMS: usize = 2000;
    block_on(async {
        let server = Server::kat();
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        // An unread stream must not block others on the same connection.
        let endpoint = Endpoint::from_shared(server.endpoint()).unwrap();
        let channel = endpoint.initial_connection_window_size(1 << 30).connect().await.unwrap();
        let create = pb::WatchCreateRequest { key: "by".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut unread = Vec::new();
        for _ in 0..STREAMS {
            let mut client = WatchClient::new(channel.clone());
            // The client closes its half after one request.
            let requests = stream::iter([create.clone()]);
            let opened = timeout(TIMEOUT, client.watch(requests)).await.unwrap().unwrap();
            unread.push(opened.into_inner());
        }
        fill(&server, 10_000, VALUE_BYTES).await;
        for watching in unread.iter_mut().step_by(100) {
            let told = timeout(TIMEOUT, watching.message()).await.unwrap().unwrap().unwrap();
            assert!(told.created);
            let told = timeout(TIMEOUT, watching.message()).await.unwrap().unwrap().unwrap();
            assert_eq!(told.events[0].kv.as_ref().unwrap().key, "by");
        }
        let grown = server.memory_peak().saturating_sub(before);
        assert!(grown < 256 * MIB, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
    });
}

#[test]
fn ten_thousand_watchers_share_a_stream() {
    const WATCHERS: usize = 10_000;
    block_on(async {
        let server = Server::kat();
        let other = OtherClient::at(&server).await;
        let mut client = WatchClient::new(channel(&server).await);
        let create = |number: usize| {
            let key = format!("k{number:08}").into();
            let create = pb::WatchCreateRequest { key, ..Default::default() };
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        let requests = stream::iter((0..WATCHERS).map(create));
        let mut responses = client.watch(requests).await.unwrap().into_inner();
        for _ in 0..WATCHERS {
            let told = timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap();
            assert!(told.created);
        }
        let filling = fill(&server, WATCHERS, 8);
        let hearing = async {
            for number in 0..WATCHERS {
                let told = timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap();
                assert_eq!(told.events.len(), 1, "event {number}");
            }
            Ok::<_, Infallible>(())
        };
        let (_, heard) = tokio::join!(filling, hearing);
        heard.unwrap();
        assert!(other.stop().await > 0);
    });
}

/// A client's socket, which can stop reading.
struct Deaf {
    stream: TcpStream,
    is_deaf: Arc<AtomicBool>,
}

impl AsyncRead for Deaf {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_deaf.load(Relaxed) {
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Deaf {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[test]
fn small_unread_answers_are_bounded() {
    const CALLS: usize = 20_000;
    const VALUE_BYTES: usize = 60_000;
    block_on(async {
        let server = Server::kat();
        fill(&server, 1, VALUE_BYTES).await;
        let other = OtherClient::at(&server).await;
        let before = server.reset_memory_peak();
        let get = pb::RangeRequest { key: "k00000000".into(), ..Default::default() };
        let get = framed(&get);
        let mut unread = Vec::new();
        // One client gives answers no window, the other stops reading its socket.
        for window in [0, 1 << 30] {
            let address = server.endpoint().trim_start_matches("http://").to_owned();
            let stream = TcpStream::connect(address).await.unwrap();
            let is_deaf = Arc::new(AtomicBool::new(false));
            let stream = Deaf { stream, is_deaf: Arc::clone(&is_deaf) };
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(window).initial_connection_window_size(1 << 30);
            let (mut send, connection) = builder.handshake(stream).await.unwrap();
            let _connection = tokio::spawn(connection);
            for number in 0..CALLS {
                send = send.ready().await.unwrap();
                let (response, mut body) =
                    send.send_request(head("/etcdserverpb.KV/Range"), false).unwrap();
                body.send_data(get.clone(), true).unwrap();
                if number == 0 {
                    // The server has stopped reading by then.
                    response.await.unwrap();
                    is_deaf.store(window > 0, Relaxed);
                } else {
                    unread.push(response);
                }
            }
        }
        // Other clients are served, also with large answers.
        fill(&server, 2000, 1000).await;
        let mut client = KvClient::new(channel(&server).await);
        let listed = timeout(TIMEOUT, client.range(everything())).await.expect("it is served");
        assert_eq!(listed.unwrap().into_inner().kvs.len(), 2000);
        let grown = server.memory_peak().saturating_sub(before);
        // The answers are 2.2 GiB together.
        assert!(grown < 256 * MIB, "{} MiB", grown / MIB);
        assert!(other.stop().await > 0);
        drop(unread);
    });
}

/// If the burst took all memory for large responses, the other client would have to wait until the
/// member cancels some of them.
#[test]
fn a_burst_of_unread_large_gets_leaves_memory_for_other_clients() {
    const CALLS: usize = 300;
    block_on(async {
        let server = Server::kat();
        fill(&server, 1, 1_000_000).await;
        let get = pb::RangeRequest { key: "k00000000".into(), ..Default::default() };
        let address = server.endpoint().trim_start_matches("http://").to_owned();
        let is_deaf = Arc::new(AtomicBool::new(false));
        let stream = TcpStream::connect(address).await.unwrap();
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(1 << 30).initial_connection_window_size(1 << 30);
        let handshake = builder.handshake(Deaf { stream, is_deaf: Arc::clone(&is_deaf) });
        let (mut send, connection) = handshake.await.unwrap();
        let _connection = tokio::spawn(connection);
        let mut call = || {
            let (response, mut body) =
                send.send_request(head("/etcdserverpb.KV/Range"), false).unwrap();
            body.send_data(framed(&get), true).unwrap();
            response
        };
        call().await.unwrap();

        is_deaf.store(true, Relaxed);
        let mut unread: Vec<_> = (0..CALLS).map(|_| call()).collect();
        let mut other = KvClient::new(channel(&server).await);
        for _ in 0..10 {
            other.range(get.clone()).await.unwrap();
        }

        // The further call wakes the connection.
        is_deaf.store(false, Relaxed);
        unread.push(call());
        let statuses = unread.into_iter().map(async |response| {
            let mut body = response.await.unwrap().into_body();
            while body.data().await.transpose().unwrap().is_some() {}
            body.trailers().await.unwrap().unwrap()["grpc-status"].clone()
        });
        let statuses = timeout(TIMEOUT, join_all(statuses)).await.expect("they are answered");
        assert!(statuses.iter().all(|status| status == "0"));
    });
}

#[test]
fn thousands_of_gets_at_once_are_all_answered() {
    const CALLS: usize = 10_000;
    const VALUE_BYTES: usize = 20_000;
    block_on(async {
        let server = Server::kat();
        fill(&server, 1, VALUE_BYTES).await;
        let client = KvClient::new(channel(&server).await);
        let gets = (0..CALLS).map(|_| {
            let mut client = client.clone();
            let get = pb::RangeRequest { key: "k00000000".into(), ..Default::default() };
            async move { client.range(get).await.unwrap().into_inner().kvs[0].value.len() }
        });
        let answers = timeout(TIMEOUT * 4, join_all(gets)).await.expect("they are answered");
        assert!(answers.iter().all(|bytes| *bytes == VALUE_BYTES));
    });
}

#[test]
fn unread_snapshots_end_when_a_reader_waits() {
    const UNREAD: usize = 8;
    block_on(async {
        let server = Server::kat();
        fill(&server, KEYS, VALUE_BYTES).await;
        let begin = async || {
            let mut client = MaintenanceClient::new(channel(&server).await);
            client.snapshot(pb::SnapshotRequest {}).await
        };
        let unread = join_all((0..UNREAD).map(|_| begin())).await;
        let mut read =
            timeout(TIMEOUT, begin()).await.expect("it has its turn").unwrap().into_inner();
        let mut bytes = 0;
        while let Some(piece) = timeout(TIMEOUT, read.message()).await.unwrap().unwrap() {
            bytes += piece.blob.len();
        }
        assert!(bytes > KEYS * VALUE_BYTES, "{bytes}");
        drop(unread);
    });
}
