//! [`SortedKeys`]: the keys of one node of the tree, in one buffer, with their common prefix once.
//!
//! ```text
//! bytes   /registry/pods/ api-0 api-1 web-0      the prefix, then each suffix
//! slots   ("api-", 20) ("api-", 25) ("web-", 30)  the first bytes of a suffix, and its end
//! ```
//!
//! A search compares the prefix once, and then each slot's first bytes as a number. It reads a
//! suffix only where those numbers tie.

use std::cmp::Ordering;

/// The number of slots by which a full node grows. Doubling would leave a third of the memory
/// unused.
pub(super) const NODE_GROWTH_SLOTS: usize = 4;

/// The keys of one tree node, distinct and in ascending order. Their common prefix is stored once;
/// it is not always the longest possible prefix.
#[derive(Default)]
pub(super) struct SortedKeys {
    bytes: Vec<u8>,
    slots: Vec<SuffixSlot>,
    prefix: usize,
}

#[derive(Clone, Copy)]
struct SuffixSlot {
    head: u32,
    end: u32,
}

/// A reference to a key that is stored as a shared prefix and its own suffix.
#[derive(Clone, Copy)]
pub(crate) struct KeyRef<'a> {
    keys: &'a SortedKeys,
    at: usize,
}

impl KeyRef<'_> {
    /// Copies the key.
    pub(crate) fn to_vec(self) -> Vec<u8> {
        [self.keys.prefix(), self.keys.suffix(self.at)].concat()
    }

    /// Replaces the contents of a buffer with the key.
    pub(super) fn copy_to(self, buffer: &mut Vec<u8>) {
        buffer.clear();
        buffer.extend_from_slice(self.keys.prefix());
        buffer.extend_from_slice(self.keys.suffix(self.at));
    }
}

impl SortedKeys {
    /// Stores keys that are distinct and ascending, with their longest common prefix.
    pub(super) fn from_sorted<'a>(
        keys: impl DoubleEndedIterator<Item = &'a [u8]> + Clone,
    ) -> SortedKeys {
        let (Some(first), Some(last)) = (keys.clone().next(), keys.clone().next_back()) else {
            return SortedKeys::default();
        };

        // The keys ascend, so all of them share what the first and the last one share.
        let prefix = common_prefix_len(first, last);

        // The exact sizes are computed first, so that no memory stays unused.
        let mut count = 0;
        let mut suffixes = 0;
        for key in keys.clone() {
            count += 1;
            suffixes += key.len() - prefix;
        }

        let mut bytes = Vec::with_capacity(prefix + suffixes);
        bytes.extend_from_slice(&first[..prefix]);
        let mut slots = Vec::with_capacity(count);
        for key in keys {
            bytes.extend_from_slice(&key[prefix..]);
            slots.push(SuffixSlot {
                head: sort_prefix_u32(&key[prefix..]),
                end: offset_u32(bytes.len()),
            });
        }
        SortedKeys { bytes, slots, prefix }
    }

    /// Returns the allocated memory, in bytes.
    pub(super) fn allocated_bytes(&self) -> usize {
        self.bytes.capacity() + self.slots.capacity() * size_of::<SuffixSlot>()
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn get(&self, at: usize) -> KeyRef<'_> {
        KeyRef { keys: self, at }
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix]
    }

    fn suffix_offset(&self, at: usize) -> usize {
        if at == 0 { self.prefix } else { self.slots[at - 1].end as usize }
    }

    fn suffix(&self, at: usize) -> &[u8] {
        &self.bytes[self.suffix_offset(at)..self.suffix_offset(at + 1)]
    }

    /// Returns `Ok` with the position of `key`, or `Err` with the position at which to insert it.
    pub(super) fn binary_search(&self, key: &[u8]) -> Result<usize, usize> {
        // A key without the common prefix sorts before or after all keys.
        let (begin, suffix) = key.split_at(self.prefix.min(key.len()));
        match begin.cmp(self.prefix()) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.len()),
            Ordering::Equal => {}
        }

        let head = sort_prefix_u32(suffix);
        // Count instead of bisecting: the loads are independent, and no branch is mispredicted.
        let (mut low, mut high) =
            self.slots.iter().fold((0_usize, 0_usize), |(below, up_to), slot| {
                let other = slot.head;
                (below + usize::from(other < head), up_to + usize::from(other <= head))
            });

        // Only the slots from `low` to `high` tie with the key's first bytes.
        while low < high {
            let middle = low.midpoint(high);
            match self.suffix(middle).cmp(suffix) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Inserts a key at the position that [`SortedKeys::binary_search`] has returned.
    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        if self.slots.is_empty() {
            *self = SortedKeys::from_sorted([key].into_iter());
            return;
        }

        if !key.starts_with(self.prefix()) {
            *self = self.copy_with_prefix_len(0..self.len(), common_prefix_len(self.prefix(), key));
        }

        // The suffix is appended to make room, and then moved to its place.
        let suffix = &key[self.prefix..];
        let start = self.suffix_offset(at);
        let end = self.bytes.len();

        // The buffer grows in small steps, because doubling would leave much memory unused.
        if self.bytes.capacity() - end < suffix.len() {
            self.bytes.reserve_exact(suffix.len() + (end / 4).min(256));
        }
        self.bytes.extend_from_slice(suffix);
        if start < end {
            self.bytes.copy_within(start..end, start + suffix.len());
            self.bytes[start..start + suffix.len()].copy_from_slice(suffix);
        }

        if self.slots.len() == self.slots.capacity() {
            self.slots.reserve_exact(NODE_GROWTH_SLOTS);
        }

        // The new slot begins empty. The loop then moves its end, and all later ends, by the
        // suffix's length.
        self.slots.insert(at, SuffixSlot { head: sort_prefix_u32(suffix), end: offset_u32(start) });
        for slot in &mut self.slots[at..] {
            slot.end = offset_u32(slot.end as usize + suffix.len());
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        let start = self.suffix_offset(at);
        let end = self.suffix_offset(at + 1);
        self.bytes.drain(start..end);
        self.slots.remove(at);
        for slot in &mut self.slots[at..] {
            slot.end -= offset_u32(end - start);
        }

        if self.slots.is_empty() {
            *self = SortedKeys::default();
        } else if self.bytes.capacity() > 2 * self.bytes.len() + 256 {
            self.bytes.shrink_to_fit();
        }
    }

    /// Keeps the first `at` keys, and returns the others. Recomputes the common prefix of both
    /// halves.
    pub(super) fn split_off(&mut self, at: usize) -> SortedKeys {
        let right = self.copy_range(at..self.len());
        *self = self.copy_range(0..at);
        right
    }

    /// Appends the keys of `right`, which must all be greater than the existing keys.
    pub(super) fn append(&mut self, right: &SortedKeys) {
        let mut key = Vec::new();
        for at in 0..right.len() {
            right.get(at).copy_to(&mut key);
            self.insert(self.len(), &key);
        }
    }

    fn copy_range(&self, range: std::ops::Range<usize>) -> SortedKeys {
        if range.is_empty() {
            return SortedKeys::default();
        }
        let more = common_prefix_len(self.suffix(range.start), self.suffix(range.end - 1));
        self.copy_with_prefix_len(range, self.prefix + more)
    }

    /// Copies the keys in the non-empty `range`, with a common prefix of `prefix` bytes.
    fn copy_with_prefix_len(&self, range: std::ops::Range<usize>, prefix: usize) -> SortedKeys {
        // A shorter prefix moves its end into each suffix. A longer one takes the first `skipped`
        // bytes from each suffix.
        let (kept, moved) = self.prefix().split_at(prefix.min(self.prefix));
        let skipped = prefix - kept.len();
        let suffixes = self.suffix_offset(range.end) - self.suffix_offset(range.start);
        let length = prefix + suffixes + range.len() * moved.len() - range.len() * skipped;

        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(kept);
        bytes.extend_from_slice(&self.suffix(range.start)[..skipped]);

        let slot = |at| {
            let start = bytes.len();
            bytes.extend_from_slice(moved);
            bytes.extend_from_slice(&self.suffix(at)[skipped..]);
            SuffixSlot { head: sort_prefix_u32(&bytes[start..]), end: offset_u32(bytes.len()) }
        };
        let slots = range.map(slot).collect();
        SortedKeys { bytes, slots, prefix }
    }
}

/// Returns the length of the longest common prefix.
pub(super) fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    let words = one.as_chunks::<8>().0.iter().zip(other.as_chunks::<8>().0);
    let equal = 8 * words.take_while(|(one, other)| one == other).count();
    let bytes = one[equal..].iter().zip(&other[equal..]);
    equal + bytes.take_while(|(one, other)| one == other).count()
}

fn offset_u32(position: usize) -> u32 {
    u32::try_from(position).expect("the keys of a node, each from one request, fit into 4 GiB")
}

/// Returns the first four bytes of `suffix` as a number, which sorts as those bytes do.
fn sort_prefix_u32(suffix: &[u8]) -> u32 {
    match suffix.first_chunk() {
        Some(bytes) => u32::from_be_bytes(*bytes),
        None => suffix.iter().zip([24, 16, 8]).map(|(byte, by)| u32::from(*byte) << by).sum(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Keys with long common parts, with zeros, and that are prefixes of one another.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let parts = [&b""[..], b"\0", b"a", b"\xff", b"/registry/", b"\0\0\0\0"];
        let part = prop::sample::select(parts.to_vec());
        prop::collection::vec(part, 0..5).prop_map(|parts| parts.concat())
    }

    fn all(keys: &SortedKeys) -> Vec<Vec<u8>> {
        (0..keys.len()).map(|at| keys.get(at).to_vec()).collect()
    }

    proptest! {
        #![proptest_config(crate::properties::seeded_cases(256))]

        #[test]
        fn keys_are_found_in_order_after_any_changes(
            steps in prop::collection::vec((key(), 0..4_u8), 1..60),
        ) {
            let mut keys = SortedKeys::default();
            let mut model = BTreeSet::new();
            for (key, step) in steps {
                let sorted: Vec<Vec<u8>> = model.iter().cloned().collect();
                prop_assert_eq!(&all(&keys), &sorted);
                prop_assert_eq!(keys.binary_search(&key), sorted.binary_search(&key));
                let built = SortedKeys::from_sorted(sorted.iter().map(Vec::as_slice));
                prop_assert_eq!(built.binary_search(&key), keys.binary_search(&key));
                match (keys.binary_search(&key), step) {
                    (Ok(at) | Err(at), 0) => {
                        let right = keys.split_off(at);
                        prop_assert_eq!(&all(&right), &sorted[at..]);
                        keys.append(&right);
                    }
                    (Ok(at), _) => {
                        keys.remove(at);
                        model.remove(&key);
                    }
                    (Err(at), _) => {
                        keys.insert(at, &key);
                        model.insert(key);
                    }
                }
            }
        }
    }
}
