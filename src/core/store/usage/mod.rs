//! The space that each prefix takes, and the quotas of prefixes.
//!
//! The tree of the index adds up any range of keys in O(log n), so there is no table of prefixes:
//! every sum is exact, at any depth, and costs no memory for each prefix. Bytes are counted as
//! the store's quota counts them: key, value, and about 45 bytes for each version.
//!
//! - `group.rs`: the prefixes into which keys are grouped. `sizes.rs`: the size of one.
//! - `listing.rs`: the largest groups below a prefix, and the keys with the longest history.
//! - `summary.rs`: the same in short, for a store that is nearly full.
//! - `growth.rs`: compares sizes with an earlier sample.
//! - `quotas.rs`: the operator's setting. `policy.rs` decides which prefixes `auto` closes, by the
//!   sizes of `census.rs`. `limits.rs` checks a request before it is proposed.
//!
//! Nothing here changes the outcome of a command that is in the log.

mod census;
pub(super) mod group;
pub(super) mod growth;
pub(super) mod limits;
pub(super) mod listing;
pub(super) mod policy;
pub(super) mod quotas;
pub(super) mod sizes;
pub(super) mod summary;
