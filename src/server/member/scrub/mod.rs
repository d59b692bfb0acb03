//! Connects the scrub of `kat_upkeep` to a running member.
//!
//! `reading.rs` paces its reads, and `start.rs` registers its queries, status and metrics.

mod reading;
mod start;

pub use kat_upkeep::scrub::{
    Arguments, Finding, FindingKind, Outcome, QUERY, ScrubProgress, ScrubStatus,
};
pub(super) use reading::run_throttled_scrub;
pub use start::TRUST_QUERY;
pub(super) use start::start_scrub_service;
