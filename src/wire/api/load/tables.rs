//! [`LoadTables`]: the load of a period by client and prefix, by key and by watch, in bounded
//! memory.
//!
//! A table counts exactly up to `UNSAMPLED_ENTRIES_MAX` entries. After that a call adds an entry
//! only with a probability proportional to its CPU time (work), and existing entries keep counting
//! ("sample and hold"). So a heavy client or key gets an entry at once, and a million light ones
//! cost little.
//!
//! A call that gets no entry for its pair of client and prefix counts for each of the two alone.
//! So a client with a million prefixes is found, and so is a prefix with a million clients.

use std::cmp::Reverse;

use ahash::AHashMap;

use super::counts::{Client, Counts};

/// The number of entries that a table adds without sampling, and keeps when it is pruned.
pub(super) const UNSAMPLED_ENTRIES_MAX: usize = 256;
/// The number of entries at which a thread's tables are merged into the member's tables.
const SHARD_ENTRIES_MAX: usize = 2 * UNSAMPLED_ENTRIES_MAX;
/// A call that uses at least this much CPU time, in nanoseconds, always gets an entry in a load
/// table; cheaper calls are sampled. A get uses a hundredth of this time.
const ALWAYS_SAMPLED_CPU_NANOS: u64 = 1 << 21;

/// One call, or one response of a stream, as the input to the load tables.
pub(super) struct CallRecord<'a> {
    pub(super) client: &'a Client,
    pub(super) port: u16,
    pub(super) op: &'static str,
    /// The prefix under which the call is counted, and its exact key; `None` for calls without
    /// keys, such as lease calls.
    pub(super) group: Option<&'a [u8]>,
    pub(super) key: Option<&'a [u8]>,
    pub(super) is_prefix: bool,
    /// The call's statistics without latencies, which would allocate.
    pub(super) counts: &'a Counts,
    pub(super) micros: Option<u64>,
}

/// Keyed hashes of a call's client, prefix and key. Load table entries are identified by these
/// hashes alone.
#[derive(Clone, Copy)]
pub(super) struct RecordHashes {
    /// The hashes of the client, of the operation and prefix, and of the operation and key.
    pub(super) client: u64,
    pub(super) group: u64,
    pub(super) key: u64,
}

/// One row of a load table: a group of calls that are counted together.
#[derive(Clone)]
pub(super) struct LoadTableEntry {
    id: u64,
    hashes: RecordHashes,
    pub(super) op: &'static str,
    /// The prefix or key.
    pub(super) key: Option<Box<[u8]>>,
    pub(super) is_prefix: bool,
    /// The client and the port of its connection. Among several, the one that causes most of the
    /// CPU time, or any if none does (the majority vote of Boyer and Moore).
    pub(super) client: Client,
    pub(super) port: u16,
    /// The vote margins of `client` and of `port` in the Boyer-Moore majority vote, in nanoseconds
    /// of CPU time.
    client_lead: u64,
    port_lead: u64,
    pub(super) counts: Counts,
}

impl LoadTableEntry {
    fn vote_for_top_client(&mut self, client: &Client, hash: u64, port: u16, work: u64) {
        if hash == self.hashes.client {
            self.client_lead = self.client_lead.saturating_add(work);
            if port == self.port {
                self.port_lead = self.port_lead.saturating_add(work);
            } else if apply_opposing_vote(&mut self.port_lead, work) {
                self.port = port;
            }
        } else if apply_opposing_vote(&mut self.client_lead, work) {
            self.client.clone_from(client);
            self.hashes.client = hash;
            self.port = port;
            self.port_lead = self.client_lead;
        }
    }

    fn count_record(&mut self, record: &CallRecord<'_>, hashes: RecordHashes) {
        self.vote_for_top_client(record.client, hashes.client, record.port, record.counts.work);
        self.counts.add(record.counts);
        if let Some(micros) = record.micros {
            self.counts.latencies.observe(micros);
        }
    }

    /// Scales the entry's CPU time to `percent` percent.
    fn scale_cpu_time(mut self, percent: u64) -> LoadTableEntry {
        for work in [&mut self.counts.work, &mut self.client_lead, &mut self.port_lead] {
            *work = work.saturating_mul(percent) / 100;
        }
        self
    }
}

/// Does one step of the Boyer-Moore majority vote: subtracts a challenger's CPU time, `work`, from
/// the current candidate's margin, `lead`. Returns whether the challenger becomes the candidate.
fn apply_opposing_vote(lead: &mut u64, work: u64) -> bool {
    let wins = work > *lead;
    *lead = lead.abs_diff(work);
    wins
}

/// A bounded table of load entries, indexed by ID.
#[derive(Default)]
pub(super) struct LoadTable {
    pub(super) entries: Vec<LoadTableEntry>,
    places: AHashMap<u64, usize>,
    /// Whether calls were left out, so that the counts are lower bounds.
    pub(super) is_lossy: bool,
}

impl LoadTable {
    /// Adds a call to the entry `id`, which is created with `key` if needed. Returns false if
    /// sampling left the call out.
    fn count_record(&mut self, id: u64, key: Option<&[u8]>, call: &mut HashedRecord<'_>) -> bool {
        let HashedRecord { record, hashes, .. } = *call;
        if let Some(at) = self.places.get(&id) {
            self.entries[*at].count_record(record, hashes);
            return true;
        }

        // In a large table, a call gets a new entry with a probability proportional to its CPU time
        // (`work`).
        if self.entries.len() >= UNSAMPLED_ENTRIES_MAX
            && call.dice.next_random() % ALWAYS_SAMPLED_CPU_NANOS >= record.counts.work
        {
            self.is_lossy = true;
            return false;
        }

        let mut entry = LoadTableEntry {
            id,
            hashes,
            op: record.op,
            key: key.map(Box::from),
            is_prefix: record.is_prefix,
            client: record.client.clone(),
            port: record.port,
            client_lead: 0,
            port_lead: 0,
            counts: Counts::default(),
        };
        entry.count_record(record, hashes);
        self.merge_entry(entry);
        true
    }

    fn merge_entry(&mut self, entry: LoadTableEntry) {
        let at = *self.places.entry(entry.id).or_insert(self.entries.len());
        match self.entries.get_mut(at) {
            Some(ours) => {
                ours.vote_for_top_client(
                    &entry.client,
                    entry.hashes.client,
                    entry.port,
                    entry.client_lead,
                );
                ours.counts.add(&entry.counts);
            }
            None => self.entries.push(entry),
        }
    }

    fn merge(&mut self, other: LoadTable) {
        self.is_lossy |= other.is_lossy;
        for entry in other.entries {
            self.merge_entry(entry);
        }
    }

    /// Keeps the `UNSAMPLED_ENTRIES_MAX` entries with the most CPU time, and returns the removed
    /// entries.
    fn prune(&mut self) -> Vec<LoadTableEntry> {
        if self.entries.len() <= UNSAMPLED_ENTRIES_MAX {
            return Vec::new();
        }

        self.entries
            .select_nth_unstable_by_key(UNSAMPLED_ENTRIES_MAX, |entry| Reverse(entry.counts.work));
        let light = self.entries.split_off(UNSAMPLED_ENTRIES_MAX);
        self.entries.shrink_to_fit();
        self.places = self.entries.iter().enumerate().map(|(at, entry)| (entry.id, at)).collect();
        self.is_lossy = true;
        light
    }
}

/// A record with its hashes and the random generator, as they are passed to each table.
struct HashedRecord<'a> {
    record: &'a CallRecord<'a>,
    hashes: RecordHashes,
    dice: &'a mut SamplingRng,
}

/// Random numbers for sampling, from a linear congruential generator with Knuth's constants.
#[derive(Default)]
pub(super) struct SamplingRng(u64);

impl SamplingRng {
    fn next_random(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = self.0.wrapping_add(1_442_695_040_888_963_407);
        self.0 >> 32
    }
}

/// The load tables of one period.
#[derive(Default)]
pub(super) struct LoadTables {
    /// The calls by client, operation and prefix.
    pub(super) pairs: LoadTable,
    /// The calls that are not in `pairs`, by client and operation.
    pub(super) clients: LoadTable,
    /// The calls that are not in `pairs`, by operation and prefix.
    pub(super) prefixes: LoadTable,
    /// The calls by operation and key, without watches.
    pub(super) keys: LoadTable,
    /// The watches by client and watched range.
    pub(super) watches: LoadTable,
    /// The CPU time of all calls, in nanoseconds, including the calls that sampling left out.
    pub(super) work: u64,
}

impl LoadTables {
    /// Adds a call to the tables by client and prefix, and to the table by key or by watch.
    pub(super) fn count_record(
        &mut self,
        record: &CallRecord<'_>,
        hashes: RecordHashes,
        dice: &mut SamplingRng,
    ) {
        let call = &mut HashedRecord { record, hashes, dice };
        self.work = self.work.saturating_add(record.counts.work);
        if !self.pairs.count_record(hashes.client ^ hashes.group, record.group, call) {
            self.clients.count_record(client_op_entry_id(hashes, record.op), None, call);
            self.prefixes.count_record(hashes.group, record.group, call);
        }

        if record.op == super::subject::WATCH_OP_NAME {
            self.watches.count_record(hashes.client ^ hashes.key, record.key, call);
        } else if record.key.is_some() {
            self.keys.count_record(hashes.key, record.key, call);
        }
    }

    /// Whether any table has `SHARD_ENTRIES_MAX` entries, so that the thread must merge its tables
    /// into the member's.
    pub(super) fn is_full(&self) -> bool {
        self.all().iter().any(|table| table.entries.len() >= SHARD_ENTRIES_MAX)
    }

    /// Adds the counts of another thread or period; `prune` must follow.
    pub(super) fn merge(&mut self, other: LoadTables) {
        self.pairs.merge(other.pairs);
        self.clients.merge(other.clients);
        self.prefixes.merge(other.prefixes);
        self.keys.merge(other.keys);
        self.watches.merge(other.watches);
        self.work = self.work.saturating_add(other.work);
    }

    /// Shrinks each table to the `UNSAMPLED_ENTRIES_MAX` entries with the most CPU time.
    pub(super) fn prune(&mut self) {
        // A pair that loses its entry still counts for its client, and for its prefix.
        for pair in self.pairs.prune() {
            let id = client_op_entry_id(pair.hashes, pair.op);
            self.clients.merge_entry(LoadTableEntry { id, key: None, ..pair.clone() });
            self.prefixes.merge_entry(LoadTableEntry { id: pair.hashes.group, ..pair });
        }

        for table in [&mut self.clients, &mut self.prefixes, &mut self.keys, &mut self.watches] {
            table.prune();
        }
    }

    /// Returns a copy whose CPU times are scaled to `percent` percent.
    pub(super) fn with_scaled_cpu_time(&self, percent: u64) -> LoadTables {
        let [pairs, clients, prefixes, keys, watches] = self.all().map(|table| LoadTable {
            entries: table
                .entries
                .iter()
                .map(|entry| entry.clone().scale_cpu_time(percent))
                .collect(),
            places: table.places.clone(),
            is_lossy: table.is_lossy,
        });
        let work = self.work.saturating_mul(percent) / 100;
        LoadTables { pairs, clients, prefixes, keys, watches, work }
    }

    /// All five tables.
    pub(super) fn all(&self) -> [&LoadTable; 5] {
        [&self.pairs, &self.clients, &self.prefixes, &self.keys, &self.watches]
    }
}

/// Returns the entry ID for a client and an operation. Operation names are few, so a checksum of
/// the name is enough.
fn client_op_entry_id(hashes: RecordHashes, op: &str) -> u64 {
    op.bytes().fold(hashes.client, |id, byte| id.rotate_left(7) ^ u64::from(byte))
}
