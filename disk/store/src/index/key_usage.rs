//! Row counts and body bytes, grouped by the first bytes of the row key.
//!
//! Invariant: the sums are exact for the visible rows of this shard, whether they are in memory or
//! paged out. The caller of the store decides what a key prefix means. Owned by one shard.

use std::collections::BTreeSet;

use crate::index::packed::RowView;

/// The length of the key prefix by which rows are grouped. Shorter keys are padded with zeros.
pub const GROUP_BYTES: usize = 9;

/// The sums over the rows of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The number of rows.
    pub rows: u64,
    /// Bytes of the bodies of these rows, as they are stored.
    pub body_bytes: u64,
}

/// The size of one row's body.
#[derive(Clone, Copy)]
pub(crate) struct BodySize {
    bytes: u64,
    /// The same, but 0 for a coded body, whose fragments are not in the row's PG.
    uncoded_bytes: u64,
}

impl BodySize {
    pub(crate) fn of(row: &RowView<'_>) -> Self {
        let bytes = row.body_bytes();
        Self { bytes, uncoded_bytes: if row.coded_body_id().is_some() { 0 } else { bytes } }
    }
}

/// The sums of all groups that have rows, in the order of the groups.
#[derive(Clone, Default)]
pub(crate) struct KeyUsage {
    pub(crate) sums: Vec<([u8; GROUP_BYTES], PrefixUsage)>,
    /// The bytes of the bodies of all groups that are not erasure coded.
    pub(crate) uncoded_bytes: u64,
    /// The index of the group that changed last. Rows are mostly added in key order, so the next
    /// row is likely to belong to it.
    last: usize,
    /// The groups that changed since the last query, or `None` if tracking is off.
    pub(crate) changed: Option<BTreeSet<[u8; GROUP_BYTES]>>,
}

fn group_of(key: &[u8]) -> [u8; GROUP_BYTES] {
    key.first_chunk().copied().unwrap_or_else(|| {
        let mut group = [0; GROUP_BYTES];
        group[..key.len()].copy_from_slice(key);
        group
    })
}

impl KeyUsage {
    fn sum_of(&mut self, group: [u8; GROUP_BYTES]) -> &mut PrefixUsage {
        if let Some(changed) = &mut self.changed {
            changed.insert(group);
        }
        if self.sums.get(self.last).is_none_or(|(known, _)| *known != group) {
            self.last = self.sums.binary_search_by_key(&group, |(known, _)| *known).unwrap_or_else(|at| {
                self.sums.insert(at, (group, PrefixUsage::default()));
                at
            });
        }
        &mut self.sums[self.last].1
    }

    /// Adds a row that became visible.
    pub(crate) fn add(&mut self, key: &[u8], row: &RowView<'_>) {
        let body = BodySize::of(row);
        self.uncoded_bytes += body.uncoded_bytes;
        let sum = self.sum_of(group_of(key));
        sum.rows += 1;
        sum.body_bytes += body.bytes;
    }

    /// Subtracts a replaced or deleted row.
    pub(crate) fn remove(&mut self, key: &[u8], body: BodySize) {
        self.uncoded_bytes = self.uncoded_bytes.saturating_sub(body.uncoded_bytes);
        let sum = self.sum_of(group_of(key));
        // A wrong sum only skews a quota, which does not justify a panic.
        sum.rows = sum.rows.saturating_sub(1);
        sum.body_bytes = sum.body_bytes.saturating_sub(body.bytes);
        if sum.rows == 0 {
            self.sums.remove(self.last);
        }
    }

    /// Adds the sums of other rows.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.uncoded_bytes += other.uncoded_bytes;
        for (group, more) in &other.sums {
            let sum = self.sum_of(*group);
            sum.rows += more.rows;
            sum.body_bytes += more.body_bytes;
        }
    }

    pub(crate) fn take_changed(&mut self) -> Vec<([u8; GROUP_BYTES], PrefixUsage)> {
        let changed = self.changed.as_mut().map(std::mem::take).unwrap_or_default();
        let sum = |group: &[u8; GROUP_BYTES]| {
            let found = self.sums.binary_search_by_key(group, |(known, _)| *known);
            found.map_or_else(|_| PrefixUsage::default(), |at| self.sums[at].1)
        };
        changed.into_iter().map(|group| (group, sum(&group))).collect()
    }

    /// The number of all rows.
    pub(crate) fn rows(&self) -> u64 {
        self.sums.iter().map(|(_, sum)| sum.rows).sum()
    }
}

#[cfg(test)]
mod tests {
    use stria_base::{DataId, Hlc, VolumeId};

    use super::*;
    use crate::row::{InlineRef, LogLocation};

    #[test]
    fn rows_count_in_their_group_until_they_are_gone() {
        let location = LogLocation { volume: VolumeId(0), segment: 0, bytes: 0 };
        let inline = InlineRef { id: DataId(1), volume: VolumeId(0), bytes: 100, crc: 0, offset: 0 };
        let row = RowView::bare(1, Hlc(1), b"", location);
        let (mut one, mut other) = (KeyUsage::default(), KeyUsage::default());
        one.add(b"bucket-2/b", &row.with_inline(inline));
        one.add(b"bucket-2/a", &row);
        one.add(b"bucket-1/a", &row.with_inline(inline));
        other.add(b"bucket-2/c", &row.with_inline(inline));
        other.add(b"short", &row);
        one.merge(&other);
        let sum = |rows, body_bytes| PrefixUsage { rows, body_bytes };
        assert_eq!(
            one.sums,
            [(*b"bucket-1/", sum(1, 100)), (*b"bucket-2/", sum(3, 200)), (*b"short\0\0\0\0", sum(1, 0))]
        );
        one.changed = Some(BTreeSet::new());
        one.remove(b"bucket-1/a", BodySize::of(&row.with_inline(inline)));
        one.remove(b"bucket-2/c", BodySize::of(&row.with_inline(inline)));
        one.remove(b"short", BodySize::of(&row));
        assert_eq!((&one.sums[..], one.rows()), (&[(*b"bucket-2/", sum(2, 100))][..], 2));
        let changed =
            [(*b"bucket-1/", sum(0, 0)), (*b"bucket-2/", sum(2, 100)), (*b"short\0\0\0\0", sum(0, 0))];
        assert_eq!(one.take_changed(), changed);
        assert!(one.take_changed().is_empty());
        // A description of a coded body, with a length that is not zero.
        let coded = row.with_coded(&[1; 64]);
        one.add(b"bucket-2/d", &coded);
        assert_eq!(one.uncoded_bytes, 100);
        one.remove(b"bucket-2/d", BodySize::of(&coded));
        assert_eq!(one.uncoded_bytes, 100);
    }
}
