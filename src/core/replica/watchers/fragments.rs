//! Splits large watch responses into fragments, for watchers that asked for it.

use prost::{Message, length_delimiter_len};

use kat_proto::etcdserverpb::WatchResponse;
use kat_proto::mvccpb::Event;

/// The maximum bytes that the cluster id, member id, term and fragment flag add to a response. The
/// gRPC service fills in the header later.
const RESPONSE_HEADER_BYTES_MAX: usize = 36;

/// The maximum encoded size of a watch response without its events, in bytes.
pub(super) const RESPONSE_OVERHEAD_BYTES_MAX: usize = RESPONSE_HEADER_BYTES_MAX + 24;

/// Splits a watch response whose encoded size is `bytes` or more into smaller ones, between events.
/// All but the last have the `fragment` flag.
///
/// - One event is never split, however large it is.
pub(super) fn split_into_fragments(
    mut response: WatchResponse,
    bytes: usize,
) -> Vec<WatchResponse> {
    if response.events.len() < 2 || response.encoded_len() + RESPONSE_HEADER_BYTES_MAX < bytes {
        return vec![response];
    }

    let events = std::mem::take(&mut response.events);
    // Each fragment repeats these bytes: the response without its events.
    let frame = response.encoded_len() + RESPONSE_HEADER_BYTES_MAX;
    let mut pieces = Vec::new();
    let mut piece = WatchResponse { fragment: true, ..response };
    let empty = piece.clone();
    let mut size = frame;
    for event in events {
        let more = encoded_event_bytes(&event);
        if !piece.events.is_empty() && size + more >= bytes {
            pieces.push(std::mem::replace(&mut piece, empty.clone()));
            size = frame;
        }
        size += more;
        piece.events.push(event);
    }

    piece.fragment = false;
    pieces.push(piece);
    pieces
}

/// Returns the encoded bytes that an event adds to a response, including its tag and length.
pub(super) fn encoded_event_bytes(event: &Event) -> usize {
    let len = event.encoded_len();
    1 + length_delimiter_len(len) + len
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_proto::etcdserverpb::ResponseHeader;
    use kat_proto::mvccpb::KeyValue;

    fn response(values: &[usize]) -> WatchResponse {
        let event = |len: &usize| Event {
            kv: Some(KeyValue { value: vec![7; *len].into(), ..KeyValue::default() }),
            ..Event::default()
        };
        WatchResponse {
            header: Some(ResponseHeader { revision: 9, ..ResponseHeader::default() }),
            watch_id: 3,
            events: values.iter().map(event).collect(),
            ..WatchResponse::default()
        }
    }

    fn sizes(pieces: &[WatchResponse]) -> Vec<Vec<usize>> {
        let len = |event: &Event| event.kv.as_ref().unwrap().value.len();
        pieces.iter().map(|piece| piece.events.iter().map(len).collect()).collect()
    }

    #[test]
    fn a_small_response_stays_whole() {
        let pieces = split_into_fragments(response(&[100, 100]), 1000);
        assert_eq!(pieces, [response(&[100, 100])]);
    }

    #[test]
    fn pieces_stay_below_the_limit_and_only_the_last_is_none() {
        let values = [300, 300, 300, 500, 200, 100];
        let pieces = split_into_fragments(response(&values), 800);
        assert_eq!(sizes(&pieces), [vec![300, 300], vec![300], vec![500, 200], vec![100]]);
        for piece in &pieces {
            assert!(piece.encoded_len() < 800);
            assert_eq!(piece.watch_id, 3);
            assert_eq!(piece.header, response(&[]).header);
        }
        let marks: Vec<bool> = pieces.iter().map(|piece| piece.fragment).collect();
        assert_eq!(marks, [true, true, true, false]);
    }

    #[test]
    fn an_event_above_the_limit_goes_alone() {
        assert_eq!(sizes(&split_into_fragments(response(&[2000]), 800)), [vec![2000]]);
        assert_eq!(
            sizes(&split_into_fragments(response(&[10, 2000, 10]), 800)),
            [vec![10], vec![2000], vec![10]]
        );
    }
}
