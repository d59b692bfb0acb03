//! Maps the errors of the decoder and of tokens to the gRPC statuses that etcd sends. The table
//! of codes and texts, and the errors of the store and the replica, are in `core/refusals.rs`.

use std::fmt::Display;

use bytes::Bytes;
use http::header::HeaderMap;
use hyper::body::Frame;
use tonic::{Code, Status};

use crate::api::methods::StreamingKind;
use crate::api::tokens::keys::SignError;
pub(crate) use kat_core::refusals::*;

impl From<SignError> for Refusal {
    fn from(unsigned: SignError) -> Refusal {
        match unsigned {
            SignError::VerifyOnly => VERIFY_ONLY,
            SignError::UnfitKey => UNFIT_KEY,
        }
    }
}

/// Returns the `Unimplemented` status that grpc-go sends for an unknown method or service.
pub(crate) fn unknown_method(path: &str, is_service_known: bool) -> Status {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
    else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    Status::unimplemented(if is_service_known {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    })
}

/// Formats a status as grpc-go formats an error.
pub(crate) fn format_like_grpc_go(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// The error for a message of `found` bytes, which exceeds the server's receive limit.
pub(crate) fn message_too_large(found: impl Display, bytes_max: usize) -> Status {
    let text = format!("grpc: received message larger than max ({found} vs. {bytes_max})");
    Status::resource_exhausted(text)
}

/// Replaces an error of tonic's decoder with etcd's equivalent; other errors are returned
/// unchanged.
pub(crate) fn translate_decoder_error(
    status: Status,
    kind: StreamingKind,
    bytes_max: usize,
) -> Status {
    let text = status.message();
    // tonic's errors have no types, so the message's size is cut out of the text.
    let found = text
        .split_once("message length too large: found ")
        .and_then(|(_, rest)| rest.split_once(" bytes"));

    match (status.code(), found) {
        (Code::OutOfRange, Some((found, _))) => message_too_large(found, bytes_max),
        (Code::ResourceExhausted, _) if text.starts_with("Error decompressing") => {
            Status::resource_exhausted(format!(
                "grpc: received message after decompression larger than max {bytes_max}"
            ))
        }
        (Code::Internal, _) if text.starts_with(DECODE_ERROR_PREFIX) => {
            malformed_message_error(text, kind)
        }
        (Code::Internal, _) if text.contains("compressed-flag but no grpc-encoding") => {
            Status::internal(MISSING_ENCODING_ERROR)
        }
        _ => status,
    }
}

/// The error for a message that is flagged as compressed in a call without `grpc-encoding`.
pub(crate) const MISSING_ENCODING_ERROR: &str =
    "grpc: compressed flag set with identity or empty encoding";

/// The prefix of prost's error text for malformed messages.
const DECODE_ERROR_PREFIX: &str = "failed to decode Protobuf message";

/// Returns etcd's status for a malformed protobuf message; `why` is the text of prost's error.
pub(crate) fn malformed_message_error(why: &str, kind: StreamingKind) -> Status {
    let why = if why.ends_with("recursion limit reached") {
        "proto: exceeded maximum recursion depth"
    } else if why.ends_with("data is not UTF-8 encoded") {
        "string field contains invalid UTF-8"
    } else {
        "proto: cannot parse invalid wire-format data"
    };

    let what = match kind {
        StreamingKind::Unary => "error unmarshalling request",
        StreamingKind::ServerStream | StreamingKind::BidiStream => {
            "failed to unmarshal the received message"
        }
    };
    Status::internal(format!("grpc: {what}: {why}"))
}

/// Refuses a gRPC message whose compression flag is neither 0 (plain) nor 1 (compressed).
pub(crate) fn check_payload_format(flag: u8) -> Result<(), Status> {
    if flag <= 1 {
        return Ok(());
    }
    Err(Status::internal(format!("grpc: received unexpected payload format {flag}")))
}

/// The trailers that end a response with this status.
pub(crate) fn trailers_frame(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

#[cfg(test)]
mod tests {
    use kat_core::replica::{Failure, Unavailable};
    use kat_core::store::Rejection;

    use super::*;

    #[test]
    fn every_row_has_the_prefix_and_no_two_rows_are_alike() {
        for (at, (name, refusal)) in TABLE.iter().enumerate() {
            assert!(refusal.text().starts_with("etcdserver: "), "{name}");
            assert_ne!(refusal.0, Code::Ok, "{name}");
            let others = &TABLE[at + 1..];
            assert!(others.iter().all(|(_, other)| other.text() != refusal.text()), "{name}");
        }
    }

    #[test]
    fn rejections_carry_etcds_code_and_text() {
        let wanted = [
            (
                Rejection::Compacted { oldest: 3 },
                11,
                "etcdserver: mvcc: required revision has been compacted",
            ),
            (
                Rejection::FutureRevision,
                11,
                "etcdserver: mvcc: required revision is a future revision",
            ),
            (Rejection::KeyNotFound, 3, "etcdserver: key not found"),
            (Rejection::LeaseNotFound, 5, "etcdserver: requested lease not found"),
            (Rejection::LeaseExists, 9, "etcdserver: lease already exists"),
            (Rejection::LeaseTtlTooLarge, 11, "etcdserver: too large lease TTL"),
            (Rejection::NoSpace, 8, "etcdserver: mvcc: database space exceeded"),
            (Rejection::Corrupt, 15, "etcdserver: corrupt cluster"),
            (Rejection::MemberNotFound, 5, "etcdserver: member not found"),
            (Rejection::Malformed, 3, "malformed request"),
        ];
        for (rejection, code, text) in wanted {
            let status = Status::from(Failure::from(rejection.clone()));
            assert_eq!((status.code() as i32, status.message()), (code, text));
            assert_eq!(Status::from(rejection).message(), text);
        }
    }

    #[test]
    fn only_errors_that_a_client_may_retry_are_unavailable() {
        let wanted = [
            (Unavailable::NoLeader, 14, "etcdserver: no leader"),
            (Unavailable::LeaderChanged, 14, "etcdserver: leader changed"),
            (Unavailable::Stopped, 14, "etcdserver: server stopped"),
            (Unavailable::TimedOut, 14, "etcdserver: request timed out"),
            (Unavailable::Overloaded, 2, "etcdserver: too many requests"),
        ];
        for (unavailable, code, text) in wanted {
            let status = Status::from(Failure::from(unavailable));
            assert_eq!((status.code() as i32, status.message()), (code, text));
        }
        let status = Status::from(Failure::TooLarge);
        assert_eq!(
            (status.code(), status.message()),
            (Code::InvalidArgument, "etcdserver: request is too large")
        );
    }

    #[test]
    fn an_unknown_method_has_the_error_of_grpc_go() {
        let text = |path, known| unknown_method(path, known).message().to_owned();
        assert_eq!(text("/a.B/C", true), "unknown method C for service a.B");
        assert_eq!(text("/a.B/C", false), "unknown service a.B");
        assert_eq!(text("nothing", false), "malformed method name: \"nothing\"");
        assert_eq!(unknown_method("/a.B/C", true).code(), Code::Unimplemented);
    }

    #[test]
    fn errors_of_the_decoder_get_the_texts_of_grpc_go() {
        let tonic = Status::out_of_range(
            "Error, decoded message length too large: found 2200000 bytes, \
             the limit is: 2097152 bytes",
        );
        let status = translate_decoder_error(tonic, StreamingKind::Unary, 2_097_152);
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(
            status.message(),
            "grpc: received message larger than max (2200000 vs. 2097152)"
        );
        let tonic = Status::resource_exhausted(
            "Error decompressing: size limit, of 2097152 bytes, exceeded",
        );
        assert_eq!(
            translate_decoder_error(tonic, StreamingKind::Unary, 2_097_152).message(),
            "grpc: received message after decompression larger than max 2097152"
        );
        let tonic = Status::internal("failed to decode Protobuf message: recursion limit reached");
        assert_eq!(
            translate_decoder_error(tonic, StreamingKind::Unary, 2_097_152).message(),
            "grpc: error unmarshalling request: proto: exceeded maximum recursion depth"
        );
        let tonic = Status::internal("failed to decode Protobuf message: invalid varint");
        assert_eq!(
            translate_decoder_error(tonic, StreamingKind::BidiStream, 2_097_152).message(),
            "grpc: failed to unmarshal the received message: proto: cannot parse invalid \
             wire-format data"
        );
        let other =
            translate_decoder_error(Status::from(COMPACTED), StreamingKind::Unary, 2_097_152);
        assert_eq!(other.message(), COMPACTED.text());
    }
}
