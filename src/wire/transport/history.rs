//! Separates members that have the same cluster ID but different histories (origins of their data).
//!
//! Each request and response names the sender's [`History`]. Members with different histories
//! exchange no raft messages. A member exits once so many voters differ from it that its own
//! history cannot have a quorum. Only responses from the members' peer URLs count for that, because
//! a request may come from a non-member.
//!
//! A member that names no history is accepted: earlier releases did not record one.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;

use super::identity;
use kat_core::replica::{History, Replica};
use kat_core::tasks::spawn_blocking;
use kat_proto::ids::MemberId;

const HISTORY_HEADER: HeaderName = HeaderName::from_static("x-kat-history");

/// The error text for a peer whose cluster has the same ID but began from different data, so that
/// the two history fingerprints conflict.
pub(crate) const HISTORY_MISMATCH_MESSAGE: &str =
    "the members have the same cluster ID, but not the same history";

/// The peers whose last response carried a history fingerprint (the origin of the cluster's data)
/// that conflicts with this member's.
#[derive(Default)]
pub(crate) struct ConflictingHistories(Mutex<BTreeMap<MemberId, History>>);

/// Adds the header `x-kat-history` to a request or a response. It carries this member's history
/// fingerprint, which identifies the data that its cluster began with.
pub(crate) fn add_history_header(replica: &Replica, headers: &mut HeaderMap) {
    if let Some(History { revision, checksum, run }) = replica.history() {
        let value = HeaderValue::try_from(format!("{revision} {checksum:x} {run:x}"));
        headers.insert(HISTORY_HEADER, value.expect("digits are legal"));
    }
}

/// Parses the header `x-kat-history`; `None` if it is missing or malformed.
pub(super) fn parse_history_header(headers: &HeaderMap) -> Option<History> {
    let mut words = identity::header_text(headers, &HISTORY_HEADER)?.split(' ');
    let mut next = |radix| u64::from_str_radix(words.next()?, radix).ok();
    Some(History { revision: next(10)?, checksum: next(16)?, run: next(16)? })
}

/// Rejects a request whose history fingerprint (the origin of the sender's data) conflicts with
/// this member's. A new member adopts the fingerprint of its raft leader.
pub(crate) async fn check_request_history(
    replica: &Replica,
    headers: &HeaderMap,
) -> Result<(), &'static str> {
    let Some(theirs) = parse_history_header(headers) else { return Ok(()) };
    // `run` identifies the cluster's bootstrap, and is 0 while it is unknown. A member without any
    // history adopts one only while it is new, and has no member list.
    let is_news = match replica.history() {
        Some(own) if own.conflicts_with(theirs) => return Err(HISTORY_MISMATCH_MESSAGE),
        Some(own) => own.run == 0 && theirs.run != 0,
        None => replica.reader().members().is_empty(),
    };

    let is_from_leader =
        || identity::sender_id(headers).is_some_and(|id| replica.status().leader == Some(id));
    if is_news && is_from_leader() {
        let replica = replica.clone();
        spawn_blocking(move || replica.adopt_history(theirs)).await.ok();
    }
    Ok(())
}

impl ConflictingHistories {
    /// Rejects a peer's response if its history fingerprint conflicts with this member's, and
    /// records whether that peer conflicts.
    pub(crate) fn check_response(
        &self,
        replica: &Replica,
        member: MemberId,
        headers: &HeaderMap,
    ) -> Result<(), &'static str> {
        let cluster = replica.identity().cluster.to_string();
        // Another server may answer at the member's URL, and its history must not count.
        let is_member = identity::sender_id(headers) == Some(member)
            && identity::header_text(headers, &identity::CLUSTER_ID_HEADER) == Some(&cluster);
        let Some(own) = replica.history() else { return Ok(()) };
        if !is_member {
            return Ok(());
        }

        let conflicting =
            parse_history_header(headers).filter(|theirs| own.conflicts_with(*theirs));
        let Some(theirs) = conflicting else {
            self.0.lock().remove(&member);
            return Ok(());
        };

        // Streams are reopened many times a second, so only a new conflict is logged.
        if self.0.lock().insert(member, theirs) != Some(theirs) {
            let text = format!("member {member} began with {theirs}, and this one with {own}");
            tracing::error!(event = "history_differs", "{text}: neither replicates the other");
        }
        Err(HISTORY_MISMATCH_MESSAGE)
    }

    /// Returns a description of the conflict if so many voters have a conflicting history
    /// fingerprint that the remaining voters cannot form a quorum; otherwise `None`.
    pub(crate) fn describe_if_outvoted(&self, replica: &Replica) -> Option<String> {
        let differing = self.0.lock().clone();
        let own = replica.history()?;
        let voters = replica.reader().voters();
        let others: Vec<_> = differing
            .iter()
            .filter(|(member, _)| voters.contains(member))
            .map(|(member, theirs)| format!("member {member} with {theirs}"))
            .collect();
        let is_outvoted = !others.is_empty() && voters.len() - others.len() <= voters.len() / 2;
        is_outvoted.then(|| format!("this member began with {own}; {}", others.join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_header_names_no_history() {
        let read = |text| {
            parse_history_header(&HeaderMap::from_iter([(
                HISTORY_HEADER,
                HeaderValue::from_static(text),
            )]))
        };
        assert_eq!(read("12 ff a"), Some(History { revision: 12, checksum: 255, run: 10 }));
        for text in ["", "12", "12 ff", "-1 ff 0", "12  3", "x y z", "99999999999999999999 0 0"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
