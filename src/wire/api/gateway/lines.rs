//! [`Lines`]: makes a streaming gRPC call, and returns a line of JSON for each of its messages.
//!
//! A long message is converted field by field while it is read. Some clients expect a line in one
//! HTTP chunk, so it is split only if a memory limit leaves no room for it.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use futures::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, TE};
use hyper::body::Body as _;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tokio::sync::OwnedSemaphorePermit;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::json;
use crate::api::member::Member;
use crate::api::memory::chunks::{PREFIX_BYTES, begin};
use crate::api::methods::Method;

/// Messages up to this length are converted at once. Base64 of so many bytes has no padding.
const STEP_BYTES: usize = 12 << 10;

/// The responses of an open call.
pub(super) struct Lines {
    member: Arc<Member>,
    method: &'static Method,
    body: Body,
    unread: Bytes,
    /// The bytes that were read.
    position: usize,
    /// The long messages that have begun, the outermost first.
    open: Vec<OpenMessage>,
    /// The end of the value that is being written as Base64.
    value_end: usize,
}

struct OpenMessage {
    kind: MessageDescriptor,
    end: usize,
    last: Option<FieldDescriptor>,
}

/// A line, and its part of the memory limit.
struct Line {
    json: Vec<u8>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Line {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl Lines {
    /// Makes the call.
    pub(super) async fn open(
        (member, channel): (Arc<Member>, Channel),
        method: &'static Method,
        mut headers: HeaderMap,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Lines, Status> {
        let framed = |message: Bytes| {
            let prefix = begin(message.len(), 0).unwrap_or_default();
            Ok::<_, Infallible>([&prefix[..], &message].concat())
        };
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        let body = Body::new(axum::body::Body::from_stream(messages.map(framed)));
        let (mut parts, body) = http::Request::new(body).into_parts();
        (parts.method, parts.version) = (http::Method::POST, http::Version::HTTP_2);
        (parts.uri, parts.headers) = (method.path.clone().into(), headers);
        let response = channel.oneshot(http::Request::from_parts(parts, body)).await;
        let (parts, body) = response.map_err(|it| Status::from_error(it.into()))?.into_parts();
        check(&parts.headers)?;
        Ok(Lines {
            member,
            method,
            body,
            unread: Bytes::new(),
            position: 0,
            open: Vec::new(),
            value_end: 0,
        })
    }

    /// Returns the next line, or the next part of one.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let (mut json, mut memory) = (Vec::new(), None);
        if self.open.is_empty() {
            let Some(prefix) = self.try_read(PREFIX_BYTES).await? else { return Ok(None) };
            let (len, kind) = ((&prefix[1..]).get_u32(), &self.method.output);
            if len as usize <= STEP_BYTES {
                return Ok(Some(json::line(kind, self.read(len as usize).await?)?.into()));
            }
            // The JSON of short keys is several times as long as their message.
            let lines = self.member.pool.as_ref().map(|pool| Arc::clone(&pool.lines));
            memory = lines.and_then(|it| it.try_acquire_many_owned(len.saturating_mul(3)).ok());
            json.extend_from_slice(br#"{"result":"#);
            self.begin_message(kind.clone(), len as usize, &mut json);
        }
        let is_whole = self.member.pool.is_none() || memory.is_some();
        while !self.open.is_empty() && (is_whole || json.len() < STEP_BYTES) {
            self.step(&mut json).await?;
        }
        if self.open.is_empty() {
            json.extend_from_slice(b"}\n");
        }
        Ok(Some(Bytes::from_owner(Line { json, _memory: memory })))
    }

    fn begin_message(&mut self, kind: MessageDescriptor, len: usize, json: &mut Vec<u8>) {
        json.push(b'{');
        self.open.push(OpenMessage { kind, end: self.position + len, last: None });
    }

    /// Converts a part of a value, or a field, or the end of a message. The messages of streams
    /// have no fields of a fixed length, and lists only of messages.
    async fn step(&mut self, json: &mut Vec<u8>) -> Result<(), Status> {
        if self.position < self.value_end {
            let part = self.read(STEP_BYTES.min(self.value_end - self.position)).await?;
            json.extend_from_slice(BASE64_STANDARD.encode(part).as_bytes());
            json.extend((self.position == self.value_end).then_some(b'"'));
            return Ok(());
        }
        let Some(OpenMessage { kind, end, last }) = self.open.pop() else { return Ok(()) };
        let list_end = last.as_ref().filter(|last| last.is_list()).map(|_| b']');
        if end <= self.position {
            json.extend(list_end.into_iter().chain([b'}']));
            return Ok(());
        }
        let mut encoded = Vec::new();
        let (tag, number) = (self.varint(&mut encoded).await?, self.varint(&mut encoded).await?);
        let field =
            u32::try_from(tag >> 3).ok().and_then(|it| kind.get_field(it)).ok_or_else(broken)?;
        if last.as_ref() == Some(&field) {
            json.push(b',');
        } else {
            json.extend(list_end.into_iter().chain(last.map(|_| b',')));
            json.extend(
                format!(r#""{}":"#, field.name()).bytes().chain(field.is_list().then_some(b'[')),
            );
        }
        self.open.push(OpenMessage { kind: kind.clone(), end, last: Some(field.clone()) });
        let len = if tag & 7 == 2 { usize::try_from(number).unwrap_or(0) } else { 0 };
        match field.kind() {
            Kind::Message(inner) if len > STEP_BYTES => self.begin_message(inner, len, json),
            Kind::Message(inner) => json.extend(json::encode(&inner, self.read(len).await?)?),
            Kind::Bytes if len > 0 => {
                json.push(b'"');
                self.value_end = self.position + len;
            }
            _ => {
                // The value of `{"name":value}`.
                encoded.extend_from_slice(&self.read(len).await?);
                let alone = json::encode(&kind, encoded.into())?;
                json.extend(alone.get(field.name().len() + 4..alone.len() - 1).ok_or_else(broken)?);
            }
        }
        Ok(())
    }

    async fn varint(&mut self, encoded: &mut Vec<u8>) -> Result<u64, Status> {
        let first = encoded.len();
        while encoded[first..].last().is_none_or(|byte| *byte >= 0x80) {
            encoded.extend_from_slice(&self.read(1).await?);
        }
        kat_proto::varint::take(&mut &encoded[first..]).ok_or_else(broken)
    }

    async fn read(&mut self, len: usize) -> Result<Bytes, Status> {
        self.try_read(len).await?.ok_or_else(broken)
    }

    /// Reads so many bytes; `None` at the end of a call that has succeeded.
    async fn try_read(&mut self, len: usize) -> Result<Option<Bytes>, Status> {
        self.position += len;
        let mut bytes = Vec::with_capacity(len);
        loop {
            bytes
                .extend_from_slice(&self.unread.split_to(self.unread.len().min(len - bytes.len())));
            if bytes.len() == len {
                return Ok(Some(bytes.into()));
            }
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await;
            match frame.transpose()?.map(hyper::body::Frame::into_data) {
                Some(Ok(data)) => self.unread = data,
                Some(Err(frame)) => frame.trailers_ref().map_or(Ok(()), check)?,
                None => return Ok(None),
            }
        }
    }
}

/// Returns the error that headers or trailers have.
fn check(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|it| it.code() != Code::Ok).map_or(Ok(()), Err)
}

fn broken() -> Status {
    Status::internal("a response breaks off")
}
