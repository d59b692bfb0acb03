//! [`NewestWrite`]: the time of a learner's newest write, up to a few seconds too early.
//!
//! Log entries have no time, and a stop or a start changes the times of the member's files.

use std::io;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::data_dir::{DataDir, MemberFile};
use kat_core::engine::synced;
use kat_proto::small_file;

const FILE_BYTES_MAX: u64 = 1 << 10;

/// The contents of [`MemberFile::NewestWrite`].
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::member) struct NewestWrite {
    pub(in crate::member) revision: i64,
    pub(in crate::member) time: Timestamp,
}

impl NewestWrite {
    pub(in crate::member) fn read(data_dir: &DataDir) -> Option<NewestWrite> {
        let path = data_dir.member().file(MemberFile::NewestWrite);
        serde_json::from_slice(&small_file::read(path, FILE_BYTES_MAX).ok()?).ok()
    }

    pub(in crate::member) fn write(self, data_dir: &DataDir) -> io::Result<()> {
        let path = data_dir.member().file(MemberFile::NewestWrite);
        let json = serde_json::to_vec(&self).expect("a number and a time are JSON");
        synced::replace(&path, &path.with_extension("new"), &json, synced::DEFAULT_MODE)
    }
}

/// Deletes the record of a member that is no longer a learner.
pub(in crate::member) fn forget_newest_write(data_dir: &DataDir) -> io::Result<()> {
    synced::remove_file(&data_dir.member().file(MemberFile::NewestWrite))
}
