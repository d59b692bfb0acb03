//! [`Takeover`]: makes a member of kat from the database and the WAL of a stock member.

use std::io::{Read, Seek};

use super::log::{Aligned, EtcdLog, Located};
use super::unfit::{Unfit, damaged};
use crate::consensus::{Identity, transfer};
use crate::engine::Engine;
use crate::ids::{LogIndex, Term};
use crate::proto::etcdserverpb::Member;
use crate::store::etcd::{Facts, Limits, Roster, Source, Subject};

/// The applied entries that are kept for members that lag, as in etcd, and their bytes.
const KEPT_ENTRIES_MAX: usize = 5000;
const KEPT_BYTES_MAX: u64 = 16 << 20;

/// A log that was verified against its database.
pub(crate) struct Takeover<F> {
    log: EtcdLog<F>,
    aligned: Aligned,
    source: Source,
    /// The members and the cluster version, with the changes that the database lacks.
    newest: Roster,
}

impl<F: Read + Seek> Takeover<F> {
    /// Checks that kat can continue a log. `base` is the v2 store of a snapshot, with the index of
    /// that, if the members of the database may be outdated. The conditions in `database` are
    /// brought up to the last entry.
    pub(crate) fn new(
        mut log: EtcdLog<F>,
        database: &mut Facts,
        base: Option<(LogIndex, Roster)>,
        limits: Limits,
    ) -> Result<Takeover<F>, Unfit> {
        let aligned = log.align(database)?;
        let (entries, applied) = (&aligned.entries, aligned.position.0.0);
        let (before, after) = entries.split_at(entries.partition_point(|it| it.index <= applied));
        let roster = base.map(|(LogIndex(index), roster)| {
            if before.first().is_some_and(|first| first.index > index + 1) {
                return Err(damaged(format!("no .snap file goes with entry {}", before[0].index)));
            }
            let later = &before[before.partition_point(|it| it.index <= index)..];
            replay(&mut log, later, roster, limits)
        });
        let roster = roster.transpose()?;
        let members = roster.as_ref().map_or_else(|| database.members.clone(), Roster::members);
        let version = roster.as_ref().and_then(Roster::version);
        let newest = Roster::new(members, version.or(database.cluster_version.as_ref()));
        for entry in after {
            log.check(entry)?;
            if entry.subject == Some(Subject::Condition) {
                database.follow(&log.entry(entry)?.data);
            }
        }
        let newest = replay(&mut log, after, newest, limits)?;
        let source = Source { cluster: log.identity().cluster, position: aligned.position, roster };
        Ok(Takeover { log, aligned, source, newest })
    }

    pub(crate) fn identity(&self) -> Identity {
        self.log.identity()
    }

    /// Returns what the import of the database needs.
    pub(crate) fn source(&self) -> &Source {
        &self.source
    }

    /// Returns the members after the last entry.
    pub(crate) fn members(&self) -> Vec<Member> {
        self.newest.members()
    }

    /// Returns the cluster version after the last entry.
    pub(crate) fn cluster_version(&self) -> Option<&String> {
        self.newest.version()
    }

    /// Returns the bytes of the entries that the new log gets.
    pub(crate) fn log_bytes(&self) -> u64 {
        kept(&self.aligned).1.iter().map(|entry| entry.bytes).sum()
    }

    /// Writes the new log: every entry after the database, committed or not, and some before.
    pub(crate) fn write_log(&mut self, engine: &dyn Engine) -> Result<(), Unfit> {
        let ((cut, entries), identity) = (kept(&self.aligned), self.identity());
        let entries = entries.iter().map(|entry| self.log.entry(entry));
        transfer::import(engine, identity, cut, self.aligned.hard_state, entries)
    }
}

/// Returns the position before the new log, and its entries.
fn kept(Aligned { position, entries, .. }: &Aligned) -> ((LogIndex, Term), &[Located]) {
    let applied = entries.partition_point(|entry| entry.index <= position.0.0);
    let mut bytes = 0;
    let fits = |entry: &&Located| {
        bytes += entry.bytes;
        bytes <= KEPT_BYTES_MAX && entry.subject.is_some()
    };
    // The first entry only gives its term to the cut, so a new member always gets a snapshot.
    let candidates = entries[..applied].iter().skip(1).rev().take(KEPT_ENTRIES_MAX);
    let begin = applied - candidates.take_while(fits).count();
    let cut = entries[..begin].last().map(|entry| (LogIndex(entry.index), Term(entry.term)));
    (cut.unwrap_or(*position), &entries[begin..])
}

/// Applies the entries that change the members or the version.
fn replay<F: Read + Seek>(
    log: &mut EtcdLog<F>,
    entries: &[Located],
    mut roster: Roster,
    limits: Limits,
) -> Result<Roster, Unfit> {
    for entry in entries {
        match entry.subject {
            Some(Subject::Members | Subject::MembersSince35) => {
                let data = transfer::payload(log.entry(entry)?).map_err(damaged)?;
                roster.apply(&data, limits).map_err(|why| Unfit::of_entry(entry.index, why))?;
            }
            // The database holds any other request, but not one of the v2 API.
            None if matches!(log.check(entry), Err(Unfit::V2Data)) => return Err(Unfit::V2Data),
            _ => {}
        }
    }
    Ok(roster)
}
