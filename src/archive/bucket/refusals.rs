//! Explains the cause and the fix of a failed S3 request, from the response or its absence.

use bytes::Bytes;
use http::Response;

use crate::error::{Error, Fault};
use crate::names::Name;
use kat_proto::report::causes;
use kat_wire::net::outside::Failure;

const CHECK_SERVER_HINT: &str = "check AWS_ENDPOINT_URL, AWS_REGION and the server";
const CHECK_PROXY_HINT: &str = "check HTTPS_PROXY, HTTP_PROXY, NO_PROXY and the rules of the proxy";
const CHECK_TLS_HINT: &str = "\
    install ca-certificates, or set AWS_CA_BUNDLE to a file with the server's \
    CA; check the scheme and the host of AWS_ENDPOINT_URL, and the clock";

/// Substrings of the error codes with which S3, STS and credential agents request a retry, whatever
/// the HTTP status is.
const TRANSIENT_ERROR_CODES: [&str; 12] = [
    "SlowDown",
    "Throttl",
    "TooManyRequests",
    "RequestLimitExceeded",
    "BandwidthLimitExceeded",
    "PriorRequestNotComplete",
    "OperationAborted",
    "RequestTimeout",
    "InternalError",
    "InternalFailure",
    "ServiceUnavailable",
    "IDPCommunicationError",
];

pub(super) fn transport_error(failure: Failure) -> Error {
    match failure {
        Failure::TimedOut(why) | Failure::Broken(why) => {
            Fault::Unreachable.error(why, CHECK_SERVER_HINT)
        }
        Failure::Tls(why) => Fault::Usage.error(why, CHECK_TLS_HINT),
        Failure::Proxy(why) => Fault::Usage.error(why, CHECK_PROXY_HINT),
        Failure::Invalid(why) => {
            Fault::Usage.error(why, "check the scheme and the port of AWS_ENDPOINT_URL")
        }
    }
}

/// Converts an S3 error response into an `Error`. `read` names the archive object, if the request
/// was to read one.
pub(super) fn response_error(response: &Response<Bytes>, read: Option<&Name>) -> Error {
    let text = String::from_utf8_lossy(response.body());
    // The rest of a server's answer may repeat the signed request.
    let tag = |name: &str| text.split_once(&format!("<{name}>"))?.1.split('<').next();
    let status = response.status();
    let code = tag("Code").unwrap_or_default();
    let reason = match code {
        "" => format!("the server answers {status}"),
        code => format!("{code}: {}", tag("Message").unwrap_or_default()),
    };

    let region =
        response.headers().get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
    let region = region
        .or_else(|| tag("Region"))
        .filter(|region| !region.is_empty())
        .map(sanitize_server_text);
    let reason = sanitize_server_text(&reason);

    let has = |word: &str| code.contains(word);
    // S3 names the region in other refusals too.
    let is_elsewhere = status.is_redirection()
        || ["AuthorizationHeaderMalformed", "LocationConstraint", "Region"].into_iter().any(has);

    let (fault, fix) = match (status.as_u16(), read, region) {
        _ if has("NoSuchBucket") => (Fault::Usage, "create the bucket, or correct its name"),
        (_, Some(name), _) if has("InvalidObjectState") => {
            let why = "it is in cold storage (InvalidObjectState): thaw it, and keep the archive \
                       out of lifecycle rules that move objects there";
            return Error::damaged_object(name, why);
        }
        (404, Some(name), _) if has("NoSuchKey") => {
            return Error::damaged_object(name, "it is gone");
        }
        // A proxy answers with a bare 404 while it has no route.
        (404, Some(_), _) => (Fault::Unreachable, CHECK_SERVER_HINT),
        (416, Some(name), _) => return Error::damaged_object(name, "it is shorter than listed"),
        (_, _, Some(region)) if is_elsewhere => {
            let what = format!("the bucket is in the region {region}: {reason}");
            return Fault::Usage.error(what, format!("set AWS_REGION={region}"));
        }
        _ if is_elsewhere => (Fault::Usage, "set AWS_REGION and AWS_ENDPOINT_URL to the bucket's"),
        _ if has("ExpiredToken") || has("TokenRefreshRequired") || has("InvalidToken") => {
            (Fault::Denied, "renew the session token: it has expired, or is invalid")
        }
        _ if has("RequestTimeTooSkewed") => (Fault::Denied, "correct the clock of this machine"),
        _ if has("QuotaExceeded") || has("StorageFull") || status == 507 => {
            (Fault::Full, "free space in the bucket, or raise its quota")
        }
        // A credential agent answers in JSON or plain text.
        _ if is_transient_error_code(if code.is_empty() { &text } else { code }) => {
            (Fault::Unreachable, "try again later, and check the load of the server")
        }
        _ if has("InvalidIdentityToken") => {
            (Fault::Denied, "check AWS_WEB_IDENTITY_TOKEN_FILE, and the role's identity provider")
        }
        (407, ..) => (Fault::Denied, CHECK_PROXY_HINT),
        (401 | 403, ..) => {
            (Fault::Denied, "check the credentials, the policy of the bucket, and the clock")
        }
        (408 | 429 | 500 | 502..=504 | 506.., ..) => (Fault::Unreachable, CHECK_SERVER_HINT),
        _ => (Fault::Usage, "check the variables AWS_*, and the settings of the bucket"),
    };
    fault.error(reason, fix)
}

fn is_transient_error_code(code: &str) -> bool {
    TRANSIENT_ERROR_CODES.iter().any(|part| code.contains(part))
}

/// Returns whether a 4xx response may be temporary. A proxy sends one without an error code, and
/// STS also calls a token invalid while it cannot fetch the keys of the token's issuer.
pub(super) fn may_be_transient(response: &Response<Bytes>) -> bool {
    let text = String::from_utf8_lossy(response.body());
    response.status().is_client_error()
        && ![407, 408, 416, 429].contains(&response.status().as_u16())
        && (!text.contains("<Code>") || text.contains("<Code>InvalidIdentityToken<"))
        && !is_transient_error_code(&text)
}

/// Cuts a server's text to one short line without control characters, for a terminal or a log.
fn sanitize_server_text(text: &str) -> String {
    text.trim().chars().take_while(|c| !c.is_control()).take(300).collect()
}

/// Extracts this crate's error from an `object_store` error, or else converts that error.
pub(super) fn object_store_error(why: &object_store::Error) -> Error {
    own_error(why).cloned().unwrap_or_else(|| {
        let reason = causes(why).last().map(ToString::to_string).unwrap_or_default();
        let fix = "check the variables AWS_*, and that the server implements S3";
        Fault::Usage.error(sanitize_server_text(&reason), fix)
    })
}

/// Returns this crate's error, if it has caused an `object_store` error.
pub(super) fn own_error(why: &object_store::Error) -> Option<&Error> {
    causes(why).find_map(|cause| cause.downcast_ref())
}
