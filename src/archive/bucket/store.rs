//! [`BucketStorage`]: the storage of an archive in S3.
//!
//! It needs list, get, put, multipart upload and delete, and no conditional request. A bucket has
//! its own tokio runtime, which runs only while a caller waits.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::future::try_join_all;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Variable};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::listing::{self, ListingPage, PageStart};
use super::refusals;
use super::requests::{ListingMarker, REQUEST_IDLE_TIMEOUT, RequestSigner, RetryingHttpClient};
use crate::credentials::{credential_service_addresses, read_env_variable, s3_builder_from_env};
use crate::error::{Error, Fault, Result};
use crate::names::{Entry, Name};
use crate::settings::Credentials;
use crate::storage::{Role, SkipAhead, Storage, Upload};
use kat_wire::net::outside::ExternalClient;
use kat_wire::net::proxy::Proxies;

/// The part size of a multipart upload. S3 allows 10,000 parts, so a full snapshot may have 160 GB.
const MULTIPART_PART_BYTES: usize = 16 << 20;
/// How many byte ranges of a large object are downloaded in parallel, each of
/// `DOWNLOAD_RANGE_BYTES`.
const PARALLEL_RANGE_DOWNLOADS: usize = 4;
const DOWNLOAD_RANGE_BYTES: u64 = 4 << 20;
/// The size of a range from a server that ignores ranges, and sends all earlier bytes again.
const IGNORED_RANGE_BYTES: u64 = 64 << 20;

pub(crate) struct BucketStorage {
    store: AmazonS3,
    url: String,
    /// The key prefix of the archive: empty, or ending in a slash.
    prefix: String,
    ignores_ranges: Arc<AtomicBool>,
    stop: CancellationToken,
    /// The runtime for the bucket's requests. It is `None` only during `drop`.
    runtime: Option<Runtime>,
}

impl BucketStorage {
    pub(crate) fn new(
        name: &str,
        prefix: &str,
        credentials: &Credentials,
        role: Role,
        stop: CancellationToken,
    ) -> Result<BucketStorage> {
        let builder = s3_builder_from_env(credentials)?;
        let proxies = Proxies::new(read_env_variable, &credential_service_addresses(&builder));
        let outside = ExternalClient::new(
            read_env_variable("AWS_CA_BUNDLE").as_ref().map(AsRef::as_ref),
            proxies,
        );
        let http = RetryingHttpClient::new(outside, role, REQUEST_IDLE_TIMEOUT);
        BucketStorage::with_http(http, builder, name, prefix, stop)
    }

    /// Creates the storage for `prefix` in the bucket `name`, which sends its requests with `http`.
    pub(super) fn with_http(
        http: RetryingHttpClient,
        builder: AmazonS3Builder,
        name: &str,
        prefix: &str,
        stop: CancellationToken,
    ) -> Result<BucketStorage> {
        let is_set =
            |key| builder.get_config_value(&key).is_some_and(|value| is_truthy_setting(&value));
        // The sessions of S3 Express have their own signatures, and no Object Lock.
        let signs = !is_set(Variable::SkipSignature) && !is_set(Variable::S3Express);
        let pays = is_set(Variable::RequestPayer);
        let region = builder.get_config_value(&Variable::Region);

        // `RetryingHttpClient` does the retries.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        // Not all servers support bulk deletion.
        let builder =
            builder.with_bucket_name(name).with_retry(retry).with_disable_bulk_delete(true);
        let build = |builder: AmazonS3Builder, http| {
            let store = builder.with_http_connector(http).build();
            store.map_err(|why| Fault::Usage.error(why.to_string(), "correct the variables AWS_*"))
        };

        let ignores_ranges = Arc::clone(&http.ignores_ranges);
        let mut store = build(builder.clone(), http.clone())?;
        // The first store only supplies the credentials. In the second, our client signs each
        // attempt in place of `object_store`.
        if signs {
            let credentials = Arc::clone(store.credentials());
            let region = region.unwrap_or_else(|| "us-east-1".to_owned());
            let signer = Some(RequestSigner { credentials, region, pays });
            // A credential server's answer does not show that the bucket's settings are right.
            let http = RetryingHttpClient { signer, last_success: Arc::default(), ..http };
            store = build(builder.with_skip_signature(true), http)?;
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = Some(runtime.map_err(|why| Error::io("start a runtime", &why))?);
        let url = format!("s3://{name}/{prefix}");
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(BucketStorage { store, url, prefix, ignores_ranges, stop, runtime })
    }

    fn object_path(&self, name: &Name) -> Path {
        format!("{}{name}", self.prefix).into()
    }

    fn block_on_request<T>(
        &self,
        action: &str,
        work: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T> {
        let runtime = self.runtime.as_ref().expect("the bucket is not dropped");
        let done = runtime.block_on(self.stop.run_until_cancelled(work));
        done.ok_or_else(Error::interrupted)?.map_err(|why| self.describe_error(action, &why))
    }

    fn describe_error(&self, action: &str, why: &object_store::Error) -> Error {
        let mut error = refusals::object_store_error(why);
        if error.fault != Fault::Damaged {
            error.what = format!("cannot {action} {}: {}", self.url, error.what);
        }
        error
    }

    fn list_until_enough(&self, enough: usize, skip: &mut SkipAhead<'_>) -> Result<Vec<Entry>> {
        let fetch = |start| self.block_on_request("list", self.fetch_listing_page(start));
        listing::list_all_pages(&self.url, &self.prefix, fetch, skip, enough)
    }

    async fn fetch_listing_page(&self, start: PageStart) -> object_store::Result<ListingPage> {
        let mut options = PaginatedListOptions::default();
        match start {
            PageStart::First => {}
            PageStart::Token(token) => options.page_token = Some(token),
            PageStart::After(key) => options.offset = Some(key),
            PageStart::Marker(key) => {
                options.offset = Some(key.clone());
                options.extensions.insert(ListingMarker(key));
            }
        }

        let prefix = Some(&*self.prefix).filter(|prefix| !prefix.is_empty());
        let mut listed = self.store.list_paginated(prefix, options).await?.result;
        Ok(listed.extensions.remove().expect("`Http` has parsed the page"))
    }

    fn read_ranges(&self, ranges: Vec<(Path, Range<u64>)>) -> Result<Vec<Bytes>> {
        let read = async |(path, range): (Path, Range<u64>)| {
            if range.is_empty() {
                Ok(Bytes::new())
            } else {
                self.store.get_range(&path, range).await
            }
        };
        self.block_on_request("read", try_join_all(ranges.into_iter().map(read)))
    }
}

/// Parses a boolean setting as `object_store` does.
fn is_truthy_setting(value: &str) -> bool {
    ["1", "true", "on", "yes", "y", "requester"].contains(&&*value.to_ascii_lowercase())
}

impl Drop for BucketStorage {
    fn drop(&mut self) {
        // A plain drop would panic in a task of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Storage for BucketStorage {
    fn list(&self, skip: &mut SkipAhead<'_>) -> Result<Vec<Entry>> {
        self.list_until_enough(usize::MAX, skip)
    }

    fn has_objects(&self) -> Result<bool> {
        Ok(!self.list_until_enough(1, &mut |_| None)?.is_empty())
    }

    fn open(&self, entry: &Entry) -> Result<Box<dyn Read + '_>> {
        let path = self.object_path(&entry.name);
        let left = 0..entry.bytes;
        Ok(Box::new(ObjectDownload { bucket: self, path, left, chunks: VecDeque::new() }))
    }

    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>> {
        if let [large] = entries
            && large.bytes > DOWNLOAD_RANGE_BYTES
        {
            let mut bytes = Vec::new();
            self.open(large)?.read_to_end(&mut bytes).map_err(|why| Error::io("read", &why))?;
            return Ok(vec![bytes.into()]);
        }
        self.read_ranges(
            entries.iter().map(|entry| (self.object_path(&entry.name), 0..entry.bytes)).collect(),
        )
    }

    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>> {
        let path = self.object_path(name);
        Ok(Box::new(ObjectUpload { bucket: self, path, part: Vec::new(), upload: None, bytes: 0 }))
    }

    fn delete(&self, names: &[Name]) -> Result<()> {
        let delete = async |name: &Name| match self.store.delete(&self.object_path(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            outcome => outcome,
        };
        let groups = names.chunk_by(|a, b| a.kind == b.kind).flat_map(|of_kind| of_kind.chunks(16));
        for group in groups {
            self.block_on_request("delete from", try_join_all(group.iter().map(delete)))?;
        }
        Ok(())
    }
}

struct ObjectDownload<'a> {
    bucket: &'a BucketStorage,
    path: Path,
    left: Range<u64>,
    chunks: VecDeque<Bytes>,
}

impl Read for ObjectDownload<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.chunks.retain(|chunk| !chunk.is_empty());
        if self.chunks.is_empty() {
            let (count, bytes) = if self.bucket.ignores_ranges.load(Ordering::Relaxed) {
                (1, IGNORED_RANGE_BYTES)
            } else {
                (PARALLEL_RANGE_DOWNLOADS, DOWNLOAD_RANGE_BYTES)
            };
            let mut ranges = Vec::with_capacity(count);
            for _ in 0..count {
                let start = self.left.start;
                self.left.start = self.left.end.min(start + bytes);
                ranges.push((self.path.clone(), start..self.left.start));
            }
            self.chunks = self.bucket.read_ranges(ranges)?.into();
        }
        self.chunks.front_mut().map_or(Ok(0), |chunk| chunk.reader().read(buffer))
    }
}

/// The upload of one object, which becomes a multipart upload once it exceeds
/// `MULTIPART_PART_BYTES`.
struct ObjectUpload<'a> {
    bucket: &'a BucketStorage,
    path: Path,
    part: Vec<u8>,
    upload: Option<Box<dyn MultipartUpload>>,
    bytes: u64,
}

impl ObjectUpload<'_> {
    fn send_part(&mut self) -> Result<()> {
        let bucket = self.bucket;
        let part = std::mem::take(&mut self.part);
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(
                bucket.block_on_request("write to", bucket.store.put_multipart(&self.path))?,
            ),
        };
        bucket.block_on_request("write to", async { upload.put_part(part.into()).await })
    }
}

impl Write for ObjectUpload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Some servers need parts of one size.
        if self.part.len() == MULTIPART_PART_BYTES {
            self.send_part()?;
        }
        let taken = bytes.len().min(MULTIPART_PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        self.bytes += taken as u64;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for ObjectUpload<'_> {
    fn finish(mut self: Box<Self>) -> Result<u64> {
        let bucket = self.bucket;
        if self.upload.is_none() {
            let whole = std::mem::take(&mut self.part);
            bucket.block_on_request("write to", bucket.store.put(&self.path, whole.into()))?;
            return Ok(self.bytes);
        }

        self.send_part()?;
        if let Some(upload) = &mut self.upload {
            bucket.block_on_request("write to", upload.complete())?;
        }
        self.upload = None;
        Ok(self.bytes)
    }
}

impl Drop for ObjectUpload<'_> {
    fn drop(&mut self) {
        if let (Some(upload), Some(runtime)) = (&mut self.upload, &self.bucket.runtime) {
            // Abort even after a stop. If that fails, a bucket lifecycle rule removes the parts.
            let abort =
                async { tokio::time::timeout(Duration::from_millis(300), upload.abort()).await };
            runtime.block_on(abort).ok();
        }
    }
}
