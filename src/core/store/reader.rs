//! Reading the store from any thread, while it is written.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::Guard;
use bytes::Bytes;

use super::command::{Caller, Request};
use super::cost::prices::Cost;
use super::events::History;
use super::gate;
use super::index::keyspace::SLICE_KEYS_MAX;
use super::key_range::KeyRange;
use super::outcome::{Hashed, LeaseView, Membership, Sizes};
use super::permissions::Access;
use super::read::range;
use super::read::range_rows::RangeRows;
use super::read::range_stream::RangeStream;
use super::read::{hash, history};
use super::rejection::Rejection;
use super::schema::signed;
use super::snapshot::export;
use super::txn::Decided;
use super::view::{Current, Pace, Shared, View};
use kat_proto::authpb::Permission;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{LeaseId, LogIndex, MemberId, Revision};
use kat_proto::mvccpb::KeyValue;

/// A shared view of the store; cheap to clone.
///
/// - It shows whole entries: what it calls applied is all there.
/// - Leases, alarms and members may be those of the entry after.
#[derive(Clone)]
pub struct Reader {
    current: Arc<Current>,
    /// Long reads ask it between slices whether to go on.
    pace: Option<Arc<Pace>>,
}

impl Reader {
    /// A reader of a store.
    pub(super) fn new(current: Arc<Current>) -> Reader {
        Reader { current, pace: None }
    }

    /// The store as it is now: a snapshot may take its place at any time.
    pub(super) fn shared(&self) -> Guard<Arc<Shared>> {
        self.current.load()
    }

    /// The same, whose ranges, txns and hashes ask in between whether to go on.
    #[must_use]
    pub fn paced(&self, pace: Arc<Pace>) -> Reader {
        Reader { current: Arc::clone(&self.current), pace: Some(pace) }
    }

    /// The last entry that was applied.
    pub fn applied(&self) -> LogIndex {
        self.shared().state.read().published.applied
    }

    /// A number that changes while a long entry is applied.
    pub(crate) fn steps(&self) -> u64 {
        self.shared().steps.load(Ordering::Relaxed)
    }

    /// The revision of the keyspace.
    pub fn revision(&self) -> i64 {
        self.shared().state.read().published.revision
    }

    /// The revision of the last compaction; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.shared().state.read().published.compacted
    }

    /// How far the compaction has given space back; equal to the above when done.
    pub fn purged_revision(&self) -> i64 {
        self.shared().state.read().finished
    }

    /// Range, except for what `api::check` refuses. Reads in slices.
    ///
    /// # Errors
    /// A revision that is compacted, or in the future.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Rejection> {
        if range::is_plain(request) {
            return Ok(self.plain(request));
        }
        let view = self.view(request.revision)?;
        range::answer(view.source(), request, view.published.revision)
    }

    /// The newest version of one key, which is what most requests are about.
    fn plain(&self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let shared = self.shared();
        let state = shared.state.read();
        let published = state.published;
        let revision = published.revision;
        if let Some(body) = state.keyspace.in_memory(&request.key, revision) {
            drop(state);
            Cost::count(|done| done.looks += 1);
            return range::single(body, request, revision);
        }
        let view = shared.pin(published, revision);
        drop(state);
        let source = view.source();
        let Some(pick) = source.pick(&request.key) else {
            return range::single(None, request, revision);
        };
        let version = pick.version;
        let body = source.body(pick);
        // It is asked for, so it is worth a place; but not worth waiting.
        if let Some(mut state) = shared.state.try_write() {
            state.keyspace.remember(&request.key, version, &body);
        }
        range::single(Some(body), request, revision)
    }

    pub(super) fn pace(&self) -> &Pace {
        self.pace.as_deref().unwrap_or(&|| true)
    }

    /// What a request means by its revision.
    pub(super) fn view(&self, revision: i64) -> Result<View, Rejection> {
        let mut view = self.shared().view(revision)?;
        view.pace.clone_from(&self.pace);
        Ok(view)
    }

    /// Whether a range can be read while it is sent.
    pub fn is_list(&self, request: &pb::RangeRequest) -> bool {
        range::is_list(request).unwrap_or(false)
    }

    /// The same, measured and not read yet; `None` if a request asks for
    /// anything but whole rows in their order.
    ///
    /// # Errors
    /// A revision that is compacted, or in the future.
    pub fn range_rows(&self, request: &pb::RangeRequest) -> Result<Option<RangeRows>, Rejection> {
        range::is_list(request)?.then(|| self.listing(request)).transpose()
    }

    /// Whether a range is a list, with or without values.
    #[doc(hidden)]
    pub fn has_listing(&self, request: &pb::RangeRequest) -> bool {
        range::is_natural(request) && !request.count_only
    }

    /// Measures such a list.
    ///
    /// # Errors
    /// A revision that is compacted, or in the future.
    #[doc(hidden)]
    pub fn listing(&self, request: &pb::RangeRequest) -> Result<RangeRows, Rejection> {
        let view = self.view(request.revision)?;
        Ok(Cost::uncounted(|| RangeRows::new(&view, request)))
    }

    /// The same in pieces; `bytes_target` is about what a piece should take.
    ///
    /// # Errors
    /// A revision that is compacted, or in the future.
    pub fn range_stream(
        &self,
        request: &pb::RangeRequest,
        bytes_target: usize,
    ) -> Result<RangeStream, Rejection> {
        let view = self.view(request.revision)?;
        Ok(RangeStream::new(&view, request, bytes_target))
    }

    /// A txn that only reads.
    ///
    /// # Errors
    /// A range whose revision is compacted or in the future; a txn that writes, or
    /// finds more than a message can hold.
    pub fn txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Rejection> {
        let view = self.view(0)?;
        let revision = view.published.revision;
        let decided = Decided::new(view.source(), request)?;
        decided.check(view.source(), view.published)?;
        let response = decided.read(view.source(), revision, &mut 0)?;
        Ok(pb::TxnResponse { header: range::header(revision), ..response })
    }

    /// HashKV at a revision; 0 is the current one.
    ///
    /// # Errors
    /// A revision that is compacted, or in the future.
    pub fn hash_kv(&self, revision: i64) -> Result<Hashed, Rejection> {
        hash::hash_kv(&self.shared(), revision, self.pace())
    }

    /// The HashKV that the last compactions have computed, the oldest first.
    pub fn compaction_hashes(&self) -> Vec<Hashed> {
        self.shared().hashes.lock().all()
    }

    /// A checksum over all rows that members must have alike.
    pub fn hash(&self) -> u32 {
        hash::hash(&self.shared(), self.pace())
    }

    /// The whole store as a database file of etcd's, at one entry; `begin` learns
    /// the size of the file, and makes what takes its bytes.
    ///
    /// # Errors
    /// Those of what takes the bytes.
    pub fn snapshot<W: Write>(&self, begin: impl FnOnce(u64) -> W) -> io::Result<W> {
        self.snapshot_with_revision(|bytes, _| begin(bytes))
    }

    /// Writes a [`Reader::snapshot`], and also passes its revision to `begin`.
    ///
    /// # Errors
    /// Those of the sink.
    #[doc(hidden)]
    pub fn snapshot_with_revision<W: Write>(
        &self,
        begin: impl FnOnce(u64, i64) -> W,
    ) -> io::Result<W> {
        export::write(&self.shared(), begin)
    }

    /// Writes the whole store at one entry, for [`Store::import_stream`](super::Store) of another
    /// member. From storage format 5 on, large values stay compressed.
    ///
    /// # Errors
    /// Those of the sink.
    pub fn write_stream(&self, sink: &mut dyn Write) -> io::Result<()> {
        super::snapshot::stream::write(&self.shared(), sink)
    }

    /// Bytes that the file system of the store has left.
    pub fn free_bytes(&self) -> u64 {
        self.shared().engine.free_bytes()
    }

    /// All leases: id, TTL as granted, remaining TTL of the last checkpoint (or 0).
    pub fn leases(&self) -> Vec<(LeaseId, i64, i64)> {
        self.shared().state.read().leases.all()
    }

    /// How many keys each of some leases has. The caller waits for the applier once for all.
    pub fn count_lease_keys(&self, ids: &[LeaseId]) -> Vec<usize> {
        let shared = self.shared();
        let state = shared.state.read();
        ids.iter().map(|id| state.leases.size(*id).0).collect()
    }

    /// Whether a lease exists.
    #[doc(hidden)]
    pub fn has_lease(&self, id: LeaseId) -> bool {
        self.shared().state.read().leases.exists(id)
    }

    /// One lease. Its keys are read in slices, so that writers need not wait for all of them:
    /// what is attached or detached meanwhile may be in the list or not.
    pub fn lease(&self, id: LeaseId) -> Option<LeaseView> {
        // Held, so that the store may be replaced meanwhile.
        let shared = Arc::clone(&self.shared());
        let mut keys = Vec::new();
        loop {
            let before = keys.len();
            // Before the lock is taken, because it may copy the whole list.
            keys.reserve(SLICE_KEYS_MAX);
            let ttl = shared.state.read().leases.read_on(id, &mut keys, SLICE_KEYS_MAX)?;
            if keys.len() - before < SLICE_KEYS_MAX || !(self.pace())() {
                return Some(LeaseView { ttl, keys });
            }
        }
    }

    /// All members, by id.
    pub fn members(&self) -> Vec<pb::Member> {
        self.shared().state.read().members.all().cloned().collect()
    }

    /// The first and the last key of the revisions without events, in the last entry with any.
    pub(crate) fn eventless(&self) -> Option<(Bytes, Bytes)> {
        self.shared().eventless.lock().clone()
    }

    pub(crate) fn member_count(&self) -> u64 {
        self.shared().state.read().members.all().count() as u64
    }

    /// The members that have a vote, by id.
    pub fn voters(&self) -> Vec<MemberId> {
        let shared = self.shared();
        let state = shared.state.read();
        let voters = state.members.all().filter(|member| !member.is_learner);
        voters.map(|member| MemberId(member.id)).collect()
    }

    /// Whether a member is a learner.
    pub fn is_learner(&self, member: MemberId) -> bool {
        let shared = self.shared();
        shared.has_learner.load(Ordering::Acquire)
            && shared.state.read().members.membership().learners.contains(&member)
    }

    /// The voters and learners of the cluster.
    pub fn membership(&self) -> Membership {
        self.shared().state.read().members.membership()
    }

    /// Whether a member was removed from the cluster.
    pub fn was_removed(&self, member: MemberId) -> bool {
        self.shared().state.read().members.was_removed(member)
    }

    /// The ids of the members that were removed.
    #[doc(hidden)]
    pub fn removed_members(&self) -> Vec<MemberId> {
        self.shared().state.read().members.removed().collect()
    }

    /// The version that all members will be put back to, if they will.
    pub fn downgrade(&self) -> Option<String> {
        self.shared().state.read().members.downgrade().cloned()
    }

    /// The version that the cluster speaks, once decided ("3.7.0").
    pub fn cluster_version(&self) -> Option<String> {
        self.shared().state.read().members.version().cloned()
    }

    /// The newest format of entries and rows that all members know.
    pub fn format(&self) -> u32 {
        self.shared().state.read().members.format()
    }

    /// The format in the rows, which lags [`Reader::format`] while an entry is applied.
    pub(crate) fn written_format(&self) -> Option<u32> {
        self.shared().written_format()
    }

    /// Active alarms, by type (CORRUPT first, then NOSPACE) and member.
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.shared().state.read().alarms.all()
    }

    /// Whether accounts are enforced.
    pub fn is_auth_on(&self) -> bool {
        self.shared().is_auth_on.load(Ordering::Acquire)
    }

    /// Counts the changes of accounts.
    pub fn auth_revision(&self) -> u64 {
        self.shared().state.read().accounts.revision()
    }

    /// The names of all users, in order.
    pub fn users(&self) -> Vec<String> {
        self.shared().state.read().accounts.users()
    }

    /// The names of all roles, in order.
    pub fn roles(&self) -> Vec<String> {
        self.shared().state.read().accounts.roles()
    }

    /// The roles of a user, in order.
    ///
    /// # Errors
    /// There is no such user.
    pub fn roles_of(&self, user: &str) -> Result<Vec<String>, Rejection> {
        Ok(self.shared().state.read().accounts.user(user)?.roles.clone())
    }

    /// What a role may.
    ///
    /// # Errors
    /// There is no such role.
    pub fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, Rejection> {
        Ok(self.shared().state.read().accounts.permissions(role)?)
    }

    /// The hash of a user's password, and the auth revision at which it was it.
    ///
    /// # Errors
    /// Accounts are not enforced; no such user; a user without a password.
    pub fn password_of(&self, user: &str) -> Result<(Vec<u8>, u64), Rejection> {
        let shared = self.shared();
        let state = shared.state.read();
        Ok((state.accounts.password(user)?, state.accounts.revision()))
    }

    /// Whether a change would be made now if a caller asked for it, as far as alarms
    /// and rights decide.
    ///
    /// # Errors
    /// Those with which the change would be refused.
    pub fn admits(&self, caller: &Caller, request: &Request) -> Result<(), Rejection> {
        gate::admit(&self.shared().state.read(), caller, request)
    }

    /// Whether the log would allow writes that [`Reader::admits`] refuses: authentication is on,
    /// and a role has a permission with an empty key.
    #[doc(hidden)]
    pub fn needs_exact_admission(&self) -> bool {
        self.is_auth_on() && self.shared().state.read().accounts.has_empty_keys()
    }

    /// What tells a user's password from any other that it had or will have; `None`
    /// if there is no such user. Enforced or not.
    pub fn password_mark(&self, user: &str) -> Option<Bytes> {
        let shared = self.shared();
        let state = shared.state.read();
        state.accounts.user(user).ok().map(|user| user.password.clone())
    }

    /// Whether a caller may do what only `root` may.
    ///
    /// # Errors
    /// It may not, or it has to log in.
    pub fn may_administer(&self, caller: &Caller) -> Result<(), Rejection> {
        Ok(self.shared().state.read().check(caller).administer()?)
    }

    /// Whether a caller may read a range.
    ///
    /// # Errors
    /// It may not, or it has to log in again.
    pub fn may_read(&self, caller: &Caller, key: &Bytes, end: &Bytes) -> Result<(), Rejection> {
        Ok(self.shared().state.read().check(caller).range(Access::Read, key, end)?)
    }

    /// Whether a caller may delete a range, and see what it held if it asks to.
    ///
    /// # Errors
    /// It may not, or it has to log in again.
    pub fn may_delete(
        &self,
        caller: &Caller,
        deletion: &pb::DeleteRangeRequest,
    ) -> Result<(), Rejection> {
        Ok(self.shared().state.read().check(caller).delete(deletion)?)
    }

    /// Whether a caller may do whatever a txn could come to.
    ///
    /// # Errors
    /// It may not, or it has to log in again.
    pub fn may_txn(&self, caller: &Caller, txn: &pb::TxnRequest) -> Result<(), Rejection> {
        Ok(self.shared().state.read().check(caller).txn(txn)?)
    }

    /// Whether a caller may use all keys of a lease.
    ///
    /// # Errors
    /// It may not, or it has to log in again.
    pub fn may_use(&self, caller: &Caller, id: LeaseId, access: Access) -> Result<(), Rejection> {
        Ok(self.shared().state.read().check(caller).lease(id, access)?)
    }

    /// Events of a range from revision `from` on, at most about `bytes_max` of
    /// them and looking at a bounded number of rows: call again from `next`.
    ///
    /// # Errors
    /// `Compacted` when `from` lies below the compact revision.
    pub fn history(
        &self,
        range: &KeyRange,
        from: Revision,
        bytes_max: usize,
    ) -> Result<History, Rejection> {
        self.history_within(range, from, (bytes_max, usize::MAX))
    }

    /// The same, which ends before a revision whose events take more memory than the second bound.
    pub(crate) fn history_within(
        &self,
        range: &KeyRange,
        from: Revision,
        bytes_max: (usize, usize),
    ) -> Result<History, Rejection> {
        history::history(&self.shared(), range, from, bytes_max)
    }

    /// Keeps the history from a revision on. Only the applier may call it, because only the applier
    /// knows how far a purge has come.
    pub(crate) fn hold(&self, first: i64) -> Option<history::Hold> {
        history::Hold::new(&self.shared(), first)
    }

    /// What a key held before a revision; `None` too if that is compacted.
    pub fn before(&self, key: &[u8], revision: Revision) -> Option<KeyValue> {
        history::before(&self.shared(), key, revision)
    }

    /// The revisions at which a key changed, the newest first, and whether the change was a
    /// deletion. Those that a compaction has made unreadable are left out.
    pub fn versions(&self, key: &[u8], max: usize) -> Vec<(Revision, bool)> {
        let shared = self.shared();
        let state = shared.state.read();
        let (newest, compacted) = (state.published.revision, state.published.compacted);
        let Some(index) = state.keyspace.get(key) else { return Vec::new() };
        let oldest = index.survivor(compacted).map_or(compacted, |version| version.main);
        let mut versions = Vec::new();
        for version in index.since(oldest).rev().skip_while(|version| version.main > newest) {
            let (revision, last) = (Revision(version.main), versions.last());
            // A txn may change a key twice, and readers see the last change.
            if last.is_none_or(|(known, _)| *known != revision) {
                if versions.len() == max {
                    break;
                }
                versions.push((revision, version.deleted));
            }
        }
        versions
    }

    /// The sizes that Status reports.
    pub fn sizes(&self) -> Sizes {
        let shared = self.shared();
        let state = shared.state.read();
        Sizes {
            total: state.allocated.max(state.in_use()),
            in_use: state.in_use(),
            quota: shared.quota.load(Ordering::Relaxed),
        }
    }

    /// Changes the quota of this member, in bytes; 0 or less is none.
    pub fn set_quota(&self, bytes: i64) {
        self.shared().quota.store(bytes, Ordering::Relaxed);
    }

    /// Keys alive.
    pub fn keys_total(&self) -> u64 {
        self.shared().state.read().keyspace.len() as u64
    }

    /// Whether a request would not fit into the quota (etcd's cost estimate).
    pub fn exceeds_quota(&self, request: &Request) -> bool {
        let Sizes { total, quota, .. } = self.sizes();
        let cost = gate::cost(request);
        quota > 0 && cost > 0 && total.saturating_add(signed(cost)) >= quota
    }
}
