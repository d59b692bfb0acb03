//! The words by which kat's clients recognise kat's own refusals.
//!
//! A gRPC error has only a code and a message, and released clients search the message for these
//! words. So they never change, and the rest of each message may.

/// The start of the refusal of a member that does not serve clients yet.
pub const NOT_SERVING_YET: &str = "the member serves no clients yet";
/// The start of the refusal of a gRPC call at a peer port.
pub const PEER_PORT: &str = "this is the peer port";
/// The start of the refusal of a write by a prefix quota.
pub const PREFIX_QUOTA_EXCEEDED: &str = "kat: prefix quota exceeded";
/// A part of the refusal of a request that is too large for the member's memory.
pub const FOR_MEMORY_LIMIT: &str = "for the member's memory limit";
