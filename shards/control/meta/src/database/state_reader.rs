//! Reads the replicated state in short calls, between which Raft can send and log entries.
//!
//! One long call on another thread would not do, because a metadata process serves one call at a
//! time. The state must not change meanwhile. The records are compared with the stored digest, so
//! that corruption does not spread to other drives.

use std::ops::Bound;

use super::{Database, StoredState, Table, TableRecord, TableScan, record_hash, state_digest};
use crate::MetaStoreError;

/// The size of the values after which a call ends, in bytes.
const BATCH_BYTES: usize = if cfg!(test) { 1 << 10 } else { 64 << 10 };

/// A read of all records of [`Table::STATE`].
pub(crate) struct StateReader {
    stored_digest: u64,
    tables: [Vec<TableRecord>; Table::STATE.len()],
    complete_tables: usize,
}

impl StateReader {
    pub fn new(database: &dyn Database) -> Result<Self, MetaStoreError> {
        Ok(Self { stored_digest: database.digest()?, tables: Default::default(), complete_tables: 0 })
    }

    /// Reads the next records. Returns `false` once all tables are complete.
    pub fn read_batch(&mut self, database: &dyn Database) -> Result<bool, MetaStoreError> {
        let Some(records) = self.tables.get_mut(self.complete_tables) else { return Ok(false) };
        let table = Table::STATE[self.complete_tables];
        let from = records.last().map_or(Bound::Unbounded, |last| Bound::Excluded(last.key.clone()));
        let batch =
            database.scan(TableScan { from, stop_after_bytes: BATCH_BYTES, ..TableScan::all(table) })?;
        // A corrupt key could otherwise make the read repeat forever.
        if batch.last().zip(records.last()).is_some_and(|(new, old)| new.key <= old.key) {
            return Err(MetaStoreError::Corrupt(format!("unordered keys in table {}", table.name())));
        }
        self.complete_tables += usize::from(batch.is_empty());
        records.extend(batch);
        Ok(true)
    }

    /// Verifies and returns the records, on any thread.
    ///
    /// # Errors
    /// [`MetaStoreError::Corrupt`] if they do not match the stored digest.
    pub fn finish(self) -> Result<StoredState, MetaStoreError> {
        let checksums = self.tables.each_ref().map(|records| {
            records.iter().map(|record| record_hash(&record.key, &record.value)).fold(0, u64::wrapping_add)
        });
        if state_digest(checksums) != self.stored_digest {
            return Err(MetaStoreError::Corrupt("checksum mismatch in the replicated state".into()));
        }
        Ok(StoredState { tables: self.tables, has_checksums: true })
    }
}
