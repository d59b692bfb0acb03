//! Frames that make the server reset streams take little memory on every port, and the guard
//! against them lets honest clients through.

use std::io::{self, BufReader, Read, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use kat_proto::etcdserverpb as pb;

use super::limit::limited;
use super::{MIB, PREFACE, TIMEOUT, fill, framed, proxy};
use crate::support::server::{CLIENT, EXTRA, PEER, Program, Server};
use crate::support::wait::block_on;

/// Frame types, and flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// How long a flood waits before it concludes that the server has stopped it.
const STOPPED: Duration = Duration::from_millis(500);

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The headers of a get, with so many more fields of 100 bytes.
fn head(stream: u32, more: usize) -> Vec<u8> {
    let (path, filler) = ("/etcdserverpb.KV/Range", "f".repeat(100));
    let usual = [":method", "POST", ":scheme", "http", ":path", path, ":authority", "a"];
    let fields = [&usual[..], &["content-type", "application/grpc"], &["x", &filler].repeat(more)];
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let literal = |field: &[&str]| [vec![0], text(field[0]), text(field[1])].concat();
    frame(
        HEADERS,
        END_HEADERS,
        stream,
        &Vec::from_iter(fields.concat().chunks(2).flat_map(literal)),
    )
}

fn get(stream: u32, flags: u8, key: &'static str) -> Vec<u8> {
    frame(DATA, flags, stream, &framed(&pb::RangeRequest { key: key.into(), ..<_>::default() }))
}

/// Opens a connection whose windows hold back no response.
fn connect(port: u16, limit: Duration) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(limit)).unwrap();
    socket.set_write_timeout(Some(limit)).unwrap();
    let window = (1_u32 << 30).to_be_bytes();
    let settings = frame(SETTINGS, 0, 0, &[&[0, 4], &window[..]].concat());
    socket.write_all(&[PREFACE, &settings, &frame(WINDOW_UPDATE, 0, 0, &window)].concat()).unwrap();
    socket
}

/// Reads the header and the payload of a frame, which must not end the connection.
fn read_frame(socket: &mut impl Read) -> ([u8; 9], Vec<u8>) {
    let mut head = [0; 9];
    socket.read_exact(&mut head).expect("the connection stays open");
    let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
    socket.read_exact(&mut payload).expect("a frame is whole");
    assert_ne!(head[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
    (head, payload)
}

/// Reads until a call has ended, and returns whether its response had a message.
fn read_call(socket: &mut impl Read) -> bool {
    loop {
        let (head, payload) = read_frame(socket);
        if head[3] == HEADERS && head[4] & END_STREAM != 0 {
            // Only the first headers of a response begin with the status 200.
            return payload[0] != 0x88;
        }
    }
}

/// Sends a frame for each of so many closed streams, until the server stops that.
fn flood(port: u16, streams: u32, junk: fn(u32) -> Vec<u8>) -> TcpStream {
    let mut socket = connect(port, STOPPED);
    // A high stream identifier closes all lower ones.
    socket.write_all(&head(u32::MAX >> 2, 0)).unwrap();
    let batch = |first: u32| Vec::from_iter((first..first + 1024).flat_map(|at| junk(2 * at + 1)));
    (0..streams).step_by(1024).try_for_each(|first| socket.write_all(&batch(first))).ok();
    socket
}

/// Checks that one frame of a flood makes the server reset its stream.
fn expect_reset(port: u16, junk: fn(u32) -> Vec<u8>) {
    let mut socket = connect(port, TIMEOUT);
    socket.write_all(&[head(u32::MAX >> 2, 0), junk(1)].concat()).unwrap();
    while read_frame(&mut socket).0[3..] != [RST_STREAM, 0, 0, 0, 0, 1] {}
}

fn late_data(stream: u32) -> Vec<u8> {
    frame(DATA, 0, stream, b"x")
}

fn own_dependency(stream: u32) -> Vec<u8> {
    frame(PRIORITY, 0, stream, &[&stream.to_be_bytes()[..], &[0]].concat())
}

#[test]
fn resets_that_a_client_does_not_read_take_little_memory_on_every_port() {
    let member = Server::builder(Program::Kat).flags(&["--listen-metrics-urls=EXTRA_URL"]);
    let member = member.variables(&[("KAT_MEMORY_LIMIT", "128MiB")]).start();
    let proxy = proxy(&member).start();
    for (server, port) in [(&member, CLIENT), (&member, PEER), (&member, EXTRA), (&proxy, CLIENT)] {
        for junk in [late_data, own_dependency] {
            expect_reset(server.port(port), junk);
            let before = server.reset_memory_peak();
            let _open = flood(server.port(port), 2 << 20, junk);
            let grown = server.memory_peak().saturating_sub(before);
            assert!(grown < 24 * MIB, "{port}: {} MiB", grown / MIB);
        }
    }
}

#[test]
fn resets_on_many_connections_share_one_budget() {
    let server = limited("128MiB");
    let (before, port) = (server.reset_memory_peak(), server.port(CLIENT));
    let floods = [(); 32].map(|()| {
        thread::spawn(move || {
            let mut socket = flood(port, 16 << 10, late_data);
            // It ends with the timeout.
            io::copy(&mut socket, &mut io::sink()).ok();
            socket
        })
    });
    let _open = floods.map(|flood| flood.join().unwrap());
    let grown = server.memory_peak().saturating_sub(before);
    assert!(grown < 64 * MIB, "{} MiB", grown / MIB);
}

#[test]
fn a_client_that_sends_all_calls_before_it_reads_gets_all_responses() {
    const CALLS: u32 = 4000;
    let member = Server::kat();
    let proxy = proxy(&member).start();
    block_on(fill(&member, 1, 1 << 20));
    for server in [&member, &proxy] {
        let mut socket = connect(server.port(CLIENT), TIMEOUT);
        // The first responses fill the socket's buffers, and the requests exceed them.
        for (call, stream) in (0..CALLS).map(|call| (call, 2 * call + 1)) {
            let key = if call < 16 { "k00000000" } else { "none" };
            socket.write_all(&[head(stream, 30), get(stream, END_STREAM, key)].concat()).unwrap();
        }
        let mut socket = BufReader::new(socket);
        assert!((0..CALLS).all(|_| read_call(&mut socket)));
    }
}

#[test]
fn empty_frames_and_late_ends_of_requests_leave_the_connection_open() {
    let member = Server::kat();
    let proxy = proxy(&member).start();
    for server in [&member, &proxy] {
        let mut socket = connect(server.port(CLIENT), TIMEOUT);
        for stream in (1..600).step_by(2) {
            let empty = frame(DATA, 0, stream, &[]).repeat(2);
            socket
                .write_all(&[head(stream, 0), get(stream, 0, "a"), empty.clone()].concat())
                .unwrap();
            assert!(read_call(&mut socket));
            socket.write_all(&[empty, frame(DATA, END_STREAM, stream, &[])].concat()).unwrap();
        }
    }
}
