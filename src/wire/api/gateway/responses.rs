//! [`JsonResponses`]: makes a gRPC call, and returns its messages as JSON.
//!
//! A long message is converted field by field while it is read, so a list is never in memory as a
//! whole. Some clients expect each line of a stream in one HTTP chunk, so a line is split only if a
//! memory limit leaves no room for it (`memory/lines.rs`).

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use futures::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::body::Body as _;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tokio::task::coop::consume_budget;
use tonic::{Code, Status};

use super::json;
use crate::api::grpc::byte_counter::ByteCounter;
use crate::api::grpc::dispatch::Dispatcher;
use crate::api::grpc::inbound::InboundBody;
use crate::api::grpc::response::Body;
use crate::api::member::Member;
use crate::api::memory::chunks::{GRPC_PREFIX_BYTES, begin_grpc_message};
use crate::api::memory::lines;
use crate::api::memory::pool::{MemoryPool, PoolReservation};
use crate::api::methods::Method;

/// The number of protobuf bytes that are converted to JSON at a time; a message up to this size is
/// converted whole. The number is a multiple of three, so that Base64 adds no padding within a
/// value.
const CONVERSION_STEP_BYTES: usize = 12 << 10;
/// The size of each part of a long JSON response, in bytes, without a memory limit.
const RESPONSE_PART_BYTES: usize = 128 << 10;

/// Reads the response messages of an open gRPC call, and converts them to JSON.
pub(super) struct JsonResponses {
    pool: Option<Arc<MemoryPool>>,
    method: &'static Method,
    body: Body,
    counter: ByteCounter,
    unread: Bytes,
    /// The number of response bytes read so far.
    position: usize,
    /// The stack of long messages that are being converted, the outermost first.
    open: Vec<PartlyConvertedMessage>,
    /// The `position` at which the value that is being written as Base64 ends.
    value_end: usize,
}

struct PartlyConvertedMessage {
    kind: MessageDescriptor,
    end: usize,
    last: Option<FieldDescriptor>,
}

/// A JSON line of a stream, with its reservation in the memory pool.
struct ReservedJsonLine {
    json: Vec<u8>,
    _memory: Option<PoolReservation>,
}

impl AsRef<[u8]> for ReservedJsonLine {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl JsonResponses {
    /// Starts a gRPC call with these request messages.
    pub(super) async fn start_call(
        member: &Member,
        dispatcher: &Dispatcher,
        method: &'static Method,
        mut headers: HeaderMap,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<JsonResponses, Status> {
        let framed = |message: Bytes| {
            // The buffer gets only the gRPC prefix, so it needs no further capacity.
            let prefix = begin_grpc_message(message.len(), 0).unwrap_or_default();
            Ok::<_, Infallible>([&prefix[..], &message].concat())
        };
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let body = InboundBody::Gateway(axum::body::Body::from_stream(messages.map(framed)));
        let mut request = Box::new(http::Request::new(body));
        *request.uri_mut() = method.path.clone().into();
        *request.headers_mut() = headers;

        let answer = dispatcher.start(request).await.finish().await;
        let (parts, body) = answer.into_response().into_parts();
        // A call that fails before its first message has its status in the headers.
        check_grpc_status(&parts.headers)?;

        Ok(JsonResponses {
            pool: member.pool.clone(),
            method,
            body,
            counter: ByteCounter::new(&member.metrics.sent_bytes),
            unread: Bytes::new(),
            position: 0,
            open: Vec::new(),
            value_end: 0,
        })
    }

    /// Whether a long message is only partly converted.
    pub(super) fn has_unfinished_message(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the JSON response of a unary call, or the next part of a long response.
    pub(super) async fn next_unary_part(&mut self) -> Result<Bytes, Status> {
        let mut json = Vec::new();
        let kind = &*self.method.output;
        if !self.has_unfinished_message() {
            let len = self.read_message_length().await?.ok_or_else(truncated_response)?;
            if len <= CONVERSION_STEP_BYTES {
                return Ok(json::encode(kind, self.read_bytes(len).await?)?.into());
            }
            self.begin_message(kind.clone(), len, &mut json);
        }

        let part_bytes =
            if self.pool.is_some() { CONVERSION_STEP_BYTES } else { RESPONSE_PART_BYTES };
        self.convert_long_message(&mut json, part_bytes).await?;
        Ok(json.into())
    }

    /// Returns the next JSON line of a stream, or the next part of a line; `None` when the stream
    /// has ended.
    pub(super) async fn next_line(&mut self) -> Result<Option<Bytes>, Status> {
        let mut json = Vec::new();
        // The reservation for the whole line, which is held until the line is dropped.
        let mut memory = None;
        let kind = &*self.method.output;
        if !self.has_unfinished_message() {
            let Some(len) = self.read_message_length().await? else { return Ok(None) };
            if len <= CONVERSION_STEP_BYTES {
                let line = json::encode_result_line(kind, self.read_bytes(len).await?)?;
                return Ok(Some(line.into()));
            }

            if let Some(pool) = &self.pool {
                // Twice the message's length is an estimate, which is corrected below.
                memory = lines::reserve_json_line(Arc::clone(pool), len.saturating_mul(2)).await;
            }
            json.extend_from_slice(br#"{"result":"#);
            self.begin_message(kind.clone(), len, &mut json);
        }

        // Under a memory limit, a line without a reservation is sent in parts.
        let is_whole = self.pool.is_none() || memory.is_some();
        let part_bytes = if is_whole { usize::MAX } else { CONVERSION_STEP_BYTES };
        self.convert_long_message(&mut json, part_bytes).await?;
        if !self.has_unfinished_message() {
            json.extend_from_slice(b"}\n");
        }

        if let Some(memory) = &mut memory {
            // The JSON of short keys is several times as long as their message.
            json.shrink_to_fit();
            memory.resize(json.len());
        }
        Ok(Some(Bytes::from_owner(ReservedJsonLine { json, _memory: memory })))
    }

    async fn read_message_length(&mut self) -> Result<Option<usize>, Status> {
        let Some(prefix) = self.try_read_bytes(GRPC_PREFIX_BYTES).await? else { return Ok(None) };
        Ok(Some((&prefix[1..]).get_u32() as usize))
    }

    /// Converts the current long message, until it ends or `json` has about `bytes` bytes.
    async fn convert_long_message(
        &mut self,
        json: &mut Vec<u8>,
        bytes: usize,
    ) -> Result<(), Status> {
        while self.has_unfinished_message() && json.len() < bytes {
            // Yield, because other connections need the thread.
            consume_budget().await;
            self.convert_next_field(json).await?;
        }
        Ok(())
    }

    fn begin_message(&mut self, kind: MessageDescriptor, len: usize, json: &mut Vec<u8>) {
        json.push(b'{');
        self.open.push(PartlyConvertedMessage { kind, end: self.position + len, last: None });
    }

    /// Converts the next unit of a long message to JSON: a part of a `bytes` value, a field, or the
    /// message's end. Fixed-width fields, maps and lists of numbers are not handled, because no
    /// response has them.
    async fn convert_next_field(&mut self, json: &mut Vec<u8>) -> Result<(), Status> {
        // An earlier call has begun a `bytes` value, which is written as Base64 in parts.
        if self.position < self.value_end {
            let part =
                self.read_bytes(CONVERSION_STEP_BYTES.min(self.value_end - self.position)).await?;
            json.extend_from_slice(BASE64_STANDARD.encode(part).as_bytes());
            if self.position == self.value_end {
                json.push(b'"');
            }
            return Ok(());
        }

        // This is the innermost unfinished message, and `last` is its latest converted field.
        let Some(PartlyConvertedMessage { kind, end, last }) = self.open.pop() else {
            return Ok(());
        };
        let is_in_list = last.as_ref().is_some_and(FieldDescriptor::is_list);
        if end <= self.position {
            if is_in_list {
                json.push(b']');
            }
            json.push(b'}');
            return Ok(());
        }

        // The second varint is the value of a numeric field, and the length of any other.
        let mut encoded = Vec::new();
        let tag = self.read_varint(&mut encoded).await?;
        let number = self.read_varint(&mut encoded).await?;
        let field = u32::try_from(tag >> 3)
            .ok()
            .and_then(|field_number| kind.get_field(field_number))
            .ok_or_else(truncated_response)?;
        write_field_start(last.as_ref(), &field, json);
        self.open.push(PartlyConvertedMessage {
            kind: kind.clone(),
            end,
            last: Some(field.clone()),
        });

        // The low three bits of a tag are the wire type, and type 2 is length-delimited.
        let has_length = tag & 7 == 2;
        let len = if has_length { usize::try_from(number).unwrap_or(0) } else { 0 };
        match field.kind() {
            Kind::Message(inner) if len > CONVERSION_STEP_BYTES => {
                self.begin_message(inner, len, json);
            }
            Kind::Message(inner) => json.extend(json::encode(&inner, self.read_bytes(len).await?)?),
            Kind::String => {
                let text = String::from_utf8_lossy(&self.read_bytes(len).await?).into_owned();
                json.extend(serde_json::Value::from(text).to_string().bytes());
            }
            Kind::Bytes if len == 0 => json.extend_from_slice(br#""""#),
            Kind::Bytes => {
                json.push(b'"');
                self.value_end = self.position + len;
            }
            _ => {
                // Encode the field alone, and cut the value out of `{"name":value}`.
                let alone = json::encode(&kind, encoded.into())?;
                let value = alone.get(field.name().len() + 4..alone.len() - 1);
                json.extend(value.ok_or_else(truncated_response)?);
            }
        }
        Ok(())
    }

    async fn read_varint(&mut self, encoded: &mut Vec<u8>) -> Result<u64, Status> {
        let first = encoded.len();
        while encoded[first..].last().is_none_or(|byte| *byte >= 0x80) {
            encoded.extend_from_slice(&self.read_bytes(1).await?);
        }
        kat_proto::varint::take(&mut &encoded[first..]).ok_or_else(truncated_response)
    }

    async fn read_bytes(&mut self, len: usize) -> Result<Bytes, Status> {
        self.try_read_bytes(len).await?.ok_or_else(truncated_response)
    }

    /// Reads `len` bytes of the response; `None` at the end of a call that has succeeded.
    async fn try_read_bytes(&mut self, len: usize) -> Result<Option<Bytes>, Status> {
        self.position += len;
        if len <= self.unread.len() {
            return Ok(Some(self.unread.split_to(len)));
        }

        let mut bytes = Vec::with_capacity(len);
        loop {
            let count = self.unread.len().min(len - bytes.len());
            bytes.extend_from_slice(&self.unread.split_to(count));
            if bytes.len() == len {
                return Ok(Some(bytes.into()));
            }

            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await;
            match frame.transpose()?.map(hyper::body::Frame::into_data) {
                Some(Ok(data)) => {
                    self.counter.count(&data);
                    self.unread = data;
                }
                // This is no error: `into_data` returns a frame that holds no data.
                Some(Err(frame)) => {
                    if let Some(trailers) = frame.trailers_ref() {
                        check_grpc_status(trailers)?;
                    }
                }
                None => return Ok(None),
            }
        }
    }
}

/// Writes the JSON that precedes a value of `field`. `last` is the field of the previous value in
/// the same message.
fn write_field_start(last: Option<&FieldDescriptor>, field: &FieldDescriptor, json: &mut Vec<u8>) {
    // Protobuf repeats the field for each element of a list.
    if last == Some(field) {
        json.push(b',');
        return;
    }

    if let Some(last) = last {
        if last.is_list() {
            json.push(b']');
        }
        json.push(b',');
    }

    json.extend(format!(r#""{}":"#, field.name()).bytes());
    if field.is_list() {
        json.push(b'[');
    }
}

/// Fails with the gRPC status in headers or trailers, if that status is an error.
fn check_grpc_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

fn truncated_response() -> Status {
    Status::internal("a response breaks off")
}
