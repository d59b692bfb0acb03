//! Finds and replaces the `:authority` in a block of HTTP/2 headers (HPACK, RFC 7541), for
//! `authority.rs`.
//!
//! A value that is not in the block itself was sent before, and replaced there, so the
//! dynamic table of the connection is not needed. The new value is as long as the old one,
//! so the table has the size that both sides expect.

use std::ops::Range;
use std::sync::LazyLock;

/// The index of `:authority` in the static table.
const AUTHORITY_STATIC_INDEX: usize = 1;
const AUTHORITY_HEADER_NAME: &[u8] = b":authority";

/// The letter that fills a replaced `:authority` value, and the letter's Huffman code.
const FILLER_LETTER: u8 = b'a';
const FILLER_HUFFMAN_CODE: u8 = 0b00011;
const FILLER_HUFFMAN_BITS: usize = 5;

/// The length in bits of the Huffman code of each byte. The codes are canonical, so they
/// follow from their lengths.
#[rustfmt::skip]
const HUFFMAN_CODE_BITS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5,
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];
const HUFFMAN_CODE_BITS_MAX: usize = 30;

/// The table for decoding HPACK's Huffman code: the bytes in code order, and for each code length
/// its first code and its range in `bytes`.
struct HuffmanTable {
    bytes: Vec<u8>,
    lengths: [(u32, Range<usize>); HUFFMAN_CODE_BITS_MAX + 1],
}

static HUFFMAN_TABLE: LazyLock<HuffmanTable> = LazyLock::new(|| {
    let mut bytes = Vec::with_capacity(HUFFMAN_CODE_BITS.len());
    let mut code = 0;
    let lengths = std::array::from_fn(|bits| {
        let begin = bytes.len();
        let of_length = |byte: &u8| usize::from(HUFFMAN_CODE_BITS[usize::from(*byte)]) == bits;
        bytes.extend((0..=u8::MAX).filter(of_length));
        code <<= 1;
        let first = code;
        code += u32::try_from(bytes.len() - begin).expect("there are few bytes");
        (first, begin..bytes.len())
    });
    HuffmanTable { bytes, lengths }
});

/// Decodes Huffman-coded bytes; `None` if they are not valid.
fn huffman_decode(coded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let mut code = 0_u32;
    let mut bits = 0;
    for bit in coded.iter().flat_map(|byte| (0..8).rev().map(move |at| byte >> at & 1)) {
        code = code << 1 | u32::from(bit);
        bits += 1;

        // The codes of one length are consecutive numbers. Bits that are none of them begin a
        // longer code.
        let (first, bytes) = HUFFMAN_TABLE.lengths.get(bits)?;
        let at = usize::try_from(code.checked_sub(*first).unwrap_or(u32::MAX)).ok()?;
        if at < bytes.len() {
            text.push(HUFFMAN_TABLE.bytes[bytes.start + at]);
            code = 0;
            bits = 0;
        }
    }

    // The last byte is padded with ones.
    let has_valid_padding = bits < 8 && code + 1 == 1 << bits;
    has_valid_padding.then_some(text)
}

/// An `:authority` whose value is a literal in the HPACK header block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AuthorityField {
    /// The decoded value.
    pub(crate) text: Vec<u8>,
    /// The position of the encoded length and value in the header block.
    at: Range<usize>,
    is_coded: bool,
}

/// Finds the `:authority` in a header block; `None` unless its value is a literal there.
pub(crate) fn find_authority(block: &[u8]) -> Option<AuthorityField> {
    let mut fields = HeaderBlockReader { block, at: 0 };
    loop {
        let first = *block.get(fields.at)?;
        if first & 0x80 != 0 {
            // Name and value are in a table.
            fields.read_integer(7)?;
        } else if first & 0xe0 == 0x20 {
            // A dynamic table size update.
            fields.read_integer(5)?;
        } else {
            // A literal value. Its name is an index into a table, or a string if that index is 0.
            // The index has six bits if the field is added to the table, and otherwise four.
            let name = fields.read_integer(if first & 0x40 != 0 { 6 } else { 4 })?;
            let is_authority = match name {
                0 => fields.read_string()?.decode()? == AUTHORITY_HEADER_NAME,
                name => name == AUTHORITY_STATIC_INDEX,
            };

            let begin = fields.at;
            let value = fields.read_string()?;
            if is_authority {
                let text = value.decode()?;
                let at = begin..fields.at;
                return Some(AuthorityField { text, at, is_coded: value.is_coded });
            }
        }
    }
}

impl AuthorityField {
    /// Returns the header block with this `:authority` replaced by a valid value of the same
    /// length.
    pub(crate) fn replace_in_block(&self, block: &[u8]) -> Vec<u8> {
        let letters = self.text.len().max(1);
        let name =
            if self.is_coded { huffman_filler(letters) } else { vec![FILLER_LETTER; letters] };
        let mut replaced = block[..self.at.start].to_vec();
        encode_string_length(self.is_coded, name.len(), &mut replaced);
        replaced.extend(name);
        replaced.extend(&block[self.at.end..]);
        replaced
    }
}

/// Huffman-encodes `FILLER_LETTER`, repeated `letters` times. That letter has one of the shortest
/// codes, so the result is never longer than the original.
fn huffman_filler(letters: usize) -> Vec<u8> {
    let bits = letters * FILLER_HUFFMAN_BITS;
    let bit = |at: usize| match at < bits {
        true => FILLER_HUFFMAN_CODE >> (FILLER_HUFFMAN_BITS - 1 - at % FILLER_HUFFMAN_BITS) & 1,
        false => 1,
    };
    let byte = |at: usize| (0..8).fold(0, |byte, offset| byte << 1 | bit(at * 8 + offset));
    (0..bits.div_ceil(8)).map(byte).collect()
}

/// Encodes the length of a string.
fn encode_string_length(is_coded: bool, length: usize, out: &mut Vec<u8>) {
    let mark = if is_coded { 0x80 } else { 0 };
    let Some(mut rest) = length.checked_sub(0x7f) else {
        return out.push(mark | low_seven_bits(length));
    };
    out.push(mark | 0x7f);
    while rest >= 0x80 {
        out.push(0x80 | low_seven_bits(rest));
        rest >>= 7;
    }
    out.push(low_seven_bits(rest));
}

fn low_seven_bits(number: usize) -> u8 {
    u8::try_from(number & 0x7f).expect("seven bits are a byte")
}

/// A string literal in an HPACK header block, which may be Huffman-coded.
struct StringLiteral<'a> {
    is_coded: bool,
    bytes: &'a [u8],
}

impl StringLiteral<'_> {
    fn decode(&self) -> Option<Vec<u8>> {
        if self.is_coded { huffman_decode(self.bytes) } else { Some(self.bytes.to_vec()) }
    }
}

/// Reads the fields of an HPACK header block in order.
struct HeaderBlockReader<'a> {
    block: &'a [u8],
    at: usize,
}

impl<'a> HeaderBlockReader<'a> {
    /// Reads an HPACK integer with a prefix of `bits` bits.
    fn read_integer(&mut self, bits: u32) -> Option<usize> {
        let most = (1 << bits) - 1;
        let mut number = usize::from(self.read_byte()?) & most;
        if number < most {
            return Some(number);
        }
        // Three continuation bytes suffice for the length of any string in a frame.
        for shift in [0, 7, 14] {
            let byte = usize::from(self.read_byte()?);
            number += (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn read_string(&mut self) -> Option<StringLiteral<'a>> {
        let is_coded = self.block.get(self.at)? & 0x80 != 0;
        let length = self.read_integer(7)?;
        let bytes = self.block.get(self.at..self.at + length)?;
        self.at += length;
        Some(StringLiteral { is_coded, bytes })
    }

    fn read_byte(&mut self) -> Option<u8> {
        self.at += 1;
        self.block.get(self.at - 1).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `www.example.com`, as RFC 7541 C.4.1 has it.
    const EXAMPLE: [u8; 12] =
        [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];

    #[test]
    fn huffman_codes_are_decoded() {
        assert_eq!(huffman_decode(&EXAMPLE).unwrap(), b"www.example.com");
        // RFC 7541 C.6.1.
        let date = "d07abe941054d444a8200595040b8166e082a62d1bff";
        let date: Vec<u8> = (0..date.len() / 2)
            .map(|at| u8::from_str_radix(&date[at * 2..at * 2 + 2], 16).unwrap())
            .collect();
        assert_eq!(huffman_decode(&date).unwrap(), b"Mon, 21 Oct 2013 20:13:21 GMT");
        assert_eq!(huffman_decode(&[]).unwrap(), b"");
        // Padding that is not all ones; a whole byte of padding; an incomplete code.
        for bad in [&[0x00][..], &[0xff], &[0xff, 0xff, 0xff, 0xff, 0xff]] {
            assert_eq!(huffman_decode(bad), None, "{bad:?}");
        }
        for letters in 1..40 {
            assert_eq!(
                huffman_decode(&huffman_filler(letters)).unwrap(),
                vec![FILLER_LETTER; letters]
            );
        }
    }

    #[test]
    fn the_authority_is_found_behind_all_kinds_of_fields() {
        let skipped = [0x3f, 0xe1, 0x1f, 0x83, 0x04, 1, b'/', 0x10, 1, b'n', 1, b'v', 0xbe];
        let plain = |start: &[u8]| {
            let block = [start, &[3, b'#', b'=', b'x', 0x86]].concat();
            let found = find_authority(&block).unwrap();
            assert_eq!((&found.text[..], found.is_coded), (&b"#=x"[..], false));
            (found.replace_in_block(&block), [start, &[3, b'a', b'a', b'a', 0x86]].concat())
        };
        for start in [&[0x41][..], &[0x01], &[0x11]] {
            let (replaced, expected) = plain(&[&skipped[..], start].concat());
            assert_eq!(replaced, expected);
        }
        let (replaced, expected) = plain(&[&[0x40, 10][..], AUTHORITY_HEADER_NAME].concat());
        assert_eq!(replaced, expected);
        let coded_one = [&[0x41, 0x8c], &EXAMPLE[..], &[0x86]].concat();
        let found = find_authority(&coded_one).unwrap();
        assert_eq!(found.text, b"www.example.com");
        let replaced = found.replace_in_block(&coded_one);
        assert_eq!(find_authority(&replaced).unwrap().text, vec![FILLER_LETTER; 15]);
        assert_eq!(replaced.last(), Some(&0x86));
        for none in [&skipped[..], &[0x41], &[0x41, 5, b'a'], &[0x7f, 0xff, 0xff, 0xff], &[]] {
            assert_eq!(find_authority(none), None, "{none:?}");
        }
    }

    #[test]
    fn lengths_of_long_values_take_more_bytes() {
        for length in [126, 127, 128, 300, 20_000] {
            let mut block = vec![0x41];
            encode_string_length(false, length, &mut block);
            block.extend(vec![b'#'; length]);
            let found = find_authority(&block).unwrap();
            assert_eq!(found.text.len(), length);
            assert_eq!(
                find_authority(&found.replace_in_block(&block)).unwrap().text,
                vec![FILLER_LETTER; length]
            );
        }
    }
}
