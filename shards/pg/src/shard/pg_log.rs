//! The recent records of a shard's PGs, kept in memory to be sent to replicas that lack them.
//!
//! All PGs share one memory limit, and the oldest committed records are trimmed first. Uncommitted
//! records are never trimmed: their changes are not in the rows yet, so a backfill, which copies
//! rows, could not deliver them to a replica.
//!
//! A part of the limit goes to the [`KeyLog`], which gets the keys of each record as it is
//! appended. They outlast the record, however that is trimmed.
//!
//! A crash leaves the replicas of a busy PG a few records apart. The log is therefore read back
//! from the end of the WAL at startup. Otherwise the PG would wait for a backfill.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use stria_base::PgId;
use stria_env::Env;
use stria_store::{Change, LoggedRecord, NewBody, PgState, ReplicatedRecord, Store};

use super::key_log::{KeyLog, KeysSince};
use crate::peering::{EpochHistory, PgSeq, epoch_of};

/// Memory charged per record in addition to its length, for bookkeeping and buffer slack.
const RECORD_OVERHEAD_BYTES: usize = 512;
/// The key log gets one in this many bytes of the memory limit.
const KEY_LOG_SHARE: usize = 4;
/// [`PgLog::records_after`] stops adding records to a batch at this size.
const BATCH_BYTES: usize = 512 << 10;
/// Startup reads this many bytes of WAL per byte of the memory limit, because the WAL also holds
/// padding and relocated rows.
const WAL_READ_FACTOR: usize = 8;
const WAL_READ_BYTES_MAX: usize = 32 << 20;

/// The retained suffix of one PG's log.
#[derive(Default)]
struct LogSuffix {
    /// All records after this one are retained.
    trimmed: PgSeq,
    committed: PgSeq,
    /// Each record's sequence number and the buffers that hold its bytes, in log order.
    records: VecDeque<(PgSeq, Vec<Bytes>)>,
}

/// The recent records of all PGs of one shard.
pub(crate) struct PgLog {
    pgs: BTreeMap<PgId, LogSuffix>,
    /// All retained records, oldest first.
    arrival_order: VecDeque<(PgId, PgSeq)>,
    keys: KeyLog,
    /// The memory charged for the records.
    bytes: usize,
    /// The limit for the records and the keys together.
    bytes_max: usize,
}

fn charged_bytes(buffers: &[Bytes]) -> usize {
    buffers.iter().map(Bytes::len).sum::<usize>() + RECORD_OVERHEAD_BYTES
}

impl PgLog {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let keys = KeyLog::new(bytes_max / KEY_LOG_SHARE);
        Self { pgs: BTreeMap::new(), arrival_order: VecDeque::new(), keys, bytes: 0, bytes_max }
    }

    /// Reads the recent records back from the WAL. Also returns the history of each PG of `store`.
    pub(crate) async fn recover<E: Env>(
        store: &Store<E>,
        bytes_max: usize,
    ) -> (Self, BTreeMap<PgId, EpochHistory>) {
        let mut log = Self::new(bytes_max);
        let mut histories = BTreeMap::from_iter(store.object_pgs().map(|pg| (pg, EpochHistory::default())));
        let wal_bytes = bytes_max.saturating_mul(WAL_READ_FACTOR).min(WAL_READ_BYTES_MAX);
        let reading = store.read_recent_records(wal_bytes as u64, |record| {
            if let Some(history) = histories.get_mut(&record.pg) {
                log.replay(record, history);
            }
        });
        if let Err(error) = reading.await {
            tracing::warn!(%error, "failed to read the end of the WAL; replicas may need a backfill");
        }
        for (&pg, history) in &mut histories {
            let is_intact = !store.is_incomplete(pg) && store.pg_state(pg) != PgState::NeedsRepair;
            if is_intact && history.last() == store.last_record(pg) {
                // Crash recovery has made all rows visible, whether or not they are committed.
                log.trim_replaced_bodies(pg, 0);
            } else {
                log.reset(pg, store.last_record(pg));
                *history = EpochHistory::ending_with(store.acknowledged(pg));
            }
        }
        (log, histories)
    }

    /// Appends a record of the WAL. After a gap or a backfill, the log restarts.
    fn replay(&mut self, record: LoggedRecord<'_>, history: &mut EpochHistory) {
        let LoggedRecord { pg, pg_seq, previous, bytes } = record;
        let Some(previous) = previous else {
            *history = EpochHistory::ending_with(pg_seq);
            return self.reset(pg, pg_seq);
        };
        // Compaction repeats old epoch records.
        if pg_seq <= history.last() {
            return;
        }
        if history.contains(previous) {
            self.truncate(pg, previous);
            history.truncate(previous);
        } else {
            self.reset(pg, previous);
            *history = EpochHistory::ending_with(previous);
        }
        history.push(pg_seq);
        self.commit(pg, pg_seq);
        self.push_past(pg, pg_seq, &[Bytes::copy_from_slice(bytes)]);
    }

    /// Appends a record of an epoch about which the map may no longer tell whether it began with a
    /// disaster recovery. Such a recovery skips an epoch, so a skipped epoch ends the key log.
    pub(crate) fn push_past(&mut self, pg: PgId, seq: PgSeq, buffers: &[Bytes]) {
        let previous = self.keys.last_record(pg);
        self.push(pg, seq, buffers);
        if epoch_of(seq) > epoch_of(previous) + 1 {
            self.forget_keys(pg, seq);
        }
    }

    /// Returns the memory charged for all records and keys, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.keys.bytes()
    }

    /// Changes the memory limit, and trims the records that exceed it.
    pub(crate) fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.keys.set_bytes_max(bytes_max / KEY_LOG_SHARE);
        self.trim();
    }

    /// Drops all in-memory records and keys of `pg`, and continues its log after the record `last`.
    pub(crate) fn reset(&mut self, pg: PgId, last: PgSeq) {
        self.truncate_records(pg, 0);
        self.forget_keys(pg, last);
        self.pgs.insert(pg, LogSuffix { trimmed: last, committed: last, records: VecDeque::new() });
    }

    /// Forgets the keys that the records of `pg` have changed. `last` is its last record.
    pub(crate) fn forget_keys(&mut self, pg: PgId, last: PgSeq) {
        self.keys.reset(pg, last);
    }

    /// Returns the keys that `pg` has changed since the newest record that satisfies `is_start`,
    /// up to the record `last` at least. Returns `None` if they are not all known, or too many.
    pub(crate) fn keys_since(
        &self,
        pg: PgId,
        last: PgSeq,
        is_start: impl Fn(PgSeq) -> bool,
    ) -> Option<KeysSince> {
        self.keys.keys_since(pg, last, is_start)
    }

    /// Appends a record, and trims old ones if the limit is exceeded.
    pub(crate) fn push(&mut self, pg: PgId, seq: PgSeq, buffers: &[Bytes]) {
        self.keys.push(pg, seq, ReplicatedRecord::keys(buffers));
        self.bytes += charged_bytes(buffers);
        self.pgs.entry(pg).or_default().records.push_back((seq, buffers.to_vec()));
        self.arrival_order.push_back((pg, seq));
        self.trim();
    }

    /// Allows the records up to `committed` to be trimmed.
    pub(crate) fn commit(&mut self, pg: PgId, committed: PgSeq) {
        self.pgs.entry(pg).or_default().committed = committed;
        self.trim();
    }

    /// Like [`Self::commit`], for records whose rows become visible before they are committed.
    pub(crate) fn expose(&mut self, pg: PgId, last: PgSeq) {
        let committed = self.pgs.entry(pg).or_default().committed;
        if committed < last {
            self.trim_replaced_bodies(pg, committed);
        }
        self.commit(pg, last);
    }

    /// Trims the log through the last record whose large body a record after `committed` replaces.
    ///
    /// That body is freed, so a replica would store a deletion in its place. The object would be
    /// lost if the later record were then rolled back.
    fn trim_replaced_bodies(&mut self, pg: PgId, committed: PgSeq) {
        let log = self.pgs.entry(pg).or_default();
        let mut replaced_keys = BTreeSet::<Box<[u8]>>::new();
        let last_replaced = log.records.iter().rposition(|(seq, buffers)| {
            let Some(record) = ReplicatedRecord::decode(&concatenate(buffers)) else { return true };
            let is_replaced = record.changes.iter().any(|change| {
                matches!(change, Change::Put { key, body: NewBody::Extents(_), .. } if replaced_keys.contains(key))
            });
            if *seq > committed {
                replaced_keys.extend(record.changes.iter().map(|change| change.key().into()));
            }
            is_replaced
        });
        let Some(at) = last_replaced else { return };
        log.trimmed = log.records[at].0;
        self.bytes -= log.records.drain(..=at).map(|(_, buffers)| charged_bytes(&buffers)).sum::<usize>();
        self.arrival_order.retain(|(of, seq)| *of != pg || *seq > log.trimmed);
    }

    /// Whether the primary may create another record of `pg`. Once memory use exceeds twice the
    /// limit, a PG must wait until its uncommitted records are committed, because they cannot be
    /// trimmed before that.
    pub(crate) fn can_append(&self, pg: PgId) -> bool {
        let has_uncommitted =
            |log: &LogSuffix| log.records.back().is_some_and(|(seq, _)| *seq > log.committed);
        self.bytes() <= 2 * self.bytes_max || !self.pgs.get(&pg).is_some_and(has_uncommitted)
    }

    fn trim(&mut self) {
        while self.bytes > self.bytes_max - self.bytes_max / KEY_LOG_SHARE {
            let is_committed =
                |(pg, seq): &(PgId, PgSeq)| self.pgs.get(pg).is_some_and(|log| *seq <= log.committed);
            let oldest = self.arrival_order.iter().position(is_committed);
            let Some((pg, seq)) = oldest.and_then(|at| self.arrival_order.remove(at)) else { return };
            let log = self.pgs.entry(pg).or_default();
            log.trimmed = seq;
            self.bytes -= log.records.pop_front().map_or(0, |(_, buffers)| charged_bytes(&buffers));
        }
    }

    /// Drops the records after `kept`, which have been rolled back.
    pub(crate) fn truncate(&mut self, pg: PgId, kept: PgSeq) {
        self.truncate_records(pg, kept);
        self.keys.truncate(pg, kept);
    }

    fn truncate_records(&mut self, pg: PgId, kept: PgSeq) {
        let Some(log) = self.pgs.get_mut(&pg) else { return };
        let len = log.records.partition_point(|(seq, _)| *seq <= kept);
        log.trimmed = log.trimmed.min(kept);
        if len < log.records.len() {
            self.bytes -= log.records.drain(len..).map(|(_, buffers)| charged_bytes(&buffers)).sum::<usize>();
            self.arrival_order.retain(|(of, seq)| *of != pg || *seq <= kept);
        }
    }

    /// Returns the memory charged for the retained records in `(after, last]`, in bytes.
    pub(crate) fn bytes_between(&self, pg: PgId, after: PgSeq, last: PgSeq) -> usize {
        let Some(log) = self.pgs.get(&pg) else { return 0 };
        let first = log.records.partition_point(|(seq, _)| *seq <= after);
        log.records
            .range(first..)
            .take_while(|(seq, _)| *seq <= last)
            .map(|(_, buffers)| charged_bytes(buffers))
            .sum()
    }

    /// Returns the next batch of records after `after`, or `None` if some have been trimmed.
    pub(crate) fn records_after(&self, pg: PgId, after: PgSeq) -> Option<Vec<(PgSeq, Bytes)>> {
        let log = self.pgs.get(&pg).filter(|log| log.trimmed <= after)?;
        let first = log.records.partition_point(|(seq, _)| *seq <= after);
        let mut bytes = 0;
        let batch = log.records.range(first..).take_while(|(_, buffers)| {
            let fits = bytes < BATCH_BYTES;
            bytes += charged_bytes(buffers);
            fits
        });
        Some(batch.map(|(seq, buffers)| (*seq, concatenate(buffers))).collect())
    }
}

fn concatenate(buffers: &[Bytes]) -> Bytes {
    if let [only] = buffers {
        return only.clone();
    }
    let mut record = BytesMut::with_capacity(buffers.iter().map(Bytes::len).sum());
    buffers.iter().for_each(|buffer| record.extend_from_slice(buffer));
    record.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peering::seq_of;

    const PG: PgId = PgId(3);

    /// Returns a log in which the records may take `bytes`.
    fn with_record_bytes(bytes: usize) -> PgLog {
        PgLog::new(bytes / (KEY_LOG_SHARE - 1) * KEY_LOG_SHARE)
    }

    fn has_keys_since(log: &PgLog, since: PgSeq) -> bool {
        log.keys_since(PG, since, |seq| seq == since).is_some()
    }

    fn seqs_after(log: &PgLog, after: PgSeq) -> Option<Vec<PgSeq>> {
        Some(log.records_after(PG, after)?.into_iter().map(|(seq, _)| seq).collect())
    }

    #[test]
    fn records_are_available_until_they_are_trimmed() {
        let mut log = with_record_bytes(3 * (RECORD_OVERHEAD_BYTES + 100));
        log.reset(PG, 4);
        log.commit(PG, 5);
        (5..=8).for_each(|seq| log.push(PG, seq, &[Bytes::from(vec![0; 60]), Bytes::from(vec![0; 40])]));
        assert_eq!((seqs_after(&log, 4), seqs_after(&log, 5)), (None, Some(vec![6, 7, 8])));
        assert_eq!(log.records_after(PG, 7).expect("retained")[0].1.len(), 100);
        log.truncate(PG, 6);
        log.push(PG, 1 << 40, &[Bytes::new()]);
        assert_eq!(seqs_after(&log, 6), Some(vec![1 << 40]));
        log.reset(PG, 1 << 41);
        assert_eq!((log.bytes, log.arrival_order.len(), seqs_after(&log, 1 << 40)), (0, 0, None));
    }

    #[test]
    fn replay_keeps_only_an_unbroken_suffix() {
        let (mut log, mut history) = (PgLog::new(1 << 20), EpochHistory::default());
        let mut replay = |pg_seq, previous| {
            log.replay(LoggedRecord { pg: PG, pg_seq, previous, bytes: &[] }, &mut history);
            let trimmed = log.pgs[&PG].trimmed;
            (trimmed, seqs_after(&log, trimmed).expect("retained"))
        };
        let (first, second) = (seq_of(1, 0), seq_of(2, 0));
        replay(first, Some(0));
        replay(first + 1, Some(first));
        assert_eq!(replay(second, Some(first)), (0, vec![first, second]), "a rollback");
        assert_eq!(replay(first, Some(0)), (0, vec![first, second]), "a repeated epoch record");
        assert_eq!(replay(second + 2, Some(second + 1)), (second + 1, vec![second + 2]), "a gap");
        assert_eq!(replay(second + 2, None), (second + 2, vec![]), "a backfill mark");
    }

    #[test]
    fn keys_outlast_their_records_within_the_same_limit() {
        let mut log = with_record_bytes(3 * RECORD_OVERHEAD_BYTES);
        for seq in 1..=100 {
            log.push(PG, seq, &[Bytes::new()]);
            log.commit(PG, seq);
            assert!(log.bytes() <= log.bytes_max);
        }
        // An empty record cannot be decoded, and so counts as having a replaced body.
        log.trim_replaced_bodies(PG, 0);
        assert_eq!(seqs_after(&log, 99), None);
        assert!(has_keys_since(&log, 80) && !has_keys_since(&log, 50));
        log.reset(PG, 200);
        assert!(has_keys_since(&log, 200) && !has_keys_since(&log, 100));
    }

    #[test]
    fn replay_forgets_the_keys_before_a_skipped_epoch() {
        let (mut log, mut history) = (PgLog::new(1 << 20), EpochHistory::default());
        let mut previous = 0;
        for epoch in [1, 3, 4] {
            let pg_seq = seq_of(epoch, 0);
            log.replay(LoggedRecord { pg: PG, pg_seq, previous: Some(previous), bytes: &[] }, &mut history);
            previous = pg_seq;
        }
        assert!(has_keys_since(&log, seq_of(3, 0)) && !has_keys_since(&log, seq_of(1, 0)));
    }

    #[test]
    fn a_lower_limit_trims_only_committed_records() {
        let mut log = PgLog::new(4 * RECORD_OVERHEAD_BYTES);
        (1..=4).for_each(|seq| log.push(PG, seq, &[Bytes::new()]));
        log.commit(PG, 2);
        log.set_bytes_max(RECORD_OVERHEAD_BYTES);
        assert_eq!((seqs_after(&log, 1), seqs_after(&log, 2)), (None, Some(vec![3, 4])));
    }

    #[test]
    fn uncommitted_records_of_one_pg_do_not_block_others() {
        let mut log = with_record_bytes(3 * RECORD_OVERHEAD_BYTES);
        log.push(PgId(9), 1, &[Bytes::new()]);
        for seq in 1..=20 {
            log.push(PG, seq, &[Bytes::new()]);
            log.commit(PG, seq);
        }
        assert_eq!((seqs_after(&log, 18), seqs_after(&log, 17)), (Some(vec![19, 20]), None));
        assert_eq!(log.records_after(PgId(9), 0).expect("uncommitted records stay").len(), 1);
        (2..=20).for_each(|seq| log.push(PgId(9), seq, &[Bytes::new()]));
        assert_eq!((log.can_append(PgId(9)), log.can_append(PG)), (false, true));
    }
}
