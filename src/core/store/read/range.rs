//! Range: the live keys of a range at one revision.
//!
//! Keys come in their natural order, so the usual request stops as soon as it
//! has enough. Another order or a bound on revisions needs a look at all keys,
//! of which only those stay in memory that the limit may still admit. Only a sort by value
//! fetches the rows of the others. A sort target without an order sorts in ascending order.

use std::cmp::Reverse;

use bytes::Bytes;

use super::cursor::Cursor;
use crate::store::body;
use crate::store::index::keyspace::{Head, Pick, SLICE_KEYS_MAX, Wants, row_len};
use crate::store::key_range::KeyRange;
use crate::store::rejection::Rejection;
use crate::store::schema::signed;
use crate::store::view::{Source, parts};
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use kat_proto::mvccpb::KeyValue;

/// A header with a revision and nothing else.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// What a request wants done with the keys of its range.
pub(in crate::store) struct Plan<'a> {
    request: &'a RangeRequest,
    order: SortOrder,
    target: SortTarget,
    limit: usize,
}

impl<'a> Plan<'a> {
    pub(in crate::store) fn new(request: &'a RangeRequest) -> Result<Plan<'a>, Rejection> {
        let order = SortOrder::try_from(request.sort_order).or(Err(Rejection::Malformed))?;
        let target = SortTarget::try_from(request.sort_target).or(Err(Rejection::Malformed))?;
        // A store has fewer keys than a usize can count.
        let limit = usize::try_from(request.limit.max(0)).unwrap_or(usize::MAX);
        Ok(Plan { request, order, target, limit })
    }

    /// Whether all keys must be seen before any can be left out.
    fn is_whole(&self) -> bool {
        let is_natural = self.target == SortTarget::Key && self.order != SortOrder::Descend;
        !is_natural || self.bounds_mod() || self.bounds_create()
    }

    fn bounds_mod(&self) -> bool {
        (self.request.min_mod_revision, self.request.max_mod_revision) != (0, 0)
    }

    fn bounds_create(&self) -> bool {
        (self.request.min_create_revision, self.request.max_create_revision) != (0, 0)
    }

    /// Whether more than key and `mod_revision` decides which keys to answer, or in what order.
    fn needs_heads(&self) -> bool {
        let by_index = matches!(self.target, SortTarget::Key | SortTarget::Mod);
        !by_index || self.bounds_create()
    }

    /// Whether the answer needs the rows of its keys.
    pub(in crate::store) fn shows_values(&self) -> bool {
        !self.request.keys_only || self.sorts_values()
    }

    pub(in crate::store) fn sorts_values(&self) -> bool {
        self.target == SortTarget::Value
    }

    /// Whether every row of the range is in memory for the answer.
    pub(in crate::store) fn holds_all_rows(&self) -> bool {
        self.limit == 0 && self.shows_values() && !self.bounds_mod() && !self.bounds_create()
    }

    pub(in crate::store) fn holds_mod(&self, revision: i64) -> bool {
        within(revision, self.request.min_mod_revision, self.request.max_mod_revision)
    }

    pub(in crate::store) fn holds_create(&self, revision: i64) -> bool {
        within(revision, self.request.min_create_revision, self.request.max_create_revision)
    }

    /// How many keys are in memory at most, besides the part that is being looked at.
    pub(in crate::store) fn keys_held(&self) -> usize {
        match self.limit {
            0 => usize::MAX,
            limit => limit.saturating_add(1).saturating_mul(1 + usize::from(self.is_whole())),
        }
    }

    /// Walks the range. Returns the keys that may be in the answer, and how many it has looked at.
    fn select(&self, source: Source<'_>, cursor: &mut Cursor) -> (Vec<Pick>, usize) {
        let (max, mut chosen, mut seen) = (keys_looked_at(self.request), Vec::new(), 0);
        while seen < max {
            let mut slice = cursor.slice(source, max - seen);
            if slice.is_empty() {
                break;
            }
            seen += slice.len();
            slice.retain(|pick| self.holds_mod(pick.version.main));
            while self.needs_heads() && !slice.is_empty() && source.goes_on() {
                let reads = self.sorts_values() || slice.iter().any(|pick| pick.head.is_none());
                let count = parts(&mut slice).next().filter(|_| reads).map(|part| part.len());
                let mut part: Vec<Pick> = slice.drain(..count.unwrap_or(slice.len())).collect();
                self.complete(source, &mut part);
                part.retain(|pick| {
                    pick.head.is_some_and(|it| self.holds_create(it.create_revision))
                });
                self.add(&mut chosen, part);
            }
            if !self.needs_heads() {
                self.add(&mut chosen, slice);
            }
        }
        (chosen, seen)
    }

    /// Gives each key its head, and its row if the values are sorted.
    fn complete(&self, source: Source<'_>, part: &mut [Pick]) {
        if self.target != SortTarget::Value && part.iter().all(|pick| pick.head.is_some()) {
            return;
        }
        source.fetch(part);
        for pick in part {
            if let (None, Some(row)) = (pick.head, &pick.body) {
                let KeyValue { create_revision, version, lease, .. } = body::decode(row.clone());
                pick.head =
                    Some(Head { create_revision, version, lease, row_len: row_len(row.len()) });
            }
            pick.body.take_if(|_| !self.shows_values());
        }
    }

    /// Adds later keys, and drops those that the limit can no longer admit. One more than the limit
    /// stays, which shows that there are more.
    fn add(&self, chosen: &mut Vec<Pick>, mut later: Vec<Pick>) {
        if chosen.is_empty() {
            *chosen = later;
        } else {
            chosen.append(&mut later);
        }
        if chosen.len() <= self.keys_held() {
            return;
        }
        if self.is_reversed() {
            chosen.drain(..chosen.len() - self.limit - 1);
        } else {
            self.sort(chosen);
            chosen.truncate(self.limit + 1);
        }
    }

    fn is_reversed(&self) -> bool {
        self.target == SortTarget::Key && self.order == SortOrder::Descend
    }

    /// Keys that are equal in the order stay in their natural order.
    fn sort(&self, picks: &mut [Pick]) {
        let head = |pick: &Pick| pick.head.unwrap_or_default();
        match self.target {
            SortTarget::Key if self.is_reversed() => picks.reverse(),
            SortTarget::Key => {}
            SortTarget::Version => self.sort_by(picks, |pick| head(pick).version),
            SortTarget::Create => self.sort_by(picks, |pick| head(pick).create_revision),
            SortTarget::Mod => self.sort_by(picks, |pick| pick.version.main),
            SortTarget::Value => {
                self.sort_by(picks, |pick| pick.body.clone().map(|row| body::decode(row).value));
            }
        }
    }

    fn sort_by<K: Ord>(&self, picks: &mut [Pick], key: impl Fn(&Pick) -> K) {
        match self.order {
            SortOrder::None | SortOrder::Ascend => picks.sort_by_cached_key(key),
            SortOrder::Descend => picks.sort_by_cached_key(|pick| Reverse(key(pick))),
        }
    }

    /// Cuts to the limit; whether there was more.
    fn cut<T>(&self, items: &mut Vec<T>) -> bool {
        let more = self.limit > 0 && items.len() > self.limit;
        if more {
            items.truncate(self.limit);
        }
        more
    }
}

fn within(revision: i64, min: i64, max: i64) -> bool {
    (min == 0 || revision >= min) && (max == 0 || revision <= max)
}

/// Whether a request can be understood.
pub(crate) fn check(request: &RangeRequest) -> Result<(), Rejection> {
    Plan::new(request).map(|_| ())
}

/// How many keys are looked at, at most.
pub(crate) fn keys_looked_at(request: &RangeRequest) -> usize {
    match Plan::new(request) {
        Ok(plan) if !plan.is_whole() && plan.limit > 0 => plan.limit.saturating_add(1),
        Ok(_) => usize::MAX,
        Err(_refused) => 0,
    }
}

/// Carries out a request at the revision of the source; `revision` is what the
/// header says.
pub(crate) fn answer(
    source: Source<'_>,
    request: &RangeRequest,
    revision: i64,
) -> Result<RangeResponse, Rejection> {
    let plan = Plan::new(request)?;
    let range = KeyRange::new(&request.key, &request.range_end);
    let count = source.count(&range);
    let by_body = plan.shows_values();
    let mut cursor = Cursor::new(&range, Wants { keys: !by_body, bodies: by_body });
    let mut response = RangeResponse { header: header(revision), ..RangeResponse::default() };
    if request.count_only {
        response.count = count.unwrap_or_else(|| cursor.count(source));
        return Ok(response);
    }
    let (mut picks, seen) = plan.select(source, &mut cursor);
    response.count = count.unwrap_or_else(|| signed(seen as u64) + cursor.count(source));
    plan.sort(&mut picks);
    response.more = plan.cut(&mut picks);
    response.kvs = if by_body { full(source, picks) } else { heads(source, picks) };
    for kv in response.kvs.iter_mut().filter(|_| request.keys_only && by_body) {
        // A part of the row would keep all of it in memory.
        (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::new());
    }
    Ok(response)
}

/// Keys with all they hold.
pub(crate) fn full(source: Source<'_>, mut picks: Vec<Pick>) -> Vec<KeyValue> {
    for part in picks.chunks_mut(SLICE_KEYS_MAX) {
        if !source.goes_on() {
            return Vec::new();
        }
        source.fetch(part);
    }
    let bodies = picks.into_iter().filter_map(|pick| pick.body);
    bodies.map(body::decode).collect()
}

/// Keys without their values.
pub(crate) fn heads(source: Source<'_>, mut picks: Vec<Pick>) -> Vec<KeyValue> {
    let mut kvs = Vec::with_capacity(picks.len());
    for part in parts(&mut picks) {
        if part.iter().any(|pick| pick.head.is_none()) {
            if !source.goes_on() {
                return Vec::new();
            }
            source.fetch(part);
        }
        kvs.extend(part.iter_mut().map(take_head));
    }
    kvs
}

/// The key is that of the index, so that the row is freed.
fn take_head(pick: &mut Pick) -> KeyValue {
    let (create_revision, version, lease) = match (pick.head, pick.body.take()) {
        (Some(head), _) => (head.create_revision, head.version, head.lease),
        (None, row) => {
            let kv = body::decode(row.expect("it was fetched"));
            (kv.create_revision, kv.version, kv.lease)
        }
    };
    let (key, mod_revision) = (std::mem::take(&mut pick.key), pick.version.main);
    KeyValue { key, create_revision, mod_revision, version, lease, value: Bytes::new() }
}

/// The answer about one key.
pub(crate) fn single(body: Option<Bytes>, request: &RangeRequest, revision: i64) -> RangeResponse {
    let mut response = RangeResponse { header: header(revision), ..RangeResponse::default() };
    if let Some(body) = body {
        response.count = 1;
        response.kvs = if request.count_only { vec![] } else { vec![body::decode(body)] };
    }
    response
}

/// Whether a request asks for nothing but the newest version of one key.
pub(crate) fn is_plain(request: &RangeRequest) -> bool {
    request.range_end.is_empty()
        && request.revision <= 0
        && !request.keys_only
        && Plan::new(request).is_ok_and(|plan| !plan.bounds_mod() && !plan.bounds_create())
}

/// Whether keys come in their natural order and nothing else is asked for.
pub(crate) fn is_natural(request: &RangeRequest) -> bool {
    Plan::new(request).is_ok_and(|plan| !plan.is_whole())
}

/// Whether a request asks for whole rows in their natural order.
pub(crate) fn is_list(request: &RangeRequest) -> Result<bool, Rejection> {
    check(request)?;
    Ok(is_natural(request) && !request.keys_only && !request.count_only)
}
