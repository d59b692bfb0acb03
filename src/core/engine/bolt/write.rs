//! Writes a bbolt file, from the first page to the last.
//!
//! The first page records the page count, so the rows are generated twice: once to count pages, and
//! once to write them. Only one unfinished page per level is kept in memory, whatever the size of
//! the file.

use std::io::{self, Write};

use super::page::{
    BRANCH_PAGE_TYPE, BUCKET_ELEMENT_FLAG, ELEMENT_BYTES, FREELIST_PAGE_ID, FREELIST_PAGE_TYPE,
    LEAF_PAGE_TYPE, META_PAGE_TYPE, PAGE_HEADER_BYTES, encode_bucket_header, meta,
};

/// The page size of the files that are written.
pub(super) const PAGE_BYTES: usize = 4096;

/// The ID of the first tree page, after the two meta pages and the freelist.
const FIRST_TREE_PAGE_ID: u64 = 3;

/// A page is written once at most `1 / UNUSED_SPACE_DIVISOR` of it is unused. Otherwise it grows by
/// overflow pages: each row that is slightly larger than a page would waste another page.
const UNUSED_SPACE_DIVISOR: usize = 8;

/// The minimum number of children of a branch page. If they do not fit, the page overflows.
const BRANCH_CHILDREN_MIN: usize = 2;

/// Writes a bbolt file. `fill` adds the buckets and rows; it is called twice, and must add the same
/// rows both times. `begin` gets the file's size in bytes and creates the output, which is
/// returned.
///
/// # Errors
/// Fails if a write to the output fails, or if `fill` returns an error.
pub fn write<W: Write>(
    fill: impl Fn(&mut Writer<'_>) -> io::Result<()>,
    begin: impl FnOnce(u64) -> W,
) -> io::Result<W> {
    let layout = Writer::write_trees(&mut io::sink(), |writer: &mut Writer<'_>| {
        writer.is_measuring = true;
        fill(writer)
    })?;
    let mut sink = begin(layout.file_bytes());
    sink.write_all(&layout.encode_meta_and_freelist())?;
    let written = Writer::write_trees(&mut sink, &fill)?;
    assert_eq!(layout, written, "the rows are the same both times");
    Ok(sink)
}

/// The root page ID and the page count of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileLayout {
    root: u64,
    pages: u64,
}

impl FileLayout {
    fn file_bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Encodes the pages that precede the trees: two meta pages and the freelist.
    fn encode_meta_and_freelist(self) -> Vec<u8> {
        let mut head = Vec::with_capacity(3 * PAGE_BYTES);
        // The meta page with the later transaction is current, so bbolt's next write replaces the
        // other one.
        for (page, transaction) in [(0, 2), (1, 1)] {
            put_page_header(&mut head, page, META_PAGE_TYPE, 0, 0);
            let page_bytes = to_u32(PAGE_BYTES);
            head.extend_from_slice(&meta(page_bytes, self.root, self.pages, transaction));
            pad_to_page_size(&mut head);
        }
        put_page_header(&mut head, FREELIST_PAGE_ID, FREELIST_PAGE_TYPE, 0, 0);
        pad_to_page_size(&mut head);
        head
    }
}

fn put_page_header(page: &mut Vec<u8>, number: u64, kind: u16, count: u16, more: u32) {
    page.extend_from_slice(&number.to_le_bytes());
    page.extend_from_slice(&kind.to_le_bytes());
    page.extend_from_slice(&count.to_le_bytes());
    page.extend_from_slice(&more.to_le_bytes());
}

fn pad_to_page_size(pages: &mut Vec<u8>) {
    pages.resize(pages.len().next_multiple_of(PAGE_BYTES), 0);
}

fn to_u32(number: usize) -> u32 {
    u32::try_from(number).expect("no row has 4 GiB")
}

/// Receives the buckets and rows of a bbolt file in key order, and writes their pages.
pub struct Writer<'a> {
    sink: &'a mut dyn Write,
    /// True in the first pass, which only counts pages: only the lengths of values matter then.
    pub(crate) is_measuring: bool,
    /// The ID of the next page to write.
    next: u64,
    /// The stack of unfinished trees: each is a bucket within the previous one.
    trees: Vec<UnfinishedBucket>,
}

/// A bucket that is being written: the rightmost page of each level, leaves first.
#[derive(Default)]
struct UnfinishedBucket {
    levels: Vec<UnfinishedPage>,
    /// The last key that was added.
    last: Vec<u8>,
}

/// A page that is being filled.
#[derive(Default)]
struct UnfinishedPage {
    elements: Vec<PageElement>,
    /// Keys and values, one after the other.
    data: Vec<u8>,
}

/// A row of a page.
struct PageElement {
    flags: u32,
    key_bytes: usize,
    value_bytes: usize,
    /// The ID of the child page, if this is a branch element.
    child: u64,
}

impl UnfinishedPage {
    /// Returns whether the page should be written before this row is added: the row does not fit,
    /// and little space is unused.
    fn is_full(&self, key: &[u8], value: &[u8]) -> bool {
        let bytes = PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len();
        let room = bytes.next_multiple_of(PAGE_BYTES);
        let row = ELEMENT_BYTES + key.len() + value.len();
        bytes + row > room && (room - bytes) * UNUSED_SPACE_DIVISOR <= room
    }

    fn push_element(&mut self, flags: u32, key: &[u8], value: &[u8], child: u64) {
        self.elements.push(PageElement {
            flags,
            key_bytes: key.len(),
            value_bytes: value.len(),
            child,
        });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Encodes the page header and the descriptors of the first `count` rows. Also returns the size
    /// of those rows' keys and values, in bytes.
    fn encode_header_and_elements(&self, number: u64, kind: u16, count: usize) -> (Vec<u8>, usize) {
        let elements = &self.elements[..count];
        let data: usize = elements.iter().map(|row| row.key_bytes + row.value_bytes).sum();
        let bytes = PAGE_HEADER_BYTES + count * ELEMENT_BYTES + data;
        let overflow_pages = to_u32(bytes.div_ceil(PAGE_BYTES) - 1);
        let count = u16::try_from(count).expect("a page holds a few hundred rows");
        let mut head = Vec::with_capacity(bytes - data);
        put_page_header(&mut head, number, kind, count, overflow_pages);

        // `place` is the offset of the next key in the page. The first follows the descriptors.
        let mut place = bytes - data;
        for element in elements {
            // bbolt's offset is relative to the element itself.
            let distance = to_u32(place - head.len());
            let key_bytes = to_u32(element.key_bytes);
            let value_bytes = to_u32(element.value_bytes);
            if kind == LEAF_PAGE_TYPE {
                for number in [element.flags, distance, key_bytes, value_bytes] {
                    head.extend_from_slice(&number.to_le_bytes());
                }
            } else {
                head.extend_from_slice(&distance.to_le_bytes());
                head.extend_from_slice(&key_bytes.to_le_bytes());
                head.extend_from_slice(&element.child.to_le_bytes());
            }
            place += element.key_bytes + element.value_bytes;
        }
        (head, data)
    }
}

impl Writer<'_> {
    /// Writes all trees, which follow the meta and freelist pages. Returns the file's layout.
    fn write_trees(
        sink: &mut dyn Write,
        fill: impl FnOnce(&mut Writer<'_>) -> io::Result<()>,
    ) -> io::Result<FileLayout> {
        let mut writer = Writer {
            sink,
            is_measuring: false,
            next: FIRST_TREE_PAGE_ID,
            trees: vec![UnfinishedBucket::new()],
        };
        fill(&mut writer)?;
        let root = writer.finish_bucket()?;
        Ok(FileLayout { root, pages: writer.next })
    }

    /// Writes a bucket, whose contents `fill` adds.
    ///
    /// # Errors
    /// Fails if a write to the output fails, or if `fill` returns an error.
    pub fn bucket(
        &mut self,
        name: &[u8],
        fill: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        self.trees.push(UnfinishedBucket::new());
        fill(self)?;
        let root = self.finish_bucket()?;
        self.trees.pop();
        self.add_leaf_element(BUCKET_ELEMENT_FLAG, name, &encode_bucket_header(root))
    }

    /// Adds a row to the current bucket. The key must be non-empty, and greater than all earlier
    /// keys of the bucket.
    ///
    /// # Errors
    /// Fails if a write to the output fails.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.add_leaf_element(0, key, value)
    }

    fn current_bucket(&mut self) -> &mut UnfinishedBucket {
        self.trees.last_mut().expect("there is a root")
    }

    fn add_leaf_element(&mut self, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        let tree = self.current_bucket();
        assert!(*key > *tree.last, "rows come in the order of their keys");
        key.clone_into(&mut tree.last);
        let leaf = &tree.levels[0];
        let count = leaf.elements.len();
        if count > 0 && leaf.is_full(key, value) {
            self.finish_page(0, count)?;
        }
        self.current_bucket().levels[0].push_element(flags, key, value, 0);
        Ok(())
    }

    /// Writes the first `count` rows of a B+ tree level (0 is the leaves) as a page, and adds the
    /// page to the parent level.
    fn finish_page(&mut self, level: usize, count: usize) -> io::Result<()> {
        let node = &self.current_bucket().levels[level];
        let first = node.data[..node.elements[0].key_bytes].to_vec();
        let child = self.write_page(level, count)?;

        let tree = self.current_bucket();
        if tree.levels.len() == level + 1 {
            tree.levels.push(UnfinishedPage::default());
        }
        let parent = &tree.levels[level + 1];
        let children = parent.elements.len();
        // One child is held back, so that the last branch page of a level also has two.
        if parent.is_full(&first, &[]) && children > BRANCH_CHILDREN_MIN {
            self.finish_page(level + 1, children - 1)?;
        }
        self.current_bucket().levels[level + 1].push_element(0, &first, &[], child);
        Ok(())
    }

    /// Writes the remaining pages of the innermost tree, and returns its root page ID.
    fn finish_bucket(&mut self) -> io::Result<u64> {
        let mut level = 0;
        while level + 1 < self.current_bucket().levels.len() {
            let count = self.current_bucket().levels[level].elements.len();
            self.finish_page(level, count)?;
            level += 1;
        }
        let count = self.current_bucket().levels[level].elements.len();
        self.write_page(level, count)
    }

    /// Writes the first `count` rows of a level as a page, and drops them. Returns the page ID.
    fn write_page(&mut self, level: usize, count: usize) -> io::Result<u64> {
        let number = self.next;
        let node = &mut self.trees.last_mut().expect("there is a root").levels[level];
        let kind = if level == 0 { LEAF_PAGE_TYPE } else { BRANCH_PAGE_TYPE };
        let (head, data) = node.encode_header_and_elements(number, kind, count);
        let bytes = head.len() + data;
        let pages = bytes.div_ceil(PAGE_BYTES);

        self.sink.write_all(&head)?;
        self.sink.write_all(&node.data[..data])?;
        self.sink.write_all(&[0; PAGE_BYTES][..pages * PAGE_BYTES - bytes])?;

        node.elements.drain(..count);
        node.data.drain(..data);
        self.next += pages as u64;
        Ok(number)
    }
}

impl UnfinishedBucket {
    fn new() -> UnfinishedBucket {
        UnfinishedBucket { levels: vec![UnfinishedPage::default()], last: Vec::new() }
    }
}
