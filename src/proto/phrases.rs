//! The words by which kat's clients and members recognise kat's own refusals.
//!
//! A refusal has only a code and a message, and released programs search the message for these
//! words. So they never change, and the rest of each message may.

/// The start of the refusal of a member that does not serve clients yet.
pub const NOT_SERVING_YET: &str = "the member serves no clients yet";
/// The start of the refusal of a gRPC call at a peer port.
pub const PEER_PORT: &str = "this is the peer port";
/// The start of the refusal of a write by a prefix quota.
pub const PREFIX_QUOTA_EXCEEDED: &str = "kat: prefix quota exceeded";
/// A part of the refusal of a request that is too large for the member's memory.
pub const FOR_MEMORY_LIMIT: &str = "for the member's memory limit";

/// The whole refusal of a second process that claims a member's ID.
pub const COPIED_MEMBER: &str = "another process runs the member, and answers at its peer URL: \
                                 the refused one has a copy of the data directory";
/// The whole refusal of a member that has started on an old copy of its data directory.
pub const OUTDATED_MEMBER: &str = "the data directory is not the last one of the member: it lacks \
                                   votes or log entries that the cluster counts on";
