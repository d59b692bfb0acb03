//! Reads the bodies of JSON requests: as one message, or as JSON objects one after another,
//! each of which is a message as soon as it is complete.

use std::error::Error;
use std::io::{self, ErrorKind};

use axum::body::{Body, BodyDataStream};
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use prost_reflect::MessageDescriptor;
use tonic::Status;

use super::json;
use crate::api::status;
use kat_proto::report::causes;

/// Reads a request body to its end. Fails if it has more than `bytes_max` bytes.
pub(crate) async fn read_whole_body(body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    let mut pieces = body.into_data_stream();
    let mut whole = BytesMut::new();
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| body_error_status(&error))?;
        let length = whole.len() + piece.len();
        if length > bytes_max {
            return Err(status::message_too_large(length, bytes_max));
        }
        whole.extend_from_slice(&piece);
    }
    Ok(whole.freeze())
}

/// Returns etcd's error for a body that is malformed or ends early.
fn body_error_status(error: &(dyn Error + 'static)) -> Status {
    for error in causes(error) {
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(ErrorKind::InvalidInput | ErrorKind::InvalidData)) {
            return Status::invalid_argument("invalid byte in chunk length");
        }
    }
    Status::cancelled("context canceled")
}

/// Decodes a body of concatenated JSON objects into protobuf messages. As in etcd, an invalid
/// object ends the stream, as if the client had closed it; the earlier messages still count.
pub(crate) fn decode_message_stream(
    body: Body,
    kind: MessageDescriptor,
    bytes_max: usize,
    elements_max: usize,
) -> impl Stream<Item = Bytes> + Send + 'static {
    let reader = JsonObjectReader {
        pieces: body.into_data_stream(),
        splitter: JsonObjectSplitter::default(),
    };

    stream::unfold(reader, move |mut reader| {
        let kind = kind.clone();
        async move {
            let object = reader.next_object(bytes_max).await?;
            match json::decode(&kind, &object, elements_max) {
                Ok(message) => Some((message, reader)),
                Err(status) => {
                    tracing::debug!(%status, "a JSON request is not valid");
                    None
                }
            }
        }
    })
}

struct JsonObjectReader {
    pieces: BodyDataStream,
    splitter: JsonObjectSplitter,
}

impl JsonObjectReader {
    async fn next_object(&mut self, bytes_max: usize) -> Option<Bytes> {
        loop {
            match self.splitter.next_object() {
                SplitResult::Object(object) => return Some(object),
                SplitResult::NotAnObject => return None,
                SplitResult::Incomplete => {}
            }
            let piece = self.pieces.next().await?.ok()?;
            // No valid request is so large.
            if self.splitter.buffer.len() + piece.len() > bytes_max {
                return None;
            }
            self.splitter.buffer.extend_from_slice(&piece);
        }
    }
}

/// Splits bytes into JSON objects. Each byte is read only once.
#[derive(Default)]
struct JsonObjectSplitter {
    buffer: BytesMut,
    /// The number of bytes of the buffer that have been scanned.
    read_bytes: usize,
    /// The number of open braces and brackets.
    depth: usize,
    is_string: bool,
    is_escaped: bool,
}

#[derive(Debug, PartialEq)]
enum SplitResult {
    Object(Bytes),
    /// More bytes are needed.
    Incomplete,
    /// The next value is not an object.
    NotAnObject,
}

impl JsonObjectSplitter {
    /// Removes the next complete object from the buffer. The scan resumes where the last call
    /// ended.
    fn next_object(&mut self) -> SplitResult {
        while let Some(byte) = self.buffer.get(self.read_bytes).copied() {
            self.read_bytes += 1;
            if self.is_string {
                // Only an unescaped quote ends the string.
                self.is_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }

            match byte {
                b'{' => self.depth += 1,
                _ if self.depth == 0 && !json::is_space(byte) => return SplitResult::NotAnObject,
                _ if self.depth == 0 => {}
                b'[' => self.depth += 1,
                b'"' => self.is_string = true,
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        let length = std::mem::take(&mut self.read_bytes);
                        return SplitResult::Object(self.buffer.split_to(length).freeze());
                    }
                }
                _ => {}
            }
        }
        SplitResult::Incomplete
    }
}

/// Splits the pieces of a body into JSON objects, up to the first other value.
#[cfg(any(test, fuzzing))]
pub(crate) fn split_json_objects(pieces: &[&[u8]]) -> Vec<Bytes> {
    let mut splitter = JsonObjectSplitter::default();
    let mut objects = Vec::new();
    for piece in pieces {
        splitter.buffer.extend_from_slice(piece);
        loop {
            match splitter.next_object() {
                SplitResult::Object(object) => objects.push(object),
                SplitResult::Incomplete => break,
                SplitResult::NotAnObject => return objects,
            }
        }
    }
    objects
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(pieces: &[&[u8]]) -> (Vec<String>, bool) {
        let mut splitter = JsonObjectSplitter::default();
        let mut objects = Vec::new();
        for piece in pieces {
            splitter.buffer.extend_from_slice(piece);
            loop {
                match splitter.next_object() {
                    SplitResult::Object(object) => {
                        let object = String::from_utf8(object.to_vec()).unwrap();
                        objects.push(object.trim().to_owned());
                    }
                    SplitResult::Incomplete => break,
                    SplitResult::NotAnObject => return (objects, false),
                }
            }
        }
        (objects, true)
    }

    #[test]
    fn objects_are_found_in_pieces_of_any_size() {
        let whole = br#" {"a":"}\"{\\"}{"b":[{},"x"]}
            {"c":{}}"#;
        let wanted = [r#"{"a":"}\"{\\"}"#, r#"{"b":[{},"x"]}"#, r#"{"c":{}}"#];
        for cut in 0..=whole.len() {
            let (first, second) = whole.split_at(cut);
            let (objects, is_good) = split(&[first, second]);
            assert!(is_good && objects == wanted, "{cut}: {objects:?}");
        }
        let bytes: Vec<_> = whole.chunks(1).collect();
        assert_eq!(split(&bytes).0, wanted);
    }

    #[test]
    fn other_values_end_the_requests() {
        for (text, count) in [("x", 0), ("[{}]", 0), ("{} 5 {}", 1), ("{}}", 1), ("\"{}\"", 0)] {
            let (objects, is_good) = split(&[text.as_bytes()]);
            assert!(!is_good && objects.len() == count, "{text}: {objects:?}");
        }
        assert_eq!(split(&[b"{\"a\":"]), (Vec::new(), true));
    }

    #[tokio::test]
    async fn messages_end_with_the_body_or_an_invalid_object() {
        let kind = &*super::super::routes::find_grpc_method("/v3/lease/keepalive").unwrap().input;
        for (body, wanted) in [
            (r#"{"ID":"5"}{"ID":6}"#, 2),
            (r#"{"ID":"5"}{"ID":"x"}{"ID":7}"#, 1),
            ("", 0),
            (r#"{"ID":"#, 0),
        ] {
            let messages = decode_message_stream(Body::from(body), kind.clone(), 100, 0);
            assert_eq!(messages.count().await, wanted, "{body}");
        }
        let messages = decode_message_stream(Body::from(r#"{"ID":"5"}"#), kind.clone(), 9, 0);
        assert_eq!(messages.count().await, 0);
    }

    #[tokio::test]
    async fn a_body_that_is_too_large_is_refused() {
        assert_eq!(read_whole_body(Body::from("12345"), 5).await.unwrap(), "12345");
        let refused = read_whole_body(Body::from("123456"), 5).await.unwrap_err();
        assert_eq!(refused.message(), "grpc: received message larger than max (6 vs. 5)");
    }
}
