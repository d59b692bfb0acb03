//! A migration without files, for the simulator and the fuzzer. It runs the same conversions as
//! the agent.

use std::io::Cursor;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::back::EtcdExport;
use super::log::EtcdLog;
use super::members::SnapMembership;
use super::snap::read_base;
use super::takeover::Takeover;
use crate::consensus::set_first_boot;
use crate::replica::failure::Outcome;
use crate::replica::open::Engines;
use crate::replica::received::ReceivedSnapshot;
use crate::replica::replica::Replica;
use crate::store::stock::{self, Limits};
use kat_proto::kat::peer;

/// The database, `.snap` file and WAL of a stock etcd member, in memory.
#[derive(Clone, Debug, Default)]
pub struct EtcdFiles {
    pub database: Vec<u8>,
    pub snap: Option<Vec<u8>>,
    pub wal: Vec<u8>,
}

impl EtcdFiles {
    /// Converts a stopped kat member to etcd's files; `None` if it cannot be rolled back to etcd.
    pub fn of(engines: &Engines) -> Option<EtcdFiles> {
        let member = EtcdExport::new(engines).ok()?;
        let mut files = EtcdFiles { snap: member.snap(), ..EtcdFiles::default() };
        member.write_database(&mut files.database).ok()?;
        member.write_wal(&mut files.wal).ok()?;
        Some(files)
    }

    /// Converts etcd's files to a kat member in empty `engines`. `boot` is the initial value of the
    /// member's counter of starts.
    ///
    /// # Errors
    /// Fails if the files are damaged, or kat cannot continue from them.
    pub fn take_over(
        &self,
        engines: &Engines,
        boot: u64,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let log = EtcdLog::read(vec![(String::new(), Cursor::new(&self.wal))])?;
        let mut facts = stock::inspect(Cursor::new(&self.database))?;
        let base = match log.snapshots().next().zip(self.snap.clone()) {
            Some(((index, _), file)) => read_base(index, Bytes::from(file), facts.needs_roster())?,
            None => SnapMembership::empty(facts.needs_roster()),
        };
        let mut takeover = Takeover::new(log, &mut facts, base, Limits::default())?;

        let state = engines.states.open(0)?;
        stock::import(&*state, Cursor::new(&self.database), takeover.source())?;
        stock::begin_compatible(&*state);
        takeover.write_log(&*engines.log)?;
        set_first_boot(&*engines.log, boot);
        Ok(())
    }
}

/// Puts a new member into the compatible phase of a migration, in which its log uses etcd's entry
/// format.
pub fn begin_compatible(engines: &Engines) {
    stock::begin_compatible(&*engines.states.open(0).expect("the member exists"));
}

/// Returns a member's store as a bbolt database, and sets the matching raft snapshot in `message`;
/// `None` unless the member is in an unfinished migration from etcd.
pub fn export(replica: &Replica, message: &mut peer::Message) -> Option<Vec<u8>> {
    let written = replica.reader().export_for_etcd(|view| {
        message.snapshot = Some(Box::new(view.raft_snapshot()));
        Vec::new()
    });
    written.ok()
}

/// Imports a snapshot in etcd's format, the result of [`export`], into `replica`.
///
/// # Panics
/// Panics if the member refuses the snapshot.
pub fn import(replica: &Replica, message: peer::Message, database: &[u8]) -> ReceivedSnapshot {
    replica.import_etcd(message, Cursor::new(database)).expect("a member has written the snapshot")
}

/// Proposes on a leader the entry that finishes the migration from etcd, and returns the receiver
/// of the outcome; `None` if the migration is already finished there.
pub fn finish(replica: &Replica) -> Option<oneshot::Receiver<Outcome>> {
    if !replica.reader().is_compatible() {
        return None;
    }
    replica.submit_migration_finish(replica.reader().membership(), "3.7.0".to_owned()).ok()
}
