//! The HTTP headers by which members identify one another, which match etcd's.
//!
//! Every request names the sender's cluster, member ID, version and peer URLs. Headers that only
//! kat members exchange begin with `X-Kat-`, and stock etcd ignores them.

use http::header::{HeaderMap, HeaderName, HeaderValue};

use crate::net::version::{ETCD_VERSION, KAT_VERSION_HEADER, parse_major_minor};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};

/// The header with the sender's cluster ID.
pub(super) const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// The header with the sender's member ID.
pub(super) const SENDER_ID_HEADER: HeaderName = HeaderName::from_static("x-server-from");
/// The header with the ID of the member that a stream request is addressed to.
pub(super) const RECIPIENT_ID_HEADER: HeaderName = HeaderName::from_static("x-raft-to");
/// The header with the sender's peer URLs, separated by commas.
pub(super) const PEER_URLS_HEADER: HeaderName = HeaderName::from_static("x-peerurls");
/// The header with the sender's etcd version.
pub(super) const ETCD_VERSION_HEADER: HeaderName = HeaderName::from_static("x-server-version");
/// The header with the oldest etcd version that the sender works with.
const MIN_VERSION_HEADER: HeaderName = HeaderName::from_static("x-min-cluster-version");

/// The header with the sender's random process number, raft term and last log index
/// ([`ProcessIdentity`]).
pub(super) const PROCESS_HEADER: HeaderName = HeaderName::from_static("x-kat-process");

/// The header of a `/members` response with the applied log index that the member list reflects.
pub(super) const APPLIED_INDEX_HEADER: HeaderName = HeaderName::from_static("x-kat-applied");

/// The header with a snapshot's estimated size in bytes. The exact size is known only at its end.
pub(super) const STORE_BYTES_HEADER: HeaderName = HeaderName::from_static("x-kat-store-bytes");
/// The header with the disk space that a snapshot needs, in bytes, with its values compressed.
pub(super) const DISK_BYTES_HEADER: HeaderName = HeaderName::from_static("x-kat-disk-bytes");

/// The header of an error response that tells the requester that `kat-agent recover` has turned the
/// responding member into a new cluster. Its value is the old cluster ID, which the requester has.
pub(super) const RECOVERED_FROM_HEADER: HeaderName =
    HeaderName::from_static("x-kat-recovered-from");

/// The oldest etcd version that this member works with, as in etcd.
const MIN_ETCD_VERSION: &str = "3.0.0";

/// This program's kat version, as a header value.
pub(super) const KAT_VERSION: HeaderValue = HeaderValue::from_static(env!("CARGO_PKG_VERSION"));

/// The error texts for a peer request with the wrong version, cluster ID or recipient. Other
/// members match on these exact texts.
pub(super) const VERSION_MISMATCH_MESSAGE: &str = "incompatible version";
pub(super) const CLUSTER_MISMATCH_MESSAGE: &str = "cluster ID mismatch";
pub(super) const RECIPIENT_MISMATCH_MESSAGE: &str = "to field mismatch";

/// Identifies the process that runs a member, with the member's term and last log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessIdentity {
    /// A random number that identifies the process, and changes at each start.
    pub(super) number: u64,
    /// The member's current raft term.
    pub(super) term: Term,
    /// The index of the last entry in the member's log.
    pub(super) last: LogIndex,
}

impl ProcessIdentity {
    /// Encodes the process as the value of the header `x-kat-process`.
    pub(super) fn to_header_value(self) -> HeaderValue {
        let ProcessIdentity { number, term, last } = self;
        HeaderValue::try_from(format!("{number:x} {term} {last}")).expect("digits are legal")
    }
}

/// Parses the header `x-kat-process`; `None` if it is missing or malformed.
pub(super) fn parse_process_header(headers: &HeaderMap) -> Option<ProcessIdentity> {
    let mut words = header_text(headers, &PROCESS_HEADER)?.split(' ');
    let number = u64::from_str_radix(words.next()?, 16).ok()?;
    let mut next = || words.next()?.parse().ok();
    Some(ProcessIdentity { number, term: Term(next()?), last: LogIndex(next()?) })
}

/// Parses the header `x-kat-process`, but only if the sender is the member `id`.
pub(super) fn process_if_sent_by(headers: &HeaderMap, id: MemberId) -> Option<ProcessIdentity> {
    if sender_id(headers) != Some(id) {
        return None;
    }
    parse_process_header(headers)
}

/// Returns the member that has sent a request or a response.
pub(super) fn sender_id(headers: &HeaderMap) -> Option<MemberId> {
    header_text(headers, &SENDER_ID_HEADER).and_then(parse_member_id)
}

/// Encodes a member ID or cluster ID as a hexadecimal header value.
pub(super) fn hex_header_value(id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{id:x}")).expect("digits are legal")
}

/// Builds the headers that identify this member in a request to a peer.
pub(super) fn identity_headers(
    cluster: ClusterId,
    from: MemberId,
    peer_urls: &[String],
) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CLUSTER_ID_HEADER, hex_header_value(cluster.0));
    headers.insert(SENDER_ID_HEADER, hex_header_value(from.0));
    headers.insert(ETCD_VERSION_HEADER, HeaderValue::from_static(ETCD_VERSION));
    headers.insert(MIN_VERSION_HEADER, HeaderValue::from_static(MIN_ETCD_VERSION));
    headers.insert(KAT_VERSION_HEADER, KAT_VERSION);
    if let Ok(urls) = HeaderValue::try_from(peer_urls.join(",")) {
        headers.insert(PEER_URLS_HEADER, urls);
    }
    headers
}

/// Checks that a request names this cluster and a compatible version. The error is the text that
/// stock etcd logs.
pub(super) fn check_cluster_and_version(
    headers: &HeaderMap,
    cluster: ClusterId,
) -> Result<(), &'static str> {
    let version = |name: &HeaderName| header_text(headers, name).and_then(parse_major_minor);
    let ours = parse_major_minor(ETCD_VERSION);
    let oldest = parse_major_minor(MIN_ETCD_VERSION);
    // Each side's version must be at least the oldest that the other side works with.
    let is_known = version(&ETCD_VERSION_HEADER).is_some_and(|theirs| Some(theirs) >= oldest)
        && version(&MIN_VERSION_HEADER).is_some_and(|oldest| Some(oldest) <= ours);
    if !is_known {
        return Err(VERSION_MISMATCH_MESSAGE);
    }

    // A cluster ID has the same hexadecimal form as a member ID.
    let their_cluster = header_text(headers, &CLUSTER_ID_HEADER).and_then(parse_member_id);
    if their_cluster != Some(MemberId(cluster.0)) {
        return Err(CLUSTER_MISMATCH_MESSAGE);
    }
    Ok(())
}

/// Whether a response comes from a member of another cluster.
pub(super) fn is_from_other_cluster(headers: &HeaderMap, own: ClusterId) -> bool {
    header_text(headers, &CLUSTER_ID_HEADER)
        .and_then(parse_member_id)
        .is_some_and(|theirs| theirs.0 != own.0)
}

/// Returns the member ID and the peer URLs of a request's sender.
pub(super) fn sender_id_and_urls(headers: &HeaderMap) -> Option<(MemberId, Vec<String>)> {
    let urls = header_text(headers, &PEER_URLS_HEADER)?.split(',').map(str::to_owned).collect();
    Some((sender_id(headers)?, urls))
}

/// Returns a header's value; `None` if it is missing or not ASCII text.
pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Parses a hexadecimal member ID; `None` if it is malformed or zero.
pub(super) fn parse_member_id(text: &str) -> Option<MemberId> {
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0).map(MemberId)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: HeaderName, value: &'static str) -> HeaderMap {
        let mut headers =
            identity_headers(ClusterId(0xca7), MemberId(1), &["http://a:1".to_owned()]);
        headers.insert(name, HeaderValue::from_static(value));
        headers
    }

    #[test]
    fn members_of_other_clusters_and_old_versions_are_refused() {
        let check = |name, value| check_cluster_and_version(&with(name, value), ClusterId(0xca7));
        assert_eq!(check(SENDER_ID_HEADER, "1"), Ok(()));
        for version in ["3.0.0", "3.5.24", "3.9.1", "4.0.0-alpha.0"] {
            assert_eq!(check(ETCD_VERSION_HEADER, version), Ok(()), "{version}");
        }
        for version in ["2.3.8", "", "3", "x.y.z", "-3.5.0"] {
            assert_eq!(
                check(ETCD_VERSION_HEADER, version),
                Err(VERSION_MISMATCH_MESSAGE),
                "{version}"
            );
        }
        assert_eq!(check(MIN_VERSION_HEADER, "3.7.9"), Ok(()));
        assert_eq!(check(MIN_VERSION_HEADER, "3.8.0"), Err(VERSION_MISMATCH_MESSAGE));
        for cluster in ["ca8", "", "0", "nonsense", "ca7ca7ca7ca7ca7ca7"] {
            assert_eq!(
                check(CLUSTER_ID_HEADER, cluster),
                Err(CLUSTER_MISMATCH_MESSAGE),
                "{cluster}"
            );
        }
    }

    #[test]
    fn a_process_is_read_as_it_was_written() {
        let process = ProcessIdentity { number: u64::MAX, term: Term(7), last: LogIndex(u64::MAX) };
        let mut headers = with(SENDER_ID_HEADER, "a");
        headers.insert(PROCESS_HEADER, process.to_header_value());
        assert_eq!(process_if_sent_by(&headers, MemberId(10)), Some(process));
        assert_eq!(process_if_sent_by(&headers, MemberId(11)), None);
        for nonsense in ["", "1", "1 2", "1 2 -3", "x 2 3"] {
            assert_eq!(parse_process_header(&with(PROCESS_HEADER, nonsense)), None, "{nonsense}");
        }
    }

    #[test]
    fn the_sender_says_where_it_can_be_reached() {
        let found = sender_id_and_urls(&with(PEER_URLS_HEADER, "http://a:1,https://b:2"));
        let urls = ["http://a:1", "https://b:2"].map(str::to_owned).to_vec();
        assert_eq!(found, Some((MemberId(1), urls)));
        assert_eq!(sender_id_and_urls(&with(SENDER_ID_HEADER, "0")), None);
        assert_eq!(sender_id_and_urls(&HeaderMap::new()), None);
    }
}
