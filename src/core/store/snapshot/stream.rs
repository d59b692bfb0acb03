//! The store as a stream for another member: the buckets of a snapshot (`export.rs`) without
//! the pages of bbolt.
//!
//! The first page of a bbolt file names the last one. So its writer reads the store twice, and its
//! reader needs the whole file on a disk. A stream is written in one pass, and is imported while
//! it arrives.
//!
//! ```text
//! stream   "katrows1" · frames
//! frame    kind (1) · length of the key (4 BE) · length of the value (4 BE) · key · value
//!
//! kind     key                      value
//! 'b'      the name of a bucket     empty
//! 'r'      a key of that bucket     its value
//! 'e'      empty                    CRC-32C of all frames before this last one (4 BE)
//! ```
//!
//! The names of buckets ascend, and so do the keys of a bucket. The reader checks all of this, and
//! keeps one frame in memory.
//!
//! From storage format 5 on, a split row of the bucket `key` is sent as it is stored: its stub,
//! followed by its compressed value (`schema.rs`). The sender and the receiver each verify the
//! value against the stub, and neither compresses it. An older release reads the format first, in
//! the bucket `cluster`, and refuses the stream as that of a newer one.

use std::io::{self, Read, Write};

use crc32c::crc32c_append;

use super::export::{BucketSink, RowExporter, SnapshotRecipient};
use crate::engine::bolt::{Item, malformed_error};
use crate::store::view::SharedStore;

/// The first bytes of a snapshot stream. The last byte is the version of the stream format.
const STREAM_MAGIC: [u8; 8] = *b"katrows1";

/// The kind byte of a frame that begins a bucket. `ROW_FRAME` and `END_FRAME` are the other kinds.
const BUCKET_FRAME: u8 = b'b';
const ROW_FRAME: u8 = b'r';
const END_FRAME: u8 = b'e';

/// The size limit for a frame's key and value, and for a decompressed row, in bytes. It is above
/// the size of any request.
pub(super) const FRAME_BYTES_MAX: u64 = 256 << 20;

/// Writes a snapshot of the store as a stream. Writes to the store continue meanwhile.
pub(crate) fn write_snapshot_stream(shared: &SharedStore, sink: &mut dyn Write) -> io::Result<()> {
    let frozen = shared.engine.freeze();
    FrameWriter::write_stream(sink, |writer| {
        RowExporter(&*frozen).write_all_buckets(writer, SnapshotRecipient::Member)
    })
}

/// An encoder of a snapshot stream's frames, with their running checksum.
struct FrameWriter<'a> {
    sink: &'a mut dyn Write,
    checksum: u32,
}

impl FrameWriter<'_> {
    /// Writes a complete snapshot stream: the magic bytes, the frames that `fill` writes, and the
    /// checksum.
    fn write_stream(
        sink: &mut dyn Write,
        fill: impl FnOnce(&mut FrameWriter<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        sink.write_all(&STREAM_MAGIC)?;
        let mut writer = FrameWriter { sink, checksum: 0 };
        fill(&mut writer)?;
        writer.write_frame(END_FRAME, &[], &writer.checksum.to_be_bytes())?;
        writer.sink.flush()
    }

    fn write_frame(&mut self, kind: u8, key: &[u8], value: &[u8]) -> io::Result<()> {
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("no row has 4 GiB");
        let mut head = [kind; 9];
        head[1..5].copy_from_slice(&length(key).to_be_bytes());
        head[5..].copy_from_slice(&length(value).to_be_bytes());
        for part in [&head, key, value] {
            self.checksum = crc32c_append(self.checksum, part);
            self.sink.write_all(part)?;
        }
        Ok(())
    }
}

impl BucketSink for FrameWriter<'_> {
    fn bucket(
        &mut self,
        name: &[u8],
        fill: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        self.write_frame(BUCKET_FRAME, name, &[])?;
        fill(self)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.write_frame(ROW_FRAME, key, value)
    }
}

/// Reads a whole stream, and passes its buckets and rows to `take`. The checksum comes last, so
/// `take` may get items of a stream that is refused later.
pub(crate) fn read_snapshot_stream(
    mut source: impl Read,
    mut take: impl FnMut(Item<'_>) -> io::Result<()>,
) -> io::Result<()> {
    if read_array(&mut source)? != STREAM_MAGIC {
        return Err(malformed_error("it is not a stream of rows"));
    }

    // The current bucket's name and its last key, against which the order is checked.
    let mut bucket = Vec::new();
    let mut last = Vec::new();
    let mut buffer = Vec::new();
    let mut checksum = 0;
    loop {
        // The last frame has the checksum of the frames before it.
        let before = checksum;
        let Frame { kind, key, value } = read_frame(&mut source, &mut buffer, &mut checksum)?;

        // No frame ends a bucket: the next bucket or the end of the stream does.
        if kind != ROW_FRAME && !bucket.is_empty() {
            take(Item::End)?;
        }

        match kind {
            ROW_FRAME if !bucket.is_empty() && *key > *last => {
                key.clone_into(&mut last);
                take(Item::Row(key, value))?;
            }
            BUCKET_FRAME if *key > *bucket => {
                key.clone_into(&mut bucket);
                last.clear();
                take(Item::Bucket(key))?;
            }
            ROW_FRAME | BUCKET_FRAME => return Err(malformed_error("its rows are out of order")),
            END_FRAME if key.is_empty() && *value == before.to_be_bytes() => break,
            END_FRAME => return Err(malformed_error("its content does not match its checksum")),
            _ => return Err(malformed_error("it has a frame of an unknown kind")),
        }
    }

    match source.read(&mut [0])? {
        0 => Ok(()),
        _ => Err(malformed_error("it has trailing data")),
    }
}

/// One frame of a snapshot stream.
struct Frame<'a> {
    kind: u8,
    key: &'a [u8],
    value: &'a [u8],
}

/// Reads the kind, key and value of the next frame. Memory is allocated only as the bytes arrive.
fn read_frame<'a>(
    source: &mut impl Read,
    frame: &'a mut Vec<u8>,
    checksum: &mut u32,
) -> io::Result<Frame<'a>> {
    let head = read_array(source)?;
    let [kind, a, b, c, d, value_bytes @ ..]: [u8; 9] = head;
    let key_bytes = u32::from_be_bytes([a, b, c, d]);
    let bytes = u64::from(key_bytes) + u64::from(u32::from_be_bytes(value_bytes));
    if bytes > FRAME_BYTES_MAX {
        return Err(malformed_error("a row is too long"));
    }

    frame.clear();
    if (source.take(bytes).read_to_end(frame)? as u64) < bytes {
        return Err(truncated_stream_error());
    }

    *checksum = crc32c_append(crc32c_append(*checksum, &head), frame);
    let (key, value) = frame.split_at(key_bytes as usize);
    Ok(Frame { kind, key, value })
}

fn read_array<const N: usize>(source: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    match source.read_exact(&mut bytes) {
        Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => Err(truncated_stream_error()),
        outcome => outcome.map(|()| bytes),
    }
}

fn truncated_stream_error() -> io::Error {
    malformed_error("it ends early")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream of these frames.
    fn stream(frames: &[(u8, &str, &str)]) -> Vec<u8> {
        let mut stream = Vec::new();
        let fill = |writer: &mut FrameWriter<'_>| {
            let mut frames = frames.iter();
            frames.try_for_each(|(kind, key, row)| {
                writer.write_frame(*kind, key.as_ref(), row.as_ref())
            })
        };
        FrameWriter::write_stream(&mut stream, fill).unwrap();
        stream
    }

    /// The items of a stream, or why it is refused.
    fn items(stream: impl Read) -> Result<String, String> {
        let mut items = Vec::new();
        let take = |item: Item<'_>| {
            items.push(match item {
                Item::Bucket(name) => format!("{}:", name.escape_ascii()),
                Item::Row(key, row) => format!("{}={}", key.escape_ascii(), row.escape_ascii()),
                Item::End => "end".to_owned(),
            });
            Ok(())
        };
        read_snapshot_stream(stream, take).map_err(|why| why.to_string())?;
        Ok(items.join(" "))
    }

    const FRAMES: [(u8, &str, &str); 6] = [
        (BUCKET_FRAME, "a", ""),
        (ROW_FRAME, "x", "1"),
        (ROW_FRAME, "y", ""),
        (BUCKET_FRAME, "b", ""),
        (BUCKET_FRAME, "c", ""),
        (ROW_FRAME, "x", "22"),
    ];

    #[test]
    fn what_is_written_is_read() {
        assert_eq!(items(&*stream(&FRAMES)).unwrap(), "a: x=1 y= end b: end c: x=22 end");
    }

    /// Members of other versions read and write these bytes.
    #[test]
    fn the_format_stays() {
        let stream = stream(&[(BUCKET_FRAME, "a", ""), (ROW_FRAME, "x", "12")]);
        let frames = b"b\0\0\0\x01\0\0\0\0ar\0\0\0\x01\0\0\0\x02x12";
        let checksum = crc32c::crc32c(frames).to_be_bytes();
        assert_eq!(stream, [&b"katrows1"[..], frames, b"e\0\0\0\0\0\0\0\x04", &checksum].concat());
    }

    #[test]
    fn a_stream_that_is_cut_changed_or_continued_is_refused() {
        let whole = stream(&FRAMES);
        for at in 0..whole.len() {
            assert_eq!(items(&whole[..at]).unwrap_err(), "it ends early");
            for bit in 0..8 {
                let mut changed = whole.clone();
                changed[at] ^= 1 << bit;
                assert!(items(&*changed).is_err(), "bit {bit} of byte {at}");
            }
        }
        assert_eq!(items(whole.chain(&[0][..])).unwrap_err(), "it has trailing data");
    }

    #[test]
    fn rows_out_of_order_are_refused() {
        let bucket = (BUCKET_FRAME, "b", "");
        for frames in [
            &[(ROW_FRAME, "x", "")][..],
            &[(BUCKET_FRAME, "", "")],
            &[bucket, bucket],
            &[bucket, (BUCKET_FRAME, "a", "")],
            &[bucket, (ROW_FRAME, "", "")],
            &[bucket, (ROW_FRAME, "x", ""), (ROW_FRAME, "x", "")],
        ] {
            let refusal = items(&*stream(frames)).unwrap_err();
            assert_eq!(refusal, "its rows are out of order", "{frames:?}");
        }
    }

    #[test]
    fn an_endless_row_is_not_read() {
        let head = [&STREAM_MAGIC[..], &[ROW_FRAME], &[0xff; 8]].concat();
        assert_eq!(items(head.chain(io::repeat(0))).unwrap_err(), "a row is too long");
    }
}
