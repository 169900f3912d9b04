//! The newest records of PGs whose changes somebody follows: a ring for each such PG, and one bound for all rings of a core.
//!
//! Invariant: the ring of a PG has every record of the PG that was written to the log, was not taken back and has a number above
//! `above`. PGs that nobody follows have no ring. Owned by one core.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::PgId;

/// Bytes that a record counts in a ring beyond its own: the spare room of its pieces, and bookkeeping.
const RECORD_OVERHEAD_BYTES: u64 = 512;
/// Bytes of records after which a reader gets no more of them at once.
const ANSWER_BYTES: u64 = 256 << 10;

/// A committed record of a PG, as it stands in the log.
#[derive(Clone, Debug)]
pub struct FeedRecord {
    /// The number of the record in its PG.
    pub pg_seq: u64,
    /// The bytes of the record, in pieces: joined, they are what [`stria_wal::records`] decodes. A reader that keeps them keeps
    /// memory beyond the bound of the rings.
    pub pieces: Rc<[Bytes]>,
}

impl FeedRecord {
    /// Bytes that the record counts in its ring.
    fn cost(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum::<u64>() + RECORD_OVERHEAD_BYTES
    }
}

/// The answer to a reader of a feed that has followed it up to some number.
#[derive(Clone, Debug)]
pub enum FeedAnswer {
    /// The next records of the PG, at least one, in the order of their numbers and without a gap.
    Records(Vec<FeedRecord>),
    /// The feed does not reach back to the reader's number. The reader has to compare its rows with those of the PG, then goes on
    /// after the number `committed`.
    Behind {
        /// The number of the last committed record: what it and those before it made is visible now.
        committed: u64,
    },
}

struct Ring {
    readers: u32,
    /// The number above which the ring has all records that were written.
    above: u64,
    records: VecDeque<FeedRecord>,
}

/// The rings of one core.
pub(crate) struct Feeds {
    rings: BTreeMap<PgId, Ring>,
    /// PG and number of each record in the rings, in the order in which they were written.
    order: VecDeque<(PgId, u64)>,
    /// Memory that the records take, bytes.
    pub(crate) bytes: Rc<Cell<u64>>,
    bytes_max: u64,
}

impl Feeds {
    /// No rings yet; together they will take at most `bytes_max` bytes of memory.
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { rings: BTreeMap::new(), order: VecDeque::new(), bytes: Rc::default(), bytes_max }
    }

    /// Whether the feed of any PG has a reader.
    pub(crate) fn has_readers(&self) -> bool {
        !self.rings.is_empty()
    }

    /// Adds a reader of a PG; `written` is the number of the last record of the PG that was written to the log.
    pub(crate) fn enter(&mut self, pg: PgId, written: u64) {
        let new = || Ring { readers: 0, above: written, records: VecDeque::new() };
        self.rings.entry(pg).or_insert_with(new).readers += 1;
    }

    /// Removes a reader of a PG, and with the last one the PG's ring.
    pub(crate) fn leave(&mut self, pg: PgId) {
        let ring = self.rings.get_mut(&pg).expect("a reader has a ring");
        ring.readers -= 1;
        if ring.readers == 0 {
            self.discard_above(pg, 0);
            self.rings.remove(&pg);
        }
    }

    /// Adds a record that was written to the log, if somebody follows its PG. The oldest records of the core make room for it.
    pub(crate) fn push(&mut self, pg: PgId, pg_seq: u64, pieces: &[Bytes]) {
        let Some(ring) = self.rings.get_mut(&pg) else { return };
        let last = ring.records.back().map_or(ring.above, |record| record.pg_seq);
        assert!(pg_seq > last, "record {pg_seq} of PG {} is written after record {last}", pg.0);
        let record = FeedRecord { pg_seq, pieces: pieces.into() };
        self.bytes.set(self.bytes.get() + record.cost());
        ring.records.push_back(record);
        self.order.push_back((pg, pg_seq));
        while self.bytes.get() > self.bytes_max {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let (pg, _) = self.order.pop_front().expect("what takes memory is in order");
        let ring = self.rings.get_mut(&pg).expect("a record has a ring");
        let record = ring.records.pop_front().expect("rings have the records that are in order");
        ring.above = record.pg_seq;
        self.bytes.set(self.bytes.get() - record.cost());
    }

    /// Drops the records of a PG above the number `kept`, because they are taken back.
    pub(crate) fn truncate_log(&mut self, pg: PgId, kept: u64) {
        self.discard_above(pg, kept);
        if let Some(ring) = self.rings.get_mut(&pg) {
            // Records that left the ring for want of room may be among those that are taken back.
            ring.above = ring.above.min(kept);
        }
    }

    fn discard_above(&mut self, pg: PgId, kept: u64) {
        let Some(ring) = self.rings.get_mut(&pg) else { return };
        let stay = ring.records.partition_point(|record| record.pg_seq <= kept);
        let gone: u64 = ring.records.drain(stay..).map(|record| record.cost()).sum();
        self.bytes.set(self.bytes.get() - gone);
        self.order.retain(|(of, pg_seq)| *of != pg || *pg_seq <= kept);
    }

    /// The answer to a reader of a PG that has followed it up to the number `after`; `committed` is the number of the PG's last
    /// committed record. `None` while there is nothing to say.
    pub(crate) fn answer(&self, pg: PgId, after: u64, committed: u64) -> Option<FeedAnswer> {
        let ring = self.rings.get(&pg).expect("a reader has a ring");
        if !(ring.above..=committed).contains(&after) {
            // While the ring lacks records that are committed next, the reader would have to compare again after them.
            return (committed >= ring.above).then_some(FeedAnswer::Behind { committed });
        }
        let first = ring.records.partition_point(|record| record.pg_seq <= after);
        let mut bytes = 0;
        let next = ring.records.range(first..).take_while(|record| {
            let is_next = record.pg_seq <= committed && bytes < ANSWER_BYTES;
            bytes += record.cost();
            is_next
        });
        let next: Vec<FeedRecord> = next.cloned().collect();
        (!next.is_empty()).then_some(FeedAnswer::Records(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PG: PgId = PgId(3);

    /// Rings that have room for `records` records as [`write`] makes them.
    fn feeds(records: u64) -> Feeds {
        Feeds::new(records * (RECORD_OVERHEAD_BYTES + 100))
    }

    fn write(feeds: &mut Feeds, pg: PgId, numbers: std::ops::RangeInclusive<u64>) {
        numbers.for_each(|number| feeds.push(pg, number, &[Bytes::from(vec![number as u8; 100])]));
    }

    /// The numbers of the records that a reader gets; the number to compare up to when it is behind.
    fn answer(feeds: &Feeds, after: u64, committed: u64) -> Result<Vec<u64>, u64> {
        match feeds.answer(PG, after, committed) {
            Some(FeedAnswer::Records(records)) => Ok(records.iter().map(|record| record.pg_seq).collect()),
            Some(FeedAnswer::Behind { committed }) => Err(committed),
            None => Ok(Vec::new()),
        }
    }

    #[test]
    fn a_reader_gets_what_is_committed_and_no_more() {
        let mut feeds = feeds(10);
        feeds.enter(PG, 4);
        write(&mut feeds, PG, 5..=8);
        assert_eq!(answer(&feeds, 4, 7), Ok(vec![5, 6, 7]));
        assert_eq!(answer(&feeds, 6, 7), Ok(vec![7]));
        assert_eq!(answer(&feeds, 7, 7), Ok(vec![]));
        assert_eq!(answer(&feeds, 3, 7), Err(7), "record 4 was written before anybody read");
        assert_eq!(answer(&feeds, 9, 7), Err(7), "the reader knows of records that are not there");
    }

    #[test]
    fn nobody_compares_before_the_feed_has_what_comes_next() {
        let mut feeds = feeds(10);
        feeds.enter(PG, 4);
        assert_eq!(answer(&feeds, 1, 2), Ok(vec![]), "3 and 4 are neither visible nor in the ring");
        assert_eq!(answer(&feeds, 1, 4), Err(4));
    }

    #[test]
    fn the_oldest_records_of_all_pgs_make_room() {
        let mut feeds = feeds(3);
        feeds.enter(PG, 0);
        feeds.enter(PgId(4), 0);
        write(&mut feeds, PG, 1..=1);
        write(&mut feeds, PgId(4), 1..=1);
        write(&mut feeds, PG, 2..=3);
        assert_eq!(answer(&feeds, 0, 3), Err(3));
        assert_eq!(answer(&feeds, 1, 3), Ok(vec![2, 3]));
        assert!(matches!(feeds.answer(PgId(4), 0, 1), Some(FeedAnswer::Records(_))), "it lost nothing");
        feeds.push(PG, 4, &[Bytes::from(vec![0; 10_000])]);
        assert_eq!((feeds.bytes.get(), answer(&feeds, 3, 4)), (0, Err(4)), "a record that never fits");
    }

    #[test]
    fn what_is_taken_back_leaves_the_ring() {
        let mut feeds = feeds(2);
        feeds.enter(PG, 0);
        write(&mut feeds, PG, 1..=5);
        feeds.truncate_log(PG, 2);
        assert_eq!((feeds.bytes.get(), feeds.order.len()), (0, 0));
        feeds.push(PG, 100, &[]);
        assert_eq!(answer(&feeds, 2, 100), Ok(vec![100]), "3 left for want of room, and never counted");
        assert_eq!(answer(&feeds, 1, 100), Err(100));
    }

    #[test]
    fn the_last_reader_takes_the_ring_along() {
        let mut feeds = feeds(10);
        feeds.enter(PG, 0);
        feeds.enter(PG, 0);
        write(&mut feeds, PG, 1..=2);
        feeds.leave(PG);
        assert_eq!(answer(&feeds, 0, 2), Ok(vec![1, 2]));
        feeds.leave(PG);
        write(&mut feeds, PG, 3..=3);
        assert_eq!((feeds.has_readers(), feeds.bytes.get(), feeds.order.len()), (false, 0, 0));
    }
}
