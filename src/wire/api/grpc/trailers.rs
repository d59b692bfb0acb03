//! Encodes the `grpc-message` trailer byte for byte as etcd does.
//!
//! Erlang's eetcd, which RabbitMQ ships, matches errors by the raw text, and waits for an empty
//! message after a success. tonic omits that, and escapes more characters than gRPC requires.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, HeaderValue};

/// The header or trailer with the status code of a call.
pub(super) static GRPC_STATUS_HEADER: HeaderName = HeaderName::from_static("grpc-status");
static GRPC_MESSAGE_HEADER: HeaderName = HeaderName::from_static("grpc-message");

/// Returns the trailers of a successful call, in etcd's form.
pub(crate) fn success_trailers() -> HeaderMap {
    // A copy hashes no name.
    static SUCCESS: LazyLock<HeaderMap> = LazyLock::new(|| {
        HeaderMap::from_iter([
            (GRPC_STATUS_HEADER.clone(), HeaderValue::from_static("0")),
            (GRPC_MESSAGE_HEADER.clone(), HeaderValue::from_static("")),
        ])
    });
    SUCCESS.clone()
}

/// Rewrites `grpc-message` to etcd's form, if the headers or trailers have a `grpc-status`.
pub(crate) fn reencode_grpc_message(headers: &mut HeaderMap) {
    if !headers.contains_key(&GRPC_STATUS_HEADER) {
        return;
    }
    let message = headers.entry(&GRPC_MESSAGE_HEADER).or_insert(HeaderValue::from_static(""));
    if !message.as_bytes().contains(&b'%') {
        return;
    }

    // gRPC requires an escape only for `%` and for bytes that are not printable ASCII, so all other
    // escapes are undone.
    let mut parts = message.as_bytes().split(|byte| *byte == b'%');
    let mut text = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let escaped = part.get(..2).and_then(|digits| hex::decode(digits).ok());
        match escaped.as_deref() {
            Some(&[byte @ b' '..=b'~']) if byte != b'%' => {
                text.extend([byte].iter().chain(&part[2..]));
            }
            _ => text.extend(b"%".iter().chain(part)),
        }
    }
    *message = HeaderValue::try_from(text).expect("only printable characters were added");
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_the_percent_sign_and_unprintable_bytes_stay_escaped() {
        let text = "a \"b\" <{?}> 5%20 ü\n";
        let mut headers = HeaderMap::new();
        Status::unknown(text).add_header(&mut headers).unwrap();
        reencode_grpc_message(&mut headers);
        assert_eq!(headers[&GRPC_MESSAGE_HEADER], "a \"b\" <{?}> 5%2520 %C3%BC%0A");
        assert_eq!(Status::from_header_map(&headers).unwrap().message(), text);
    }
}
