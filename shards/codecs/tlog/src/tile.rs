//! Tiles: the units in which a tree is stored and served (C2SP `tlog-tiles`).
//!
//! A tile of level `L` holds up to 256 consecutive hashes of subtrees with 256^L leaves each. Any
//! other hash is computed from one tile.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    decimal,
    tree::{Hash, drive_hash, root_of},
};

pub(crate) const TILE_HEIGHT: u32 = 8;
/// The number of hashes in a full tile, and of entries in a full bundle.
pub const TILE_WIDTH: u64 = 1 << TILE_HEIGHT;

/// Identifies a full or partial tile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tile {
    /// The level; 0 holds the hashes of leaves.
    pub level: u8,
    /// The position within the level.
    pub index: u64,
    /// The number of hashes, from 1 to [`TILE_WIDTH`].
    pub width: u64,
}

/// The number of hashes that a tree of `size` leaves has at `level`.
fn hashes_at(level: u8, size: u64) -> u64 {
    size.checked_shr(u32::from(level) * TILE_HEIGHT).unwrap_or(0)
}

impl Tile {
    /// Returns a tile as wide as it is in a tree of `size` leaves, in which it must exist.
    #[must_use]
    pub fn in_tree(level: u8, index: u64, size: u64) -> Self {
        Self { level, index, width: TILE_WIDTH.min(hashes_at(level, size) - index * TILE_WIDTH) }
    }

    /// Parses the part of a path that follows the level, such as `x001/234.p/5`.
    #[must_use]
    pub fn parse(level: u8, path: &str) -> Option<Self> {
        let (groups, width) = match path.split_once(".p/") {
            Some((groups, width)) => {
                (groups, decimal(width).filter(|width| (1..TILE_WIDTH).contains(width))?)
            }
            None => (path, TILE_WIDTH),
        };
        let index =
            groups.replace(['x', '/'], "").parse().ok().filter(|index| *index < u64::MAX / TILE_WIDTH)?;
        Some(Self { level, index, width }).filter(|tile| tile.path() == path)
    }

    /// The inverse of [`Self::parse`].
    #[must_use]
    pub fn path(self) -> String {
        let (mut path, mut rest) = (format!("{:03}", self.index % 1000), self.index / 1000);
        while rest > 0 {
            (path, rest) = (format!("x{:03}/{path}", rest % 1000), rest / 1000);
        }
        if self.width < TILE_WIDTH { format!("{path}.p/{}", self.width) } else { path }
    }

    /// The positions of the tile's hashes within its level.
    #[must_use]
    pub fn positions(self) -> Range<u64> {
        self.index * TILE_WIDTH..self.index * TILE_WIDTH + self.width
    }

    /// Whether a tree of `size` leaves has all hashes of the tile.
    #[must_use]
    pub fn exists_in(self, size: u64) -> bool {
        self.positions().end <= hashes_at(self.level, size)
    }
}

/// The tiles from which the hashes of some subtrees are computed.
pub struct TileSet {
    size: u64,
    tiles: BTreeMap<Tile, Vec<Hash>>,
}

impl TileSet {
    /// Lists the tiles that `subtrees` need in a tree of `size` leaves. Each subtree must come from
    /// a proof path or start at 0. Fill in every tile before calling [`Self::hash`].
    #[must_use]
    pub fn for_subtrees(subtrees: &[Range<u64>], size: u64) -> Self {
        let parts = subtrees.iter().flat_map(|subtree| perfect_parts(subtree.clone(), size));
        Self { size, tiles: parts.map(|(tile, _)| (tile, Vec::new())).collect() }
    }

    /// Each tile, and the place for its hashes.
    pub fn tiles_mut(&mut self) -> impl Iterator<Item = (Tile, &mut Vec<Hash>)> {
        self.tiles.iter_mut().map(|(tile, hashes)| (*tile, hashes))
    }

    /// Returns the hash of one of the subtrees that the set was made for.
    ///
    /// # Panics
    /// If a tile has not been filled in.
    #[must_use]
    pub fn hash(&self, subtree: &Range<u64>) -> Hash {
        let parts = perfect_parts(subtree.clone(), self.size);
        root_of(&parts.map(|(tile, within)| perfect_root(&self.tiles[&tile][within])).collect::<Vec<_>>())
    }
}

/// Splits a subtree into perfect ones, and returns the tile and the hashes in it that make up each.
fn perfect_parts(mut leaves: Range<u64>, size: u64) -> impl Iterator<Item = (Tile, Range<usize>)> {
    std::iter::from_fn(move || {
        let height = (leaves.end - leaves.start).checked_ilog2()?;
        let level = height / TILE_HEIGHT;
        let position = leaves.start >> (level * TILE_HEIGHT);
        let first = (position % TILE_WIDTH) as usize;
        leaves.start += 1 << height;
        Some((
            Tile::in_tree(level as u8, position / TILE_WIDTH, size),
            first..first + (1 << (height % TILE_HEIGHT)),
        ))
    })
}

fn perfect_root(hashes: &[Hash]) -> Hash {
    match hashes.split_at(hashes.len() / 2) {
        ([], only) => only[0],
        (left, right) => drive_hash(&perfect_root(left), &perfect_root(right)),
    }
}

/// Encodes an entry bundle: each leaf after its length, as two big-endian bytes.
///
/// # Panics
/// If a leaf has 64 KiB or more.
pub fn encode_bundle<'l>(leaves: impl IntoIterator<Item = &'l [u8]>) -> Vec<u8> {
    let mut bundle = Vec::new();
    for leaf in leaves {
        bundle.extend(u16::try_from(leaf.len()).expect("a leaf is short").to_be_bytes());
        bundle.extend_from_slice(leaf);
    }
    bundle
}

/// The inverse of [`encode_bundle`]; `None` if the bundle is truncated.
#[must_use]
pub fn decode_bundle(mut bundle: &[u8]) -> Option<Vec<&[u8]>> {
    let mut leaves = Vec::new();
    while !bundle.is_empty() {
        let (length, rest) = bundle.split_first_chunk()?;
        let leaf;
        (leaf, bundle) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        leaves.push(leaf);
    }
    Some(leaves)
}
