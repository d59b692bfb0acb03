//! [`Rewound`]: looks at the first bytes of a connection, to learn its protocol, and to keep it
//! silent while its member is not ready.
//!
//! etcd accepts no connection before it is ready. A gRPC client waits for the server's HTTP/2
//! settings before it uses a connection, so it sends its calls to the other members meanwhile.
//! `kat-agent status` does not wait for the settings, and gets an answer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

use super::authority::{FRAME_HEADER_BYTES, HEADERS_FRAME_TYPE, HTTP2_PREFACE};
use crate::net::filter::{Filter, Filtered};
use kat_net::io::AnyIo;

/// More bytes than any client sends before its first request.
const GREETING_BYTES_MAX: usize = 4096;

/// A connection, with the bytes that were read from it and will be read again.
pub(super) struct Rewound {
    io: Box<dyn AnyIo>,
    received: Vec<u8>,
}

impl Rewound {
    pub(super) fn new(io: Box<dyn AnyIo>) -> Rewound {
        Rewound { io, received: Vec::new() }
    }

    /// Waits until the client has sent a request, or has closed the connection.
    pub(super) async fn await_request(&mut self) {
        self.read_until(has_request).await;
    }

    /// Waits for enough bytes to tell HTTP/2 from HTTP/1.
    pub(super) async fn starts_with_http2(&mut self) -> bool {
        let is_http2 = |received: &[u8]| received.starts_with(HTTP2_PREFACE);
        self.read_until(|received| is_http2(received) || !HTTP2_PREFACE.starts_with(received))
            .await;
        is_http2(&self.received)
    }

    async fn read_until(&mut self, is_enough: impl Fn(&[u8]) -> bool) {
        while !is_enough(&self.received)
            && self.io.read_buf(&mut self.received).await.is_ok_and(|count| count > 0)
        {}
    }

    /// Returns the connection as if nothing had been read.
    pub(super) fn into_connection(self) -> impl AnyIo {
        Filtered { io: self.io, filter: Replay(self.received) }
    }
}

/// A connection filter that yields its bytes before those of the connection.
struct Replay(Vec<u8>);

impl Filter for Replay {
    fn poll_read<I: AsyncRead + Unpin>(
        &mut self,
        io: &mut I,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.is_empty() {
            return Pin::new(io).poll_read(cx, buffer);
        }
        let rest = self.0.split_off(self.0.len().min(buffer.remaining()));
        buffer.put_slice(&std::mem::replace(&mut self.0, rest));
        Poll::Ready(Ok(()))
    }
}

fn has_request(received: &[u8]) -> bool {
    let Some(mut frames) = received.strip_prefix(HTTP2_PREFACE) else {
        return !HTTP2_PREFACE.starts_with(received);
    };
    while let Some((&[a, b, c, kind, ..], rest)) = frames.split_first_chunk::<FRAME_HEADER_BYTES>()
    {
        if kind == HEADERS_FRAME_TYPE {
            return true;
        }
        frames = rest.get(u32::from_be_bytes([0, a, b, c]) as usize..).unwrap_or_default();
    }
    received.len() > GREETING_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn the_protocol_is_detected_without_consuming_bytes() {
        let http2 = [HTTP2_PREFACE, b"frames"].concat();
        let cases: [(&[u8], _); 3] = [(&http2, true), (b"PUT / HTTP/1.1", false), (b"PRI", false)];
        for (sent, is_http2) in cases {
            let (mut client, server) = tokio::io::duplex(1);
            let receive = async {
                let mut io = Rewound::new(Box::new(server));
                assert_eq!(io.starts_with_http2().await, is_http2);
                let mut received = Vec::new();
                io.into_connection().read_to_end(&mut received).await.unwrap();
                assert_eq!(received, sent);
            };
            tokio::join!(async move { client.write_all(sent).await.unwrap() }, receive);
        }
    }

    #[test]
    fn only_a_request_or_a_long_greeting_ends_the_wait() {
        let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 1, 0, 1, 0, 1];
        let greeting = [HTTP2_PREFACE, &settings].concat();
        assert!((0..=greeting.len()).all(|end| !has_request(&greeting[..end])));
        assert!(has_request(&[&greeting[..], &[0, 0, 9, 1, 4, 0, 0, 0, 1]].concat()));
        assert!(has_request(&[HTTP2_PREFACE, &settings.repeat(300)].concat()));
        assert!(has_request(b"GET /health"));
    }
}
