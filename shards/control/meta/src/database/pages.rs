//! Checks the page structure of an LMDB data file with ordinary reads, before LMDB maps it.
//!
//! Record checksums cannot cover that structure. A corrupt offset makes LMDB read outside its map,
//! a corrupt free list makes it overwrite a live page later, and a corrupt transaction id makes it
//! open the previous state without an error. This module walks the B-trees of the newest state and
//! checks that each node lies within its page, that keys are ordered, and that each page is used or
//! free exactly once.
//!
//! The layout is that of LMDB 0.9 (`mdb.c`, data version 1) on 64-bit little-endian machines. The
//! control plane uses no sorted duplicates, so sub-pages count as corruption.
//!
//! ```text
//! page   0 number u64   10 flags u16   12 lower u16   14 upper u16   16 node offsets u16...
//! meta   16 magic u32   20 version u32   40 free tree   88 main tree   136 last page   144 txn id
//! tree   0 page size u32 (free tree)   4 flags u16   6 depth u16   8 branch, leaf and overflow
//!        pages, entries and root page, u64 each
//! node   0 value size u32   4 flags u16   6 key size u16   8 key, value
//!        (in a branch page the first six bytes are the child's page number)
//! ```

use std::{cmp::Ordering, collections::BTreeSet, fs::File, io, os::unix::fs::FileExt, path::Path};

use crate::MetaStoreError;

const MAGIC_AND_VERSION: u64 = 0x0000_0001_BEEF_C0DE;
const META_BYTES: usize = 152;
const META_PAGES: u64 = 2;
const PAGE_HEADER_BYTES: usize = 16;
const NODE_HEADER_BYTES: usize = 8;
const TREE_BYTES: usize = 48;
/// The deepest tree that an LMDB cursor can descend.
const DEPTH_MAX: u64 = 32;
const NO_ROOT: u64 = u64::MAX;

const PAGE_BRANCH: u64 = 0x01;
const PAGE_LEAF: u64 = 0x02;
const PAGE_OVERFLOW: u64 = 0x04;
const PAGE_META: u64 = 0x08;
const NODE_OVERFLOW: u64 = 0x01;
const NODE_TREE: u64 = 0x02;
const TREE_INTEGER_KEYS: u64 = 0x08;

type VerifyResult<T = ()> = Result<T, MetaStoreError>;

fn ensure(holds: bool, page: u64, otherwise: &str) -> VerifyResult {
    if holds { Ok(()) } else { Err(MetaStoreError::Corrupt(format!("LMDB page {page}: {otherwise}"))) }
}

/// Reads the little-endian integer of `width` bytes at `offset`; bytes beyond the end count as
/// zero.
fn integer(bytes: &[u8], offset: usize, width: usize) -> u64 {
    bytes.iter().skip(offset).take(width).rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn read(file: &File, page: u64, offset: u64, length: usize) -> VerifyResult<Vec<u8>> {
    let mut bytes = vec![0; length];
    match file.read_exact_at(&mut bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            ensure(false, page, "is beyond the end of the file")?;
        }
        read => read?,
    }
    Ok(bytes)
}

/// Verifies the data file at `path`. No other thread or process may write to it meanwhile.
///
/// # Errors
/// [`MetaStoreError::Corrupt`] names the first inconsistent page.
pub(super) fn verify(path: &Path) -> VerifyResult {
    TreeRoots::read(path)?.verify()
}

/// The meta pages of a data file as of one transaction.
pub(super) struct TreeRoots {
    file: File,
    newest: MetaPage,
    previous: MetaPage,
}

impl TreeRoots {
    /// Reads and checks both meta pages. No other thread or process may write meanwhile.
    pub fn read(path: &Path) -> VerifyResult<Self> {
        let file = File::options().read(true).open(path)?;
        let first = MetaPage::read(&file, 0, 0)?;
        let second = MetaPage::read(&file, 1, first.page_bytes)?;
        ensure(first.page_bytes == second.page_bytes, 1, "the page sizes differ")?;
        let (newest, previous) = if second.txn > first.txn { (second, first) } else { (first, second) };
        let are_consecutive = newest.txn % META_PAGES == newest.number && newest.txn - previous.txn == 1;
        ensure(are_consecutive || newest.txn == 0, newest.number, "the transaction ids are not consecutive")?;
        Ok(Self { file, newest, previous })
    }

    /// Verifies the trees. Others may write while a read transaction on the newest of the two
    /// states is open, because LMDB then reuses the pages of neither.
    pub fn verify(self) -> VerifyResult {
        let Self { file, newest, previous } = self;
        let mut walk = TreeWalk::new(&file, &newest);
        walk.tree(&newest.free_tree, TreeKind::Free, newest.number)?;
        walk.tree(&newest.main_tree, TreeKind::Main, newest.number)?;
        let is_complete = newest.last_page.checked_sub(walk.seen.len() as u64) == Some(META_PAGES - 1);
        ensure(is_complete, newest.number, "some pages are neither used nor free")?;

        // Each transaction records the pages that it frees under its own id. If the previous state
        // has the later entry, the ids in the meta pages are wrong. Other corruption of the
        // previous state is harmless.
        let mut earlier = TreeWalk::new(&file, &previous);
        let is_readable = earlier.tree(&previous.free_tree, TreeKind::Free, previous.number).is_ok();
        let is_newest = walk.last_txn <= newest.txn && (!is_readable || earlier.last_txn <= walk.last_txn);
        ensure(is_newest, newest.number, "the transaction id contradicts the free list")
    }
}

/// One of the two meta pages, which LMDB overwrites alternately at each commit.
struct MetaPage {
    number: u64,
    page_bytes: u64,
    free_tree: Vec<u8>,
    main_tree: Vec<u8>,
    last_page: u64,
    txn: u64,
}

impl MetaPage {
    fn read(file: &File, number: u64, offset: u64) -> VerifyResult<Self> {
        let bytes = read(file, number, offset, META_BYTES)?;
        let is_meta = integer(&bytes, 10, 2) == PAGE_META && integer(&bytes, 16, 8) == MAGIC_AND_VERSION;
        let page_bytes = integer(&bytes, 40, 4);
        let is_page_size = page_bytes.is_power_of_two() && (1 << 12..=1 << 15).contains(&page_bytes);
        ensure(is_meta && is_page_size, number, "is not a valid meta page")?;
        Ok(Self {
            number,
            page_bytes,
            free_tree: bytes[40..][..TREE_BYTES].to_vec(),
            main_tree: bytes[88..][..TREE_BYTES].to_vec(),
            last_page: integer(&bytes, 136, 8),
            txn: integer(&bytes, 144, 8),
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TreeKind {
    /// Maps transaction ids to lists of free pages.
    Free,
    /// Maps the names of databases to their trees.
    Main,
    /// Holds the records of one named database.
    Records,
}

impl TreeKind {
    fn compare(self, one: &[u8], other: &[u8]) -> Ordering {
        match self {
            Self::Free => integer(one, 0, 8).cmp(&integer(other, 0, 8)),
            Self::Main | Self::Records => one.cmp(other),
        }
    }
}

/// The position of a walk within one tree.
struct TreeCursor {
    kind: TreeKind,
    /// The last key passed, and whether it was a separator. The next record may equal a separator.
    last_key: Option<(Vec<u8>, bool)>,
    /// Branch pages, leaf pages, overflow pages and records found so far.
    counts: [u64; 4],
}

impl TreeCursor {
    fn pass(&mut self, key: &[u8], is_separator: bool, page: u64) -> VerifyResult {
        let is_ordered = self.last_key.as_ref().is_none_or(|(last, was_separator)| {
            let order = self.kind.compare(last, key);
            order.is_lt() || (order.is_eq() && *was_separator)
        });
        self.last_key = Some((key.to_vec(), is_separator));
        ensure(is_ordered && (self.kind != TreeKind::Free || key.len() == 8), page, "keys are out of order")
    }
}

/// A node of a branch or leaf page.
struct PageNode<'p> {
    header: &'p [u8],
    key: &'p [u8],
    /// The value, or the number of its first overflow page. Empty in a branch page.
    value: &'p [u8],
}

/// Returns the nodes of a page, after checking that they lie within it and do not overlap.
fn nodes(page: &[u8], number: u64, is_leaf: bool) -> VerifyResult<Vec<PageNode<'_>>> {
    let (lower, upper) = (integer(page, 12, 2) as usize, integer(page, 14, 2) as usize);
    let is_valid = PAGE_HEADER_BYTES < lower && lower <= upper && (lower | upper).is_multiple_of(2);
    ensure(is_valid && upper <= page.len(), number, "has invalid bounds")?;
    let (mut nodes, mut extents) = (Vec::new(), Vec::new());
    for slot in (PAGE_HEADER_BYTES..lower).step_by(2) {
        let start = integer(page, slot, 2) as usize;
        let value_bytes = match integer(page, start + 4, 2) {
            _ if !is_leaf => 0,
            NODE_OVERFLOW => 8,
            _ => integer(page, start, 4) as usize,
        };
        let key_start = start + NODE_HEADER_BYTES;
        let key_end = key_start + integer(page, start + 6, 2) as usize;
        let end = key_end + value_bytes;
        ensure(
            start >= upper && start.is_multiple_of(2) && end <= page.len(),
            number,
            "a node extends past the page",
        )?;
        let (header, key) = (&page[start..key_start], &page[key_start..key_end]);
        nodes.push(PageNode { header, key, value: &page[key_end..end] });
        extents.push((start, end));
    }
    extents.sort_unstable();
    ensure(extents.windows(2).all(|pair| pair[0].1 <= pair[1].0), number, "nodes overlap")?;
    Ok(nodes)
}

/// A walk over the trees of one meta page.
struct TreeWalk<'w> {
    file: &'w File,
    meta: &'w MetaPage,
    /// The pages that were found in a tree or in the free list.
    seen: BTreeSet<u64>,
    /// The highest transaction id in the free list.
    last_txn: u64,
}

impl<'w> TreeWalk<'w> {
    fn new(file: &'w File, meta: &'w MetaPage) -> Self {
        Self { file, meta, seen: BTreeSet::new(), last_txn: 0 }
    }

    fn claim(&mut self, page: u64) -> VerifyResult {
        let is_valid = (META_PAGES..=self.meta.last_page).contains(&page);
        ensure(is_valid && self.seen.insert(page), page, "is out of range or referenced twice")
    }

    fn read_page(&mut self, number: u64, flags: u64) -> VerifyResult<Vec<u8>> {
        self.claim(number)?;
        let offset = number.saturating_mul(self.meta.page_bytes).min(i64::MAX as u64 / 2);
        let page = read(self.file, number, offset, self.meta.page_bytes as usize)?;
        ensure(
            integer(&page, 0, 8) == number && integer(&page, 10, 2) == flags,
            number,
            "has a wrong header",
        )?;
        Ok(page)
    }

    /// Checks the tree with this descriptor, which is stored in the page `parent`.
    fn tree(&mut self, descriptor: &[u8], kind: TreeKind, parent: u64) -> VerifyResult {
        let flags = if kind == TreeKind::Free { TREE_INTEGER_KEYS } else { 0 };
        let (depth, root) = (integer(descriptor, 6, 2), integer(descriptor, 40, 8));
        let is_valid = descriptor.len() == TREE_BYTES && integer(descriptor, 4, 2) == flags;
        ensure(is_valid && depth <= DEPTH_MAX && (depth == 0) == (root == NO_ROOT), parent, "invalid tree")?;
        let mut cursor = TreeCursor { kind, last_key: None, counts: [0; 4] };
        if depth > 0 {
            self.subtree(root, depth, &mut cursor)?;
        }
        let counts = [8, 16, 24, 32].map(|offset| integer(descriptor, offset, 8));
        ensure(cursor.counts == counts, parent, "a tree's page or record count is wrong")
    }

    fn subtree(&mut self, number: u64, depth: u64, cursor: &mut TreeCursor) -> VerifyResult {
        let is_leaf = depth == 1;
        let page = self.read_page(number, if is_leaf { PAGE_LEAF } else { PAGE_BRANCH })?;
        cursor.counts[usize::from(is_leaf)] += 1;
        for (nth, node) in nodes(&page, number, is_leaf)?.iter().enumerate() {
            // LMDB ignores the key of a branch page's first node.
            if is_leaf || nth > 0 {
                cursor.pass(node.key, !is_leaf, number)?;
            }
            if is_leaf {
                self.record(node, number, cursor)?;
            } else {
                self.subtree(integer(node.header, 0, 6), depth - 1, cursor)?;
            }
        }
        Ok(())
    }

    fn record(&mut self, node: &PageNode<'_>, page: u64, cursor: &mut TreeCursor) -> VerifyResult {
        cursor.counts[3] += 1;
        let (value_bytes, flags) = (integer(node.header, 0, 4), integer(node.header, 4, 2));
        if cursor.kind == TreeKind::Main {
            ensure(flags == NODE_TREE, page, "a database has wrong flags")?;
            return self.tree(node.value, TreeKind::Records, page);
        }
        ensure(flags == 0 || flags == NODE_OVERFLOW, page, "a record has wrong flags")?;
        let overflow = (flags == NODE_OVERFLOW).then(|| integer(node.value, 0, 8));
        if let Some(first) = overflow {
            cursor.counts[2] += self.overflow_pages(first, value_bytes)?;
        }
        if cursor.kind == TreeKind::Records {
            return Ok(());
        }
        self.last_txn = integer(node.key, 0, 8);
        let start = |first| first * self.meta.page_bytes + PAGE_HEADER_BYTES as u64;
        let list = match overflow {
            Some(first) => &read(self.file, first, start(first), value_bytes as usize)?,
            None => node.value,
        };
        let count = integer(list, 0, 8);
        ensure(count < list.len() as u64 / 8, page, "a free list is truncated")?;
        list.chunks(8).skip(1).take(count as usize).try_for_each(|free| self.claim(integer(free, 0, 8)))
    }

    /// Checks the run of overflow pages that holds a value. Returns its length in pages.
    fn overflow_pages(&mut self, first: u64, value_bytes: u64) -> VerifyResult<u64> {
        let count = integer(&self.read_page(first, PAGE_OVERFLOW)?, 12, 4);
        let fits = PAGE_HEADER_BYTES as u64 + value_bytes <= count * self.meta.page_bytes;
        let is_stored = (first + count) * self.meta.page_bytes <= self.file.metadata()?.len();
        ensure(fits && is_stored, first, "an overflow value is truncated")?;
        (first + 1..first + count).try_for_each(|page| self.claim(page))?;
        Ok(count)
    }
}
