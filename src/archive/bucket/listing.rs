//! [`list_all_pages`]: follows the pages of a listing to its end, whichever parameters the server
//! ignores.
//!
//! The pages are parsed here. `object_store` ignores `IsTruncated`, mistakes any XML for an empty
//! listing, and fails on an unrelated key that is not a valid path.

use std::collections::BTreeSet;

use serde::Deserialize;

use crate::error::{Error, Fault, Result};
use crate::names::{Entry, Name};
use crate::storage::SkipAhead;

/// The object count at which a listing is rejected as endless. Ten years of uploads make fewer
/// objects.
const LISTED_OBJECTS_MAX: usize = 64 << 20;
/// The most empty pages in one listing. In a versioned bucket, a page that covers only deleted
/// objects is empty.
const EMPTY_PAGES_MAX: usize = 10_000;
/// The number of keys in a full page of an S3 listing.
const FULL_PAGE_KEYS: usize = 1000;

/// Where the next page of a listing starts.
pub(super) enum PageStart {
    First,
    Token(String),
    /// Starts after this key, with `start-after`.
    After(String),
    /// Starts after this key, also with `marker`, for a server that may know only ListObjects v1.
    Marker(String),
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListingPage {
    #[serde(default)]
    contents: Vec<ListedObject>,
    is_truncated: Option<bool>,
    next_continuation_token: Option<String>,
    next_marker: Option<String>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedObject {
    key: String,
    size: u64,
}

impl ListingPage {
    pub(super) fn parse(body: &[u8]) -> Result<ListingPage> {
        #[derive(Deserialize)]
        enum Document {
            ListBucketResult(ListingPage),
        }
        match quick_xml::de::from_str(&String::from_utf8_lossy(body)) {
            Ok(Document::ListBucketResult(page)) => Ok(page),
            Err(_) => Err(Fault::Usage.error(
                "the server's answer is no listing, or a truncated one",
                "check that AWS_ENDPOINT_URL names the API of S3, and that no proxy answers for it",
            )),
        }
    }

    fn archive_entries(&self, prefix: &str) -> Vec<Entry> {
        let entry = |ListedObject { key, size }: &ListedObject| {
            Some(Entry { name: Name::parse(key.strip_prefix(prefix)?)?, bytes: *size })
        };
        self.contents.iter().filter_map(entry).collect()
    }
}

/// Lists the archive objects below a prefix, which is empty or ends in a slash. Stops early once it
/// has `enough` objects.
pub(super) fn list_all_pages(
    url: &str,
    prefix: &str,
    fetch: impl Fn(PageStart) -> Result<ListingPage>,
    skip: &mut SkipAhead<'_>,
    enough: usize,
) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut start = PageStart::First;
    // The key after which the next page should begin.
    let mut reached = String::new();
    // A token or a last key that comes twice shows that the server repeats a page.
    let mut tokens = BTreeSet::new();
    let mut last_keys = BTreeSet::new();
    let mut objects = 0;
    let mut empty_pages = 0;
    let mut is_ordered = true;

    while objects < LISTED_OBJECTS_MAX && empty_pages < EMPTY_PAGES_MAX {
        let has_skipped = matches!(start, PageStart::After(_));
        let page = fetch(start)?;
        let keys = || page.contents.iter().map(|object| &object.key);
        is_ordered &= keys().is_sorted() && keys().next().is_none_or(|first| reached <= *first);
        if has_skipped && !is_ordered {
            // The server ignores `start-after`, and has begun again.
            tokens.clear();
            last_keys.clear();
        }

        objects += page.contents.len();
        empty_pages += usize::from(page.contents.is_empty());
        let known = entries.len();
        for entry in page.archive_entries(prefix) {
            entry.append_to_listing(&mut entries);
        }

        // Not every server sends `IsTruncated`, so a token, a marker or a full page also shows
        // that more follows.
        let token = page.next_continuation_token.clone().filter(|token| !token.is_empty());
        let marker = page.next_marker.as_ref().filter(|marker| !marker.is_empty());
        let seems_truncated = token.is_some() || marker.is_some() || FULL_PAGE_KEYS <= keys().len();
        let has_new_token = token.clone().is_some_and(|token| tokens.insert(token));
        let has_more = page.is_truncated.unwrap_or(seems_truncated) || has_new_token;
        if !has_more || enough <= entries.len() {
            return Ok(entries);
        }

        let last = keys().next_back().or(marker);
        let repeats_token = token.is_some() && !has_new_token;
        if repeats_token || last.is_some_and(|key| !last_keys.insert(key.clone())) {
            return Err(truncated_listing_error(url, "repeats a page"));
        }
        reached = last.cloned().unwrap_or(reached);

        // Skipping ahead is safe only if the server lists in the order of the names.
        let target = skip(&entries[known..]).map(|text| format!("{prefix}{text}"));
        let target = target.filter(|target| is_ordered && reached < *target);
        reached = target.clone().unwrap_or(reached);
        // A server that sends no token may know only ListObjects v1, and so gets a marker.
        start = match (token, target) {
            (Some(_), Some(target)) => PageStart::After(target),
            (Some(token), None) => PageStart::Token(token),
            (None, _) if last.is_some() => PageStart::Marker(reached.clone()),
            (None, _) => return Err(truncated_listing_error(url, "gives no way to continue")),
        };
    }
    Err(truncated_listing_error(url, "never ends it"))
}

fn truncated_listing_error(url: &str, why: &str) -> Error {
    let what = format!("cannot list {url}: the listing is truncated, and the server {why}");
    Fault::Usage.error(what, "upgrade the server, or use one that implements ListObjectsV2")
}
