//! [`Batch`]: a list of changes that an engine applies atomically.

use super::Family;

/// One change of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// Sets a key (the first field) to a value (the second).
    Put(&'a [u8], &'a [u8]),
    /// Deletes a key, if it exists.
    Delete(&'a [u8]),
    /// Deletes all keys from the first field up to, not including, the second.
    DeleteRange(&'a [u8], &'a [u8]),
}

/// A list of puts and deletes that an engine applies atomically, in order.
///
/// All bytes are in one buffer, so that a batch costs two allocations however
/// many rows it has.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The keys, values and bounds of all changes, one after the other.
    pub(super) bytes: Vec<u8>,
    steps: Vec<ChangeLocation>,
}

#[derive(Clone, Copy, Debug)]
enum ChangeKind {
    Put,
    Delete,
    DeleteRange,
}

/// The location of one change in `Batch::bytes`. The change starts where the previous one ends. Its
/// key or lower bound ends at offset `split`, its value or upper bound at `end`.
#[derive(Clone, Copy, Debug)]
struct ChangeLocation {
    kind: ChangeKind,
    family: Family,
    split: usize,
    end: usize,
}

impl Batch {
    /// Returns a batch that deletes all keys up to and including `last`.
    pub(super) fn deleting_up_to(family: Family, last: &[u8]) -> Batch {
        let mut batch = Batch::default();
        batch.delete_range(family, &[], &[last, &[0]].concat());
        batch
    }

    /// Sets a key.
    pub fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.push_change(ChangeKind::Put, family, key, value);
    }

    /// Sets a key to the value that `write` appends to a buffer. Returns the value's length.
    pub(crate) fn put_with(
        &mut self,
        family: Family,
        key: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        self.bytes.extend_from_slice(key);
        let split = self.bytes.len();
        write(&mut self.bytes);
        self.steps.push(ChangeLocation {
            kind: ChangeKind::Put,
            family,
            split,
            end: self.bytes.len(),
        });
        self.bytes.len() - split
    }

    /// Reserves capacity for `bytes` more bytes of keys and values.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Deletes a key, if it exists.
    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.push_change(ChangeKind::Delete, family, key, &[]);
    }

    /// Removes all keys from `from` up to, not including, `to`.
    pub fn delete_range(&mut self, family: Family, from: &[u8], to: &[u8]) {
        self.push_change(ChangeKind::DeleteRange, family, from, to);
    }

    fn push_change(&mut self, kind: ChangeKind, family: Family, first: &[u8], second: &[u8]) {
        self.bytes.extend_from_slice(first);
        let split = self.bytes.len();
        self.bytes.extend_from_slice(second);
        self.steps.push(ChangeLocation { kind, family, split, end: self.bytes.len() });
    }

    /// Returns whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns the number of changes.
    pub(super) fn len(&self) -> usize {
        self.steps.len()
    }

    /// Returns the total size of all keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Iterates over the changes in order, each with its column family.
    pub fn changes(&self) -> impl Iterator<Item = (Family, Change<'_>)> {
        let mut start = 0;
        self.steps.iter().map(move |step| {
            let first = &self.bytes[start..step.split];
            let second = &self.bytes[step.split..step.end];
            start = step.end;
            let change = match step.kind {
                ChangeKind::Put => Change::Put(first, second),
                ChangeKind::Delete => Change::Delete(first),
                ChangeKind::DeleteRange => Change::DeleteRange(first, second),
            };
            (step.family, change)
        })
    }
}
