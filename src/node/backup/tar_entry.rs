//! Reads the entries of a tar archive, in the forms that GNU tar, bsdtar and pax write.
//!
//! The crate `tar` decodes the fields of a header. Its own reader lacks the sparse files of the pax
//! format, which bsdtar writes by default, as well as volume labels and binary pax values.

use std::collections::VecDeque;
use std::io::{self, Read};

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

const BLOCK_BYTES: usize = 512;
/// The byte range of the checksum in a tar header.
const CHECKSUM_BYTE_RANGE: std::ops::Range<usize> = 148..156;
/// The maximum size, in bytes, of one tar entry's headers and sparse map, which are kept in memory.
const HEADER_BYTES_MAX: u64 = 8 << 20;

/// A tar entry whose headers were read.
#[derive(Default)]
pub(super) struct Entry {
    pub(super) name: Vec<u8>,
    /// The number of bytes up to the next header, including padding.
    pub(super) stored_bytes: u64,
    /// The offset and the length of each part of the file that is stored. Zeros lie between them.
    parts: VecDeque<(u64, u64)>,
    file_bytes: u64,
}

/// The values that pax and GNU extension headers set for the next tar entry.
#[derive(Default)]
struct HeaderExtensions {
    name: Option<Vec<u8>>,
    /// The real name of a sparse file, whose tar header has a placeholder name.
    sparse_name: Option<Vec<u8>>,
    size: Option<u64>,
    sparse_size: Option<u64>,
    /// The sparse map: the offset and the length of each stored part, alternating.
    map: Vec<u64>,
    /// Whether the map is at the beginning of the data: version 1.0 of sparse files.
    has_map_in_data: bool,
}

/// Returns whether a block has the checksum of a tar header. The oldest tar format and volume
/// labels have no magic number.
pub(super) fn is_tar_header(block: &[u8]) -> bool {
    let sum = |value: fn(u8) -> i64| -> i64 {
        let blank =
            |(at, byte): (usize, &u8)| if CHECKSUM_BYTE_RANGE.contains(&at) { b' ' } else { *byte };
        block.iter().enumerate().map(blank).map(value).sum()
    };
    // Old programs add signed bytes.
    let sums = [sum(i64::from), sum(|byte| byte.cast_signed().into())];
    block.len() == BLOCK_BYTES
        && Header::from_byte_slice(block).cksum().is_ok_and(|found| sums.contains(&found.into()))
}

/// Reads the headers of the next entry; `None` at the end of the archive.
pub(super) fn next_entry(input: &mut dyn Read) -> io::Result<Option<Entry>> {
    let mut input = input.take(HEADER_BYTES_MAX);
    let entry = read_headers(&mut input);
    if input.limit() == 0 { Err(invalid_tar_error("a header is too long")) } else { entry }
}

/// Reads extension headers up to the entry that they describe; `None` at the end of the archive.
fn read_headers(input: &mut dyn Read) -> io::Result<Option<Entry>> {
    let mut extensions = HeaderExtensions::default();
    loop {
        let mut block = Vec::new();
        input.take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        // A block of zeros ends the archive, and so does the end of the input.
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if !is_tar_header(&block) {
            return Err(invalid_tar_error("a header is damaged"));
        }

        let header = Header::from_byte_slice(&block);
        match header.entry_type().as_byte() {
            // A volume label, whose size may be blank.
            b'V' => {}
            // GNU tar's continuation of a file from the previous volume.
            b'M' => {
                let why = "it is a later volume of a tar archive";
                return Err(io::Error::new(io::ErrorKind::Unsupported, why));
            }
            // Pax records, which override fields of the next entry.
            b'x' | b'X' => {
                extensions.parse_pax_records(&read_padded_data(input, header.entry_size()?)?)?;
            }
            // GNU tar's long name for the next entry, which ends at a zero byte.
            b'L' => {
                let name = read_padded_data(input, header.entry_size()?)?;
                extensions.name = name.split(|byte| *byte == 0).next().map(<[u8]>::to_vec);
            }
            // The target of a link, and values for the whole archive.
            b'K' | b'g' => drop(read_padded_data(input, header.entry_size()?)?),
            _ => return Entry::read(header, extensions, input).map(Some),
        }
    }
}

/// Reads `bytes` bytes, and skips the padding up to the next block.
fn read_padded_data(input: &mut dyn Read, bytes: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    input.take(bytes).read_to_end(&mut data)?;
    let padding = round_up_to_block(bytes)? - bytes;
    let skipped = io::copy(&mut input.take(padding), &mut io::sink())?;
    if (data.len() as u64, skipped) == (bytes, padding) {
        Ok(data)
    } else {
        Err(truncated_tar_error())
    }
}

impl HeaderExtensions {
    /// Parses the records of a pax header. Each is `LENGTH KEY=VALUE\n`, with any bytes as value.
    fn parse_pax_records(&mut self, mut records: &[u8]) -> io::Result<()> {
        let malformed = || invalid_tar_error("a pax header is malformed");
        while records.first().is_some_and(|byte| *byte != 0) {
            let (digits, _) = split_at_byte(records, b' ').ok_or_else(malformed)?;
            let length = usize::try_from(parse_decimal(digits)?).ok();
            let parts = length.and_then(|length| records.split_at_checked(length));
            let (record, rest) = parts.ok_or_else(malformed)?;

            let pair = record.get(digits.len() + 1..).and_then(|pair| pair.strip_suffix(b"\n"));
            let (key, value) =
                pair.and_then(|pair| split_at_byte(pair, b'=')).ok_or_else(malformed)?;
            self.set_pax_field(key, value)?;
            records = rest;
        }
        Ok(())
    }

    /// Applies one pax record, unless its key is unknown or its value is empty.
    fn set_pax_field(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match key {
            _ if value.is_empty() => {}
            b"path" => self.name = Some(value.to_vec()),
            b"size" => self.size = Some(parse_decimal(value)?),
            b"GNU.sparse.name" => self.sparse_name = Some(value.to_vec()),
            b"GNU.sparse.size" | b"GNU.sparse.realsize" => {
                self.sparse_size = Some(parse_decimal(value)?);
            }
            // Sparse format 0.0 has a record for each number; 0.1 has one list with commas.
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" => {
                for digits in value.split(|byte| *byte == b',') {
                    self.map.push(parse_decimal(digits)?);
                }
            }
            b"GNU.sparse.major" => match value {
                b"0" => {}
                b"1" => self.has_map_in_data = true,
                _ => {
                    let why = "the tar archive has a sparse file of an unknown version";
                    return Err(io::Error::new(io::ErrorKind::Unsupported, why));
                }
            },
            _ => {}
        }
        Ok(())
    }
}

impl Entry {
    /// Builds a tar entry from its last header and its `extensions`, and reads its sparse map from
    /// `input` if it has one.
    fn read(
        header: &Header,
        extensions: HeaderExtensions,
        input: &mut dyn Read,
    ) -> io::Result<Entry> {
        let HeaderExtensions { name, sparse_name, size, has_map_in_data, .. } = extensions;
        let mut sparse_size = extensions.sparse_size;
        let mut map = extensions.map;
        let mut bytes = match header.entry_type().as_byte() {
            // A directory has no data, whatever its size.
            b'5' => 0,
            _ => match size {
                Some(size) => size,
                None => header.entry_size()?,
            },
        };

        // GNU tar's old format has the sparse map in the header, and in blocks after it.
        if let Some(gnu) = header.as_gnu()
            && header.entry_type().is_gnu_sparse()
        {
            sparse_size = Some(gnu.real_size()?);
            add_sparse_parts(&mut map, &gnu.sparse)?;
            let mut has_more = gnu.is_extended();
            while has_more {
                let mut more = GnuExtSparseHeader::new();
                input.read_exact(more.as_mut_bytes())?;
                add_sparse_parts(&mut map, more.sparse())?;
                has_more = more.is_extended();
            }
        } else if has_map_in_data {
            // The map counts as data of the entry, so this call subtracts its size from `bytes`.
            map = read_sparse_map(input, &mut bytes)?;
        }

        // A file that is not sparse has one part.
        if sparse_size.is_none() {
            map = vec![0, bytes];
        }

        let entry = Entry {
            name: sparse_name.or(name).unwrap_or_else(|| header.path_bytes().into_owned()),
            stored_bytes: round_up_to_block(bytes)?,
            parts: map.chunks_exact(2).map(|part| (part[0], part[1])).collect(),
            file_bytes: sparse_size.unwrap_or(bytes),
        };
        if entry.is_sparse_map_valid(bytes) {
            Ok(entry)
        } else {
            Err(invalid_tar_error("a sparse map is malformed"))
        }
    }

    /// Returns whether the stored parts are in order, lie within the file, and total `bytes`.
    fn is_sparse_map_valid(&self, bytes: u64) -> bool {
        let mut end = 0;
        let mut sum = 0;
        for &(offset, length) in &self.parts {
            match offset.checked_add(length) {
                Some(part_end) if end <= offset => end = part_end,
                _ => return false,
            }
            sum += length;
        }
        end <= self.file_bytes && sum == bytes
    }

    /// Returns a reader of the file's content, with zeros for sparse holes. `stored` reads the
    /// entry's data in the archive.
    pub(super) fn into_content_reader(self, stored: &mut dyn Read) -> impl Read {
        ContentReader { entry: self, stored, at: 0 }
    }
}

fn add_sparse_parts(map: &mut Vec<u64>, parts: &[GnuSparseHeader]) -> io::Result<()> {
    for part in parts.iter().filter(|part| !part.is_empty()) {
        map.extend([part.offset()?, part.length()?]);
    }
    Ok(())
}

/// Reads the sparse map at the beginning of an entry's data, and subtracts the map's blocks from
/// the data size `bytes`. The map has one number in each line: the count of parts, then their
/// offsets and lengths.
fn read_sparse_map(input: &mut dyn Read, bytes: &mut u64) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    let mut digits = Vec::new();
    loop {
        let left = bytes.checked_sub(BLOCK_BYTES as u64);
        *bytes = left.ok_or_else(|| invalid_tar_error("a sparse map is malformed"))?;
        for byte in read_padded_data(input, BLOCK_BYTES as u64)? {
            if byte != b'\n' {
                digits.push(byte);
                continue;
            }
            numbers.push(parse_decimal(&std::mem::take(&mut digits))?);
            if (numbers.len() - 1) as u64 == numbers[0].saturating_mul(2) {
                return Ok(numbers.split_off(1));
            }
        }
    }
}

/// A reader of one file in a tar archive: it yields the stored parts, and zeros for sparse holes.
struct ContentReader<'a> {
    entry: Entry,
    stored: &'a mut dyn Read,
    at: u64,
}

impl Read for ContentReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Entry { parts, file_bytes, .. } = &mut self.entry;
        // `at` is the position in the unpacked file, which includes the holes.
        while parts.front().is_some_and(|(offset, length)| offset + length <= self.at) {
            parts.pop_front();
        }

        // After the last part, an empty part at the end of the file makes the rest a hole.
        let (offset, length) = parts.front().copied().unwrap_or((*file_bytes, 0));
        let is_hole = self.at < offset;
        let left = if is_hole { offset - self.at } else { offset + length - self.at };
        let mut count = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());

        if is_hole {
            buffer[..count].fill(0);
        } else if count > 0 {
            count = self.stored.read(&mut buffer[..count])?;
            if count == 0 {
                return Err(truncated_tar_error());
            }
        }
        self.at += count as u64;
        Ok(count)
    }
}

fn split_at_byte(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..at], &bytes[at + 1..]))
}

fn parse_decimal(digits: &[u8]) -> io::Result<u64> {
    let number = str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| invalid_tar_error("a number is malformed"))
}

fn round_up_to_block(bytes: u64) -> io::Result<u64> {
    bytes
        .checked_next_multiple_of(BLOCK_BYTES as u64)
        .ok_or_else(|| invalid_tar_error("a size is too large"))
}

fn invalid_tar_error(why: &str) -> io::Error {
    io::Error::other(format!("tar: {why}"))
}

/// The error for an archive that ends within an entry.
pub(super) fn truncated_tar_error() -> io::Error {
    invalid_tar_error("the archive is cut off, or continues in another volume")
}
