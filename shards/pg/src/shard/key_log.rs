//! The keys that the recent records of a shard's PGs have changed. They take far less memory than
//! the records, and so reach further back. A catch-up compares only these keys.
//!
//! All PGs share one ring of bytes, in which new entries overwrite the oldest. Each record has one
//! entry: its keys, each after its length, and then a trailer that links to the previous record of
//! the PG. The entries of a PG thus form a chain from its last record backwards. Nothing is done
//! when an entry is overwritten: the chain simply ends at the link to it.
//!
//! Invariant: a chain is a suffix of the PG's log, without gaps.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

use stria_base::{FixedMap, PgId};

use crate::peering::{PgSeq, index_of};

/// Bytes of the length before each key.
const LENGTH_BYTES: u64 = 2;
/// Bytes of a trailer: the link to the previous record, and the bytes of the entry's keys.
const TRAILER_BYTES: u64 = 20;
/// A query reads at most this many bytes of entries, which bounds its time and its result.
const QUERY_BYTES_MAX: u64 = 4 << 20;

/// A record of a PG, and the place of its entry.
#[derive(Clone, Copy, Default)]
struct RecordLink {
    seq: PgSeq,
    /// The position after the entry's last byte, or 0 if the record has no entry.
    end: u64,
}

impl RecordLink {
    fn without_entry(seq: PgSeq) -> Self {
        Self { seq, end: 0 }
    }
}

/// The decoded trailer of an entry.
struct KeyEntry {
    previous: RecordLink,
    /// The positions of the keys.
    keys: Range<u64>,
}

/// The keys that a PG's records after `since` have changed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KeysSince {
    pub(crate) since: PgSeq,
    pub(crate) keys: BTreeSet<Box<[u8]>>,
}

/// The changed keys of all PGs of one shard. A position counts all bytes that were ever appended.
pub(super) struct KeyLog {
    ring: VecDeque<u8>,
    /// The position after the last byte of `ring`.
    end: u64,
    bytes_max: usize,
    /// The last record of each PG.
    heads: FixedMap<PgId, RecordLink>,
}

impl KeyLog {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { ring: VecDeque::new(), end: 0, bytes_max, heads: FixedMap::default() }
    }

    /// Returns the memory of the ring, in bytes. It grows with use, up to the limit.
    pub(super) fn bytes(&self) -> usize {
        self.ring.capacity()
    }

    pub(super) fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.ring.drain(..self.ring.len().saturating_sub(bytes_max));
        self.ring.shrink_to(bytes_max);
    }

    /// Forgets the keys of `pg`, and continues its chain after the record `last`.
    pub(super) fn reset(&mut self, pg: PgId, last: PgSeq) {
        self.heads.insert(pg, RecordLink::without_entry(last));
    }

    /// Appends the record `seq`. Before an epoch record, call [`Self::truncate`] with the record
    /// that it follows.
    pub(super) fn push<'a>(&mut self, pg: PgId, seq: PgSeq, keys: impl Iterator<Item = &'a [u8]>) {
        let start = self.end;
        for key in keys {
            let length = u16::try_from(key.len()).expect("a record stores the length in 16 bits");
            self.append(&length.to_le_bytes());
            self.append(key);
        }
        let key_bytes = u32::try_from(self.end - start).expect("a record is far below 4 GiB");
        let head = self.heads.entry(pg).or_default();
        let follows_head = index_of(seq) == 0 || head.seq + 1 == seq;
        let previous = if follows_head { *head } else { RecordLink::without_entry(seq - 1) };
        *head = RecordLink { seq, end: self.end + TRAILER_BYTES };
        let mut trailer = [0; TRAILER_BYTES as usize];
        trailer[..8].copy_from_slice(&previous.seq.to_le_bytes());
        trailer[8..16].copy_from_slice(&previous.end.to_le_bytes());
        trailer[16..].copy_from_slice(&key_bytes.to_le_bytes());
        self.append(&trailer);
    }

    /// Drops the records after `kept`, which were rolled back before their rows became visible.
    pub(super) fn truncate(&mut self, pg: PgId, kept: PgSeq) {
        let mut link = self.head(pg);
        while link.seq > kept
            && let Some(entry) = self.entry(link)
        {
            link = entry.previous;
        }
        self.heads.insert(pg, if link.seq == kept { link } else { RecordLink::without_entry(kept) });
    }

    /// Returns the keys that have changed since the newest record that satisfies `is_start`.
    /// Returns `None` if the chain reaches neither back to such a record nor up to the record
    /// `last`, or if the keys are too many.
    pub(super) fn keys_since(
        &self,
        pg: PgId,
        last: PgSeq,
        is_start: impl Fn(PgSeq) -> bool,
    ) -> Option<KeysSince> {
        let mut link = Some(self.head(pg)).filter(|head| head.seq >= last)?;
        let mut ranges = Vec::new();
        let mut bytes_left = QUERY_BYTES_MAX;
        while !is_start(link.seq) {
            let entry = self.entry(link)?;
            bytes_left = bytes_left.checked_sub(link.end - entry.keys.start)?;
            ranges.push(entry.keys);
            link = entry.previous;
        }
        let keys = ranges.into_iter().flat_map(|range| self.keys_in(range)).collect();
        Some(KeysSince { since: link.seq, keys })
    }

    /// Returns the last record of `pg`, or 0.
    pub(super) fn last_record(&self, pg: PgId) -> PgSeq {
        self.head(pg).seq
    }

    fn head(&self, pg: PgId) -> RecordLink {
        self.heads.get(&pg).copied().unwrap_or_default()
    }

    /// Returns the position of the oldest byte that the ring still has.
    fn start(&self) -> u64 {
        self.end - self.ring.len() as u64
    }

    /// Returns the entry of a record, unless any part of it has been overwritten.
    fn entry(&self, link: RecordLink) -> Option<KeyEntry> {
        let trailer = link.end.checked_sub(TRAILER_BYTES).filter(|at| *at >= self.start())?;
        let previous = RecordLink {
            seq: self.read_integer(trailer..trailer + 8),
            end: self.read_integer(trailer + 8..trailer + 16),
        };
        let keys = trailer - self.read_integer(trailer + 16..link.end)..trailer;
        (keys.start >= self.start()).then_some(KeyEntry { previous, keys })
    }

    fn keys_in(&self, mut range: Range<u64>) -> impl Iterator<Item = Box<[u8]>> {
        std::iter::from_fn(move || {
            if range.is_empty() {
                return None;
            }
            let key_start = range.start + LENGTH_BYTES;
            range.start = key_start + self.read_integer(range.start..key_start);
            Some(self.read(key_start..range.start).collect())
        })
    }

    fn read(&self, range: Range<u64>) -> impl DoubleEndedIterator<Item = u8> {
        let start = self.start();
        self.ring.range((range.start - start) as usize..(range.end - start) as usize).copied()
    }

    /// Reads a little-endian integer of up to eight bytes.
    fn read_integer(&self, range: Range<u64>) -> u64 {
        self.read(range).rev().fold(0, |high, byte| high << 8 | u64::from(byte))
    }

    fn append(&mut self, bytes: &[u8]) {
        self.end += bytes.len() as u64;
        let bytes = &bytes[bytes.len().saturating_sub(self.bytes_max)..];
        self.ring.drain(..(self.ring.len() + bytes.len()).saturating_sub(self.bytes_max));
        let needed = self.ring.len() + bytes.len();
        if needed > self.ring.capacity() {
            // The deque's own doubling could exceed the limit.
            self.ring.reserve_exact((2 * needed).min(self.bytes_max) - self.ring.len());
        }
        self.ring.extend(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peering::seq_of;

    const PG: PgId = PgId(3);
    const OTHER_PG: PgId = PgId(4);
    /// Bytes of an entry with one key of one byte.
    const ENTRY_BYTES: usize = (LENGTH_BYTES + 1 + TRAILER_BYTES) as usize;

    /// Appends a record in which each letter of `keys` is a key.
    fn push(log: &mut KeyLog, pg: PgId, seq: PgSeq, keys: &str) {
        log.push(pg, seq, keys.as_bytes().chunks(1));
    }

    /// Returns the keys of [`PG`] that have changed after the record `since`, joined.
    fn keys_after(log: &KeyLog, since: PgSeq) -> Option<String> {
        let found = log.keys_since(PG, 0, |seq| seq == since)?;
        assert_eq!(found.since, since);
        Some(found.keys.iter().flatten().copied().map(char::from).collect())
    }

    #[test]
    fn each_pg_has_its_own_keys_in_order_and_without_repeats() {
        let mut log = KeyLog::new(1 << 10);
        log.reset(PG, 4);
        push(&mut log, PG, 5, "db");
        push(&mut log, OTHER_PG, 1, "x");
        push(&mut log, PG, 6, "ab");
        assert_eq!(keys_after(&log, 4).as_deref(), Some("abd"));
        assert_eq!(keys_after(&log, 5).as_deref(), Some("ab"));
        assert_eq!(keys_after(&log, 6).as_deref(), Some(""));
        assert_eq!(keys_after(&log, 3), None);
        assert_eq!(log.keys_since(PG, 7, |_| true), None, "record 7 is unknown");
    }

    #[test]
    fn a_chain_ends_at_an_entry_that_is_partly_overwritten() {
        let mut log = KeyLog::new(3 * ENTRY_BYTES - 1);
        for seq in 1..=100 {
            push(&mut log, PG, seq, ["a", "b", "c"][seq as usize % 3]);
            assert!(log.bytes() < 3 * ENTRY_BYTES);
        }
        assert_eq!(keys_after(&log, 98).as_deref(), Some("ab"));
        assert_eq!(keys_after(&log, 97), None);
        log.set_bytes_max(ENTRY_BYTES);
        assert_eq!(log.bytes(), ENTRY_BYTES);
        assert_eq!(keys_after(&log, 99).as_deref(), Some("b"));
        assert_eq!(keys_after(&log, 98), None);
    }

    #[test]
    fn the_last_record_of_an_idle_pg_outlives_its_entry() {
        let mut log = KeyLog::new(2 * ENTRY_BYTES);
        push(&mut log, PG, 1, "a");
        (1..=10).for_each(|seq| push(&mut log, OTHER_PG, seq, "x"));
        push(&mut log, PG, 2, "b");
        assert_eq!(keys_after(&log, 1).as_deref(), Some("b"));
    }

    #[test]
    fn rolled_back_records_leave_the_chain() {
        let mut log = KeyLog::new(1 << 10);
        push(&mut log, PG, 1, "a");
        push(&mut log, PG, 2, "b");
        log.truncate(PG, 1);
        push(&mut log, PG, seq_of(1, 0), "");
        push(&mut log, PG, seq_of(1, 1), "c");
        assert_eq!(keys_after(&log, 0).as_deref(), Some("ac"));
        assert_eq!(keys_after(&log, 2), None);
    }

    #[test]
    fn a_gap_or_a_reset_ends_the_chain() {
        let mut log = KeyLog::new(1 << 10);
        push(&mut log, PG, 1, "a");
        push(&mut log, PG, 3, "c");
        assert_eq!(keys_after(&log, 2).as_deref(), Some("c"));
        assert_eq!(keys_after(&log, 1), None);
        log.truncate(PG, 4);
        push(&mut log, PG, seq_of(1, 0), "");
        assert_eq!(keys_after(&log, 4).as_deref(), Some(""));
        assert_eq!(keys_after(&log, 3), None, "the epoch keeps a record that the chain lacks");
        log.reset(PG, seq_of(1, 5));
        assert_eq!(keys_after(&log, seq_of(1, 0)), None);
    }

    #[test]
    fn keys_beyond_the_limit_of_the_ring_or_of_a_query_are_not_reported() {
        let key = [7; 1 << 10];
        let mut small = KeyLog::new(100);
        small.push(PG, 1, [&key[..]].into_iter());
        assert_eq!(keys_after(&small, 0), None);
        let mut large = KeyLog::new(2 * QUERY_BYTES_MAX as usize);
        let records = QUERY_BYTES_MAX / key.len() as u64;
        (1..=records).for_each(|seq| large.push(PG, seq, [&key[..]].into_iter()));
        assert_eq!(keys_after(&large, records / 2).map(|keys| keys.len()), Some(key.len()));
        assert_eq!(keys_after(&large, 0), None);
    }
}
