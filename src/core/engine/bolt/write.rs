//! Writes a bbolt file, from the first page to the last.
//!
//! The first page records the page count, so the rows are generated twice: once to count pages, and
//! once to write them. Only one unfinished page per level is kept in memory, whatever the size of
//! the file.

use std::io::{self, Write};

use super::page::{
    BRANCH, BUCKET, ELEMENT_BYTES, FREELIST, FREELIST_PAGE, HEADER_BYTES, LEAF, META, bucket_row,
    meta,
};

/// The page size of the files that are written.
pub(super) const PAGE_BYTES: usize = 4096;

/// The ID of the first tree page, after the two meta pages and the freelist.
const FIRST_PAGE: u64 = 3;

/// A page is written once at most `1 / UNUSED_SHARE` of it is unused. Otherwise it grows by
/// overflow pages: each row that is slightly larger than a page would waste another page.
const UNUSED_SHARE: usize = 8;

/// The minimum number of children of a branch page. If they do not fit, the page overflows.
const CHILDREN_MIN: usize = 2;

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
    let layout = Writer::fill(&mut io::sink(), |writer: &mut Writer<'_>| {
        writer.is_measuring = true;
        fill(writer)
    })?;
    let mut sink = begin(layout.bytes());
    sink.write_all(&layout.head())?;
    let written = Writer::fill(&mut sink, &fill)?;
    assert_eq!(layout, written, "the rows are the same both times");
    Ok(sink)
}

/// The root page ID and the page count of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Encodes the pages that precede the trees: two meta pages and the freelist.
    fn head(self) -> Vec<u8> {
        let mut head = Vec::with_capacity(3 * PAGE_BYTES);
        // The meta page with the later transaction is current, so bbolt's next write replaces the
        // other one.
        for (page, transaction) in [(0, 2), (1, 1)] {
            put_header(&mut head, page, META, 0, 0);
            let page_bytes = to_u32(PAGE_BYTES);
            head.extend_from_slice(&meta(page_bytes, self.root, self.pages, transaction));
            pad(&mut head);
        }
        put_header(&mut head, FREELIST_PAGE, FREELIST, 0, 0);
        pad(&mut head);
        head
    }
}

fn put_header(page: &mut Vec<u8>, number: u64, kind: u16, count: u16, more: u32) {
    page.extend_from_slice(&number.to_le_bytes());
    page.extend_from_slice(&kind.to_le_bytes());
    page.extend_from_slice(&count.to_le_bytes());
    page.extend_from_slice(&more.to_le_bytes());
}

fn pad(pages: &mut Vec<u8>) {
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
    trees: Vec<Tree>,
}

/// A bucket that is being written: the rightmost page of each level, leaves first.
#[derive(Default)]
struct Tree {
    levels: Vec<Node>,
    /// The last key that was added.
    last: Vec<u8>,
}

/// A page that is being filled.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// Keys and values, one after the other.
    data: Vec<u8>,
}

/// A row of a page.
struct Element {
    flags: u32,
    key_bytes: usize,
    value_bytes: usize,
    /// The ID of the child page, if this is a branch element.
    child: u64,
}

impl Node {
    /// Returns whether the page should be written before this row is added: the row does not fit,
    /// and little space is unused.
    fn is_full(&self, key: &[u8], value: &[u8]) -> bool {
        let bytes = HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len();
        let room = bytes.next_multiple_of(PAGE_BYTES);
        let row = ELEMENT_BYTES + key.len() + value.len();
        bytes + row > room && (room - bytes) * UNUSED_SHARE <= room
    }

    fn push(&mut self, flags: u32, key: &[u8], value: &[u8], child: u64) {
        let (key_bytes, value_bytes) = (key.len(), value.len());
        self.elements.push(Element { flags, key_bytes, value_bytes, child });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Encodes the page header and the descriptors of the first `count` rows. Also returns the size
    /// of those rows' keys and values, in bytes.
    fn head(&self, number: u64, kind: u16, count: usize) -> (Vec<u8>, usize) {
        let elements = &self.elements[..count];
        let data: usize = elements.iter().map(|row| row.key_bytes + row.value_bytes).sum();
        let bytes = HEADER_BYTES + count * ELEMENT_BYTES + data;
        let more = to_u32(bytes.div_ceil(PAGE_BYTES) - 1);
        let count = u16::try_from(count).expect("a page holds a few hundred rows");
        let mut head = Vec::with_capacity(bytes - data);
        put_header(&mut head, number, kind, count, more);
        let mut place = bytes - data;
        for element in elements {
            // bbolt's offset is relative to the element itself.
            let distance = to_u32(place - head.len());
            let (key_bytes, value_bytes) = (to_u32(element.key_bytes), to_u32(element.value_bytes));
            if kind == LEAF {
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
    fn fill(
        sink: &mut dyn Write,
        fill: impl FnOnce(&mut Writer<'_>) -> io::Result<()>,
    ) -> io::Result<Layout> {
        let mut writer =
            Writer { sink, is_measuring: false, next: FIRST_PAGE, trees: vec![Tree::new()] };
        fill(&mut writer)?;
        let root = writer.finish()?;
        Ok(Layout { root, pages: writer.next })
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
        self.trees.push(Tree::new());
        fill(self)?;
        let root = self.finish()?;
        self.trees.pop();
        self.add(BUCKET, name, &bucket_row(root))
    }

    /// Adds a row to the current bucket. The key must be non-empty, and greater than all earlier
    /// keys of the bucket.
    ///
    /// # Errors
    /// Fails if a write to the output fails.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.add(0, key, value)
    }

    fn tree(&mut self) -> &mut Tree {
        self.trees.last_mut().expect("there is a root")
    }

    fn add(&mut self, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        let tree = self.tree();
        assert!(*key > *tree.last, "rows come in the order of their keys");
        key.clone_into(&mut tree.last);
        let leaf = &tree.levels[0];
        let count = leaf.elements.len();
        if count > 0 && leaf.is_full(key, value) {
            self.close(0, count)?;
        }
        self.tree().levels[0].push(flags, key, value, 0);
        Ok(())
    }

    /// Writes the first `count` rows of a B+ tree level (0 is the leaves) as a page, and adds the
    /// page to the parent level.
    fn close(&mut self, level: usize, count: usize) -> io::Result<()> {
        let node = &self.tree().levels[level];
        let first = node.data[..node.elements[0].key_bytes].to_vec();
        let child = self.write_page(level, count)?;
        let tree = self.tree();
        if tree.levels.len() == level + 1 {
            tree.levels.push(Node::default());
        }
        let parent = &tree.levels[level + 1];
        let children = parent.elements.len();
        // One child is held back, so that the last branch page of a level also has two.
        if parent.is_full(&first, &[]) && children > CHILDREN_MIN {
            self.close(level + 1, children - 1)?;
        }
        self.tree().levels[level + 1].push(0, &first, &[], child);
        Ok(())
    }

    /// Writes the remaining pages of the innermost tree, and returns its root page ID.
    fn finish(&mut self) -> io::Result<u64> {
        let mut level = 0;
        while level + 1 < self.tree().levels.len() {
            let count = self.tree().levels[level].elements.len();
            self.close(level, count)?;
            level += 1;
        }
        let count = self.tree().levels[level].elements.len();
        self.write_page(level, count)
    }

    /// Writes the first `count` rows of a level as a page, and drops them. Returns the page ID.
    fn write_page(&mut self, level: usize, count: usize) -> io::Result<u64> {
        let number = self.next;
        let node = &mut self.trees.last_mut().expect("there is a root").levels[level];
        let kind = if level == 0 { LEAF } else { BRANCH };
        let (head, data) = node.head(number, kind, count);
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

impl Tree {
    fn new() -> Tree {
        Tree { levels: vec![Node::default()], last: Vec::new() }
    }
}
