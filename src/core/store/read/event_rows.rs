//! [`EventRows`]: the events of one large revision, measured first and read while they are sent.
//!
//! A watcher gets a whole revision in one message, unless it has asked for fragments. With the
//! previous values of a deleted prefix, that message can be larger than the memory. So it is
//! produced like a long range response (`range_rows.rs`): the index has the lengths, and a purge
//! keeps the rows.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::encode_varint;

use super::history::event_from_row;
use super::range_rows::encoded_field_len;
use crate::store::events::Previous;
use crate::store::index::keyspace::IndexHit;
use crate::store::key_range::KeyRange;
use crate::store::reader::Reader;
use crate::store::rejection::Rejection;
use crate::store::rows::stored::StoredRow;
use crate::store::schema::{Version, revision_start_key};
use crate::store::view::{ResponsePin, ResponseReadGuard, RevisionReader};
use kat_proto::mvccpb::Event;

/// The protobuf tag of the field `events` in a `WatchResponse`.
const EVENTS_FIELD_TAG: u8 = 0x5a;
const PREV_KV_FIELD_TAG: u8 = 0x1a;

/// The most rows that one scan of the engine visits, with `SCAN_BYTES_MAX` as the limit in bytes.
const SCAN_ROWS_MAX: usize = 256;
const SCAN_BYTES_MAX: usize = 128 << 10;

/// The events that a watcher wants.
#[derive(Clone, Debug)]
pub(crate) struct EventFilter {
    pub(crate) range: KeyRange,
    pub(crate) puts: bool,
    pub(crate) deletes: bool,
    pub(crate) prev_kv: bool,
}

/// A reader that encodes the events of one watch response while it is sent. A clone reads the same
/// bytes from the same position.
#[derive(Clone)]
pub struct EventRows {
    revision: Arc<PinnedRevision>,
    /// The sub-revision of the next row.
    sub: u32,
    /// The number of events that are not read yet. `bytes` is their encoded length.
    events: usize,
    bytes: usize,
    longest: usize,
}

struct PinnedRevision {
    filter: EventFilter,
    after: ResponsePin,
    /// The pin of the previous revision, for `prev_kv`; `None` if that revision is compacted. The
    /// pin also keeps a purge from removing the tombstones.
    before: Option<ResponsePin>,
}

/// A callback that gets an event's sub-revision, the event, its previous version, and its length.
type EventVisitor<'a> =
    dyn FnMut(u32, Event, Option<(RevisionReader<'_>, IndexHit)>, usize) -> ControlFlow<()> + 'a;

impl Reader {
    /// Measures the events of a revision, and divides them into fragments of less than
    /// `fragment_bytes`. One event is never split.
    pub(crate) fn plan_event_fragments(
        &self,
        revision: i64,
        filter: EventFilter,
        fragment_bytes: usize,
    ) -> Result<Vec<EventRows>, Rejection> {
        let view = self.pin_revision(revision)?;

        // The previous revision supplies `prev_kv`, unless it is compacted.
        let before = match view.shared_store().pin_requested_revision(revision - 1) {
            Ok(previous_view) => Some(ResponsePin::new(&previous_view)),
            Err(_) => None,
        };
        let revision = Arc::new(PinnedRevision { filter, after: ResponsePin::new(&view), before });

        let mut fragments = Vec::<EventRows>::new();
        revision.visit_events(0, &mut |sub, _, _, len| {
            let bytes = encoded_field_len(len);
            match fragments.last_mut() {
                Some(last) if last.bytes + bytes < fragment_bytes => {
                    last.events += 1;
                    last.bytes += bytes;
                    last.longest = last.longest.max(bytes);
                }
                _ => {
                    let revision = Arc::clone(&revision);
                    fragments.push(EventRows { revision, sub, events: 1, bytes, longest: bytes });
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(fragments)
    }
}

impl EventRows {
    /// Returns the number of events that are not read yet.
    pub fn events(&self) -> usize {
        self.events
    }

    /// Returns the encoded length of the unread events, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the encoded length of the longest event, in bytes.
    pub fn longest(&self) -> usize {
        self.longest
    }

    /// Appends about `bytes_target` bytes of the next events, encoded as in a `WatchResponse`.
    /// Returns whether more events remain.
    ///
    /// # Errors
    /// Fails with `Compacted` if a purge has removed rows of the revision.
    pub fn read(&mut self, out: &mut Vec<u8>, bytes_target: usize) -> Result<bool, Rejection> {
        let begin = out.len();
        let mut has_enough = false;
        self.revision.visit_events(self.sub, &mut |sub, event, previous, len| {
            out.push(EVENTS_FIELD_TAG);
            encode_varint(len as u64, out);
            event.encode_raw(out);
            if let Some((source, pick)) = previous {
                out.push(PREV_KV_FIELD_TAG);
                encode_varint(pick.row_len.into(), out);
                out.extend_from_slice(&source.read_row(pick));
            }

            self.sub = sub + 1;
            self.events -= 1;
            has_enough = self.events == 0 || out.len() - begin >= bytes_target;
            if has_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        // The events must match what was measured. If they end early, or their bytes do not add up,
        // a purge has removed rows since.
        let oldest = self.revision.compact_revision()?;
        match self.bytes.checked_sub(out.len() - begin) {
            Some(left) if has_enough && (left == 0) == (self.events == 0) => self.bytes = left,
            _ => return Err(Rejection::Compacted { oldest }),
        }
        Ok(self.events > 0)
    }
}

impl PinnedRevision {
    fn compact_revision(&self) -> Result<i64, Rejection> {
        Ok(self.after.begin_read()?.revision_reader().shared.state.read().published.compacted)
    }

    /// Visits the events that match the filter, from sub-revision `sub` on.
    fn visit_events(&self, mut sub: u32, visit: &mut EventVisitor<'_>) -> Result<(), Rejection> {
        // No purge drops a pin while its guard lives.
        let after = self.after.begin_read()?;
        let before_guard = self.before.as_ref().map(ResponsePin::begin_read).transpose()?;
        let filter = &self.filter;
        let before = if filter.prev_kv {
            before_guard.as_ref().map(ResponseReadGuard::revision_reader)
        } else {
            None
        };
        let RevisionReader { shared, at: main, .. } = after.revision_reader();

        loop {
            let from = Version { main, sub, deleted: false }.row_key();
            let to = revision_start_key(main + 1);
            let mut rows = Vec::new();
            let mut seen = 0;
            let mut bytes = 0;
            let mut has_gap = false;
            let mut collect = |key: &[u8], row: &[u8]| {
                let (version, StoredRow { body, .. }) = StoredRow::parse_with_version(key, row);

                // A revision's rows are numbered consecutively, so a gap means a removed row.
                has_gap |= version.sub != sub;
                sub = version.sub + 1;
                seen += 1;
                bytes += row.len();

                let is_wanted = if version.deleted { filter.deletes } else { filter.puts };
                if is_wanted && filter.range.holds(body.key) {
                    let event = event_from_row(version, Bytes::copy_from_slice(row));
                    rows.push((version.sub, event));
                }

                let has_room = seen < SCAN_ROWS_MAX && bytes < SCAN_BYTES_MAX;
                if has_room { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            shared.whole_row_reader().scan((&from, Some(&to)), Some(&filter.range), &mut collect);

            // A purge keeps no row that its own txn has overwritten, and no tombstone of a purged
            // version.
            let oldest = self.compact_revision()?;
            if has_gap && main < oldest {
                return Err(Rejection::Compacted { oldest });
            }

            for (sub, found) in rows {
                // The index has the length of the previous row, so measuring need not read it.
                let previous = match before {
                    Some(source) if found.previous != Previous::None => {
                        source.lookup_in_index(&found.kv.key).map(|pick| (source, pick))
                    }
                    _ => None,
                };
                let event =
                    Event { r#type: found.deleted.into(), kv: Some(found.kv), prev_kv: None };
                let previous_len =
                    previous.as_ref().map_or(0, |(_, pick)| encoded_field_len(pick.row_len()));
                let len = event.encoded_len() + previous_len;
                if visit(sub, event, previous, len).is_break() {
                    return Ok(());
                }
            }

            if seen == 0 {
                return Ok(());
            }
        }
    }
}
