//! Reads the responses to a request with `Range`, in all forms that RFC 9110 §14 allows.
//!
//! A server or a gateway may send the whole object, a part of the range, or no length.
//! `object_store` accepts only the form of S3.

use std::ops::Range;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{HeaderMap, HeaderName, Request, Response, StatusCode};

use crate::error::{Fault, Result};
use kat_wire::net::outside::BodyWindow;

/// The first bytes of all objects: those of zstd, or of age.
const OBJECT_PREFIXES: [&[u8]; 2] = [b"\x28\xb5\x2f\xfd", b"age-"];

/// Returns the bytes that a request asks for, if it has a range.
pub(super) fn requested(request: &Request<Bytes>) -> Option<Range<u64>> {
    parse_header(request.headers(), &RANGE)
}

/// Makes a request ask for a range, which is not empty.
pub(super) fn request(request: &mut Request<Bytes>, range: Range<u64>) {
    let text = format!("bytes={}-{}", range.start, range.end - 1);
    request.headers_mut().insert(RANGE, text.try_into().expect("the text is ASCII"));
    request.extensions_mut().insert(BodyWindow(range));
}

/// Whether a server has ignored the range. The body then has only the wanted bytes.
pub(super) fn is_ignored(response: &Response<Bytes>) -> bool {
    // `rclone serve s3` sends a range with the status of a whole object.
    !response.headers().contains_key(CONTENT_RANGE)
}

/// Returns the first bytes of `wanted`, and at least one, from a successful response.
pub(super) fn extract(response: &Response<Bytes>, wanted: &Range<u64>) -> Result<Bytes> {
    let body = response.body();
    // `found` is the range of the object that the body holds.
    let found = if is_ignored(response) {
        // The page of a gateway must not count as a damaged object.
        let begins_with = |prefix: &&[u8]| prefix.iter().zip(body).all(|(a, b)| a == b);
        let is_object = 0 < wanted.start || OBJECT_PREFIXES.iter().any(begins_with);
        if is_object { Some(wanted.clone()) } else { None }
    } else {
        parse_header(response.headers(), &CONTENT_RANGE)
    };

    // A body without a length may have been cut short.
    match found {
        Some(found)
            if found.contains(&wanted.start) && found.end - found.start == body.len() as u64 =>
        {
            let place = |at: u64| usize::try_from(at - found.start).expect("it is in the body");
            Ok(body.slice(place(wanted.start)..place(wanted.end.min(found.end))))
        }
        _ => Err(Fault::Usage.error(
            "the server's answer does not have the requested bytes",
            "check the variables AWS_*, and that the server implements S3",
        )),
    }
}

/// Returns the response of S3 for a range.
pub(super) fn response(Range { start, end }: Range<u64>, body: Bytes) -> Response<Bytes> {
    Response::builder()
        .status(StatusCode::PARTIAL_CONTENT)
        .header(CONTENT_RANGE, format!("bytes {start}-{}/{end}", end - 1))
        .header(CONTENT_LENGTH, body.len())
        .body(body)
        .expect("the headers are ASCII")
}

/// Parses `bytes=FIRST-LAST` or `bytes FIRST-LAST/SIZE`.
fn parse_header(headers: &HeaderMap, name: &HeaderName) -> Option<Range<u64>> {
    let text = headers.get(name)?.to_str().ok()?;
    let (first, last) = text.split(['=', ' ', '/']).nth(1)?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?)
}
