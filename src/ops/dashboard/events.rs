//! Reads the newest changes below a prefix.
//!
//! The status page polls once a second, and sends the revision to read from. So the node keeps no
//! state for an open page, and a page that lags misses events instead of slowing down the store.

use bytes::Bytes;
use serde::Serialize;

use super::keys::{is_hidden, prefix_range_end, printable_text};
use kat_archive::kubernetes::Object;
use kat_core::store::{History, KeyRange, Reader, Rejection};
use kat_proto::ids::Revision;

/// The maximum number of revisions that one request scans. Older events are skipped.
const SCANNED_REVISIONS_MAX: i64 = 2000;
/// The limit on the bytes of keys and values in one history read. The last revision is read whole.
const HISTORY_READ_BYTES_MAX: usize = 1 << 20;
/// The maximum number of events in a response.
const RESPONSE_EVENTS_MAX: usize = 200;
/// The maximum number of characters in the preview of a value.
const PREVIEW_CHARS_MAX: usize = 120;

/// The response to the status page's poll for changes: the watch events since its previous request,
/// the oldest first.
#[derive(Debug, Serialize)]
pub struct EventsResponse {
    events: Vec<Event>,
    /// The revision from which the next request reads.
    next: i64,
    /// Whether there were more events than the response has.
    has_missed: bool,
}

#[derive(Debug, Serialize)]
struct Event {
    revision: i64,
    deleted: bool,
    id: String,
    name: String,
    preview: String,
}

/// Reads the events below `prefix`, starting at the revision `from`; 0 means the next revision.
pub fn read_recent_events(
    reader: &Reader,
    prefix: &Bytes,
    from: i64,
) -> Result<EventsResponse, Rejection> {
    let end = reader.revision() + 1;
    let oldest = (end - SCANNED_REVISIONS_MAX).max(reader.compact_revision() + 1);
    let mut start = if from <= 0 { end } else { from.clamp(oldest.min(end), end) };

    let range = KeyRange::new(prefix, &prefix_range_end(prefix));
    let history = loop {
        match reader.history(&range, Revision(start), HISTORY_READ_BYTES_MAX) {
            // A compaction came in between.
            Err(Rejection::Compacted { .. }) => {
                return Ok(EventsResponse { events: Vec::new(), next: end, has_missed: true });
            }
            // There are too many events to read. The newest matter most, so skip at least the older
            // half; a single revision is always read as a whole.
            Ok(History { next, .. }) if next.0 < end => start = next.0.max(start.midpoint(end)),
            history => break history?,
        }
    };

    let changes = history.changes.into_iter().flat_map(|changes| changes.events);
    let mut events: Vec<_> = changes.filter(|event| !is_hidden(&event.kv.key)).collect();
    let surplus = events.len().saturating_sub(RESPONSE_EVENTS_MAX);
    events.drain(..surplus);

    let shown = events.into_iter().map(|event| Event {
        revision: event.kv.mod_revision,
        deleted: event.deleted,
        id: hex::encode(&event.kv.key),
        name: printable_text(&event.kv.key),
        preview: value_preview(&event.kv.value),
    });
    Ok(EventsResponse {
        events: shown.collect(),
        next: history.next.0.max(start),
        has_missed: surplus > 0 || (from > 0 && from < start),
    })
}

/// Returns a one-line preview of a value: the summary of a Kubernetes object, or else the first
/// characters.
fn value_preview(value: &[u8]) -> String {
    if let Some(object) = Object::read(value) {
        return object.to_string();
    }
    // A character has at most four bytes.
    let begin = &value[..value.len().min(4 * PREVIEW_CHARS_MAX)];
    let text = printable_text(match std::str::from_utf8(begin) {
        Err(why) if why.error_len().is_none() => &begin[..why.valid_up_to()],
        _ => begin,
    });
    text.chars().take(PREVIEW_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preview_is_short_and_ends_between_characters() {
        assert_eq!(value_preview(b"a\nb"), "a\\nb");
        assert_eq!(value_preview("€".repeat(1000).as_bytes()), "€".repeat(PREVIEW_CHARS_MAX));
        assert_eq!(value_preview(&[0xff; 1000]).chars().count(), PREVIEW_CHARS_MAX);
    }
}
