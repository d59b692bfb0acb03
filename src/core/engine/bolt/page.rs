//! The layout of the pages of a bbolt file; all numbers are little-endian.

/// bbolt's magic number: the first field of a meta page, after the page header.
pub(super) const MAGIC: u32 = 0xed0c_daed;
/// The version of bbolt's file format, which follows the magic number.
pub(super) const VERSION: u32 = 2;

/// The page type of a branch page, which points to child pages.
pub(super) const BRANCH: u16 = 0x01;
/// The page type of a leaf page, which holds rows.
pub(super) const LEAF: u16 = 0x02;
/// The page type of a meta page, which points to the root and the freelist.
pub(super) const META: u16 = 0x04;
/// The page type of the freelist page.
pub(super) const FREELIST: u16 = 0x10;

/// Marks an element of a leaf whose value is a bucket.
pub(super) const BUCKET: u32 = 0x01;

/// The size of a bbolt page header, in bytes: page ID, type, element count and number of overflow
/// pages.
pub(super) const HEADER_BYTES: usize = 16;
/// The size of the descriptor that a leaf or branch page has for each of its rows.
pub(super) const ELEMENT_BYTES: usize = 16;
/// The size of a meta page's fields, including the checksum.
pub(super) const META_BYTES: usize = 64;
/// The size of the header of a bucket's value: the root page ID and a sequence number.
pub(super) const BUCKET_BYTES: usize = 16;

/// The page ID of the freelist in the files that kat writes.
pub(super) const FREELIST_PAGE: u64 = 2;

/// Encodes the body of a meta page from the page size, root page ID, page count and transaction ID.
/// Of a file's two meta pages, the one with the later transaction is current.
pub fn meta(page_bytes: u32, root: u64, pages: u64, transaction: u64) -> Vec<u8> {
    let mut meta = Vec::with_capacity(META_BYTES);
    for number in [MAGIC, VERSION, page_bytes, 0] {
        meta.extend_from_slice(&number.to_le_bytes());
    }
    meta.extend_from_slice(&bucket_row(root));
    for number in [FREELIST_PAGE, pages, transaction] {
        meta.extend_from_slice(&number.to_le_bytes());
    }
    let sum = fnv(&meta);
    meta.extend_from_slice(&sum.to_le_bytes());
    meta
}

/// Encodes the value of a bucket: its root page ID, and a sequence number that etcd does not use.
pub(super) fn bucket_row(root: u64) -> [u8; 16] {
    let mut row = [0; 16];
    row[..8].copy_from_slice(&root.to_le_bytes());
    row
}

/// Returns the 64-bit FNV-1a hash.
pub(super) fn fnv(bytes: &[u8]) -> u64 {
    const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes.iter().fold(BASIS, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(PRIME))
}
