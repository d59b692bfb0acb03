//! [`LocalMember`]: the state of this member that all its peer connections share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use http::request::Builder;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::history::{self, ConflictingHistories};
use super::identity::{self, ProcessIdentity};
use super::known::Exclusion;
use super::metrics::TransportMetrics;
use super::refused::{RejectedRequestLog, SendFailureLog};
use super::snapshot::arrivals::IncomingSnapshots;
use crate::net::client::{Client, request_builder};
use crate::net::version::{ETCD_VERSION, KAT_VERSION_HEADER, has_kat_version_header};
use kat_core::replica::{Identity, Replica, Status};
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::Message;

/// This member's replica, and the state that all its peer connections share.
pub(super) struct LocalMember {
    pub(super) replica: Replica,
    /// The random number that identifies this process, so that peers can tell it from a process
    /// that runs on a copy of the data directory.
    pub(super) number: u64,
    pub(super) client: Arc<Client>,
    pub(super) metrics: Arc<TransportMetrics>,
    /// Set when a peer reports that this process is excluded from the cluster, and must exit.
    pub(super) excluded: watch::Sender<Option<Exclusion>>,
    /// Whether this process has logged that `kat-agent recover` made a peer a new cluster without
    /// it.
    pub(super) is_recovery_logged: AtomicBool,
    /// For each member that has moved, the peer URLs that replace its URLs in the member list.
    pub(super) relocated: Mutex<BTreeMap<MemberId, Vec<String>>>,
    /// The rate-limited log of failed sends to members that are not in the member list yet.
    pub(super) unanswered: SendFailureLog,
    pub(super) refusals: RejectedRequestLog,
    /// The rate-limited log of requests from processes with a copied or outdated data directory. It
    /// is separate from `refusals`, because such a process sends only one or two requests.
    pub(super) exclusions: RejectedRequestLog,
    /// The peers whose history fingerprint (the origin of their data) conflicts with this member's.
    pub(super) differing: ConflictingHistories,
    /// The state of incoming snapshots.
    pub(super) arrivals: IncomingSnapshots,
    /// Limits how many large POSTed raft messages are read concurrently.
    pub(super) bodies: Semaphore,
    /// Allows one HashKV of the store at a time.
    pub(super) hashes: Semaphore,
}

/// The reasons for rejecting a raft message, in etcd's words.
pub(super) const SENDER_REMOVED_MESSAGE: &str = "cannot process message from removed member";
const WRONG_RECIPIENT_MESSAGE: &str = "cannot process message to mismatch member";

/// The error text with which a peer rejects a removed member.
pub(super) const REMOVED_MEMBER_MESSAGE: &str = "removed member";

impl LocalMember {
    /// The id of this member.
    pub(super) fn id(&self) -> MemberId {
        self.replica.identity().member
    }

    /// Whether these headers come from stock etcd, and the cluster still admits stock etcd members
    /// because its migration is unfinished.
    pub(super) fn is_from_stock_etcd(&self, headers: &HeaderMap) -> bool {
        !has_kat_version_header(headers) && self.replica.reader().is_compatible()
    }

    /// Returns this process's number, with the current term and last log index.
    pub(super) fn process_identity(&self) -> ProcessIdentity {
        let Status { term, last, .. } = self.replica.status();
        ProcessIdentity { number: self.number, term, last }
    }

    /// Whether a member has served clients, which its published client URLs show.
    pub(super) fn has_served_clients(&self, id: MemberId) -> bool {
        let members = self.replica.reader().members();
        members.iter().any(|member| member.id == id.0 && !member.client_ur_ls.is_empty())
    }

    /// Starts a request to a peer, with the headers that identify this member.
    pub(super) fn peer_request_builder(&self, method: Method) -> Builder {
        let mut request = request_builder(method);
        if let Some(headers) = request.headers_mut() {
            headers.extend(self.identity_headers());
        }
        request
    }

    fn identity_headers(&self) -> HeaderMap {
        let identity = self.replica.identity();
        let mut members = self.replica.reader().members().into_iter();
        let own = members.find(|member| member.id == identity.member.0);
        let urls = own.map(|own| own.peer_ur_ls).unwrap_or_default();
        let mut headers = identity::identity_headers(identity.cluster, identity.member, &urls);
        headers.insert(identity::PROCESS_HEADER, self.process_identity().to_header_value());
        history::add_history_header(&self.replica, &mut headers);
        headers
    }

    /// Checks that a message is for this member, and from one that was not removed.
    pub(super) fn check_sender_and_recipient(&self, message: &Message) -> Result<(), &'static str> {
        if self.replica.reader().was_removed(MemberId(message.from)) {
            return Err(SENDER_REMOVED_MESSAGE);
        }
        if message.to == self.id().0 { Ok(()) } else { Err(WRONG_RECIPIENT_MESSAGE) }
    }

    /// Checks a peer's message and passes it to raft, waiting until raft's queue has room.
    pub(super) async fn deliver_to_raft(
        &self,
        message: Message,
        bytes: usize,
    ) -> Result<(), &'static str> {
        self.check_sender_and_recipient(&message)?;
        self.replica.receive(message, bytes).await;
        Ok(())
    }

    /// Reports to raft and the metrics that messages to a member were lost, or may have been.
    pub(super) fn report_lost_messages(&self, member: MemberId) {
        self.count_send_failure(member);
        self.replica.unreachable(member);
    }

    pub(super) fn count_send_failure(&self, to: MemberId) {
        self.metrics.sent_failures.with_label_values(&[to.to_string()]).inc();
    }

    /// Inspects a peer's error response. Signals this process to exit if the peer reports that the
    /// member was removed, or that its data directory is a copy or outdated. Logs an error if
    /// `kat-agent recover` has made the peer a new cluster.
    pub(super) fn handle_error_response(
        &self,
        url: &str,
        status: StatusCode,
        headers: &HeaderMap,
        text: &str,
    ) {
        if !self.is_trusted_peer_url(url) {
            return;
        }

        let names_ours = |header: &HeaderName| {
            let cluster = identity::header_text(headers, header);
            cluster == Some(&self.replica.identity().cluster.to_string())
        };

        // This member keeps running: the operator may have recovered the wrong node while the other
        // members have a quorum.
        if names_ours(&identity::RECOVERED_FROM_HEADER)
            && !self.is_recovery_logged.swap(true, Relaxed)
        {
            let event = "recovered_without";
            let hint = "if this cluster has lost its quorum, move the data directory away and join";
            tracing::error!(event, hint, "a member was made a cluster of its own by recover");
        }

        let says_removed = (status == StatusCode::GONE && text == REMOVED_MEMBER_MESSAGE)
            || (status == StatusCode::FORBIDDEN && text.contains(SENDER_REMOVED_MESSAGE));
        let why = match Exclusion::parse(text) {
            Some(why) if status == StatusCode::CONFLICT => why,
            _ if says_removed => Exclusion::Removed,
            _ => return,
        };
        // Only a member of this cluster can exclude this member.
        if names_ours(&identity::CLUSTER_ID_HEADER) {
            self.signal_exclusion(why);
        }
    }

    /// Whether a rejection from `url` is trusted enough to make this process exit: the URL must
    /// belong to a member in the member list, because an unknown sender may be a non-member. Only a
    /// new learner, which has no member list yet, must trust any URL.
    fn is_trusted_peer_url(&self, url: &str) -> bool {
        let members = self.replica.reader().members();
        let relocated = self.relocated.lock();
        let moved =
            members.iter().filter_map(|member| relocated.get(&MemberId(member.id))).flatten();
        let mut urls = members.iter().flat_map(|member| &member.peer_ur_ls).chain(moved);
        members.is_empty() || urls.any(|one| one == url)
    }

    /// Signals that this process is excluded and must exit. Only the first reason is kept.
    fn signal_exclusion(&self, why: Exclusion) {
        let is_first = self.excluded.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(why);
            is_first
        });
        if is_first {
            tracing::warn!(reason = why.reason(), "another member refuses this one");
        }
    }

    /// Starts a POST request to a peer, such as for a raft message or a snapshot.
    pub(super) fn peer_post_builder(&self, content_type: &'static str) -> Builder {
        self.peer_request_builder(Method::POST).header(http::header::CONTENT_TYPE, content_type)
    }
}

/// Adds the versions to the headers of a response, and the IDs of the member if one is attached.
pub(super) fn add_response_identity(local: Option<&LocalMember>, headers: &mut HeaderMap) {
    if let Some(local) = local {
        let Identity { cluster, member } = local.replica.identity();
        headers.insert(identity::CLUSTER_ID_HEADER, identity::hex_header_value(cluster.0));
        headers.insert(identity::SENDER_ID_HEADER, identity::hex_header_value(member.0));
        headers.insert(identity::PROCESS_HEADER, local.process_identity().to_header_value());
        history::add_history_header(&local.replica, headers);
    }

    headers.insert(identity::ETCD_VERSION_HEADER, HeaderValue::from_static(ETCD_VERSION));
    headers.insert(KAT_VERSION_HEADER, identity::KAT_VERSION);
}
