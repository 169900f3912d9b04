//! A memory-efficient ordered map from byte strings to byte strings.
//!
//! Entries are packed into leaves of up to 4 KiB. Each leaf is a single allocation of exactly the
//! size it needs, so an entry costs no pointer, allocation header or slack. The prefix that all
//! keys of a leaf share is stored once. A scan reads memory sequentially.
//!
//! Invariant: each leaf is stored under a fence key. Its keys are at or above its own fence and
//! below the fence of the next leaf. Owned by one shard.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
};

/// A leaf with several entries is split when it would exceed this size.
const LEAF_BYTES_MAX: usize = 4096;
/// When keys arrive in ascending order, a leaf is closed at this size, which leaves space for later
/// updates.
const LEAF_BYTES_FILLED: usize = LEAF_BYTES_MAX * 3 / 4;
/// A leaf below this size is merged with the next leaf if both fit into one.
const LEAF_BYTES_MIN: usize = LEAF_BYTES_MAX / 4;
/// The memory overhead of a leaf beyond its bytes and its fence key: one map entry and two
/// allocation headers.
const LEAF_OVERHEAD_BYTES: usize = 80;
const HEADER_BYTES: usize = 4;

const _: () = assert!(LEAF_BYTES_MAX <= u16::MAX as usize, "entry offsets must fit into 16 bits");

/// Appends `number` to `out` as a varint (seven bits per byte).
pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Removes a varint written by [`put_varint`] from the front of `bytes`.
///
/// # Panics
/// If `bytes` does not start with a complete varint. The input always comes from this process.
#[inline]
pub(crate) fn take_varint(bytes: &mut &[u8]) -> u64 {
    let mut number = 0;
    let mut shift = 0u32;
    loop {
        let (first, rest) = bytes.split_first().expect("a varint was written here");
        *bytes = rest;
        // An overflow check would make the compiler unroll this loop instead of inlining it.
        number |= u64::from(first & 0x7f).wrapping_shl(shift);
        if first & 0x80 == 0 {
            return number;
        }
        shift = shift.wrapping_add(7);
    }
}

/// A leaf: neighbouring entries of the map as one string of bytes. Columns: offset, field, length
/// in bytes.
/// ```text
/// 0  entries     2
/// 2  prefix      2   bytes every key starts with
/// 4  prefix, offset of each entry (2 each), entries: rest_bytes (number), rest of the key, value
/// ```
struct Leaf(Box<[u8]>);

/// The position of an edit in a leaf: the entry that it replaces, removes or inserts before.
#[derive(Clone, Copy)]
struct EditPosition {
    at: usize,
    /// Whether the entry at index `at` is replaced or removed.
    replaces: bool,
}

impl Leaf {
    fn len(&self) -> usize {
        usize::from(u16::from_le_bytes([self.0[0], self.0[1]]))
    }

    fn prefix(&self) -> &[u8] {
        let bytes = usize::from(u16::from_le_bytes([self.0[2], self.0[3]]));
        &self.0[HEADER_BYTES..HEADER_BYTES + bytes]
    }

    /// The offset of each entry of the leaf, and the bytes of all entries; the offsets count from
    /// the first of these bytes.
    fn parts(&self) -> (&[[u8; 2]], &[u8]) {
        let offsets_at = HEADER_BYTES + self.prefix().len();
        let (offsets, entries) = self.0[offsets_at..].split_at(2 * self.len());
        (offsets.as_chunks::<2>().0, entries)
    }

    /// Overwrites the value at index `at` with one of the same length.
    fn overwrite(&mut self, at: usize, value: &[u8]) {
        let (offsets, entries) = self.parts();
        let next = offsets.get(at + 1).map_or(entries.len(), |offset| u16::from_le_bytes(*offset).into());
        let end = self.0.len() - entries.len() + next;
        self.0[end - value.len()..end].copy_from_slice(value);
    }

    /// The entry at index `at` of the leaf: its key without the bytes that all keys of the leaf
    /// start with, and its value.
    #[inline]
    fn entry(&self, at: usize) -> (&[u8], &[u8]) {
        let (offsets, entries) = self.parts();
        let offset = |at: usize| usize::from(u16::from_le_bytes(offsets[at]));
        let end = if at + 1 < offsets.len() { offset(at + 1) } else { entries.len() };
        let mut entry = &entries[offset(at)..end];
        let rest_bytes = take_varint(&mut entry) as usize;
        entry.split_at(rest_bytes)
    }

    /// The index of the entry with `key` in the leaf, or as an error the index at which a new entry
    /// with this key would go.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = self.prefix();
        let Some(rest) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };
        let (offsets, entries) = self.parts();
        offsets.binary_search_by(|offset| {
            let mut entry = &entries[usize::from(u16::from_le_bytes(*offset))..];
            let rest_bytes = take_varint(&mut entry) as usize;
            entry[..rest_bytes].cmp(rest)
        })
    }

    /// A copy of this leaf with one entry put in, replaced or taken out. `new` is a key without the
    /// leaf's prefix, and a value.
    fn edited(&self, position: EditPosition, new: Option<(&[u8], &[u8])>) -> Self {
        let (offsets, entries) = self.parts();
        let offset = |at: usize| match offsets.get(at) {
            Some(offset) => usize::from(u16::from_le_bytes(*offset)),
            None => entries.len(),
        };
        let (head_end, tail_start) =
            (offset(position.at), offset(position.at + usize::from(position.replaces)));
        let mut entry = Vec::with_capacity(new.map_or(0, |(rest, value)| rest.len() + value.len() + 2));
        if let Some((rest, value)) = new {
            put_varint(&mut entry, rest.len() as u64);
            entry.extend_from_slice(rest);
            entry.extend_from_slice(value);
        }
        let count = offsets.len() + usize::from(new.is_some()) - usize::from(position.replaces);
        let prefix = self.prefix();
        let body_bytes = head_end + entry.len() + entries.len() - tail_start;
        let mut out = Vec::with_capacity(HEADER_BYTES + prefix.len() + 2 * count + body_bytes);
        out.extend_from_slice(&(count as u16).to_le_bytes());
        out.extend_from_slice(&(prefix.len() as u16).to_le_bytes());
        out.extend_from_slice(prefix);
        out.extend_from_slice(offsets[..position.at].as_flattened());
        if new.is_some() {
            out.extend_from_slice(&(head_end as u16).to_le_bytes());
        }
        // Entry offsets fit into 16 bits, because `rebuild` splits a leaf before it exceeds
        // `LEAF_BYTES_MAX`.
        let shifted = head_end + entry.len();
        for offset in &offsets[position.at + usize::from(position.replaces)..] {
            let at = usize::from(u16::from_le_bytes(*offset)) - tail_start + shifted;
            out.extend_from_slice(&(at as u16).to_le_bytes());
        }
        for part in [&entries[..head_end], &entry, &entries[tail_start..]] {
            out.extend_from_slice(part);
        }
        Self(out.into_boxed_slice())
    }
}

/// Keys and values that are about to be written into leaves.
#[derive(Default)]
struct Entries {
    keys: Vec<u8>,
    values: Vec<u8>,
    /// For each entry, where its key ends in `keys` and where its value ends in `values`.
    ends: Vec<(usize, usize)>,
}

impl Entries {
    fn push(&mut self, key: &[&[u8]], value: &[u8]) {
        key.iter().for_each(|part| self.keys.extend_from_slice(part));
        self.values.extend_from_slice(value);
        self.ends.push((self.keys.len(), self.values.len()));
    }

    fn take_from(&mut self, leaf: &Leaf, range: std::ops::Range<usize>) {
        for at in range {
            let (rest, value) = leaf.entry(at);
            self.push(&[leaf.prefix(), rest], value);
        }
    }

    fn start(&self, at: usize) -> (usize, usize) {
        at.checked_sub(1).map_or((0, 0), |before| self.ends[before])
    }

    fn key(&self, at: usize) -> &[u8] {
        &self.keys[self.start(at).0..self.ends[at].0]
    }

    fn value(&self, at: usize) -> &[u8] {
        &self.values[self.start(at).1..self.ends[at].1]
    }

    /// The size of a leaf holding the entries in `range`, in bytes.
    fn leaf_bytes(&self, range: std::ops::Range<usize>) -> usize {
        let (from, to) = (self.start(range.start), self.ends[range.end - 1]);
        let shared = shared_bytes(self.key(range.start), self.key(range.end - 1));
        let keys = to.0 - from.0 - (range.len() - 1) * shared;
        HEADER_BYTES + keys + to.1 - from.1 + 4 * range.len()
    }

    fn encode(&self, range: std::ops::Range<usize>) -> Leaf {
        let shared = shared_bytes(self.key(range.start), self.key(range.end - 1));
        let mut out = Vec::with_capacity(self.leaf_bytes(range.clone()));
        out.extend_from_slice(&(range.len() as u16).to_le_bytes());
        out.extend_from_slice(&(shared as u16).to_le_bytes());
        out.extend_from_slice(&self.key(range.start)[..shared]);
        let offsets_at = out.len();
        out.resize(offsets_at + 2 * range.len(), 0);
        let entries_at = out.len();
        for (nth, at) in range.enumerate() {
            let offset = (out.len() - entries_at) as u16;
            out[offsets_at + 2 * nth..][..2].copy_from_slice(&offset.to_le_bytes());
            let rest = &self.key(at)[shared..];
            put_varint(&mut out, rest.len() as u64);
            out.extend_from_slice(rest);
            out.extend_from_slice(self.value(at));
        }
        Leaf(out.into_boxed_slice())
    }

    /// Halves a range of entries recursively until every piece fits into a leaf.
    fn split_range(&self, range: std::ops::Range<usize>, pieces: &mut Vec<std::ops::Range<usize>>) {
        if range.len() == 1 || self.leaf_bytes(range.clone()) <= LEAF_BYTES_MAX {
            pieces.push(range);
            return;
        }
        let half = self.leaf_bytes(range.clone()) / 2;
        let middle = (range.start + 1..range.end - 1)
            .find(|&at| self.leaf_bytes(range.start..at + 1) > half)
            .unwrap_or(range.end - 1);
        self.split_range(range.start..middle, pieces);
        self.split_range(middle..range.end, pieces);
    }
}

/// The number of bytes at the start that two byte strings have in common.
pub(crate) fn shared_bytes(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

/// An ordered map from byte strings to byte strings, whose entries are densely in leaves.
#[derive(Default)]
pub(crate) struct LeafMap {
    leaves: BTreeMap<Box<[u8]>, Leaf>,
    entries: u64,
    bytes: usize,
}

impl LeafMap {
    /// The number of entries in the map.
    pub(crate) fn len(&self) -> u64 {
        self.entries
    }

    /// The memory used by the map, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    fn leaf_of(&self, key: &[u8]) -> Option<(&[u8], &Leaf)> {
        let range = (Bound::Unbounded, Bound::Included(key));
        self.leaves.range::<[u8], _>(range).next_back().map(|(fence, leaf)| (&**fence, leaf))
    }

    /// The value of `key`; `None` when the map does not have the key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let (_, leaf) = self.leaf_of(key)?;
        leaf.search(key).ok().map(|at| leaf.entry(at).1)
    }

    fn insert_leaf(&mut self, fence: Box<[u8]>, leaf: Leaf) {
        self.bytes += fence.len() + leaf.0.len() + LEAF_OVERHEAD_BYTES;
        if let Some(old) = self.leaves.insert(fence, leaf) {
            self.bytes -= old.0.len() + LEAF_OVERHEAD_BYTES;
        }
    }

    fn remove_leaf(&mut self, fence: &[u8]) -> Option<Leaf> {
        let leaf = self.leaves.remove(fence)?;
        self.bytes -= fence.len() + leaf.0.len() + LEAF_OVERHEAD_BYTES;
        Some(leaf)
    }

    fn replace_leaf(&mut self, fence: &[u8], leaf: Leaf) {
        let there = self.leaves.get_mut(fence).expect("the leaf was found under this fence");
        self.bytes = self.bytes + leaf.0.len() - there.0.len();
        *there = leaf;
    }

    /// Sets the value of `key`. If the key had a value, passes it to `old` and returns the result.
    pub(crate) fn put<R>(&mut self, key: &[u8], value: &[u8], old: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let range = (Bound::Unbounded, Bound::Included(key));
        let Some((fence, leaf)) = self.leaves.range_mut::<[u8], _>(range).next_back() else {
            let mut entries = Entries::default();
            entries.push(&[key], value);
            self.insert_leaf(Box::default(), entries.encode(0..1));
            self.entries += 1;
            return None;
        };
        let found = leaf.search(key);
        let (Ok(at) | Err(at)) = found;
        let before = found.ok().map(|at| old(leaf.entry(at).1));
        if found.is_ok() && leaf.entry(at).1.len() == value.len() {
            leaf.overwrite(at, value);
            return before;
        }
        let position = EditPosition { at, replaces: found.is_ok() };
        let grown = leaf.0.len() + key.len() + value.len() + HEADER_BYTES;
        let most = if at == leaf.len() { LEAF_BYTES_FILLED } else { LEAF_BYTES_MAX };
        match key.strip_prefix(leaf.prefix()) {
            Some(rest) if grown <= most => {
                let edited = leaf.edited(position, Some((rest, value)));
                self.bytes = self.bytes + edited.0.len() - leaf.0.len();
                *leaf = edited;
            }
            _ => {
                let fence = fence.clone();
                self.rebuild(fence, position, (key, value));
            }
        }
        self.entries += u64::from(!position.replaces);
        before
    }

    /// Rebuilds a leaf with one more entry that does not fit or does not share the leaf's prefix.
    /// This may produce several leaves.
    fn rebuild(&mut self, fence: Box<[u8]>, position: EditPosition, (key, value): (&[u8], &[u8])) {
        let leaf = self.remove_leaf(&fence).expect("the leaf was found under this fence");
        let mut entries = Entries::default();
        entries.take_from(&leaf, 0..position.at);
        entries.push(&[key], value);
        entries.take_from(&leaf, position.at + usize::from(position.replaces)..leaf.len());
        let count = entries.ends.len();
        let mut pieces = Vec::new();
        let is_last = !position.replaces && position.at + 1 == count && count > 1;
        if is_last && entries.leaf_bytes(0..count) > LEAF_BYTES_FILLED {
            // When keys come in ascending order, the leaf stays full and the new entry begins a
            // leaf of its own.
            pieces.extend([0..count - 1, count - 1..count]);
        } else {
            entries.split_range(0..count, &mut pieces);
        }
        self.insert_pieces(fence, &entries, &pieces);
    }

    /// Inserts a leaf into the map for each range of entries in `pieces`. The first leaf is filed
    /// under `fence`, each other one under the shortest prefix of its first key that is above the
    /// last key of the leaf before.
    fn insert_pieces(&mut self, fence: Box<[u8]>, entries: &Entries, pieces: &[std::ops::Range<usize>]) {
        let mut fence = Some(fence);
        for piece in pieces {
            let fence = fence.take().unwrap_or_else(|| {
                let first = entries.key(piece.start);
                first[..shared_bytes(first, entries.key(piece.start - 1)) + 1].into()
            });
            self.insert_leaf(fence, entries.encode(piece.clone()));
        }
    }

    /// Removes `key`. If the key had a value, passes it to `old` and returns the result.
    pub(crate) fn remove<R>(&mut self, key: &[u8], old: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let (fence, leaf) = self.leaf_of(key)?;
        let fence: Box<[u8]> = fence.into();
        let at = leaf.search(key).ok()?;
        let before = old(leaf.entry(at).1);
        let edited = (leaf.len() > 1).then(|| leaf.edited(EditPosition { at, replaces: true }, None));
        self.entries -= 1;
        let Some(edited) = edited else {
            self.remove_leaf(&fence);
            return Some(before);
        };
        let is_small = edited.0.len() < LEAF_BYTES_MIN;
        self.replace_leaf(&fence, edited);
        if is_small {
            self.merge_with_next(&fence);
        }
        Some(before)
    }

    /// Merges the leaf at `fence` with the next leaf if both fit into one with space to spare.
    fn merge_with_next(&mut self, fence: &[u8]) {
        let behind = (Bound::Excluded(fence), Bound::Unbounded);
        let Some((next, other)) = self.leaves.range::<[u8], _>(behind).next() else { return };
        let mut entries = Entries::default();
        let leaf = &self.leaves[fence];
        entries.take_from(leaf, 0..leaf.len());
        entries.take_from(other, 0..other.len());
        let count = entries.ends.len();
        if entries.leaf_bytes(0..count) > LEAF_BYTES_MAX * 3 / 4 {
            return;
        }
        let next = next.clone();
        self.remove_leaf(&next);
        self.replace_leaf(fence, entries.encode(0..count));
    }

    /// Shows keys and values to `each`, in key order from the bound `from` on, until `each` returns
    /// `Break`.
    pub(crate) fn scan(&self, from: Bound<&[u8]>, each: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        let (fence, mut at) = match from {
            Bound::Unbounded => (None, 0),
            Bound::Included(key) | Bound::Excluded(key) => match self.leaf_of(key) {
                None => (None, 0),
                Some((fence, leaf)) => {
                    let found = leaf.search(key);
                    let passes = matches!(from, Bound::Excluded(_)) && found.is_ok();
                    let (Ok(at) | Err(at)) = found;
                    (Some(fence), at + usize::from(passes))
                }
            },
        };
        let range = (fence.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded);
        let mut key = Vec::with_capacity(128);
        for leaf in self.leaves.range::<[u8], _>(range).map(|(_, leaf)| leaf) {
            key.clear();
            key.extend_from_slice(leaf.prefix());
            let prefix_bytes = key.len();
            for at in at..leaf.len() {
                let (rest, value) = leaf.entry(at);
                key.truncate(prefix_bytes);
                key.extend_from_slice(rest);
                if each(&key, value).is_break() {
                    return;
                }
            }
            at = 0;
        }
    }
}

/// Builds a map from entries that come in key order: full leaves, each written once.
#[derive(Default)]
pub(crate) struct LeafMapBuilder {
    map: LeafMap,
    entries: Entries,
    /// The fence key of the next leaf: the shortest prefix of its first key that sorts above the
    /// last key of the previous leaf.
    fence: Box<[u8]>,
}

impl LeafMapBuilder {
    /// Adds the next entry to the map; `put` appends the value to the bytes that it gets.
    ///
    /// # Panics
    /// When `key` is not above the key of the entry before.
    pub(crate) fn push_with(&mut self, key: &[u8], put: impl FnOnce(&mut Vec<u8>)) {
        let count = self.entries.ends.len();
        let start = self.entries.ends.last().copied().unwrap_or((0, 0));
        assert!(count == 0 || self.entries.key(count - 1) < key, "entries must be added in key order");
        self.entries.keys.extend_from_slice(key);
        put(&mut self.entries.values);
        self.entries.ends.push((self.entries.keys.len(), self.entries.values.len()));
        // Computing the common prefix is slow, so skip it while the entries would fit even with
        // their full keys.
        let most = HEADER_BYTES + self.entries.keys.len() + self.entries.values.len() + 4 * (count + 1);
        let is_full = || self.entries.leaf_bytes(0..count + 1) > LEAF_BYTES_FILLED;
        if count > 0 && most > LEAF_BYTES_FILLED && is_full() {
            let shared = shared_bytes(key, self.entries.key(count - 1));
            self.flush(count, start, key[..shared + 1].into());
        }
    }

    /// Builds a leaf from the first `count` entries, which end at `end`. The remaining entries
    /// start the next leaf, whose fence key is `next`.
    fn flush(&mut self, count: usize, end: (usize, usize), next: Box<[u8]>) {
        let leaf = self.entries.encode(0..count);
        self.map.insert_leaf(std::mem::replace(&mut self.fence, next), leaf);
        self.map.entries += count as u64;
        self.entries.keys.drain(..end.0);
        self.entries.values.drain(..end.1);
        self.entries.ends.drain(..count);
        self.entries.ends.iter_mut().for_each(|of| *of = (of.0 - end.0, of.1 - end.1));
    }

    /// The map with all entries that were added.
    pub(crate) fn finish(mut self) -> LeafMap {
        let count = self.entries.ends.len();
        if let Some(end) = self.entries.ends.last().copied() {
            self.flush(count, end, Box::default());
        }
        self.map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn all(map: &LeafMap, from: Bound<&[u8]>) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut found = Vec::new();
        map.scan(from, &mut |key, value| {
            found.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        });
        found
    }

    fn commit_limit(map: &LeafMap) -> usize {
        map.leaves.iter().map(|(fence, leaf)| fence.len() + leaf.0.len() + LEAF_OVERHEAD_BYTES).sum()
    }

    /// Makes a key from a number: some keys share a long prefix, others little or nothing.
    fn key_of(number: u16) -> Vec<u8> {
        match number % 3 {
            0 => format!("bucket/folder/{number:06}").into_bytes(),
            1 => number.to_be_bytes().to_vec(),
            _ => vec![b'b'; usize::from(number % 40)],
        }
    }

    proptest! {
        #[test]
        fn is_the_map_it_stands_for(steps in prop::collection::vec((0u16..600, 0usize..9, any::<bool>()), 0..900)) {
            let (mut map, mut model) = (LeafMap::default(), BTreeMap::new());
            for (step, (number, size, removes)) in steps.into_iter().enumerate() {
                let key = key_of(number);
                let value = vec![step as u8; if size == 8 { 5000 } else { size * 40 }];
                if removes {
                    prop_assert_eq!(map.remove(&key, <[u8]>::to_vec), model.remove(&key));
                } else {
                    prop_assert_eq!(map.put(&key, &value, <[u8]>::to_vec), model.insert(key, value));
                }
            }
            prop_assert_eq!((map.len(), map.bytes), (model.len() as u64, commit_limit(&map)));
            for number in 0..600 {
                let key = key_of(number);
                prop_assert_eq!(map.get(&key), model.get(&key).map(Vec::as_slice));
                if number % 50 == 0 {
                    let range = model.range::<Vec<u8>, _>((Bound::Excluded(&key), Bound::Unbounded));
                    let wanted: Vec<_> = range.map(|(key, value)| (key.clone(), value.clone())).collect();
                    prop_assert_eq!(all(&map, Bound::Excluded(&key)), wanted);
                }
            }
            let mut builder = LeafMapBuilder::default();
            model.iter().for_each(|(key, value)| builder.push_with(key, |out| out.extend_from_slice(value)));
            let built = builder.finish();
            prop_assert_eq!((built.len(), built.bytes), (model.len() as u64, commit_limit(&built)));
            prop_assert_eq!(all(&built, Bound::Unbounded), all(&map, Bound::Unbounded));
            for key in model.keys() {
                prop_assert_eq!(built.get(key), map.get(key));
            }
        }
    }

    #[test]
    fn keys_that_come_in_order_fill_leaves() {
        let mut map = LeafMap::default();
        for number in 0..10_000u32 {
            map.put(format!("folder/{number:09}").as_bytes(), &[7; 90], |_| ());
        }
        let per_entry = map.bytes() / map.len();
        assert!(per_entry < 110, "{per_entry} bytes an entry of 106");
        for number in 0..10_000u32 {
            assert!(map.remove(format!("folder/{number:09}").as_bytes(), |_| ()).is_some());
        }
        assert_eq!((map.len(), map.bytes()), (0, 0));
    }
}
