//! Keeps a connection silent while its member is not ready, unless the client sends a request.
//!
//! etcd accepts no connection before it is ready. A gRPC client waits for the server's HTTP/2
//! settings before it uses a connection, so it sends its calls to the other members meanwhile.
//! `kat-agent status` does not wait for the settings, and gets an answer.

use std::io::Cursor;

use tokio::io::AsyncReadExt as _;

use super::authority::{FRAME_HEADER_BYTES, HEADERS_FRAME_TYPE, HTTP2_PREFACE};
use kat_net::io::AnyIo;

/// More bytes than any client sends before its first request.
const GREETING_BYTES_MAX: usize = 4096;

/// Returns the connection, with nothing read, once its client has sent a request or has closed it,
/// or when `ready` completes.
pub(super) async fn await_request(
    mut io: Box<dyn AnyIo>,
    ready: impl Future<Output = ()>,
) -> Box<dyn AnyIo> {
    let mut received = Vec::new();
    let read = async {
        while !has_request(&received) && io.read_buf(&mut received).await.is_ok_and(|n| n > 0) {}
    };
    tokio::select! {
        () = read => {}
        () = ready => {}
    }
    let (reader, writer) = tokio::io::split(io);
    Box::new(tokio::io::join(Cursor::new(received).chain(reader), writer))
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
    use super::*;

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
