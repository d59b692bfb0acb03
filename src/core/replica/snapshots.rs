//! Receives snapshots: a copy of the leader's store replaces that of a follower which lags too far.
//!
//! ```text
//!   connection        driver                writer              applier
//!   import ──▶ raft: is it needed? ──▶ one batch: the log ──▶ replace
//!   (a new            (answer)          begins behind it, and   (readers, leases,
//!   generation)                         names the generation)    watchers)
//! ```
//!
//! - The new store is durable in its own engine before it is offered to raft.
//! - A crash before the log's batch leaves the old store and log; a crash after it leaves the new
//!   ones. The next start removes any engine that the log does not name.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::inbox::Input;
use super::open::UnusableMember;
use super::received::{ReceivedSnapshot, RestoredStore};
use super::replica::Replica;
use crate::engine::Engine;
use crate::store::stock::{self, RaftConfState, Roster, TakeoverPosition, UnreadableEtcdData};
use crate::store::{self, ImportError, ImportSummary, Membership, Store};
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::kat::peer;

impl Replica {
    /// Imports the snapshot data of a raft message into a new store generation (a numbered
    /// directory), and opens that store. This blocks for a time proportional to the store's size.
    ///
    /// # Errors
    /// Fails if the stream ends early or is damaged, or a newer version of kat wrote it. The
    /// partial import is then deleted.
    pub fn import(
        &self,
        message: peer::Message,
        stream: impl Read,
    ) -> Result<ReceivedSnapshot, UnusableMember> {
        let cluster = self.identity().cluster;
        self.import_into_new_generation(message, |engine| {
            Store::import_stream(engine, stream, cluster)
        })
    }

    /// Creates a temporary file for the bbolt database of a snapshot in etcd's format.
    pub fn scratch_file(&self) -> io::Result<File> {
        self.shared_state().generations.scratch_file()
    }

    /// Imports a snapshot in etcd's bbolt format, otherwise like [`Replica::import`]. A leader
    /// sends that format only until the migration from etcd is finished.
    pub fn import_etcd(
        &self,
        mut message: peer::Message,
        database: impl Read + Seek,
    ) -> Result<ReceivedSnapshot, UnusableMember> {
        let snapshot = message.snapshot.take().unwrap_or_default();
        let cluster = self.identity().cluster;
        self.import_into_new_generation(message, |engine| {
            import_etcd(engine, cluster, &snapshot, database)
        })
    }

    /// Checks a snapshot in etcd's format for keys of the v2 API. A new member refuses such keys,
    /// as does kat's first start on etcd's data directory. An existing member ignores them, as it
    /// ignores v2 writes in the log.
    pub fn check_v2_keys(&self, message: &peer::Message) -> Result<(), &'static str> {
        let v2_store = message.snapshot.as_ref().map(|snapshot| Roster::from_json(&snapshot.data));
        if !matches!(v2_store, Some(Err(UnreadableEtcdData::V2Data))) {
            return Ok(());
        }
        if self.reader().members().is_empty() {
            return Err("the cluster has v2 data, which kat does not serve");
        }
        tracing::warn!("the leader's snapshot has v2 data, which this member does not keep");
        Ok(())
    }

    fn import_into_new_generation(
        &self,
        message: peer::Message,
        fill: impl FnOnce(&dyn Engine) -> Result<ImportSummary, ImportError>,
    ) -> Result<ReceivedSnapshot, UnusableMember> {
        let shared = self.shared_state();
        let imports = &self.counters().imports;

        // The snapshot gets a directory of its own, so that the member keeps its store if the
        // transfer fails or raft refuses the snapshot.
        let generation = shared.last_generation.fetch_add(1, Ordering::Relaxed) + 1;
        imports.inc();
        let received = self.import_and_open_store(message, fill, generation);
        imports.dec();
        received.inspect_err(|_why| shared.generations.remove(generation))
    }

    /// Fills the engine of a new store generation with `fill`, opens and checks that store, and
    /// describes it in the message for raft.
    fn import_and_open_store(
        &self,
        mut message: peer::Message,
        fill: impl FnOnce(&dyn Engine) -> Result<ImportSummary, ImportError>,
        generation: u64,
    ) -> Result<ReceivedSnapshot, UnusableMember> {
        let shared = self.shared_state();
        let engine = shared
            .generations
            .open(generation)
            .map_err(|why| UnusableMember::Damaged(format!("a new store: {why}")))?;
        let damaged = |why: store::StoreDamage| UnusableMember::Damaged(why.to_string());
        let imported = fill(&*engine).map_err(|why| match why {
            ImportError::Newer(writer) => UnusableMember::Newer(writer),
            ImportError::Damaged(why) => damaged(why),
        })?;
        let store = Store::open(engine, &shared.store_options).map_err(damaged)?;

        // raft accepts any newer snapshot, so the comparison with this member's writes comes first.
        self.check_snapshot_continues_store(&store.reader())?;

        // The store that was sent may be newer than the leader's message says, so raft gets the
        // position and the members of that store.
        let ImportSummary { index, term, .. } = imported;
        let metadata = peer::SnapshotMetadata {
            conf_state: Some(membership_to_conf_state(&store.reader().membership())),
            index: index.0,
            term: term.0,
        };
        message.snapshot =
            Some(Box::new(peer::Snapshot { metadata: Some(metadata), ..Default::default() }));
        Ok(ReceivedSnapshot { message, restored: RestoredStore { store, generation, index, term } })
    }

    /// Offers an imported snapshot to raft, and returns the receiver of raft's decision. An
    /// accepted snapshot soon replaces the store. A refused one comes back as the error, for
    /// [`Replica::discard`].
    pub fn install(
        &self,
        received: ReceivedSnapshot,
    ) -> oneshot::Receiver<Result<(), Box<ReceivedSnapshot>>> {
        let (answer, decision) = oneshot::channel();
        self.shared_state().inbox.push_input(Input::Snapshot(Box::new(received), answer));
        decision
    }

    /// Closes an imported snapshot that raft does not need, and removes its files. This blocks.
    pub fn discard(&self, received: ReceivedSnapshot) {
        let generation = received.restored.generation;
        drop(received);
        self.shared_state().generations.remove(generation);
    }
}

/// Imports a snapshot in etcd's format into an empty engine.
#[allow(unreachable_pub, reason = "exported with the feature `testing`")]
pub fn import_etcd(
    engine: &dyn Engine,
    cluster: ClusterId,
    snapshot: &peer::Snapshot,
    mut database: impl Read + Seek,
) -> Result<ImportSummary, ImportError> {
    let bad = |why: &dyn Display| store::StoreDamage(format!("bad snapshot: {why}"));
    let mut facts = stock::inspect(&mut database).map_err(|why| bad(&why))?;
    facts.forget_outdated();
    let (index, term) = match &snapshot.metadata {
        Some(metadata) => (metadata.index, metadata.term),
        None => (0, 0),
    };
    // The database may be behind the snapshot's position, but never ahead. Term 0 means that the
    // snapshot has no position.
    if facts.index.0 > index || term == 0 {
        return Err(bad(&format!("its database holds entry {}, not {index}", facts.index)).into());
    }

    // The roster is the member list of etcd's v2 store. It is used where the database's own list
    // may be outdated.
    let mut roster = None;
    if facts.needs_roster() {
        let listed = Roster::from_snapshot(snapshot).map_err(|why| bad(&why))?;
        if !listed.members().is_empty() {
            roster = Some(listed);
        }
    }
    let list = roster.as_ref().map_or(facts.members, Roster::members);

    // `votes` are raft's voters and learners, which may disagree with etcd's member list.
    let votes = RaftConfState::from_snapshot(snapshot)
        .unwrap_or_else(|| RaftConfState::from_member_list(&list));
    if let Some(voter) = votes.voter_missing_from_list(&list) {
        return Err(bad(&format!("raft's voter {voter} is not in the member list")).into());
    }
    for member in votes.members_missing_from_raft(&list) {
        let hint = format!("etcdctl member remove {member}");
        tracing::warn!(hint, "the leader lists a member that raft does not know: it is left out");
    }

    let source =
        TakeoverPosition { cluster, position: (LogIndex(index), Term(term)), roster, votes };
    let imported = stock::import(engine, database, &source)?;
    stock::begin_compatible(engine);
    Ok(imported)
}

pub(super) fn membership_to_conf_state(members: &Membership) -> peer::ConfState {
    let ids = |members: &[MemberId]| members.iter().map(|member| member.0).collect();
    peer::ConfState {
        voters: ids(&members.voters),
        learners: ids(&members.learners),
        ..peer::ConfState::default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::replica::{NoPeers, found_in_memory, join_in_memory, start_in_memory};
    use crate::store::{Caller, FORMAT, Request, TokenChange};
    use kat_proto::etcdserverpb as pb;
    use kat_proto::ids::LogIndex;
    use kat_proto::kat::log::{ClusterVersion, MemberAdd};

    /// Returns the snapshot stream and applied index of member 2, which has added learner 1.
    async fn sent_store(format: u32) -> (Vec<u8>, LogIndex) {
        let founder = pb::Member { id: 2, ..pb::Member::default() };
        let engines = found_in_memory(MemberId(2), vec![founder]);
        let running = start_in_memory(engines, Arc::new(NoPeers));
        let replica = running.replica();
        replica.ready().await.unwrap();
        let member = pb::Member { id: 1, is_learner: true, ..pb::Member::default() };
        let add = MemberAdd { member: Some(member), learners_max: 1, replaces: 0 };
        replica.change_members(&Caller::default(), Request::MemberAdd(add)).await.unwrap();
        let version = "3.7.0".to_owned();
        let writer = "9.8.7".to_owned();
        let decision = Request::ClusterVersion(ClusterVersion { version, format, writer });
        replica.propose(&Caller::default(), decision).await.unwrap();
        let mut stream = Vec::new();
        replica.reader().write_stream(&mut stream).unwrap();
        let applied = replica.reader().applied();
        running.stop();
        (stream, applied)
    }

    #[tokio::test]
    async fn a_store_of_a_newer_version_is_not_called_damaged() {
        let (stream, _) = sent_store(FORMAT + 1).await;
        let running = start_in_memory(join_in_memory(MemberId(1)), Arc::new(NoPeers));
        let refused = running.replica().import(peer::Message::default(), &*stream);
        let text = refused.err().unwrap().to_string();
        assert!(text.starts_with("kat 9.8.7 wrote the store: install"), "{text}");
        running.stop();
    }

    #[tokio::test]
    async fn nothing_stays_of_a_store_that_arrives_in_part() {
        let (stream, _) = sent_store(FORMAT).await;
        let engines = join_in_memory(MemberId(1));
        let running = start_in_memory(engines.clone(), Arc::new(NoPeers));
        let part = &stream[..stream.len() - 1];
        let refused = running.replica().import(peer::Message::default(), part).unwrap_err();
        assert_eq!(refused.to_string(), "store: bad snapshot: it ends early");
        assert!(engines.states.exists(0) && !engines.states.exists(1));
        running.stop();
    }

    #[tokio::test]
    async fn a_store_that_arrives_ends_logins_and_comes_back_if_it_is_not_needed() {
        let (stream, index) = sent_store(FORMAT).await;
        let engines = join_in_memory(MemberId(1));
        let running = start_in_memory(engines.clone(), Arc::new(NoPeers));
        let replica = running.replica();
        let token = "alice.0".to_owned();
        let user = "alice".to_owned();
        let login = TokenChange::Assigned { token: token.clone(), user, password: <_>::default() };
        let shared = replica.shared_state();
        shared.tokens.apply_token_changes(vec![login], shared.now());
        let is_logged_in =
            || shared.tokens.authenticate(&token, shared.now(), Duration::MAX).is_some();
        assert!(is_logged_in());
        let receive = || {
            let r#type = peer::MessageType::MsgSnapshot.into();
            let message = peer::Message { r#type, from: 2, to: 1, term: 9, ..Default::default() };
            replica.import(message, &*stream).unwrap()
        };
        replica.install(receive()).await.unwrap().unwrap();
        replica.applied(index).await;
        // An entry in the snapshot may have revoked the token.
        assert!(!is_logged_in());
        let refused = replica.install(receive()).await.unwrap().unwrap_err();
        replica.discard(*refused);
        assert!(engines.states.exists(1) && !engines.states.exists(2));
        running.stop();
    }
}
