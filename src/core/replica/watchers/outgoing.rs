//! [`Outgoing`]: a response to a watcher, whose events may still be in the store.

use bytes::Bytes;
use prost::Message as _;

use crate::store::{EventRows, Rejection};
use kat_proto::etcdserverpb::WatchResponse;

/// A response.
pub struct Outgoing {
    /// The message, with its events unless there are `rows`.
    pub response: WatchResponse,
    /// Events that are read while they are sent. Their bytes follow those of the message.
    pub rows: Option<EventRows>,
}

impl Outgoing {
    /// The number of its events.
    pub fn events(&self) -> usize {
        self.rows.as_ref().map_or(self.response.events.len(), EventRows::events)
    }

    /// Reads all events into memory.
    pub(super) fn into_whole(mut self) -> Result<WatchResponse, Rejection> {
        if let Some(mut rows) = self.rows {
            let mut events = Vec::with_capacity(rows.bytes());
            rows.read(&mut events, usize::MAX)?;
            self.response.merge(Bytes::from(events)).expect("the store has encoded them");
        }
        Ok(self.response)
    }
}

impl From<WatchResponse> for Outgoing {
    fn from(response: WatchResponse) -> Outgoing {
        Outgoing { response, rows: None }
    }
}
