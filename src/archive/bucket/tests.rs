//! Servers that refuse, are busy, or list in their own way, on loopback.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Variable};
use tokio_util::sync::CancellationToken;

use super::BucketStorage;
use super::requests::RetryingHttpClient;
use crate::error::{Fault, Result};
use crate::names::{Entry, Name};
use crate::storage::{Role, Storage as _};
use kat_wire::net::outside::ExternalClient;
use kat_wire::net::proxy::Proxies;

const TIMELINE: &str = "0001-0000000000000ca7-00000000";
/// The timeout of the tests that outlast it. A reader waits twelve times as long.
const SHORT: Duration = Duration::from_millis(500);

/// The parameters and the headers of a request.
type Fields = BTreeMap<String, String>;

fn open(builder: AmazonS3Builder, role: Role, timeout: Duration) -> BucketStorage {
    let http = RetryingHttpClient::new(
        ExternalClient::new(None, Proxies::new(|_| None, &[])),
        role,
        timeout,
    );
    BucketStorage::with_http(http, builder, "b", "p", CancellationToken::new()).unwrap()
}

fn bucket_at(address: &str, role: Role, timeout: Duration) -> BucketStorage {
    let builder = AmazonS3Builder::new().with_endpoint(format!("http://{address}"));
    open(builder.with_access_key_id("id").with_secret_access_key("secret"), role, timeout)
}

/// Lists a bucket as a reader, with the credentials of a server that gives these answers first.
fn list_with_credentials(mut answers: Vec<String>, delay: Duration) -> Result<bool> {
    let credentials = r#"{"AccessKeyId": "id", "SecretAccessKey": "secret", "Token": "token",
        "Expiration": "2100-01-01T00:00:00Z"}"#;
    let agent = serve_slowly(delay, move |_| {
        answers.pop().unwrap_or_else(|| response("200 OK", credentials))
    });
    let token = tempfile::NamedTempFile::new().unwrap();
    let builder = AmazonS3Builder::new()
        .with_endpoint(format!("http://{}", serve(|_| page(&[], ""))))
        .with_metadata_endpoint(format!("http://{agent}"))
        .with_config(Variable::ContainerCredentialsFullUri, format!("http://{agent}"))
        .with_config(Variable::ContainerAuthorizationTokenFile, token.path().to_str().unwrap());
    open(builder, Role::Reader, SHORT).has_objects()
}

fn serve(mut answer: impl FnMut(&Fields) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().map(BufReader::new) {
            let lines = stream.by_ref().lines().map_while(std::io::Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let query = head.first().and_then(|line| line.split([' ', '?']).nth(2));
            let query = url::form_urlencoded::parse(query.unwrap_or_default().as_bytes());
            let headers = head.iter().filter_map(|line| line.split_once(": "));
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let fields: Fields = query.into_owned().chain(headers).collect();
            let bytes = fields.get("content-length").map_or(0, |it| it.parse().unwrap());
            stream.read_exact(&mut vec![0; bytes]).ok();
            stream.get_mut().write_all(answer(&fields).as_bytes()).ok();
        }
    });
    address
}

/// Serves with a latency.
fn serve_slowly(
    latency: Duration,
    mut answer: impl FnMut(&Fields) -> String + Send + 'static,
) -> String {
    serve(move |fields| {
        std::thread::park_timeout(latency);
        answer(fields)
    })
}

fn bucket(answer: impl FnMut(&Fields) -> String + Send + 'static) -> BucketStorage {
    bucket_at(&serve(answer), Role::Writer, Duration::from_secs(2))
}

/// `status` may be followed by headers.
fn response(status: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\netag: 1\r\n\
         content-length: {length}\r\n\r\n{body}"
    )
}

fn refusal(status: &str, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code><Message>no</Message></Error>"))
}

fn entry(revision: i64) -> Entry {
    let name = format!("{TIMELINE}/state-{revision:012}-1-20260101T000000.000Z.zst");
    Entry { name: Name::parse(&name).unwrap(), bytes: 2 }
}

fn page(keys: &[String], end: &str) -> String {
    let row = |key| format!("<Contents><Key>{key}</Key><Size>2</Size></Contents>");
    let rows: String = keys.iter().map(row).collect();
    response(
        "200 OK",
        &format!("<?xml version=\"1.0\"?>\n<ListBucketResult>{rows}{end}</ListBucketResult>"),
    )
}

/// Lists the revisions 1 to 9 and foreign keys, from a server that knows these parameters.
fn list(known: &'static [&str], skip_to: Option<i64>) -> Result<Vec<i64>> {
    let foreign = ["p/../a", "p//a", &format!("p//{}", entry(10).name), "p/a b&#x1;/"];
    let mut keys: Vec<_> = (1..10).map(|revision| format!("p/{}", entry(revision).name)).collect();
    keys.extend(foreign.map(str::to_owned));
    keys.sort();
    let bucket = bucket(move |fields| {
        let after = known.iter().find_map(|name| fields.get(*name));
        let keys: Vec<_> = keys.iter().filter(|key| Some(*key) > after).cloned().collect();
        let mut end = format!("<IsTruncated>{}</IsTruncated>", keys.len() > 2);
        if keys.len() > 2 && known.contains(&"continuation-token") {
            end += &format!("<NextContinuationToken>{}</NextContinuationToken>", keys[1]);
        }
        page(&keys[..keys.len().min(2)], &end)
    });
    let mut skip = |page: &[Entry]| page.first().and(skip_to).map(|it| entry(it).name.to_string());
    let mut revisions: Vec<_> = bucket.list(&mut skip)?.iter().map(|it| it.name.to).collect();
    revisions.sort_unstable();
    revisions.dedup();
    assert_eq!(bucket.has_objects(), Ok(true));
    Ok(revisions)
}

fn write(bucket: &BucketStorage, bytes: &[u8]) -> Result<u64> {
    let mut upload = bucket.create(&entry(1).name)?;
    upload.write_all(bytes).unwrap();
    upload.finish()
}

#[test]
fn a_listing_is_complete_but_for_what_the_caller_skips() {
    let all: Vec<_> = (1..10).collect();
    for known in [&["continuation-token", "start-after"][..], &["marker"], &["start-after"]] {
        assert_eq!(list(known, None).as_ref(), Ok(&all), "{known:?}");
        assert_eq!(list(known, Some(6)), Ok(vec![1, 7, 8, 9]), "{known:?}");
    }
    assert_eq!(list(&["continuation-token"], Some(6)), Ok(all));
}

#[test]
fn a_part_of_a_listing_is_an_error() {
    let keys = [format!("p/{}", entry(1).name)];
    let more = "<IsTruncated>true</IsTruncated>";
    let token = "<NextContinuationToken>NUMBER</NextContinuationToken>";
    for answer in [
        page(&keys, more),
        page(&[], more),
        page(&[], &token.replace("NUMBER", "same")),
        page(&keys, token),
        response("200 OK", ""),
        response("200 OK", "<html><body>Log in</body></html>"),
        response("200 OK", "<ListAllMyBucketsResult/>"),
        response("200 OK", "<ListBucketResult><Name>b</Name>"),
    ] {
        let text = answer.clone();
        let mut number = 100_000;
        let bucket = bucket(move |_| {
            number += 1;
            text.replace("NUMBER", &number.to_string())
        });
        let error = bucket.list(&mut |_| None).unwrap_err();
        assert!(
            error.fault == Fault::Usage && error.what.contains("truncated"),
            "{answer}: {error}"
        );
    }
}

#[test]
fn a_refusal_names_its_cause_and_is_not_repeated() {
    let region = |status| format!("{status}\r\nx-amz-bucket-region: eu-west-1");
    for (answer, fault, words) in [
        (response(&region("301 Moved"), ""), Fault::Usage, "AWS_REGION=eu-west-1"),
        (refusal(&region("400 Bad"), "AuthorizationHeaderMalformed"), Fault::Usage, "=eu-west-1"),
        (refusal(&region("403 No"), "AccessDenied"), Fault::Denied, "policy"),
        (refusal("400 Bad", "ExpiredToken"), Fault::Denied, "renew"),
        (refusal("403 No", "RequestTimeTooSkewed"), Fault::Denied, "correct the clock"),
        (refusal("403 No", "InvalidObjectState"), Fault::Damaged, "thaw"),
        (refusal("404 No", "NoSuchKey"), Fault::Damaged, "gone"),
        (refusal("404 No", "NoSuchBucket"), Fault::Usage, "create the bucket"),
        (refusal("501 No", "NotImplemented"), Fault::Usage, "NotImplemented"),
        (refusal("507 Full", "XMinioStorageFull"), Fault::Full, "free space"),
        (response("407 Who", ""), Fault::Denied, "HTTP_PROXY"),
        ("SSH-2.0-OpenSSH\r\n".to_owned(), Fault::Usage, "port"),
    ] {
        let mut once = Some(answer);
        let error = bucket(move |_| once.take().unwrap()).read_all(&[&entry(1)]).unwrap_err();
        let text = format!("{error}; {}", error.fix);
        assert!(error.fault == fault && text.contains(words), "{words}: {error:?}");
    }
}

#[test]
fn a_refusal_of_a_proxy_is_repeated_and_proves_no_damage() {
    for status in ["404 No", "403 No", "400 Bad", "200 OK"] {
        let whole = response("206 Part\r\ncontent-range: bytes 0-1/2", "ab");
        let refused = response(status, "no route");
        let mut answers = vec![whole, refused.clone(), refused.clone()];
        let passing = bucket(move |fields| {
            assert!(fields["user-agent"].starts_with("kat-agent/"));
            answers.pop().unwrap()
        });
        assert_eq!(passing.read_all(&[&entry(1)]).unwrap(), ["ab"]);
        let error = bucket(move |_| refused.clone()).read_all(&[&entry(1)]).unwrap_err();
        assert_ne!(error.fault, Fault::Damaged, "{error}");
    }
}

#[test]
fn a_busy_server_is_asked_again_for_a_limited_time() {
    let mut answers = vec![
        response("200 OK", ""),
        refusal("200 OK", "InternalError"),
        refusal("400 Bad", "RequestTimeout"),
        response("429 Many", ""),
        String::new(),
        refusal("503 Busy", "SlowDown"),
    ];
    assert_eq!(write(&bucket(move |_| answers.pop().unwrap()), b"ab"), Ok(2));
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let [silent, closed] = [silent.local_addr(), closed.local_addr()].map(|it| it.unwrap());
    for address in [serve(|_| response("502 Down", "")), silent.to_string(), closed.to_string()] {
        for role in [Role::Reader, Role::Writer] {
            let bucket = bucket_at(&address, role, Duration::from_millis(30));
            let error = bucket.has_objects().unwrap_err();
            assert_eq!(error.fault, Fault::Unreachable, "{error}");
        }
    }
}

#[test]
fn a_reader_waits_for_slow_listings_objects_and_credentials() {
    let delay = SHORT * 6 / 5;
    let slow = serve_slowly(delay, |fields| match fields.contains_key("range") {
        true => response("206 Part\r\ncontent-range: bytes 0-1/2", "ab"),
        false => page(&[format!("p/{}", entry(1).name)], ""),
    });
    let bucket = || bucket_at(&slow, Role::Reader, SHORT);
    assert_eq!(bucket().list(&mut |_| None), Ok(vec![entry(1)]));
    assert_eq!(bucket().read_all(&[&entry(1)]).unwrap(), ["ab"]);
    assert_eq!(list_with_credentials(Vec::new(), delay), Ok(false));
}

#[test]
fn a_reader_repeats_the_transient_errors_of_a_credential_server() {
    let codes = ["Throttling", "RequestThrottled", "IDPCommunicationError", "InvalidIdentityToken"];
    let mut answers = codes.map(|code| vec![refusal("400 Bad", code)]).to_vec();
    answers.push(vec![response("200 OK", ""), response("200 OK", "<html/>")]);
    answers.push(vec![response("400 Bad", r#"{"__type": "ThrottlingException"}"#); 8]);
    for answers in answers {
        assert_eq!(
            list_with_credentials(answers.clone(), Duration::ZERO),
            Ok(false),
            "{answers:?}"
        );
    }
    let denied = list_with_credentials(vec![refusal("403 No", "AccessDenied")], Duration::ZERO);
    assert_eq!(denied.unwrap_err().fault, Fault::Denied);
}

#[test]
fn a_reader_outlasts_the_restart_of_a_server_that_has_answered() {
    let mut answers = vec![page(&[], "")];
    answers.extend([String::new(), response("404 No", "no route")].into_iter().cycle().take(9));
    answers.push(page(&[], ""));
    let bucket = bucket_at(&serve(move |_| answers.pop().unwrap()), Role::Reader, SHORT);
    assert_eq!([bucket.has_objects(), bucket.has_objects()], [Ok(false), Ok(false)]);
}

#[test]
fn a_put_has_a_signed_checksum_and_a_read_may_take_a_prefix() {
    let bucket = bucket(|fields| match (fields.get("content-md5"), fields.get("range")) {
        (Some(_), _) if !fields["authorization"].contains("content-md5") => {
            refusal("403 Forbidden", "AccessDenied")
        }
        (Some(sum), _) if sum == "kAFQmDzST7DWlj99KOF/cg==" => response("200 OK", ""),
        (_, Some(range)) if range == "bytes=0-1" => {
            response("206 Part\r\ncontent-range: bytes 0-1/3", "ab")
        }
        _ => refusal("400 Bad", "InvalidRequest"),
    });
    assert_eq!(write(&bucket, b"abc"), Ok(3));
    assert_eq!(bucket.read_all(&[&entry(1)]).unwrap(), ["ab"]);
}

#[test]
fn a_range_is_read_from_every_answer_that_http_allows() {
    let part = |range, body| response(&format!("206 Part\r\ncontent-range: bytes {range}"), body);
    let head = "HTTP/1.1 206 Part\r\ncontent-range: bytes 0-1/2\r\nconnection: close";
    let elsewhere = serve(move |fields| {
        assert!(!fields.contains_key("authorization"));
        part("0-1/2", "ag")
    });
    for answers in [
        vec![response("200 OK", "age-")],
        vec![part("0-1/*", "ag")],
        vec![part("0-3/4", "age-")],
        vec![part("0-0/2", "a"), part("1-1/2", "g")],
        vec![part("0-0/2", "a"), response("200 OK", "age-")],
        vec![format!("{head}\r\ntransfer-encoding: chunked\r\n\r\n2\r\nag\r\n0\r\n\r\n")],
        vec![format!("{head}\r\n\r\na"), format!("{head}\r\n\r\nag")],
        vec![format!("{head}\r\nlast-modified: Sun Nov  6 08:49:37 1994\r\n\r\nag")],
        vec![response("307 There\r\nlocation: /there", ""), part("0-1/2", "ag")],
        vec![response(&format!("302 There\r\nlocation: http://{elsewhere}"), "")],
        // Only the first answer of a server shows a wrong port.
        vec![part("0-0/2", "a"), "noise\r\n".to_owned(), part("1-1/2", "g")],
    ] {
        let mut left = answers.clone();
        let bucket = bucket(move |fields| {
            assert!(
                fields["accept-encoding"] == "identity" && fields.contains_key("authorization")
            );
            left.remove(0)
        });
        assert_eq!(bucket.read_all(&[&entry(1)]), Ok(vec!["ag".into()]), "{answers:?}");
    }
}
