//! [`StoredRow`]: a whole row or a stub. Also splits a row into a stub and a value (`schema.rs`).

use std::ops::{AddAssign, SubAssign};

use bytes::{Buf as _, BufMut as _, Bytes};
use crc32c::{crc32c, crc32c_append};

use super::codec::{append_block, decompress, extend_block};
use super::crc;
use crate::engine::Batch;
use crate::store::body::KeyValueRef;
use crate::store::schema::{REVISIONS_FAMILY, VALUES_FAMILY, Version};

/// The length in bytes from which a row is split into a metadata stub and a compressed value.
/// Readers accept either form at any length.
pub(in crate::store) const SPLIT_ROW_BYTES_MIN: usize = 2048;
/// The first byte of a stub, the metadata row of a large value. No protobuf field has this tag, so
/// no whole row begins with it.
const STUB_TAG: u8 = 0;

/// A parsed row of the column family `revisions`: a whole `KeyValue`, or a stub that has only the
/// metadata of a large one.
pub(in crate::store) struct StoredRow<'a> {
    /// The fields of the `KeyValue`. For a stub, the value is empty.
    pub(in crate::store) body: KeyValueRef<'a>,
    bytes: &'a [u8],
    stub: Option<StubHeader>,
}

#[derive(Clone, Copy)]
struct StubHeader {
    len: u32,
    crc: u32,
    packed_len: u32,
}

/// The total size of large rows whose values are stored separately: uncompressed, as quotas count
/// them, and as stored in the engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) struct SplitRowBytes {
    pub(in crate::store) whole: u64,
    pub(in crate::store) stored: u64,
}

impl AddAssign for SplitRowBytes {
    fn add_assign(&mut self, more: SplitRowBytes) {
        self.whole += more.whole;
        self.stored += more.stored;
    }
}

impl SubAssign for SplitRowBytes {
    fn sub_assign(&mut self, less: SplitRowBytes) {
        self.whole -= less.whole;
        self.stored -= less.stored;
    }
}

impl<'a> StoredRow<'a> {
    /// Parses a whole row or a stub; `None` if the bytes are neither.
    pub(in crate::store) fn parse(bytes: &'a [u8]) -> Option<StoredRow<'a>> {
        if !is_stub(bytes) {
            return Some(StoredRow { body: KeyValueRef::parse(bytes)?, bytes, stub: None });
        }
        let (stub, rest) = StubHeader::parse(bytes)?;
        Some(StoredRow { body: KeyValueRef::parse(rest)?, bytes, stub: Some(stub) })
    }

    /// Parses the key and the contents of a row that this store has written. Panics if either is
    /// malformed.
    pub(in crate::store) fn parse_with_version(
        key: &[u8],
        row: &'a [u8],
    ) -> (Version, StoredRow<'a>) {
        let version = Version::parse(key).unwrap_or_else(|| panic!("bad key of a row: {key:?}"));
        (version, StoredRow::parse(row).unwrap_or_else(|| panic!("bad row of {version:?}")))
    }

    /// Returns the length of the complete encoded `KeyValue`, in bytes, even if this row is a stub.
    pub(in crate::store) fn uncompressed_len(&self) -> usize {
        self.stub.map_or(self.bytes.len(), |stub| stub.len as usize)
    }

    /// Extends the CRC-32C `sum` by the complete encoded `KeyValue`, without reading a separately
    /// stored value.
    pub(in crate::store) fn extend_crc(&self, sum: u32) -> u32 {
        match self.stub {
            Some(stub) => crc::combine_crcs(sum, stub.len, stub.crc),
            None => crc32c_append(sum, self.bytes),
        }
    }

    pub(in crate::store) fn split_row_bytes(&self) -> SplitRowBytes {
        self.stub.map(|stub| stub.split_row_bytes(self.bytes.len())).unwrap_or_default()
    }

    pub(in crate::store) fn delete(&self, key: &[u8], batch: &mut Batch) {
        batch.delete(REVISIONS_FAMILY, key);
        if self.stub.is_some() {
            batch.delete(VALUES_FAMILY, key);
        }
    }

    /// Decompresses `packed`, the separately stored value of this row. Returns `None` if the result
    /// does not match this row's stub, or if this row is not a stub.
    pub(in crate::store) fn decompress_and_verify(&self, packed: Bytes) -> Option<Bytes> {
        let stub = self.stub?;
        if packed.len() != stub.packed_len as usize || !packed.starts_with(&stub.len.to_be_bytes())
        {
            return None;
        }

        let row = decompress(packed).filter(|row| crc32c(row) == stub.crc)?;
        let is_same = KeyValueRef { value: &[], ..KeyValueRef::parse(&row)? } == self.body;
        is_same.then_some(row)
    }
}

impl StubHeader {
    /// Parses the lengths and the checksum at the start of a stub. Also returns the remaining
    /// bytes.
    fn parse(bytes: &[u8]) -> Option<(StubHeader, &[u8])> {
        let mut rest = bytes.strip_prefix(&[STUB_TAG])?;
        let mut next = || rest.try_get_u32().ok();
        let stub = StubHeader { len: next()?, crc: next()?, packed_len: next()? };
        Some((stub, rest))
    }

    fn split_row_bytes(self, own_len: usize) -> SplitRowBytes {
        SplitRowBytes {
            whole: self.len.into(),
            stored: u64::from(self.packed_len) + own_len as u64,
        }
    }
}

pub(in crate::store) fn is_stub(row: &[u8]) -> bool {
    row.first() == Some(&STUB_TAG)
}

/// The result of an earlier attempt to compress a row's value.
#[derive(Clone, Copy)]
pub(in crate::store) enum ValueCompression<'a> {
    Untried,
    /// The value's LZ4 block, from the raft log.
    Block(&'a [u8]),
    /// The value would shrink too little.
    Useless,
}

/// Writes a large row as a metadata stub and a compressed value, and returns their sizes. Writes
/// nothing and returns `None` if the row is too small, or consists mostly of its key.
pub(in crate::store) fn write_split_row(
    key: &[u8],
    row: &[u8],
    compression: ValueCompression<'_>,
    batch: &mut Batch,
) -> Option<SplitRowBytes> {
    if row.len() < SPLIT_ROW_BYTES_MIN {
        return None;
    }
    let len = u32::try_from(row.len()).ok()?;
    let body = KeyValueRef::parse(row).filter(|body| body.key.len() < body.value.len())?;

    // The value is written first, because the stub records its length.
    let packed_len = batch.put_with(VALUES_FAMILY, key, |out| {
        out.put_u32(len);
        let is_compressed = match compression {
            ValueCompression::Untried => append_block(row, out),
            ValueCompression::Block(block) => {
                reuse_block(row, body.value, block, out) || append_block(row, out)
            }
            ValueCompression::Useless => false,
        };
        if !is_compressed {
            out.extend_from_slice(row);
        }
    });
    let packed_len = u32::try_from(packed_len).expect("a row fits into a message");

    let stub = StubHeader { len, crc: crc32c(row), packed_len };
    let stub_len = batch.put_with(REVISIONS_FAMILY, key, |out| {
        out.push(STUB_TAG);
        out.extend([len, stub.crc, packed_len].map(u32::to_be_bytes).as_flattened());
        body.encode_without_value(out);
    });
    Some(stub.split_row_bytes(stub_len))
}

/// Writes a large row from a snapshot stream, where `joined` is the stub followed by the compressed
/// value. Returns the decompressed row; `None` if it exceeds `row_bytes_max` or is damaged.
pub(in crate::store) fn import_stub_and_value(
    key: &[u8],
    joined: &[u8],
    row_bytes_max: u64,
    batch: &mut Batch,
) -> Option<Bytes> {
    let (header, _) = StubHeader::parse(joined)?;
    if u64::from(header.len) > row_bytes_max {
        return None;
    }

    let (stub, packed) = joined.split_at(joined.len().checked_sub(header.packed_len as usize)?);
    let row = StoredRow::parse(stub)?.decompress_and_verify(Bytes::copy_from_slice(packed))?;

    batch.put(VALUES_FAMILY, key, packed);
    batch.put(REVISIONS_FAMILY, key, stub);
    Some(row)
}

/// Appends the LZ4 block of `row`, which it builds from `block`, the block of the slice `value` of
/// that row. Appends nothing, and returns false, unless the result is shorter than the row.
fn reuse_block(row: &[u8], value: &[u8], block: &[u8], out: &mut Vec<u8>) -> bool {
    let (head, rest) = row.split_at(value.as_ptr().addr() - row.as_ptr().addr());
    let start = out.len();
    let is_shorter = extend_block(head, block, &rest[value.len()..], out).is_some()
        && out.len() - start < row.len();
    if !is_shorter {
        out.truncate(start);
    }
    is_shorter
}
