//! Reads a varint as etcd and RocksDB do. Unlike prost, they drop the bits that exceed 64.

/// The maximum length of a varint, in bytes.
pub const BYTES_MAX: usize = 10;

/// Decodes a varint from the start of `bytes` and advances the slice; `None` if the varint is
/// truncated or too long.
#[inline]
pub fn take(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for place in 0..BYTES_MAX {
        let byte = bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}
