//! [`Watcher`]: one watcher of a stream: its range, its position and its options.

use bytes::Bytes;
use prost::Message;

use super::batch::Batch;
use super::index::Kinds;
use crate::store::{Event, EventFilter, KeyRange, Previous, Reader};
use kat_proto::etcdserverpb::watch_create_request::FilterType;
use kat_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kat_proto::ids::Revision;
use kat_proto::mvccpb;

/// The id in responses that concern no watcher, or all of a stream.
pub(super) const NO_ID: i64 = -1;

/// Where a watcher gets its events from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It is registered in the index, and everything before was delivered.
    Synced,
    /// It is not registered, and reads history.
    Behind,
    /// Its next revision was compacted: it hears nothing, and keeps its id
    /// until the client cancels it.
    Compacted,
}

/// What a watcher wants to be told.
#[derive(Clone, Debug)]
pub(super) struct Interest {
    /// What it watches.
    pub(super) range: KeyRange,
    /// Which events it wants.
    pub(super) wants: Kinds,
    /// Whether it wants what the keys held before.
    pub(super) prev_kv: bool,
    /// The size from which on its responses are split, if it allows that.
    pub(super) fragment_bytes: Option<usize>,
}

/// One watcher of a stream.
///
/// - Everything below `next` that it wants was delivered, or is in its batch; nothing
///   from there on.
#[derive(Debug)]
pub(super) struct Watcher {
    /// Its name on the stream.
    pub(super) id: i64,
    /// What it wants to be told.
    pub(super) interest: Interest,
    /// The first revision that it asked for; 0 is what came after its creation.
    pub(super) start: Revision,
    /// The first revision that it has not got yet.
    pub(super) next: Revision,
    /// Where it gets its events from.
    pub(super) state: State,
    /// Whether it is told of progress now and then.
    pub(super) notify: bool,
    /// Whether no event went out since the last round of progress.
    pub(super) quiet: bool,
    /// What was read of history, and not delivered yet; it ends below `next`.
    pub(super) batch: Batch,
}

impl Watcher {
    /// What a client asked for, behind until it is registered.
    pub(super) fn new(
        id: i64,
        range: KeyRange,
        request: &WatchCreateRequest,
        fragment_bytes: usize,
    ) -> Watcher {
        let (wants, prev_kv) = (kinds(&request.filters), request.prev_kv);
        let fragment_bytes = request.fragment.then_some(fragment_bytes);
        let interest = Interest { range, wants, prev_kv, fragment_bytes };
        Watcher {
            id,
            interest,
            start: Revision(request.start_revision),
            next: Revision(request.start_revision),
            state: State::Behind,
            notify: request.progress_notify,
            quiet: true,
            batch: Batch::default(),
        }
    }

    /// Whether everything that it wants up to this revision was delivered, so
    /// that it may be sent progress.
    pub(super) fn is_synced_at(&self, revision: Revision) -> bool {
        self.state == State::Synced && self.start <= revision
    }

    /// Estimates its memory, with its entries in the maps of the stream and the hub.
    pub(super) fn bytes(&self) -> usize {
        let KeyRange { from, to } = &self.interest.range;
        // The allocator rounds a size up by at most a quarter.
        4 * size_of::<Watcher>() + (from.len() + to.as_ref().map_or(0, Bytes::len)) * 5 / 4
    }

    /// A response of this watcher without events.
    pub(super) fn response(&self, revision: Revision) -> WatchResponse {
        response(self.id, revision)
    }
}

impl Interest {
    /// Returns the events that the watcher gets of those of its range at one revision; `None` as
    /// soon as one does not fit into memory.
    pub(super) fn told_of<'a>(
        &self,
        events: impl IntoIterator<Item = &'a Event>,
        revision: Revision,
        reader: &Reader,
        mut fits: impl FnMut(&Event, &mvccpb::Event) -> bool,
    ) -> Option<Vec<mvccpb::Event>> {
        let wanted = events.into_iter().filter(|event| self.wants.holds(event.deleted));
        let made = |event| Some(self.event(event, revision, reader)).filter(|it| fits(event, it));
        wanted.map(made).collect()
    }

    /// Returns the key and the revision of each event whose previous value has to be read.
    pub(super) fn lacking<'a>(
        &self,
        events: impl IntoIterator<Item = &'a Event>,
    ) -> impl Iterator<Item = (Bytes, Revision)> {
        let wanted = events.into_iter().filter(|it| self.prev_kv && self.wants.holds(it.deleted));
        let lacking = wanted.filter(|it| it.previous == Previous::Unknown);
        lacking.map(|it| (it.kv.key.clone(), Revision(it.kv.mod_revision)))
    }

    /// The watcher's choice, for events that are read while they are sent.
    pub(super) fn filter(&self) -> EventFilter {
        let Kinds { puts, deletes } = self.wants;
        EventFilter { range: self.range.clone(), puts, deletes, prev_kv: self.prev_kv }
    }

    fn event(&self, event: &Event, revision: Revision, reader: &Reader) -> mvccpb::Event {
        let kind = match event.deleted {
            true => mvccpb::event::EventType::Delete,
            false => mvccpb::event::EventType::Put,
        };
        let prev_kv = if self.prev_kv { previous(event, revision, reader) } else { None };
        mvccpb::Event { r#type: kind as i32, kv: Some(event.kv.clone()), prev_kv }
    }
}

/// A response without events.
pub(super) fn response(id: i64, revision: Revision) -> WatchResponse {
    let header = ResponseHeader { revision: revision.0, ..ResponseHeader::default() };
    WatchResponse { header: Some(header), watch_id: id, ..WatchResponse::default() }
}

fn previous(event: &Event, revision: Revision, reader: &Reader) -> Option<mvccpb::KeyValue> {
    match &event.previous {
        Previous::None => None,
        Previous::Known(bytes) => {
            let kv = mvccpb::KeyValue::decode(bytes.clone());
            Some(kv.expect("the store encoded this"))
        }
        Previous::Unknown => reader.before(&event.kv.key, revision),
    }
}

/// Which kinds of events etcd's filters leave; those unknown filter nothing.
fn kinds(filters: &[i32]) -> Kinds {
    let has = |filter: FilterType| filters.contains(&(filter as i32));
    Kinds { puts: !has(FilterType::Noput), deletes: !has(FilterType::Nodelete) }
}
