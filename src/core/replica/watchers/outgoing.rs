//! [`OutgoingResponse`]: a response to a watcher, whose events may still be in the store.

use bytes::Bytes;
use prost::Message as _;

use crate::store::{EventRows, Rejection};
use kat_proto::etcdserverpb::WatchResponse;

/// A watch response, whose events are either in memory or read from the store while it is sent.
pub struct OutgoingResponse {
    /// The response message. It holds the events unless `rows` is set.
    pub response: WatchResponse,
    /// Events that are read from the store while they are sent, after the bytes of `response`.
    pub rows: Option<EventRows>,
}

impl OutgoingResponse {
    /// Returns the number of events in the response.
    pub fn events(&self) -> usize {
        self.rows.as_ref().map_or(self.response.events.len(), EventRows::events)
    }

    /// Returns the complete response, after reading any events in `rows` from the store.
    pub(super) fn into_complete_response(mut self) -> Result<WatchResponse, Rejection> {
        if let Some(mut rows) = self.rows {
            let mut events = Vec::with_capacity(rows.bytes());
            rows.read(&mut events, usize::MAX)?;
            self.response.merge(Bytes::from(events)).expect("the store has encoded them");
        }
        Ok(self.response)
    }
}

impl From<WatchResponse> for OutgoingResponse {
    fn from(response: WatchResponse) -> OutgoingResponse {
        OutgoingResponse { response, rows: None }
    }
}
