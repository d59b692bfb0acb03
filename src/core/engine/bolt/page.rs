//! The layout of the pages of a bbolt file; all numbers are little-endian.

/// bbolt's magic number: the first field of a meta page, after the page header.
pub(super) const BBOLT_MAGIC: u32 = 0xed0c_daed;
/// The version of bbolt's file format, which follows the magic number.
pub(super) const BBOLT_FORMAT_VERSION: u32 = 2;

/// The page type of a branch page, which points to child pages.
pub(super) const BRANCH_PAGE_TYPE: u16 = 0x01;
/// The page type of a leaf page, which holds rows.
pub(super) const LEAF_PAGE_TYPE: u16 = 0x02;
/// The page type of a meta page, which points to the root and the freelist.
pub(super) const META_PAGE_TYPE: u16 = 0x04;
/// The page type of the freelist page.
pub(super) const FREELIST_PAGE_TYPE: u16 = 0x10;

/// Marks an element of a leaf whose value is a bucket.
pub(super) const BUCKET_ELEMENT_FLAG: u32 = 0x01;

/// The size of a bbolt page header, in bytes: page ID, type, element count and number of overflow
/// pages.
pub(super) const PAGE_HEADER_BYTES: usize = 16;
/// The size of the descriptor that a leaf or branch page has for each of its rows.
pub(super) const ELEMENT_BYTES: usize = 16;
/// The size of a meta page's fields, including the checksum.
pub(super) const META_FIELDS_BYTES: usize = 64;
/// The size of the header of a bucket's value: the root page ID and a sequence number.
pub(super) const BUCKET_HEADER_BYTES: usize = 16;

/// The page ID of the freelist in the files that kat writes.
pub(super) const FREELIST_PAGE_ID: u64 = 2;

/// Encodes the body of a meta page from the page size, root page ID, page count and transaction ID.
/// Of a file's two meta pages, the one with the later transaction is current.
pub fn meta(page_bytes: u32, root: u64, pages: u64, transaction: u64) -> Vec<u8> {
    let mut meta = Vec::with_capacity(META_FIELDS_BYTES);
    for number in [BBOLT_MAGIC, BBOLT_FORMAT_VERSION, page_bytes, 0] {
        meta.extend_from_slice(&number.to_le_bytes());
    }
    meta.extend_from_slice(&encode_bucket_header(root));
    for number in [FREELIST_PAGE_ID, pages, transaction] {
        meta.extend_from_slice(&number.to_le_bytes());
    }
    let sum = fnv1a_64(&meta);
    meta.extend_from_slice(&sum.to_le_bytes());
    meta
}

/// Encodes the value of a bucket: its root page ID, and a sequence number that etcd does not use.
pub(super) fn encode_bucket_header(root: u64) -> [u8; 16] {
    let mut row = [0; 16];
    row[..8].copy_from_slice(&root.to_le_bytes());
    row
}

/// Returns the 64-bit FNV-1a hash.
pub(super) fn fnv1a_64(bytes: &[u8]) -> u64 {
    const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes.iter().fold(BASIS, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(PRIME))
}
