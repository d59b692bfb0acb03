//! The rows of keys, as the engine has them.
//!
//! From format 4 on, a large row is split. The family `values` has the row, compressed, and
//! `revisions` has a stub with all that the index, a purge and a hash need. So none of these reads
//! a large value.
//!
//! - A stub and its value are written in one batch, and deleted in one.
//! - Any row may be whole or split. Members may differ in that, and no response shows it.

pub(super) mod conversion;
mod crc;
pub(super) mod reading;
pub(super) mod stored;
