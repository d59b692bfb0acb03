//! Stamps: the time and the author of a command, for the archive. A stamp changes no state.
//!
//! A reader may skip the stamp's fields, so stamps are in no storage format. The store does not
//! keep them: a member that restarts during an outage of the archive can lose them.

use bytes::Bytes;
use prost::Message as _;

use super::command::{Caller, Request};
use kat_proto::kat::archive::{Cause, Revision};
use kat_proto::kat::log::Stamp;

/// The first byte of an encoded command that has a stamp (its time and client address). The stamp
/// is encoded first, so one comparison detects a command without one.
const STAMP_TAG: u8 = 5 << 3;

/// Decodes the time and client address of an encoded command; `None` if it does not record them.
pub(super) fn decode_stamp(command: &Bytes) -> Option<Stamp> {
    if command.first() != Some(&STAMP_TAG) {
        return None;
    }
    // Decode from a slice, which copies: the address must not keep the whole entry in memory.
    Stamp::decode(&command[..]).ok()
}

/// Returns an archive record with only the command's time, author and cause filled in.
pub(super) fn authorship_record(stamp: Stamp, caller: &Caller, request: &Request) -> Revision {
    let cause = match request {
        Request::LeaseExpire(_) => Cause::LeaseExpired,
        Request::LeaseRevoke(_) => Cause::LeaseRevoked,
        _ if caller.is_agent => Cause::Agent,
        _ => Cause::Client,
    };
    let Stamp { millis, address } = stamp;
    let user = caller.user.clone();
    Revision { millis, user, address, cause: cause.into(), ..Revision::default() }
}
