//! Checks that members agree, also after restarts: one raft leader in a term, one entry at
//! an index, one state after it.

use std::collections::BTreeMap;

use kat_core::consensus::CommittedEntry;
use kat_core::replica::Status;
use kat_core::store::Reader;
use kat_core::store::stock::is_etcd_entry;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::log;
use prost::Message as _;

/// The state is compared behind every so many entries.
const COMPARE_EVERY: u64 = 16;
/// The first storage format that release 0.5.0 does not have.
const FORMAT_AFTER_0_5_0: u32 = 5;

/// What any member ever said.
#[derive(Default)]
pub struct Agreement {
    leaders: BTreeMap<u64, MemberId>,
    entries: BTreeMap<LogIndex, CommittedEntry>,
    states: BTreeMap<LogIndex, String>,
    /// The last index after which a store had a storage format of release 0.5.0.
    last_of_old_format: LogIndex,
}

impl Agreement {
    /// A member says where it stands.
    pub fn on_standing(&mut self, member: MemberId, standing: &Status) -> Result<(), String> {
        if !standing.is_leader {
            return Ok(());
        }
        let term = standing.term.0;
        let leader = *self.leaders.entry(term).or_insert(member);
        if leader == member {
            return Ok(());
        }
        Err(format!("{leader} and {member} both lead in term {term}"))
    }

    /// A member says what was committed.
    pub fn on_committed(&mut self, member: MemberId, entry: &CommittedEntry) -> Result<(), String> {
        let held = self.entries.entry(entry.index).or_insert_with(|| entry.clone());
        if held == entry {
            return Ok(());
        }
        Err(format!("{member} committed {entry:?}, another member {held:?}"))
    }

    /// A member's store now stands at `index`.
    pub fn on_applied(
        &mut self,
        member: MemberId,
        index: LogIndex,
        reader: &Reader,
    ) -> Result<(), String> {
        if reader.applied() != index {
            return Err(format!("{member} applied {index} and says {}", reader.applied()));
        }
        if reader.format() < FORMAT_AFTER_0_5_0 {
            self.last_of_old_format = self.last_of_old_format.max(index);
        }
        if !index.0.is_multiple_of(COMPARE_EVERY) {
            return Ok(());
        }
        self.compare(member, index, reader)
    }

    /// Compares the state of a member with that of all before it at this index.
    pub fn compare(
        &mut self,
        member: MemberId,
        index: LogIndex,
        reader: &Reader,
    ) -> Result<(), String> {
        let state = describe(reader);
        let held = self.states.entry(index).or_insert_with(|| state.clone());
        if *held == state {
            return Ok(());
        }
        Err(format!("at index {index} {member} holds\n    {state}\n  another member\n    {held}"))
    }

    /// The term of the entry at an index.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.entries.get(&index).map(|entry| entry.term)
    }

    /// How many raft leaders there were.
    pub fn leaders(&self) -> usize {
        self.leaders.len()
    }

    /// How many entries there are.
    pub fn entries(&self) -> usize {
        self.entries.len()
    }

    /// Counts the commands with compressed values. Fails for one in a storage format of release
    /// 0.5.0: a member of that release would crash at it.
    pub fn count_compressed_commands(&self) -> Result<u64, String> {
        let mut count = 0;
        for (index, entry) in self.entries.iter().filter(|(_, it)| !is_etcd_entry(&it.data)) {
            let entry = log::Entry::decode(entry.data.clone()).map_err(|why| why.to_string())?;
            let compressed = entry.commands.iter().filter(|it| it.request.is_none()).count();
            if 0 < compressed && *index <= self.last_of_old_format {
                return Err(format!("entry {index} is compressed before the format allows it"));
            }
            count += compressed as u64;
        }
        Ok(count)
    }
}

fn describe(reader: &Reader) -> String {
    let mut leases = reader.leases();
    leases.sort();
    let roles: Vec<_> = reader.roles().iter().map(|role| reader.permissions_of(role)).collect();
    format!(
        "revision {} compacted {} hash {:?} leases {leases:?} members {:?} alarms {:?} \
         roles {roles:?}",
        reader.revision(),
        reader.compact_revision(),
        reader.hash_kv(0).map(|hashed| hashed.hash),
        reader.membership(),
        reader.alarms(),
    )
}
