//! bbolt database files: sorted rows in nested buckets.
//!
//! ```text
//! page 0, 1   meta: which page is the root, how many pages there are; a checksum
//! page 2      the list of free pages; in a file of ours there are none
//! page 3 …    leaves and branches of B+ trees; in a file of ours behind its children
//! ```
//!
//! A bucket is a B+ tree. Its name is a key in the parent tree, and the value is its root's page
//! ID. A small bucket may be inlined in that value, as a page without an ID. Data that is too large
//! for one page continues on overflow pages.
//!
//! - Both bbolt and this module can read the files that `write.rs` writes.
//! - Any input is either read or rejected: a corrupt file costs no more memory than its size, and
//!   each page is read once (`read.rs`).
//! - This module does not interpret the rows.
//!
//! (bbolt: internal/common/page.go, meta.go, inode.go.)

mod page;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use self::page::meta;
pub(crate) use self::read::malformed_error;
pub use self::read::{Item, each_row, read};
pub use self::write::{Writer, write};
