//! The Merkle tree of RFC 6962 §2.1.
//!
//! A proof is a list of subtrees. This module names each by its range of leaves, and
//! [`crate::TileSet`] supplies their hashes.

use std::ops::Range;

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// A SHA-256 digest.
pub type Hash = [u8; 32];

/// Hashes the concatenation of `parts`.
#[must_use]
pub fn sha256(parts: &[&[u8]]) -> Hash {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Returns the hash of a leaf with this content.
#[must_use]
pub fn leaf_hash(leaf: &[u8]) -> Hash {
    sha256(&[&[0], leaf])
}

pub(crate) fn drive_hash(left: &Hash, right: &Hash) -> Hash {
    sha256(&[&[1], left, right])
}

/// Combines perfect subtrees of decreasing size, from left to right, into their root.
pub(crate) fn root_of(subtrees: &[Hash]) -> Hash {
    let root = subtrees.iter().copied().rev().reduce(|right, left| drive_hash(&left, &right));
    root.unwrap_or_else(|| sha256(&[]))
}

/// The right edge of a tree: all that is needed to append leaves and to compute the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontier {
    size: u64,
    /// One perfect subtree for each set bit of `size`, the largest first.
    subtrees: Vec<Hash>,
}

impl Frontier {
    /// The number of leaves.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The root of the tree.
    #[must_use]
    pub fn root(&self) -> Hash {
        root_of(&self.subtrees)
    }

    /// Appends a leaf. Returns the hashes of the subtrees of 256, 256² and more leaves that it
    /// completes, which belong in the tiles of levels 1, 2 and so on.
    pub fn push(&mut self, leaf_hash: Hash) -> Vec<Hash> {
        let (mut hash, mut completed) = (leaf_hash, Vec::new());
        for height in 1..=self.size.trailing_ones() {
            hash = drive_hash(&self.subtrees.pop().expect("a set bit of the size has a subtree"), &hash);
            if height % crate::tile::TILE_HEIGHT == 0 {
                completed.push(hash);
            }
        }
        self.subtrees.push(hash);
        self.size += 1;
        completed
    }
}

/// Splits a subtree of at least two leaves into its children.
fn children(tree: &Range<u64>) -> (Range<u64>, Range<u64>) {
    let middle = tree.start + (1 << (tree.end - tree.start - 1).ilog2());
    (tree.start..middle, middle..tree.end)
}

/// Descends towards the leaf `index` until `is_reached`. Returns the siblings on the way from the
/// bottom up, and the subtree that was reached.
fn descend(index: u64, size: u64, is_reached: impl Fn(&Range<u64>) -> bool) -> (Vec<Range<u64>>, Range<u64>) {
    assert!(index < size, "leaf {index} of {size}");
    let (mut siblings, mut tree) = (Vec::new(), 0..size);
    while !is_reached(&tree) {
        let (left, right) = children(&tree);
        let sibling;
        (tree, sibling) = if index < left.end { (left, right) } else { (right, left) };
        siblings.push(sibling);
    }
    siblings.reverse();
    (siblings, tree)
}

/// Returns the subtrees that prove the inclusion of leaf `index` in a tree of `size` leaves.
///
/// # Panics
/// Unless `index < size`.
#[must_use]
pub fn inclusion_path(index: u64, size: u64) -> Vec<Range<u64>> {
    descend(index, size, |tree| tree.end - tree.start == 1).0
}

/// Returns the subtrees that prove that the tree of `from` leaves is a prefix of that of `to`.
///
/// # Panics
/// Unless `from <= to`.
#[must_use]
pub fn consistency_path(from: u64, to: u64) -> Vec<Range<u64>> {
    let Some(last) = from.checked_sub(1) else { return Vec::new() };
    let (mut path, reached) = descend(last, to, |tree| tree.end == from);
    // The verifier has the old root already.
    if reached.start > 0 {
        path.insert(0, reached);
    }
    path
}
