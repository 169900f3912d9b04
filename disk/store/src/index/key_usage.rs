//! Row counts and body bytes, grouped by the first bytes of the row key.
//!
//! Invariant: the sums are exact for the visible rows of this shard, whether they are in memory or
//! paged out. The caller of the store decides what a key prefix means. Owned by one shard.

use std::collections::{BTreeMap, BTreeSet};

/// The length of the key prefix by which rows are grouped. Shorter keys are padded with zeros.
pub const GROUP_BYTES: usize = 9;

/// The sums over the rows of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The number of rows.
    pub rows: u64,
    /// Bytes of the bodies of these rows, as they are stored.
    pub body_bytes: u64,
    /// Those of them that are in coded bodies, whose fragments are not in the row's PG.
    pub coded_bytes: u64,
    /// The number of rows that have a version id and are not delete markers.
    pub versions: u64,
    /// The size of those versions, as clients see it.
    pub version_bytes: u64,
    /// The number of version rows that clients call `null`.
    pub null_versions: u64,
    /// The size of the parts that the rows are, or that they own as multipart objects.
    pub part_bytes: u64,
    /// The number of part rows below S3's minimum size, or of multipart objects, each of which may
    /// end with one.
    pub small_parts: u64,
    /// The start of the hour in which the oldest upload began, in milliseconds since 1970.
    pub oldest_upload_ms: Option<u64>,
}

impl PrefixUsage {
    /// Applies `operation` to each pair of counters.
    fn combine(&mut self, other: &Self, operation: impl Fn(u64, u64) -> u64) {
        self.rows = operation(self.rows, other.rows);
        self.body_bytes = operation(self.body_bytes, other.body_bytes);
        self.coded_bytes = operation(self.coded_bytes, other.coded_bytes);
        self.versions = operation(self.versions, other.versions);
        self.version_bytes = operation(self.version_bytes, other.version_bytes);
        self.null_versions = operation(self.null_versions, other.null_versions);
        self.part_bytes = operation(self.part_bytes, other.part_bytes);
        self.small_parts = operation(self.small_parts, other.small_parts);
    }

    fn include(&mut self, more: &Self) {
        self.combine(more, u64::saturating_add);
        if let Some(begun_ms) = more.oldest_upload_ms {
            self.oldest_upload_ms = Some(self.oldest_upload_ms.unwrap_or(u64::MAX).min(begun_ms));
        }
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
    /// The number of uploads by group and by the hour in which they began.
    uploads: BTreeMap<([u8; GROUP_BYTES], u64), u64>,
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

    /// Adds the summary of a row that became visible.
    pub(crate) fn add(&mut self, key: &[u8], row: &PrefixUsage) {
        let group = group_of(key);
        self.uncoded_bytes += row.body_bytes - row.coded_bytes;
        self.sum_of(group).include(row);
        if let Some(begun_ms) = row.oldest_upload_ms {
            *self.uploads.entry((group, begun_ms)).or_default() += 1;
        }
    }

    /// Subtracts the summary of a replaced or deleted row.
    pub(crate) fn remove(&mut self, key: &[u8], row: &PrefixUsage) {
        let group = group_of(key);
        if let Some(begun_ms) = row.oldest_upload_ms {
            self.remove_upload(group, begun_ms);
        }
        self.uncoded_bytes = self.uncoded_bytes.saturating_sub(row.body_bytes - row.coded_bytes);
        let sum = self.sum_of(group);
        // A wrong sum destroys no data, so it does not justify a panic.
        sum.combine(row, u64::saturating_sub);
        if sum.rows == 0 {
            self.sums.remove(self.last);
        }
    }

    fn remove_upload(&mut self, group: [u8; GROUP_BYTES], begun_ms: u64) {
        let Some(count) = self.uploads.get_mut(&(group, begun_ms)) else { return };
        *count -= 1;
        if *count == 0 {
            self.uploads.remove(&(group, begun_ms));
            let oldest = self.uploads.range((group, 0)..=(group, u64::MAX)).next();
            let oldest_ms = oldest.map(|((_, begun_ms), _)| *begun_ms);
            self.sum_of(group).oldest_upload_ms = oldest_ms;
        }
    }

    /// Adds the sums of other rows.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.uncoded_bytes += other.uncoded_bytes;
        for (group, more) in &other.sums {
            self.sum_of(*group).include(more);
        }
        for (hour, count) in &other.uploads {
            *self.uploads.entry(*hour).or_default() += count;
        }
    }

    /// Returns the sums of the group to which `key` belongs.
    pub(crate) fn of(&self, key: &[u8]) -> PrefixUsage {
        let found = self.sums.binary_search_by_key(&group_of(key), |(known, _)| *known);
        found.map_or_else(|_| PrefixUsage::default(), |at| self.sums[at].1)
    }

    pub(crate) fn take_changed(&mut self) -> Vec<([u8; GROUP_BYTES], PrefixUsage)> {
        let changed = self.changed.as_mut().map(std::mem::take).unwrap_or_default();
        changed.into_iter().map(|group| (group, self.of(&group))).collect()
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
    use crate::{
        index::{packed::RowView, row_summary::summarize},
        row::{InlineRef, LogLocation},
    };

    #[test]
    fn the_oldest_upload_is_known_after_others_have_ended() {
        let upload =
            |begun_ms| PrefixUsage { rows: 1, oldest_upload_ms: Some(begun_ms), ..PrefixUsage::default() };
        let mut loaded = KeyUsage::default();
        loaded.add(b"bucket-1/a", &upload(1));
        for begun_ms in [7, 5, 9, 5] {
            loaded.add(b"bucket-2/a", &upload(begun_ms));
        }
        let mut usage = KeyUsage::default();
        usage.merge(&loaded);
        for (ended, oldest) in [(5, Some(5)), (7, Some(5)), (5, Some(9)), (9, None)] {
            usage.remove(b"bucket-2/a", &upload(ended));
            assert_eq!(usage.of(b"bucket-2/").oldest_upload_ms, oldest);
        }
    }

    #[test]
    fn rows_count_in_their_group_until_they_are_gone() {
        let location = LogLocation { volume: VolumeId(0), segment: 0, bytes: 0 };
        let inline = InlineRef { id: DataId(1), volume: VolumeId(0), bytes: 100, crc: 0, offset: 0 };
        let row = RowView::bare(1, Hlc(1), b"", location);
        let empty = summarize(b"", &row);
        let full = summarize(b"", &row.with_inline(inline));
        let (mut one, mut other) = (KeyUsage::default(), KeyUsage::default());
        one.add(b"bucket-2/b", &full);
        one.add(b"bucket-2/a", &empty);
        one.add(b"bucket-1/a", &full);
        other.add(b"bucket-2/c", &full);
        other.add(b"short", &empty);
        one.merge(&other);
        let sum = |rows, body_bytes| PrefixUsage { rows, body_bytes, ..PrefixUsage::default() };
        assert_eq!(
            one.sums,
            [(*b"bucket-1/", sum(1, 100)), (*b"bucket-2/", sum(3, 200)), (*b"short\0\0\0\0", sum(1, 0))]
        );
        one.changed = Some(BTreeSet::new());
        one.remove(b"bucket-1/a", &full);
        one.remove(b"bucket-2/c", &full);
        one.remove(b"short", &empty);
        assert_eq!((&one.sums[..], one.rows()), (&[(*b"bucket-2/", sum(2, 100))][..], 2));
        let changed =
            [(*b"bucket-1/", sum(0, 0)), (*b"bucket-2/", sum(2, 100)), (*b"short\0\0\0\0", sum(0, 0))];
        assert_eq!(one.take_changed(), changed);
        assert!(one.take_changed().is_empty());
        // A description of a coded body, with a length that is not zero.
        let coded = row.with_coded(&[1; 64]);
        one.add(b"bucket-2/d", &summarize(b"", &coded));
        assert_eq!(one.uncoded_bytes, 100);
        one.remove(b"bucket-2/d", &summarize(b"", &coded));
        assert_eq!(one.uncoded_bytes, 100);
    }
}
