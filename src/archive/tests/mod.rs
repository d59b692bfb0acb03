//! Tests of the writer and the readers, with a member in memory and an archive in a directory.
//!
//! `site.rs` is the setup. Buckets and real processes are tested in `tests/wire/archiving`.

mod damage;
mod restoring;
mod site;
mod timelines;
mod undoing;
