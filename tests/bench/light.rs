//! A client that costs far less than the server: it sends prepared HTTP/2 frames, and counts the
//! responses without decoding them.
//!
//! It speaks only what these loads need: unary calls with small responses, and watches whose events
//! are only counted.

use std::collections::{BTreeSet, VecDeque};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustls::ClientConfig;

use crate::load::Load;
use crate::{cores, tls};

const PATIENCE: Duration = Duration::from_secs(30);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_HEADER_BYTES: usize = 9;
/// The largest frame that every server accepts.
const FRAME_BYTES_MAX: usize = 16_384;
/// The window with which a connection begins.
const WINDOW_BYTES: usize = 65_535;

/// The setting INITIAL_WINDOW_SIZE with its highest value, so that a watch needs no further window.
const LARGEST_STREAM_WINDOW: [u8; 6] = [0, 4, 0x7f, 0xff, 0xff, 0xff];

/// The headers of every call after the first: POST, http, and the four of the dynamic table.
const INDEXED_HEADERS: [u8; 6] = [0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe];

/// Makes the encoded request for a number that is unique among the calls of a load.
pub(crate) type Request<'a> = &'a (dyn Fn(usize) -> Vec<u8> + Sync);

/// The connections of a load, and the calls that each keeps in flight.
#[derive(Clone, Copy)]
pub(crate) struct Shape<'a> {
    pub(crate) connections: usize,
    pub(crate) calls: usize,
    pub(crate) tls: Option<&'a Arc<ClientConfig>>,
}

/// Calls a method for a while, from the clients' core. Connections go to the endpoints in turn.
pub(crate) fn run(
    endpoints: &[String],
    path: &str,
    request: Request<'_>,
    span: Duration,
) -> Result<Load> {
    run_shaped(endpoints, path, request, span, Shape { connections: 16, calls: 16, tls: None })
}

/// Does the same as [`run`] with other numbers of connections and calls.
pub(crate) fn run_shaped(
    endpoints: &[String],
    path: &str,
    request: Request<'_>,
    span: Duration,
    Shape { connections, calls, tls }: Shape<'_>,
) -> Result<Load> {
    let begin = Instant::now();
    let calls = std::thread::scope(|scope| {
        let start = |(number, endpoint): (usize, _)| {
            scope.spawn(move || {
                cores::pin_client_thread()?;
                let request = |count| request(count * connections + number);
                Connection::open(endpoint, path, tls)?.call_until(&request, calls, begin + span)
            })
        };
        let endpoints = endpoints.iter().map(String::as_str).cycle();
        let threads: Vec<_> = endpoints.take(connections).enumerate().map(start).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().ok().context("a client panicked")?
        };
        threads.into_iter().map(join).sum::<Result<usize>>()
    })?;
    let operations = calls as f64;
    Ok(Load {
        operations,
        per_second: operations / begin.elapsed().as_secs_f64(),
        ..Load::default()
    })
}

/// A watch whose events are counted in bytes.
pub(crate) struct Watch(Connection);

impl Watch {
    /// Sends an encoded `WatchRequest`, and waits for its response.
    pub(crate) fn create(endpoint: &str, request: &[u8], tls: &Arc<ClientConfig>) -> Result<Watch> {
        let mut connection = Connection::open(endpoint, "/etcdserverpb.Watch/Watch", Some(tls))?;
        connection.send_request(request, 0)?;
        while connection.response_bytes == 0 {
            connection.exchange()?;
        }
        Ok(Watch(connection))
    }

    /// Reads events until one has the value `mark`, and returns the number of their bytes.
    pub(crate) fn read_until(mut self, mark: &'static [u8]) -> Result<usize> {
        cores::pin_client_thread()?;
        self.0.awaited = Some(mark);
        while self.0.awaited.is_some() {
            self.0.exchange()?;
        }
        Ok(self.0.response_bytes)
    }
}

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

struct Connection {
    stream: Box<dyn Stream>,
    /// The headers of the next call.
    headers: Vec<u8>,
    next_id: u32,
    /// Bytes that the server accepts now.
    window: usize,
    unsent: Vec<u8>,
    /// Calls whose response has a message. An error has only headers.
    answered: BTreeSet<u32>,
    ended: usize,
    /// A buffer for received bytes. Its first `unparsed` bytes are the beginning of a frame.
    received: Vec<u8>,
    unparsed: usize,
    response_bytes: usize,
    /// Bytes with which a DATA frame will end; `None` once one has.
    awaited: Option<&'static [u8]>,
}

impl Connection {
    fn open(endpoint: &str, path: &str, tls: Option<&Arc<ClientConfig>>) -> Result<Connection> {
        let stream = TcpStream::connect(endpoint)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let stream: Box<dyn Stream> = match tls {
            Some(config) => Box::new(tls::wrap(config, stream)?),
            None => Box::new(stream),
        };

        let mut headers = vec![0x83, 0x86];
        let fields = [
            (":path", path),
            (":authority", endpoint),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        for (name, value) in fields {
            headers.push(0x40);
            for text in [name, value] {
                headers.push(u8::try_from(text.len())?);
                headers.extend(text.bytes());
            }
        }

        let mut connection = Connection {
            stream,
            headers,
            next_id: 1,
            window: WINDOW_BYTES,
            unsent: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            answered: BTreeSet::new(),
            ended: 0,
            received: vec![0; 256 << 10],
            unparsed: 0,
            response_bytes: 0,
            awaited: None,
        };
        connection.frame((SETTINGS, 0), 0, &[&LARGEST_STREAM_WINDOW]);
        connection.frame((WINDOW_UPDATE, 0), 0, &[&0x7fff_0000_u32.to_be_bytes()]);
        Ok(connection)
    }

    fn frame(&mut self, (kind, flags): (u8, u8), id: u32, parts: &[&[u8]]) {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.unsent.extend(&(length as u64).to_be_bytes()[5..]);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(id.to_be_bytes());
        parts.iter().for_each(|part| self.unsent.extend(*part));
    }

    /// Keeps calls in flight until a deadline, and returns how many have succeeded.
    fn call_until(
        mut self,
        request: &dyn Fn(usize) -> Vec<u8>,
        calls: usize,
        end: Instant,
    ) -> Result<usize> {
        let (mut made, mut waiting) = (0, VecDeque::new());
        loop {
            let is_over = Instant::now() >= end;
            while !is_over && made < self.ended + calls {
                waiting.push_back(request(made));
                made += 1;
            }
            if made == self.ended {
                return Ok(made);
            }
            while waiting.front().is_some_and(|message| message.len() + 5 <= self.window) {
                self.send_request(&waiting.pop_front().unwrap_or_default(), END_STREAM)?;
            }
            self.exchange()?;
        }
    }

    /// Sends the queued frames, and handles those that one read returns.
    fn exchange(&mut self) -> Result<()> {
        self.stream.write_all(&self.unsent)?;
        self.stream.flush()?;
        self.unsent.clear();

        let more = match self.stream.read(&mut self.received[self.unparsed..]) {
            // The kernel does not restart a read with a timeout after a signal or a pause.
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            more => more?,
        };
        ensure!(more > 0, "the server closed the connection");

        let mut received = std::mem::take(&mut self.received);
        let length = self.unparsed + more;
        let taken = self.take_frames(&received[..length])?;
        received.copy_within(taken..length, 0);
        self.unparsed = length - taken;
        self.received = received;
        Ok(())
    }

    /// Queues a call with one message. `last_flags` are those of its last frame.
    fn send_request(&mut self, message: &[u8], last_flags: u8) -> Result<()> {
        let headers = std::mem::replace(&mut self.headers, INDEXED_HEADERS.to_vec());
        let length = u32::try_from(message.len())?.to_be_bytes();
        self.frame((HEADERS, END_HEADERS), self.next_id, &[&headers]);
        let (first, rest) = message.split_at(message.len().min(FRAME_BYTES_MAX - 5));
        let mut parts = rest.chunks(FRAME_BYTES_MAX);
        let flags = |parts_left| if parts_left == 0 { last_flags } else { 0 };
        self.frame((DATA, flags(parts.len())), self.next_id, &[&[0], &length, first]);
        while let Some(part) = parts.next() {
            self.frame((DATA, flags(parts.len())), self.next_id, &[part]);
        }
        self.next_id += 2;
        self.window -= message.len() + 5;
        Ok(())
    }

    /// Handles the complete frames at the beginning, and returns their length.
    fn take_frames(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut rest = bytes;
        while let Some((header, after)) = rest.split_first_chunk::<FRAME_HEADER_BYTES>() {
            let &[high, middle, low, kind, flags, id @ ..] = header;
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            let Some((payload, after)) = after.split_at_checked(length) else { break };
            let id = u32::from_be_bytes(id);
            match kind {
                DATA => {
                    self.answered.insert(id);
                    self.response_bytes += length;
                    self.awaited.take_if(|mark| payload.ends_with(mark));
                }
                HEADERS if flags & END_STREAM != 0 => {
                    ensure!(self.answered.remove(&id), "a call failed: {}", payload.escape_ascii());
                    self.ended += 1;
                }
                SETTINGS if flags & ACK == 0 => self.frame((SETTINGS, ACK), 0, &[]),
                PING if flags & ACK == 0 => self.frame((PING, ACK), 0, &[payload]),
                WINDOW_UPDATE if id == 0 => {
                    self.window += u32::from_be_bytes(payload.try_into()?) as usize;
                }
                RST_STREAM | GOAWAY => bail!("the server ended a call: {}", payload.escape_ascii()),
                _ => {}
            }
            rest = after;
        }
        Ok(bytes.len() - rest.len())
    }
}
