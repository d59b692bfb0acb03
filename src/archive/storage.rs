//! [`Storage`]: a place for objects that never change, a directory or a bucket.

use std::io::{Read, Write};

use bytes::Bytes;

use crate::error::Result;
use crate::names::{Entry, Name};

pub type Skip<'a> = dyn FnMut(&[Entry]) -> Option<String> + 'a;

/// The user of a storage, which decides how long a request may fail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A restore or a query. One failed request ends all its work, so it waits long.
    Reader,
    /// A member's uploads. It reports a failure soon, and tries again in its next turn.
    Writer,
}

pub trait Storage: Send + Sync {
    /// Lists the objects that have our names. A storage that lists in pages, in the order of the
    /// names, calls `skip` with the entries of each page but the last. If that returns a text, the
    /// listing may leave out the names up to it.
    fn list(&self, skip: &mut Skip<'_>) -> Result<Vec<Entry>>;

    /// Tells whether there is any, without a whole listing.
    fn has_objects(&self) -> Result<bool>;

    /// Opens an object of any size.
    fn open(&self, entry: &Entry) -> Result<Box<dyn Read + '_>>;

    /// Reads some small objects.
    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>>;

    /// Begins an object. It does not exist before [`Upload::finish`].
    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>>;

    /// Deletes objects in their order. A missing one is no error.
    fn delete(&self, names: &[Name]) -> Result<()>;
}

pub trait Upload: Write {
    /// Makes the object durable and visible, and returns its size.
    fn finish(self: Box<Self>) -> Result<u64>;
}
