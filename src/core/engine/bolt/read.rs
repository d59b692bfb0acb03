//! Reads a bbolt file, from the root down.
//!
//! The file is untrusted, so everything in it is checked: a page is read once, rows do not overlap,
//! keys ascend, and trees are no deeper than any real one. The data read therefore never exceeds
//! the file's size, and only the pages from the root down to the current one are in memory.

use std::io::{self, Read, Seek, SeekFrom};

use super::page::{
    BBOLT_FORMAT_VERSION, BBOLT_MAGIC, BRANCH_PAGE_TYPE, BUCKET_ELEMENT_FLAG, BUCKET_HEADER_BYTES,
    ELEMENT_BYTES, LEAF_PAGE_TYPE, META_FIELDS_BYTES, PAGE_HEADER_BYTES, fnv1a_64,
};

/// The smallest page size. Each power of two up to `PAGE_BYTES_MAX` is a valid page size.
const PAGE_BYTES_MIN: u64 = 1024;
/// The largest page size.
const PAGE_BYTES_MAX: u64 = PAGE_BYTES_MIN << 15;

/// The maximum depth of pages, including nested buckets. bbolt's branch pages have hundreds of
/// children, and etcd does not nest buckets.
const TREE_DEPTH_MAX: usize = 64;

/// The most bytes of pages in memory at a time. A bbolt page overflows only for a large row, and
/// each of etcd's rows arrived in a single request.
const LOADED_PAGE_BYTES_MAX: usize = 256 << 20;

/// An item of a bbolt file. The reader yields the items in file order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    /// A bucket of this name begins.
    Bucket(&'a [u8]),
    /// A key and its value, in the innermost open bucket.
    Row(&'a [u8], &'a [u8]),
    /// The innermost open bucket ends.
    End,
}

/// The callback that receives each item. An error stops the reading.
type ItemVisitor<'a> = dyn FnMut(Item<'_>) -> io::Result<()> + 'a;

/// Reads a bbolt file, and passes each item to `take`. A malformed file gives an `InvalidData`
/// error, possibly after some valid items.
///
/// # Errors
/// Fails if `file` cannot be read or is malformed, or if `take` returns an error.
pub fn read<R: Read + Seek>(
    mut file: R,
    mut take: impl FnMut(Item<'_>) -> io::Result<()>,
) -> io::Result<()> {
    visit_items(&mut file, &[], &mut take)
}

/// Calls `take` with the bucket, key and value of each row. The `skipped` buckets are not read.
pub fn each_row(
    mut file: impl Read + Seek,
    skipped: &[&[u8]],
    mut take: impl FnMut(&[u8], &[u8], &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut bucket = Vec::new();
    visit_items(&mut file, skipped, &mut |item| {
        match item {
            Item::Bucket(name) => name.clone_into(&mut bucket),
            Item::Row(key, row) => take(&bucket, key, row)?,
            Item::End => bucket.clear(),
        }
        Ok(())
    })
}

/// A file that can be read at any position.
trait ReadSeek: Read + Seek {}

impl<R: Read + Seek> ReadSeek for R {}

/// Visits all items of a file. Not generic, so that it is compiled here and not in a less optimised
/// crate that calls it.
fn visit_items(
    mut file: &mut dyn ReadSeek,
    skipped: &[&[u8]],
    take: &mut ItemVisitor<'_>,
) -> io::Result<()> {
    let bytes = file.seek(SeekFrom::End(0))?;
    let meta = MetaPage::find_current(&mut file, bytes)?;
    if meta.pages > bytes / meta.page_bytes {
        return Err(malformed_error("the file is truncated"));
    }

    let pages =
        usize::try_from(meta.pages).ok().ok_or_else(|| malformed_error("too many pages"))?;
    let page_bytes = usize::try_from(meta.page_bytes).expect("it is at most PAGE_BYTES_MAX");
    // The two meta pages count as read, so that no tree can refer to them.
    let mut met = vec![false; pages];
    met[..pages.min(2)].fill(true);

    let mut walk =
        TreeWalker { file, page_bytes, skipped, met, depth: 0, bytes: 0, take: &mut *take };
    // The empty vector is the last key visited, which every key must exceed.
    walk.visit_tree(meta.root, &mut Vec::new())
}

/// Returns the error for a malformed snapshot.
pub(crate) fn malformed_error(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

/// Returns the `N` bytes at offset `at`, or `None` if they are out of bounds.
fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes_at(bytes, at).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes_at(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes_at(bytes, at).map(u64::from_le_bytes)
}

/// Reads a 32-bit offset or length at `at`, as a `usize`.
fn usize_at(bytes: &[u8], at: usize) -> Option<usize> {
    u32_at(bytes, at).and_then(|number| usize::try_from(number).ok())
}

/// The fields of a meta page: page size, root page ID, page count and transaction ID.
struct MetaPage {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl MetaPage {
    /// Returns the valid meta page with the later transaction. The second meta page's offset is the
    /// page size, which the first one records. If the first is invalid, every size is tried.
    fn find_current(file: &mut (impl Read + Seek), bytes: u64) -> io::Result<MetaPage> {
        let first = MetaPage::read_at(file, bytes, 0)?;
        let second = match &first {
            Some(first) => MetaPage::read_at(file, bytes, first.page_bytes)?,
            None => {
                let mut second = None;
                let mut place = PAGE_BYTES_MIN;
                while second.is_none() && place <= PAGE_BYTES_MAX {
                    second = MetaPage::read_at(file, bytes, place)?
                        .filter(|meta| meta.page_bytes == place);
                    place *= 2;
                }
                second
            }
        };

        let metas = first.into_iter().chain(second);
        metas.max_by_key(|meta| meta.transaction).ok_or_else(|| malformed_error("not a bbolt file"))
    }

    /// Reads the meta page at byte offset `place`, if it is valid. `bytes` is the file's size.
    fn read_at(
        file: &mut (impl Read + Seek),
        bytes: u64,
        place: u64,
    ) -> io::Result<Option<MetaPage>> {
        let mut page = [0; PAGE_HEADER_BYTES + META_FIELDS_BYTES];
        if bytes < place + page.len() as u64 {
            return Ok(None);
        }
        file.seek(SeekFrom::Start(place))?;
        file.read_exact(&mut page)?;
        Ok(MetaPage::parse(&page[PAGE_HEADER_BYTES..]))
    }

    fn parse(meta: &[u8]) -> Option<MetaPage> {
        let is_good = u32_at(meta, 0)? == BBOLT_MAGIC
            && u32_at(meta, 4)? == BBOLT_FORMAT_VERSION
            && u64_at(meta, 56)? == fnv1a_64(&meta[..56]);
        let page_bytes = u64::from(u32_at(meta, 8)?);
        let is_size =
            page_bytes.is_power_of_two() && (PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes);
        let root = u64_at(meta, 16)?;
        let pages = u64_at(meta, 40)?;
        let transaction = u64_at(meta, 48)?;
        (is_good && is_size).then_some(MetaPage { page_bytes, root, pages, transaction })
    }
}

/// A page with its overflow pages, or the page of an inline bucket.
struct Page<'a> {
    /// The page ID, for error messages.
    number: u64,
    bytes: &'a [u8],
    kind: u16,
    count: usize,
}

/// A row or a bucket in a leaf page.
struct LeafElement<'a> {
    flags: u32,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> Page<'a> {
    fn parse(number: u64, bytes: &'a [u8]) -> io::Result<Page<'a>> {
        let kind = u16_at(bytes, 8).zip(u16_at(bytes, 10));
        let (kind, count) =
            kind.ok_or_else(|| malformed_error(format!("page {number}: truncated header")))?;
        Ok(Page { number, bytes, kind, count: count.into() })
    }

    fn malformed(&self, what: &str) -> io::Error {
        malformed_error(format!("page {}: {what}", self.number))
    }

    /// Returns the ID of the child page that a branch element points to.
    fn child_page_id(&self, element: usize) -> io::Result<u64> {
        let place = PAGE_HEADER_BYTES + element * ELEMENT_BYTES;
        u64_at(self.bytes, place + 8).ok_or_else(|| self.malformed("truncated branch element"))
    }

    /// Returns the flags, key and value of a leaf element. `end` is the offset where the previous
    /// element's data ends, and is advanced: elements must not overlap.
    fn leaf_element(&self, element: usize, end: &mut usize) -> io::Result<LeafElement<'a>> {
        self.parse_leaf_element(element, end)
            .ok_or_else(|| self.malformed("leaf elements overlap or are out of bounds"))
    }

    fn parse_leaf_element(&self, element: usize, end: &mut usize) -> Option<LeafElement<'a>> {
        let place = PAGE_HEADER_BYTES + element * ELEMENT_BYTES;
        let flags = u32_at(self.bytes, place)?;
        let key_start = place.checked_add(usize_at(self.bytes, place + 4)?)?;
        let value_start = key_start.checked_add(usize_at(self.bytes, place + 8)?)?;
        let value_end = value_start.checked_add(usize_at(self.bytes, place + 12)?)?;
        if key_start < *end {
            return None;
        }

        let key = self.bytes.get(key_start..value_start)?;
        let value = self.bytes.get(value_start..value_end)?;
        *end = value_end;
        Some(LeafElement { flags, key, value })
    }
}

/// The state of a depth-first traversal of a bbolt file.
struct TreeWalker<'a, R> {
    file: R,
    page_bytes: usize,
    skipped: &'a [&'a [u8]],
    /// For each page ID, whether the page has been read.
    met: Vec<bool>,
    /// The number of pages on the path from the root. `bytes` is their total size.
    depth: usize,
    bytes: usize,
    take: &'a mut ItemVisitor<'a>,
}

impl<R: Read + Seek> TreeWalker<'_, R> {
    /// Visits all rows of the tree at page `root`. `last` is the last key visited so far: each key
    /// must be greater, and then replaces it.
    fn visit_tree(&mut self, root: u64, last: &mut Vec<u8>) -> io::Result<()> {
        let bytes = self.read_page(root)?;
        let page = Page::parse(root, &bytes)?;
        self.bytes += bytes.len();
        self.with_depth_limit(|walk| match page.kind {
            LEAF_PAGE_TYPE => walk.visit_leaf(&page, last),
            BRANCH_PAGE_TYPE => {
                (0..page.count).try_for_each(|at| walk.visit_tree(page.child_page_id(at)?, last))
            }
            _ => Err(page.malformed("neither a leaf nor a branch")),
        })?;
        self.bytes -= bytes.len();
        Ok(())
    }

    fn with_depth_limit(
        &mut self,
        work: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.depth == TREE_DEPTH_MAX {
            return Err(malformed_error("the tree is too deep"));
        }
        self.depth += 1;
        work(self)?;
        self.depth -= 1;
        Ok(())
    }

    /// Reads a page with its overflow pages.
    fn read_page(&mut self, number: u64) -> io::Result<Vec<u8>> {
        let bad = |what: &str| malformed_error(format!("page {number}: {what}"));
        let at = usize::try_from(number).unwrap_or(usize::MAX);
        if at >= self.met.len() {
            return Err(bad("page ID out of range"));
        }

        // The header, in the first page, says how many overflow pages follow.
        self.file.seek(SeekFrom::Start(number * self.page_bytes as u64))?;
        let mut bytes = vec![0; self.page_bytes];
        self.file.read_exact(&mut bytes)?;
        let overflow_pages = usize_at(&bytes, 12).unwrap_or(usize::MAX);
        let run = at.checked_add(overflow_pages).and_then(|last| self.met.get_mut(at..=last));
        let run = run.ok_or_else(|| bad("overflow extends past the last page"))?;
        if u64_at(&bytes, 0) != Some(number) {
            return Err(bad("wrong page ID in the header"));
        }

        // No page is read twice, so a cycle or a shared subtree cannot multiply the work.
        if run.iter().any(|met| *met) {
            return Err(bad("referenced twice"));
        }
        run.fill(true);

        let length = run.len().saturating_mul(self.page_bytes);
        // `self.bytes` counts the pages above this one, which are still in memory.
        if length > LOADED_PAGE_BYTES_MAX - self.bytes {
            return Err(bad("exceeds the size limit"));
        }
        bytes.resize(length, 0);
        self.file.read_exact(&mut bytes[self.page_bytes..])?;
        Ok(bytes)
    }

    /// Visits the rows and buckets of a leaf page. `last` is the last key visited in its bucket.
    fn visit_leaf(&mut self, page: &Page<'_>, last: &mut Vec<u8>) -> io::Result<()> {
        // The keys and values begin after the table of elements, and must not overlap it.
        let mut end = PAGE_HEADER_BYTES + page.count * ELEMENT_BYTES;
        for element in 0..page.count {
            let LeafElement { flags, key, value } = page.leaf_element(element, &mut end)?;
            if *key <= **last {
                return Err(page.malformed("keys are out of order"));
            }
            key.clone_into(last);

            match flags {
                // An element without flags is a plain row.
                0 => (self.take)(Item::Row(key, value))?,
                BUCKET_ELEMENT_FLAG if self.skipped.contains(&key) => {}
                BUCKET_ELEMENT_FLAG => {
                    (self.take)(Item::Bucket(key))?;
                    self.visit_bucket(page, value)?;
                    (self.take)(Item::End)?;
                }
                _ => return Err(page.malformed("an element is neither a value nor a bucket")),
            }
        }
        Ok(())
    }

    /// Visits the rows of a bucket. An inline bucket has root 0, and its leaf page follows the
    /// bucket header in `value`.
    fn visit_bucket(&mut self, page: &Page<'_>, value: &[u8]) -> io::Result<()> {
        let small = value.get(BUCKET_HEADER_BYTES..).zip(u64_at(value, 0));
        let (small, root) = small.ok_or_else(|| page.malformed("a bucket is truncated"))?;
        if root != 0 {
            return self.visit_tree(root, &mut Vec::new());
        }
        let inside = Page::parse(page.number, small)?;
        if inside.kind != LEAF_PAGE_TYPE {
            return Err(page.malformed("an inline bucket is not a leaf"));
        }
        self.with_depth_limit(|walk| walk.visit_leaf(&inside, &mut Vec::new()))
    }
}
