//! The Raft log and vote, stored in the same LMDB environment as the state machine.
//!
//! ```text
//! database log    index u64 big-endian → CRC32C u32 little-endian, entry in JSON
//! database raft   vote, purged, applied, recovering → CRC32C u32 little-endian, record in JSON
//! ```
//!
//! Every write is durable when the call returns. LMDB verifies nothing itself, so each record has a
//! checksum, and a mismatch stops Raft on this drive.
//!
//! The log always has the entries that follow the stored state. openraft does not ensure this: it
//! hands a received snapshot to the state machine's task, and purges the log without waiting. A
//! power cut or a rejected snapshot would then leave a gap that no leader fills. Such a purge is
//! therefore left to the transaction that installs the snapshot. openraft writes nothing else to
//! the log until that has committed.

use std::{
    cell::Cell,
    fmt::Debug,
    ops::{Bound, Range, RangeBounds},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use openraft::{
    LogId, LogState, RaftLogReader, StorageError, StorageIOError, Vote,
    storage::{LogFlushed, RaftLogStorage},
};
use serde::{Serialize, de::DeserializeOwned};
use stria_base::checksum::crc32c;
use stria_placement::DriveId;

use super::{
    Entry, RaftTypes,
    state_machine::{APPLIED_KEY, AppliedPosition},
};
use crate::{
    MetaStoreError,
    database::{Database, Table, TableRecord, TableScan, TableWrite},
};

type StorageResult<T> = Result<T, StorageError<DriveId>>;

/// Pause before a write is repeated that failed because the disk is full.
const FULL_DISK_RETRY: Duration = Duration::from_secs(1);
const CRC_BYTES: usize = 4;
/// Size limit for the entries of one `AppendEntries` request, so that it arrives before the leader
/// times out and resends it.
const MESSAGE_BYTES: usize = 1 << 20;
/// Size of the log tail that a size-based purge keeps. The log grows to about twice this size.
const KEPT_BYTES: usize = 4 << 20;
pub(super) const VOTE_KEY: &str = "vote";
pub(super) const PURGED_KEY: &str = "purged";

/// openraft's log storage, backed by LMDB.
#[derive(Clone)]
pub(crate) struct RaftLog {
    pub database: Arc<dyn Database>,
    /// Bytes appended since [`RaftLog::purge_point`] last scanned the log.
    appended: Rc<Cell<usize>>,
    /// This drive, if it must not [resume its leadership](RaftLog::without_leadership_of).
    restarted_voter: Option<DriveId>,
    /// The highest index that this drive has learned to be committed since it started.
    pub commit_index: Rc<Cell<u64>>,
}

/// Encodes a value as JSON, prefixed with its CRC32C.
fn encode_record(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![0; CRC_BYTES];
    serde_json::to_writer(&mut bytes, value).expect("records have string or integer keys");
    let crc = crc32c(&bytes[CRC_BYTES..]);
    bytes[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Verifies the CRC32C prefix and decodes the JSON value.
fn decode_record<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MetaStoreError> {
    match bytes.split_first_chunk() {
        Some((crc, text)) if u32::from_le_bytes(*crc) == crc32c(text) => Ok(serde_json::from_slice(text)?),
        _ => Err(MetaStoreError::Corrupt("checksum mismatch in a Raft record".into())),
    }
}

/// Converts an error for openraft, which treats every storage error as fatal.
pub(super) fn storage_error(error: impl Into<MetaStoreError>) -> StorageError<DriveId> {
    StorageIOError::write(&error.into()).into()
}

/// Retries `write` while the disk is full and the space reserve is exhausted. The drive stalls as
/// if its device hung, and resumes when space is freed.
pub(super) async fn retry_while_full(
    mut write: impl FnMut() -> Result<(), MetaStoreError>,
) -> StorageResult<()> {
    let mut written = write();
    if matches!(written, Err(MetaStoreError::Full)) {
        tracing::error!("the file system with the metadata is full; this drive pauses until space is freed");
    }
    while matches!(written, Err(MetaStoreError::Full)) {
        super::runtime::set_stalled(true);
        tokio::time::sleep(FULL_DISK_RETRY).await;
        written = write();
    }
    super::runtime::set_stalled(false);
    super::runtime::report_progress();
    written.map_err(storage_error)
}

/// Returns the write that stores `record` under `key` in the Raft table.
pub(super) fn put(key: &str, record: &impl Serialize) -> TableWrite {
    TableWrite::Record(Table::Raft, key.into(), Some(encode_record(record)))
}

/// Returns the writes that purge the log through `upto`. The state at `applied` must be durable, or
/// be written in the same transaction.
///
/// # Panics
/// If that state lacks a purged entry.
pub(super) fn purge_writes(upto: LogId<DriveId>, applied: &AppliedPosition) -> [TableWrite; 2] {
    assert!(
        applied.last.is_some_and(|last| upto.index <= last.index),
        "Raft entry {upto} is purged before it is applied"
    );
    let delete = TableWrite::DeleteRange(Table::Log, Bound::Unbounded, Bound::Included(key_of(upto.index)));
    [put(PURGED_KEY, &upto), delete]
}

fn key_of(index: u64) -> Vec<u8> {
    index.to_be_bytes().into()
}

/// The scan of the log entries in `range`, oldest first.
fn scan_of(range: impl RangeBounds<u64>) -> TableScan {
    let (from, to) = (range.start_bound().cloned().map(key_of), range.end_bound().cloned().map(key_of));
    TableScan { from, to, ..TableScan::all(Table::Log) }
}

fn size_of_entries(records: &[TableRecord]) -> usize {
    records.iter().map(|record| record.value.len()).sum()
}

fn decode_entries(records: &[TableRecord]) -> Result<Vec<Entry>, MetaStoreError> {
    records.iter().map(|record| decode_record(&record.value)).collect()
}

impl RaftLog {
    pub fn new(database: Arc<dyn Database>) -> Self {
        Self { database, appended: Rc::default(), restarted_voter: None, commit_index: Rc::default() }
    }

    /// Returns the log as openraft must see it when `voter` starts.
    ///
    /// openraft resumes a stored leadership without an election. A leader that was restored from a
    /// copy would then write new entries under the ids of those that it has forgotten, and no
    /// follower could tell them apart. Its vote is therefore presented as that of a candidate.
    pub fn without_leadership_of(&self, voter: Option<DriveId>) -> Self {
        Self { restarted_voter: voter, ..self.clone() }
    }

    /// The index up to which the log should be purged because of its size; `None` if it is small.
    /// openraft itself counts only entries, and one entry can have megabytes.
    pub fn purge_point(&self) -> Option<u64> {
        if self.appended.get() < KEPT_BYTES {
            return None;
        }
        self.appended.set(0);
        let newest = self.read_newest(KEPT_BYTES).ok()?;
        let first_dropped = newest.last().filter(|_| size_of_entries(&newest) > KEPT_BYTES)?;
        Some(u64::from_be_bytes(*first_dropped.key.first_chunk()?))
    }

    /// Reads a record from the Raft table, if it exists.
    pub fn record<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, MetaStoreError> {
        self.database.get(Table::Raft, key.as_bytes())?.as_deref().map(decode_record).transpose()
    }

    /// Applies `writes` in one synced transaction.
    pub async fn write(&self, writes: &[TableWrite]) -> StorageResult<()> {
        retry_while_full(|| self.database.write(writes)).await
    }

    /// Reads entries from the end of the log, until they have more than `bytes`.
    fn read_newest(&self, bytes: usize) -> Result<Vec<TableRecord>, MetaStoreError> {
        self.database.scan(TableScan { is_descending: true, stop_after_bytes: bytes, ..scan_of(..) })
    }

    pub fn read(&self, range: impl RangeBounds<u64>) -> Result<Vec<Entry>, MetaStoreError> {
        decode_entries(&self.database.scan(scan_of(range))?)
    }

    /// Reads entries from the start of `range`, up to [`MESSAGE_BYTES`] but at least one.
    fn read_limited(&self, range: Range<u64>) -> Result<Vec<Entry>, MetaStoreError> {
        let scan = TableScan { stop_after_bytes: MESSAGE_BYTES, ..scan_of(range) };
        let mut records = self.database.scan(scan)?;
        if records.len() > 1 && size_of_entries(&records) > MESSAGE_BYTES {
            records.pop();
        }
        decode_entries(&records)
    }

    /// Returns the ids of the last purged entry and the last stored entry.
    pub fn log_state(&self) -> Result<LogState<RaftTypes>, MetaStoreError> {
        let purged: Option<LogId<DriveId>> = self.record(PURGED_KEY)?;
        let last = decode_entries(&self.read_newest(0)?)?.pop();
        let last_log_id = last.map(|entry| entry.log_id).or(purged);
        Ok(LogState { last_purged_log_id: purged, last_log_id })
    }
}

impl RaftLogReader<RaftTypes> for RaftLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug>(
        &mut self,
        range: R,
    ) -> StorageResult<Vec<Entry>> {
        self.read(range).map_err(storage_error)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> StorageResult<Vec<Entry>> {
        let entries = self.read_limited(start..end).map_err(storage_error)?;
        super::runtime::report_progress();
        Ok(entries)
    }
}

impl RaftLogStorage<RaftTypes> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<LogState<RaftTypes>> {
        self.log_state().map_err(storage_error)
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<DriveId>) -> StorageResult<()> {
        self.write(&[put(VOTE_KEY, vote)]).await
    }

    /// Keeps the index only for reports. Raft learns it again after a restart.
    async fn save_committed(&mut self, committed: Option<LogId<DriveId>>) -> StorageResult<()> {
        self.commit_index.set(committed.map_or(0, |id| id.index));
        Ok(())
    }

    async fn read_vote(&mut self) -> StorageResult<Option<Vote<DriveId>>> {
        let vote: Option<Vote<DriveId>> = self.record(VOTE_KEY).map_err(storage_error)?;
        let is_own = |vote: &Vote<DriveId>| self.restarted_voter == Some(vote.leader_id.node_id);
        Ok(vote.map(|vote| Vote { committed: vote.committed && !is_own(&vote), ..vote }))
    }

    async fn append<I: IntoIterator<Item = Entry>>(
        &mut self,
        entries: I,
        flushed: LogFlushed<RaftTypes>,
    ) -> StorageResult<()> {
        let record = |entry: Entry| {
            let bytes = encode_record(&entry);
            self.appended.set(self.appended.get() + bytes.len());
            TableWrite::Record(Table::Log, key_of(entry.log_id.index), Some(bytes))
        };
        self.write(&entries.into_iter().map(record).collect::<Vec<_>>()).await?;
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<DriveId>) -> StorageResult<()> {
        self.write(&[TableWrite::DeleteRange(
            Table::Log,
            Bound::Included(key_of(from.index)),
            Bound::Unbounded,
        )])
        .await
    }

    async fn purge(&mut self, upto: LogId<DriveId>) -> StorageResult<()> {
        let applied: AppliedPosition = self.record(APPLIED_KEY).map_err(storage_error)?.unwrap_or_default();
        if applied.last.is_none_or(|last| last.index < upto.index) {
            // A snapshot is being installed, and its transaction purges these entries.
            return Ok(());
        }
        self.write(&purge_writes(upto, &applied)).await
    }
}
