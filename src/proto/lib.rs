//! The types that all other crates share: generated messages, ids, URLs, error reports and units.
//!
//! `files` is a link to the folder `proto/`, so that the crate is complete when it is vendored.
//! This crate is internal to `kat`, and has no stable interface.

pub mod endpoint;
mod generated;
pub mod ids;
pub mod paths;
pub mod phrases;
pub mod report;
pub mod small_file;
pub mod units;
pub mod varint;

pub use self::generated::{
    DESCRIPTORS, authpb, etcdserverpb, health, kat, mvccpb, v3electionpb, v3lockpb,
};
