//! [`Losses`]: copies the intact rows of a damaged store into an empty engine, and lists the lost
//! rows.
//!
//! For a damaged large value, its stub still has the key. A small value is in a RocksDB block of
//! whole rows, which fails as a unit. Such a block is also read without its checksum, but only to
//! recover its keys.
//!
//! A lost row is first copied with a placeholder as its value, so that the txns in the rest of the
//! raft log find the revisions that they compare. [`Losses::delete_keys`] then removes that row,
//! and the rows that have inherited the placeholder. The key must not go back to an earlier value.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use prost::Message as _;

use super::apply::Store;
use super::body::{KeyValueRef, decode_key_value};
use super::command::{Request, decode_entry_commands};
use super::key_range::KeyRange;
use super::reader::Reader;
use super::rows::codec::decompress;
use super::rows::stored::{StoredRow, is_stub};
use super::schema::{
    ALARMS_FAMILY, AUTH_FAMILY, LEASES_FAMILY, MEMBERS_FAMILY, META_FAMILY, REVISIONS_FAMILY,
    VALUES_FAMILY, Version,
};
use super::stock::is_etcd_entry;
use crate::engine::{Batch, Engine, Family, tolerate};
use kat_proto::etcdserverpb::{self as pb, compare::CompareTarget, request_op};
use kat_proto::ids::LogIndex;
use kat_proto::mvccpb::KeyValue;

/// The value written in place of a lost value. Its random bytes distinguish it from clients'
/// values.
const LOST_VALUE_PLACEHOLDER: &[u8] = b"lost\xc1\x7e\x09\xf4\x5b\x92\xe8\x36\xad\x10\x6f\xd3";
/// A row position after all rows. A position is the main revision and the sub-revision, as one
/// number.
const ROW_POSITION_END: u128 = 1 << 127;

/// The data that was lost when the intact rows of a damaged store were copied.
#[derive(Debug, Default)]
pub struct Losses {
    /// The version and the key of each lost value whose key is known.
    rows: Vec<(Version, Vec<u8>)>,
    /// The first and the last revision around each unreadable block. Keys that these revisions have
    /// changed may be unknown.
    pub revisions: Vec<(u64, u64)>,
    /// The replayed entries with a txn that compares a lost value, and may take the wrong branch.
    pub entries: Vec<LogIndex>,
}

impl Losses {
    /// Copies the intact rows of a damaged store into an empty engine, and returns the losses.
    /// Panics at damage outside the keyspace: without its users or leases, a store must not be
    /// restored.
    pub fn copy(from: &dyn Engine, to: &dyn Engine) -> Losses {
        for family in [LEASES_FAMILY, AUTH_FAMILY, MEMBERS_FAMILY, ALARMS_FAMILY, META_FAMILY] {
            from.scan(family, &[], None, &mut |key, row| {
                write_one_row(to, family, key, row);
                Continue(())
            });
        }

        let mut losses = Losses::default();

        // A position is the first 16 bytes of a row's key as a number, with the revision in the
        // high half.
        let mut next = 0;
        while next < ROW_POSITION_END {
            let scanned = tolerate(|| {
                from.scan(REVISIONS_FAMILY, &next.to_be_bytes(), None, &mut |key, row| {
                    losses.copy_row(from, to, key, row);
                    next = row_position(key) + 1;
                    Continue(())
                });
            });
            // A failed write also ends the scan. RocksDB then fails each flush, outside `tolerate`.
            to.flush();
            if scanned.is_ok() {
                break;
            }

            // The scan has met damage at `next`. It continues where the rows can be read again.
            let end = next_readable_position(from, next);
            losses.salvage_damaged_block(from, to, next, end);
            let main_revision = |position: u128| (position >> 64) as u64;
            losses.revisions.push((main_revision(next), main_revision(end - 1)));
            next = end;
        }
        losses
    }

    fn copy_row(&mut self, from: &dyn Engine, to: &dyn Engine, key: &[u8], row: &[u8]) {
        if is_stub(row) {
            let (_, stub) = StoredRow::parse_with_version(key, row);
            let value = tolerate(|| from.get(VALUES_FAMILY, key)).ok().flatten();
            let value = value.filter(|packed| stub.decompress_and_verify(packed.clone()).is_some());
            let Some(value) = value else { return self.write_placeholder(to, key, row) };
            write_one_row(to, VALUES_FAMILY, key, &value);
        }
        write_one_row(to, REVISIONS_FAMILY, key, row);
    }

    /// Salvages the rows from `start` to `end`, where a scan fails. Rows in other, intact SST files
    /// can still be read one by one.
    fn salvage_damaged_block(
        &mut self,
        from: &dyn Engine,
        to: &dyn Engine,
        start: u128,
        end: u128,
    ) {
        let mut visit = |key: &[u8], unverified: &[u8]| {
            match tolerate(|| from.get(REVISIONS_FAMILY, key)) {
                Ok(Some(row)) => self.copy_row(from, to, key, &row),
                // The value is lost. Its key comes from the bytes that were read without
                // verification.
                Err(_) if (start..end).contains(&row_position(key)) => {
                    self.write_placeholder(to, key, unverified);
                }
                Ok(None) | Err(_) => {}
            }
            Continue(())
        };

        let [start, end] = [start, end].map(u128::to_be_bytes);
        // The damage may also make the keys unreadable.
        tolerate(|| from.scan_unverified(REVISIONS_FAMILY, &start, &end, &mut visit)).ok();
        to.flush();
    }

    fn write_placeholder(&mut self, to: &dyn Engine, key: &[u8], row: &[u8]) {
        let (Some(version), Some(row)) = (Version::parse(key), StoredRow::parse(row)) else {
            return;
        };

        // An unverified row that contradicts its revision does not name a key reliably.
        if !row.body.key.is_empty() && (version.deleted || row.body.mod_revision == version.main) {
            let mut copy = decode_key_value(row_without_value(&row.body).into());
            // A tombstone has no value to lose.
            if !version.deleted {
                copy = KeyValue { value: Bytes::from_static(LOST_VALUE_PLACEHOLDER), ..copy };
                self.rows.push((version, row.body.key.to_vec()));
            }
            write_one_row(to, REVISIONS_FAMILY, key, &copy.encode_to_vec());
        }
    }

    /// Adds `index` to `entries` if the raft entry, which is about to be applied, compares a lost
    /// value.
    pub(crate) fn record_dependent_entry(
        &mut self,
        reader: &Reader,
        index: LogIndex,
        data: &Bytes,
    ) {
        let is_lost = |key: &[u8]| {
            let get = pb::RangeRequest { key: key.to_vec().into(), ..Default::default() };
            reader
                .range(&get)
                .is_ok_and(|found| found.kvs.iter().any(|kv| kv.value == LOST_VALUE_PLACEHOLDER))
        };

        let mut keys = self.rows.iter().map(|(_, key)| key);
        let depends = if is_etcd_entry(data) {
            // An entry in etcd's format counts if it contains the key's bytes anywhere.
            keys.any(|key| data.windows(key.len()).any(|bytes| bytes == key) && is_lost(key))
        } else {
            let commands = decode_entry_commands(data);
            keys.any(|key| {
                let is_compared = commands.iter().any(|command| match &command.request {
                    Some((_, Request::Txn(txn))) => compares_value_of(txn, key),
                    _ => false,
                });
                is_compared && is_lost(key)
            })
        };
        if depends {
            self.entries.push(index);
        }
    }

    /// Returns the last revision that has written a lost value, be it current or overwritten.
    pub fn last_lost_revision(&self) -> Option<i64> {
        self.rows.iter().map(|(version, _)| version.main).max()
    }

    /// Removes the lost rows from the engine of a store, which has to be opened again. Returns the
    /// keys whose newest version was lost: these are deleted.
    pub fn delete_keys(&self, store: Store) -> Vec<Vec<u8>> {
        let shared = store.reader().shared_store();
        drop(store);
        let state = shared.state.read();
        let engine = &shared.engine;

        // A put with `ignore_value` has copied the placeholder.
        let mut rows = self.rows.clone();
        let is_affected = |key: &[u8]| self.rows.iter().any(|(_, lost)| lost == key);
        engine.scan(REVISIONS_FAMILY, &[], None, &mut |at, row| {
            let (version, stored) = StoredRow::parse_with_version(at, row);
            let whole = if is_stub(row) && is_affected(stored.body.key) {
                engine.get(VALUES_FAMILY, at).and_then(decompress)
            } else {
                None
            };
            let body = KeyValueRef::parse(whole.as_deref().unwrap_or(row));
            if body.is_some_and(|body| body.value == LOST_VALUE_PLACEHOLDER) {
                rows.push((version, stored.body.key.to_vec()));
            }
            Continue(())
        });

        // A lost newest version becomes a tombstone, so that its key does not go back to an earlier
        // value.
        let mut batch = Batch::default();
        let mut keys = Vec::new();
        for (version, key) in &rows {
            batch.delete(REVISIONS_FAMILY, &version.row_key());
            batch.delete(VALUES_FAMILY, &version.row_key());
            if state.keyspace.get(key).is_some_and(|index| index.latest_version() == *version) {
                let tombstone = row_without_value(&KeyValueRef { key, ..KeyValueRef::default() });
                batch.put(
                    REVISIONS_FAMILY,
                    &Version { deleted: true, ..*version }.row_key(),
                    &tombstone,
                );
                keys.push(key.clone());
            }
        }
        shared.engine.write(batch);

        keys.sort();
        keys.dedup();
        keys
    }
}

/// Returns whether a txn, or a txn nested in it, compares the value of `key`.
fn compares_value_of(txn: &pb::TxnRequest, key: &[u8]) -> bool {
    let reads = |compare: &pb::Compare| {
        compare.target == i32::from(CompareTarget::Value)
            && KeyRange::new(&compare.key, &compare.range_end).holds(key)
    };
    let mut nested = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    txn.compare.iter().any(reads)
        || nested.any(
            |op| matches!(op, request_op::Request::RequestTxn(txn) if compares_value_of(txn, key)),
        )
}

/// Returns a position after `failed` at which a scan can begin, or [`ROW_POSITION_END`].
fn next_readable_position(engine: &dyn Engine, mut failed: u128) -> u128 {
    let is_readable = |at: u128| {
        let seek = || engine.scan(REVISIONS_FAMILY, &at.to_be_bytes(), None, &mut |_, _| Break(()));
        at == ROW_POSITION_END || tolerate(seek).is_ok()
    };

    // Small steps come first: a large one could pass intact blocks, and end in a damaged one.
    let mut step = 1;
    let mut readable = failed + 1;
    while !is_readable(readable) {
        step *= 2;
        failed = readable;
        readable = ROW_POSITION_END.min(readable + step);
    }

    // A bisection finds where the damage ends within the last step.
    while failed + 1 < readable {
        let middle = failed.midpoint(readable);
        if is_readable(middle) {
            readable = middle;
        } else {
            failed = middle;
        }
    }
    readable
}

fn row_position(key: &[u8]) -> u128 {
    key.first_chunk().map_or(ROW_POSITION_END, |bytes| u128::from_be_bytes(*bytes))
}

fn row_without_value(body: &KeyValueRef<'_>) -> Vec<u8> {
    let mut row = Vec::new();
    body.encode_without_value(&mut row);
    row
}

fn write_one_row(engine: &dyn Engine, family: Family, key: &[u8], row: &[u8]) {
    let mut batch = Batch::default();
    batch.put(family, key, row);
    engine.write(batch);
}
