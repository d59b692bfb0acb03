//! [`Storage`]: a place for objects that never change, a directory or a bucket.

use std::io::{Read, Write};

use bytes::Bytes;

use crate::error::Result;
use crate::names::{Entry, Name};

pub type SkipAhead<'a> = dyn FnMut(&[Entry]) -> Option<String> + 'a;

/// Whether an archive is opened to read or to write, which decides timeouts and retries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A restore or a query. One failed request ends all its work, so it retries for a long time.
    Reader,
    /// A member's uploads. The writer reports a failure soon, and retries a few seconds later.
    Writer,
}

pub trait Storage: Send + Sync {
    /// Lists the objects that have valid archive names. A storage that lists in pages, sorted by
    /// name, calls `skip` with the entries of each page but the last. If `skip` returns a name, the
    /// listing may omit the names up to it.
    fn list(&self, skip: &mut SkipAhead<'_>) -> Result<Vec<Entry>>;

    /// Returns whether there is any archive object, without a full listing.
    fn has_objects(&self) -> Result<bool>;

    /// Opens an object of any size as a stream.
    fn open(&self, entry: &Entry) -> Result<Box<dyn Read + '_>>;

    /// Reads several small objects into memory.
    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>>;

    /// Starts writing an object, which does not exist before [`Upload::finish`].
    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>>;

    /// Deletes objects in the given order. A missing object is not an error.
    fn delete(&self, names: &[Name]) -> Result<()>;
}

pub trait Upload: Write {
    /// Makes the object durable and visible, and returns its size in bytes.
    fn finish(self: Box<Self>) -> Result<u64>;
}
