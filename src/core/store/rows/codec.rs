//! The compressed form of a row or a value: its length (4 bytes, big-endian), and an LZ4 block.
//!
//! An LZ4 block is a series of sequences. Each has literal bytes, and then a match, which repeats
//! earlier output. The last sequence has only literals. A match gives its position as a distance
//! backwards, so it stays valid if bytes are added before or after the data. [`extend_block`] uses
//! that to turn the block of a value into the block of its row, without compressing again.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use lz4::block::{compress_to_buffer, decompress_to_buffer};

/// The size of the length that precedes a block, in bytes.
pub(in crate::store) const LENGTH_PREFIX_BYTES: usize = size_of::<u32>();
/// The compression ratio above which a block's length is verified before memory is allocated for
/// it. Such a block has few sequences, so that costs little.
const TRUSTED_RATIO_MAX: usize = 8;
/// The length in bytes of a match whose encoded length is zero.
const MATCH_BYTES_MIN: usize = 4;
/// The value of a 4-bit length in a sequence's token that says that more length bytes follow.
const LONG_LENGTH: u8 = 15;
/// The size of a match's distance, in bytes.
const MATCH_DISTANCE_BYTES: usize = 2;

/// Appends the LZ4 block of `data` to `out`, if that saves at least an eighth of its size. Returns
/// whether it did.
pub(super) fn append_block(data: &[u8], out: &mut Vec<u8>) -> bool {
    let start = out.len();
    out.resize(start + data.len() / 8 * 7, 0);
    let block_len = compress_to_buffer(data, None, false, &mut out[start..]).ok();
    out.truncate(start + block_len.unwrap_or(0));
    block_len.is_some()
}

/// Returns the compressed form of `data`; `None` if that saves less than an eighth of its size.
pub(in crate::store) fn compress(data: &[u8]) -> Option<Bytes> {
    let mut packed = Vec::with_capacity(data.len());
    packed.put_u32(data.len().try_into().ok()?);
    append_block(data, &mut packed).then(|| packed.into())
}

/// Returns the original of a compressed row or value; `None` if the bytes are malformed. If the
/// length equals that of the remaining bytes, those are the original instead of a block.
pub(in crate::store) fn decompress(packed: Bytes) -> Option<Bytes> {
    decompress_into(packed, &mut BytesMut::new())
}

/// Works like [`decompress`], and takes the memory from `buffer`, which reuses that of earlier
/// results once they are dropped.
pub(in crate::store) fn decompress_into(mut packed: Bytes, buffer: &mut BytesMut) -> Option<Bytes> {
    let len = packed.try_get_u32().ok()? as usize;
    if len == packed.len() {
        return Some(packed);
    }

    let room = credible_len(len, &packed)?;
    // Not `vec![0; len]`: jemalloc clears 16 KiB or more by returning the pages to the kernel.
    buffer.resize(len, 0);
    let data_len = decompress_to_buffer(&packed, Some(room), buffer).ok()?;
    (data_len == len).then(|| buffer.split().freeze())
}

/// Works like [`decompress`], and appends the original to `out`. After a failure, `out` may end
/// with other bytes.
pub(in crate::store) fn append_decompressed(mut packed: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let len = packed.try_get_u32().ok()? as usize;
    if len == packed.len() {
        out.extend_from_slice(packed);
        return Some(());
    }

    let room = credible_len(len, packed)?;
    let start = out.len();
    out.resize(start + len, 0);
    let data_len = decompress_to_buffer(packed, Some(room), &mut out[start..]).ok()?;
    (data_len == len).then_some(())
}

/// Returns the stated length `len` of a block's contents, if that much memory may be allocated.
fn credible_len(len: usize, block: &[u8]) -> Option<i32> {
    let is_credible = len / TRUSTED_RATIO_MAX <= block.len() || measure(block) == Some(len);
    if is_credible { i32::try_from(len).ok() } else { None }
}

/// Returns the length of a block's contents, without decompressing it.
fn measure(mut block: &[u8]) -> Option<usize> {
    let mut len = 0;
    loop {
        let sequence = Sequence::parse(block)?;
        len += sequence.literals.len();
        if sequence.rest.is_empty() {
            return Some(len);
        }
        let (match_len, after) = sequence.parse_match()?;
        len += match_len;
        block = after;
    }
}

/// Appends a block that decompresses to `head`, the contents of `block`, and `tail`. Returns `None`
/// if `block` is malformed or has no match; `out` may then end with an incomplete block.
pub(super) fn extend_block(
    head: &[u8],
    block: &[u8],
    tail: &[u8],
    out: &mut Vec<u8>,
) -> Option<()> {
    // `head` joins the literals of the first sequence.
    let first = Sequence::parse(block).filter(|first| !first.rest.is_empty())?;
    append_literals([head, first.literals], first.short_match_len, out);
    if tail.is_empty() {
        out.extend_from_slice(first.rest);
        return Some(());
    }

    // `tail` joins the literals of the last sequence, which only a walk over all sequences finds.
    let mut last = first.parse_match()?.1;
    let literals = loop {
        match Sequence::parse(last)? {
            Sequence { literals, rest: [], .. } => break literals,
            sequence => last = sequence.parse_match()?.1,
        }
    };

    out.extend_from_slice(&first.rest[..first.rest.len() - last.len()]);
    append_literals([literals, tail], 0, out);
    Some(())
}

/// A sequence of an LZ4 block, parsed up to the end of its literals.
struct Sequence<'a> {
    literals: &'a [u8],
    /// The low four bits of the token, with which the length of the match begins.
    short_match_len: u8,
    /// The match, and all later sequences.
    rest: &'a [u8],
}

impl<'a> Sequence<'a> {
    fn parse(block: &'a [u8]) -> Option<Sequence<'a>> {
        let (token, mut rest) = block.split_first()?;
        let literal_count = read_length(token >> 4, &mut rest)?;
        let (literals, rest) = rest.split_at_checked(literal_count)?;
        Some(Sequence { literals, short_match_len: token & LONG_LENGTH, rest })
    }

    /// Returns the length of the match, in bytes, and the sequences after this one.
    fn parse_match(&self) -> Option<(usize, &'a [u8])> {
        let mut rest = self.rest.get(MATCH_DISTANCE_BYTES..)?;
        read_length(self.short_match_len, &mut rest).map(|len| (MATCH_BYTES_MIN + len, rest))
    }
}

/// Completes the length `short` of a token: further bytes add to it, up to the first below 255.
fn read_length(short: u8, block: &mut &[u8]) -> Option<usize> {
    let mut length = usize::from(short);
    let mut has_more = short == LONG_LENGTH;
    while has_more {
        let byte = block.try_get_u8().ok()?;
        length += usize::from(byte);
        has_more = byte == u8::MAX;
    }
    Some(length)
}

/// Appends the token and the literals of a sequence.
fn append_literals(parts: [&[u8]; 2], short_match_len: u8, out: &mut Vec<u8>) {
    let count = parts[0].len() + parts[1].len();
    let short = u8::try_from(count).map_or(LONG_LENGTH, |count| count.min(LONG_LENGTH));
    out.push((short << 4) | short_match_len);
    if short == LONG_LENGTH {
        let more = count - usize::from(LONG_LENGTH);
        out.put_bytes(u8::MAX, more / 255);
        out.push(u8::try_from(more % 255).expect("a remainder of 255 fits"));
    }
    for part in parts {
        out.extend_from_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Runs of random bytes, each repeated, so that literals and matches have all lengths.
    fn compressible() -> impl Strategy<Value = Vec<u8>> {
        let run = (vec(any::<u8>(), 1..600), 1..5usize).prop_map(|(it, times)| it.repeat(times));
        (vec(run.clone(), 0..3), vec(run, 0..3))
            .prop_map(|(before, after)| [before.concat(), vec![0; 2000], after.concat()].concat())
    }

    proptest! {
        #![proptest_config(crate::properties::seeded_cases(256))]

        #[test]
        fn an_extended_block_has_the_head_the_value_and_the_tail(
            head in vec(any::<u8>(), 0..600),
            value in compressible(),
            tail in prop_oneof![Just(Vec::new()), vec(any::<u8>(), 1..300)],
        ) {
            let row = [&head[..], &value, &tail].concat();
            let block = compress(&value).unwrap();
            let mut packed = u32::try_from(row.len()).unwrap().to_be_bytes().to_vec();
            extend_block(&head, &block[LENGTH_PREFIX_BYTES..], &tail, &mut packed).unwrap();
            prop_assert!(packed.len() < block.len() + head.len() + tail.len() + 7);
            prop_assert_eq!(measure(&packed[LENGTH_PREFIX_BYTES..]), Some(row.len()));
            let mut appended = head.clone();
            append_decompressed(&packed, &mut appended).unwrap();
            prop_assert!(appended == [&head[..], &row].concat());
            prop_assert!(decompress(packed.into()).unwrap() == row);
        }
    }

    #[test]
    fn a_length_that_the_block_does_not_have_is_refused() {
        let packed = compress(&[7; 5000]).unwrap();
        for length in [0, 4999, 5001, 1 << 20, i32::MAX.cast_unsigned(), u32::MAX] {
            let changed = [&length.to_be_bytes(), &packed[LENGTH_PREFIX_BYTES..]].concat();
            assert_eq!(append_decompressed(&changed, &mut Vec::new()), None, "{length}");
            assert_eq!(decompress(changed.into()), None, "{length}");
        }
        assert_eq!(decompress(packed).unwrap(), [7; 5000][..]);
    }

    #[test]
    fn a_false_length_allocates_nothing_above_the_trusted_ratio() {
        let block = compress(&vec![7; 100_000]).unwrap().slice(LENGTH_PREFIX_BYTES..);
        let least = u32::try_from(TRUSTED_RATIO_MAX * (block.len() + 1)).unwrap();
        for length in [least, 99_999, 100_001, 1 << 30] {
            let packed = [&length.to_be_bytes(), &block[..]].concat();
            let mut buffer = BytesMut::new();
            assert_eq!(decompress_into(packed.into(), &mut buffer), None, "{length}");
            assert_eq!(buffer.capacity(), 0, "{length}");
        }
    }
}
