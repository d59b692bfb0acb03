//! [`Pages`]: reads the keys of a prefix at one revision, in pages that each fit one request.

use etcd_client::{GetOptions, KeyValue};

use crate::connection::Connection;
use crate::error::{Error, Obstacle, Result};
use crate::keys::{header_revision, prefix_range_end, prefix_start_key};
use crate::route::EndpointClients;
use crate::types::{KV, Listing};
use kat_proto::ids::Revision;

/// The key limit of the first page. Later pages grow up to `PAGE_KEYS_MAX` keys.
const FIRST_PAGE_KEYS_MAX: usize = 8;
const PAGE_KEYS_MAX: usize = 1_000;
/// The target size of a page, in bytes. A page must arrive within one request timeout.
const PAGE_TARGET_BYTES: usize = 4 << 20;

/// A function that converts a listed key, or returns `None` to skip the key.
type KeyValueConverter = fn(&KeyValue) -> Option<Result<KV>>;

/// A list of keys that is read one page at a time. All pages use the first page's revision.
#[derive(Debug)]
pub struct Pages {
    /// The client's connection; an error if the client was closed.
    connection: Result<Connection>,
    prefix: String,
    each: KeyValueConverter,
    /// The first key of the next page; `None` after the last page.
    from: Option<Vec<u8>>,
    /// The revision at which all pages are read; 0 before the first page.
    revision: Revision,
    keys_max: usize,
    page_bytes: usize,
}

impl Pages {
    pub(crate) fn new(
        connection: Result<Connection>,
        prefix: &str,
        each: KeyValueConverter,
    ) -> Pages {
        Pages {
            connection,
            prefix: prefix.to_owned(),
            each,
            from: Some(prefix_start_key(prefix).to_vec()),
            revision: Revision(0),
            keys_max: FIRST_PAGE_KEYS_MAX,
            page_bytes: PAGE_TARGET_BYTES,
        }
    }

    /// Reads the next page, of at most 1,000 keys; `None` after the last one. A prefix without keys
    /// has one empty page. A page that times out is requested again with fewer keys, up to
    /// three times.
    ///
    /// After [`Error::Unavailable`], or if the future is dropped, the next call reads the same
    /// page. After [`Error::Compacted`], begin a new list.
    pub async fn next_page(&mut self) -> Result<Option<Listing>> {
        let Some(from) = self.from.as_deref() else { return Ok(None) };
        let doing = format!("list {:?}", self.prefix);
        let end = &prefix_range_end(&self.prefix)[..];
        let connection = self.connection.clone()?;

        // `at` is 0 for the first page, which reads the newest revision.
        let at = self.revision.0;

        let page = loop {
            let count = self.keys_max;
            let call = |mut clients: EndpointClients| async move {
                let options = GetOptions::new().with_range(end).with_limit(count as i64);
                clients.kv.get(from, Some(options.with_revision(at))).await
            };

            let before = connection.received_bytes();
            // A first page without any response shows an outage, which fewer keys would not help.
            let may_shrink = || 1 < count && (at != 0 || before < connection.received_bytes());
            let gone = Error::Compacted { compact_revision: Revision(at + 1) };
            match connection.send_read(&doing, call).await {
                Err(Error::Compacted { .. }) => return Err(gone),
                // The cluster's revision has fallen below the list's, so the list must begin anew.
                Err(error) if error.is_future_revision() => return Err(gone),
                // The link may be slow, or the values much larger than those of the page before.
                Err(Error::Unavailable { why: Obstacle::TimedOut, .. }) if may_shrink() => {
                    self.keys_max = count.div_ceil(16);
                    self.page_bytes /= 2;
                }
                page => break page?,
            }
        };

        if at == 0 {
            self.revision = header_revision(page.header());
        }
        let items = page.kvs().iter().filter_map(self.each).collect::<Result<_>>()?;

        // The appended zero gives the smallest key after the last one.
        self.from = match page.kvs().last() {
            Some(last) if page.more() => Some([last.key(), &[0]].concat()),
            _ => None,
        };

        // The next page's limit follows the size of this page's values, but grows at most
        // eightfold.
        let bytes: usize = page.kvs().iter().map(|kv| kv.key().len() + kv.value().len()).sum();
        let fitting = self.page_bytes / bytes.div_ceil(self.keys_max).max(1);
        self.keys_max = fitting.clamp(1, PAGE_KEYS_MAX.min(8 * self.keys_max));
        Ok(Some(Listing { items, revision: self.revision }))
    }
}

/// Reads all keys of a prefix at one revision. Starts over once if a compaction or a restore
/// removes that revision.
pub(crate) async fn list_prefix(
    connection: &Connection,
    prefix: &str,
    each: KeyValueConverter,
) -> Result<Listing> {
    match read_all_pages(connection, prefix, each).await {
        Err(Error::Compacted { .. }) => read_all_pages(connection, prefix, each).await,
        listed => listed,
    }
}

async fn read_all_pages(
    connection: &Connection,
    prefix: &str,
    each: KeyValueConverter,
) -> Result<Listing> {
    let mut pages = Pages::new(Ok(connection.clone()), prefix, each);
    let mut items = Vec::new();
    while let Some(page) = pages.next_page().await? {
        items.extend(page.items);
    }
    Ok(Listing { items, revision: pages.revision })
}
