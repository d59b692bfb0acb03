//! [`Bucket`]: an archive in S3, through `object_store` and our own HTTP client.
//!
//! It needs list, get, put, multipart upload and delete, and nothing conditional. A bucket has a
//! runtime of its own, which runs only while a caller waits.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use http::StatusCode;
use object_store::aws::AmazonS3;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{
    ClientOptions, MultipartUpload, ObjectStore as _, ObjectStoreExt as _, RetryConfig,
};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use url::{Position, Url};

use crate::credentials::{builder, variable};
use crate::error::{Error, Fault, Result};
use crate::names::{Entry, Name};
use crate::settings::Credentials;
use crate::storage::{Skip, Storage, Upload};
use kat_proto::report::causes;
use kat_wire::net::outside::Outside;

/// The size of a part of an upload. S3 takes 10,000 of them, so a base may have 160 GB.
const PART_BYTES: usize = 16 << 20;
/// A large object is read in so many ranges at a time, of this size each.
const RANGES: usize = 4;
const RANGE_BYTES: u64 = 4 << 20;
/// The time of a request without data, and the slowest transfer that succeeds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// A request is repeated twice within this time, which counts from its first attempt.
const RETRY_FOR: Duration = Duration::from_secs(280);
/// A listing that never ends is refused: ten years of changes are fewer objects.
const OBJECTS_MAX: usize = 64 << 20;

pub(crate) struct Bucket {
    store: AmazonS3,
    url: String,
    prefix: Path,
    stop: CancellationToken,
    /// Present until the drop.
    runtime: Option<Runtime>,
}

#[derive(Clone)]
struct Http(Arc<Outside>);

impl Bucket {
    pub(crate) fn new(
        (name, prefix): (&str, &str),
        credentials: &Credentials,
        stop: CancellationToken,
    ) -> Result<Bucket> {
        let http = Http(Arc::new(Outside::new(variable("AWS_CA_BUNDLE").map(Into::into))));
        let retry =
            RetryConfig { max_retries: 2, retry_timeout: RETRY_FOR, ..RetryConfig::default() };
        let builder = builder(credentials)?.with_bucket_name(name).with_retry(retry);
        // Not all servers have the deletion of many objects.
        let store = builder.with_disable_bulk_delete(true).with_http_connector(http).build();
        let fix = "correct the variables AWS_*";
        let store = store.map_err(|why| Fault::Usage.error(why.to_string(), fix))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = Some(runtime.map_err(|why| Error::io("start a runtime", &why))?);
        let url = format!("s3://{name}/{prefix}");
        Ok(Bucket { store, url, prefix: prefix.into(), stop, runtime })
    }

    fn path(&self, name: &Name) -> Path {
        format!("{}/{name}", self.prefix).into()
    }

    fn wait<T>(
        &self,
        action: &str,
        work: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T> {
        let runtime = self.runtime.as_ref().expect("the bucket is not dropped");
        let done = runtime.block_on(self.stop.run_until_cancelled(work));
        done.ok_or_else(Error::interrupted)?.map_err(|why| self.explain(action, &why))
    }

    fn explain(&self, action: &str, why: &object_store::Error) -> Error {
        if let Some(own) = causes(why).find_map(|cause| cause.downcast_ref::<Error>()) {
            return own.clone();
        }
        let text = why.to_string();
        // The rest of a server's answer may repeat the signed request.
        let tag = |name: &str| text.split_once(&format!("<{name}>"))?.1.split('<').next();
        let reason = match (tag("Code"), tag("Message")) {
            (Some(code), message) => format!("{code}: {}", message.unwrap_or_default()),
            (None, _) => causes(why).last().map(ToString::to_string).unwrap_or_default(),
        };
        let reason: String = reason.lines().next().unwrap_or_default().chars().take(300).collect();
        let has = |words: &[&str]| words.iter().any(|word| text.contains(word));
        let (fault, fix) = match why {
            _ if has(&["NoSuchBucket"]) => (Fault::Usage, "create the bucket, or correct its name"),
            _ if has(&["QuotaExceeded", "StorageFull", "507 Insufficient"]) => {
                (Fault::Full, "free space in the bucket, or raise its quota")
            }
            _ if has(&["403 Forbidden", "401 Unauthorized"]) => {
                (Fault::Denied, "check the credentials, the policy of the bucket, and the clock")
            }
            object_store::Error::InvalidPath { .. } => (
                Fault::Usage,
                "remove that foreign object, or give the archive a prefix of its own",
            ),
            object_store::Error::NotFound { path, .. } if action == "read" => {
                return Error::damaged(path, "it is gone");
            }
            _ => (Fault::Unreachable, "check AWS_ENDPOINT_URL, AWS_REGION and the server"),
        };
        fault.error(format!("cannot {action} {}: {reason}", self.url), fix)
    }

    fn list_first(&self, count: usize) -> Result<Vec<Entry>> {
        let listing = self.store.list(Some(&self.prefix)).take(OBJECTS_MAX);
        let entries = listing.try_filter_map(async |found| {
            let name = found.location.as_ref().strip_prefix(self.prefix.as_ref());
            let name = name.and_then(|name| Name::parse(name.trim_start_matches('/')));
            Ok(name.map(|name| Entry { name, bytes: found.size }))
        });
        self.wait("list", entries.take(count).try_collect())
    }

    fn read_ranges(&self, ranges: Vec<(Path, Range<u64>)>) -> Result<Vec<Bytes>> {
        let read = async |(path, range): (Path, Range<u64>)| match range.is_empty() {
            true => Ok(Bytes::new()),
            false => self.store.get_range(&path, range).await,
        };
        self.wait("read", try_join_all(ranges.into_iter().map(read)))
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // A plain drop would panic in a task of another runtime.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Storage for Bucket {
    fn list(&self, _: &mut Skip<'_>) -> Result<Vec<Entry>> {
        self.list_first(OBJECTS_MAX)
    }

    fn has_objects(&self) -> Result<bool> {
        Ok(!self.list_first(1)?.is_empty())
    }

    fn open(&self, entry: &Entry) -> Result<Box<dyn Read + '_>> {
        let (path, left) = (self.path(&entry.name), 0..entry.bytes);
        Ok(Box::new(Download { bucket: self, path, left, chunks: VecDeque::new() }))
    }

    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>> {
        if let [large] = entries
            && large.bytes > RANGE_BYTES
        {
            let mut bytes = Vec::new();
            self.open(large)?.read_to_end(&mut bytes).map_err(|why| Error::io("read", &why))?;
            return Ok(vec![bytes.into()]);
        }
        self.read_ranges(entries.iter().map(|it| (self.path(&it.name), 0..it.bytes)).collect())
    }

    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>> {
        let path = self.path(name);
        Ok(Box::new(Parts { bucket: self, path, part: Vec::new(), upload: None, bytes: 0 }))
    }

    fn delete(&self, names: &[Name]) -> Result<()> {
        let delete = async |name: &Name| match self.store.delete(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            outcome => outcome,
        };
        let mut groups = names.chunk_by(|a, b| a.kind == b.kind).flat_map(|it| it.chunks(16));
        groups.try_for_each(|it| {
            self.wait("delete from", try_join_all(it.iter().map(delete))).map(drop)
        })
    }
}

struct Download<'a> {
    bucket: &'a Bucket,
    path: Path,
    left: Range<u64>,
    chunks: VecDeque<Bytes>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.chunks.retain(|chunk| !chunk.is_empty());
        if self.chunks.is_empty() {
            let next = |_| {
                let start = self.left.start;
                self.left.start = self.left.end.min(start + RANGE_BYTES);
                (self.path.clone(), start..self.left.start)
            };
            let ranges = (0..RANGES).map(next).collect();
            self.chunks = self.bucket.read_ranges(ranges)?.into();
        }
        self.chunks.front_mut().map_or(Ok(0), |chunk| chunk.reader().read(buffer))
    }
}

/// An upload, which becomes a multipart one when it exceeds a part.
struct Parts<'a> {
    bucket: &'a Bucket,
    path: Path,
    part: Vec<u8>,
    upload: Option<Box<dyn MultipartUpload>>,
    bytes: u64,
}

impl Parts<'_> {
    fn send_part(&mut self) -> Result<()> {
        let (bucket, part) = (self.bucket, std::mem::take(&mut self.part));
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(bucket.wait("write to", bucket.store.put_multipart(&self.path))?),
        };
        bucket.wait("write to", async { upload.put_part(part.into()).await })
    }
}

impl Write for Parts<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Some servers need parts of one size.
        if self.part.len() == PART_BYTES {
            self.send_part()?;
        }
        let taken = bytes.len().min(PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        self.bytes += taken as u64;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Parts<'_> {
    fn finish(mut self: Box<Self>) -> Result<u64> {
        let bucket = self.bucket;
        if self.upload.is_none() {
            let whole = std::mem::take(&mut self.part);
            bucket.wait("write to", bucket.store.put(&self.path, whole.into()))?;
            return Ok(self.bytes);
        }
        self.send_part()?;
        if let Some(upload) = &mut self.upload {
            bucket.wait("write to", upload.complete())?;
        }
        self.upload = None;
        Ok(self.bytes)
    }
}

impl Drop for Parts<'_> {
    fn drop(&mut self) {
        if let (Some(upload), Some(runtime)) = (&mut self.upload, &self.bucket.runtime) {
            // Also after a stop. If it fails, a lifecycle rule of the bucket removes the parts.
            let abort =
                async { tokio::time::timeout(Duration::from_millis(300), upload.abort()).await };
            runtime.block_on(abort).ok();
        }
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Http")
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, mut request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        // The signature covers the host in lower case, and without a default port.
        let url = Url::parse(&request.uri().to_string());
        let host =
            url.ok().and_then(|url| url[Position::BeforeHost..Position::AfterPort].parse().ok());
        request.headers_mut().extend(host.map(|host| (http::header::HOST, host)));
        let is_range = request.headers().contains_key("range");
        let is_completion = request.method() == http::Method::POST;
        let bytes = match is_range || is_completion {
            true => RANGES as u64 * RANGE_BYTES,
            false => request.body().content_length() as u64,
        };
        let limit = REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let mut response = self.0.send(request, limit).await.map_err(|why| {
            let is_late = why.kind() == io::ErrorKind::TimedOut;
            // All our requests can be repeated.
            HttpError::new(
                if is_late { HttpErrorKind::Timeout } else { HttpErrorKind::Request },
                why,
            )
        })?;
        // `rclone serve s3` sends a range with the status of a whole object.
        if response.status() == StatusCode::OK && response.headers().contains_key("content-range") {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response.map(Into::into))
    }
}
