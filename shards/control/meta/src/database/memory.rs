//! A database in memory. In the simulator, it outlives the processes that open it. A server uses
//! one in place of a corrupt region.

#![expect(clippy::disallowed_types, reason = "no data core takes this lock")]

use std::{
    collections::BTreeMap,
    io,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Database, StoredState, Table, TableRecord, TableScan, TableWrite, record_hash, state_digest};
use crate::MetaStoreError;

#[derive(Clone, Default)]
struct MemoryTable {
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    checksum: u64,
}

impl MemoryTable {
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Some(old) = self.records.remove(key) {
            self.checksum = self.checksum.wrapping_sub(record_hash(key, &old));
        }
        if let Some(value) = value {
            self.checksum = self.checksum.wrapping_add(record_hash(key, value));
            self.records.insert(key.into(), value.into());
        }
    }
}

type MemoryTables = [MemoryTable; Table::ALL.len()];

/// The durable contents of a simulated metadata store. See [`crate::MetaStore::open_in_memory`].
#[derive(Default)]
pub struct MemoryDisk(Arc<Mutex<MemoryTables>>);

impl MemoryDisk {
    /// Returns an independent copy, like a snapshot of a virtual machine.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.tables().clone())))
    }

    fn tables(&self) -> MutexGuard<'_, MemoryTables> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One process's access to a [`MemoryDisk`].
pub(crate) struct MemoryDatabase {
    disk: MemoryDisk,
    may_write: Box<dyn Fn() -> bool + Send + Sync>,
}

impl MemoryDatabase {
    pub fn open(disk: &MemoryDisk, may_write: Box<dyn Fn() -> bool + Send + Sync>) -> Self {
        Self { disk: MemoryDisk(disk.0.clone()), may_write }
    }
}

impl Database for MemoryDatabase {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MetaStoreError> {
        Ok(self.disk.tables()[table as usize].records.get(key).cloned())
    }

    fn scan(&self, scan: TableScan) -> Result<Vec<TableRecord>, MetaStoreError> {
        let tables = self.disk.tables();
        // A range may end before it begins, which `BTreeMap::range` does not accept.
        let bounds = (scan.from, scan.to);
        let from_start = tables[scan.table as usize].records.range((bounds.0.clone(), Bound::Unbounded));
        let mut range = from_start.filter(|(key, _)| bounds.contains(*key));
        let (mut records, mut bytes) = (Vec::new(), 0);
        while bytes <= scan.stop_after_bytes
            && let Some((key, value)) = if scan.is_descending { range.next_back() } else { range.next() }
        {
            bytes += value.len();
            records.push(TableRecord { key: key.clone(), value: value.clone() });
        }
        Ok(records)
    }

    fn read_state(&self) -> Result<StoredState, MetaStoreError> {
        let mut tables: [Vec<TableRecord>; Table::STATE.len()] = Default::default();
        for (table, records) in Table::STATE.into_iter().zip(&mut tables) {
            *records = self.scan(TableScan::all(table))?;
        }
        let has_checksums = tables.iter().any(|records| !records.is_empty());
        Ok(StoredState { tables, has_checksums })
    }

    fn write(&self, writes: &[TableWrite]) -> Result<(), MetaStoreError> {
        if !(self.may_write)() {
            return Err(MetaStoreError::ProcessExited);
        }
        let mut tables = self.disk.tables();
        for write in writes {
            match write {
                TableWrite::Record(table, key, value) => tables[*table as usize].set(key, value.as_deref()),
                TableWrite::DeleteRange(table, from, to) => {
                    let (table, bounds) = (&mut tables[*table as usize], (from.clone(), to.clone()));
                    let keys = table.records.keys().filter(|key| bounds.contains(*key));
                    for key in Vec::from_iter(keys.cloned()) {
                        table.set(&key, None);
                    }
                }
                TableWrite::Clear(table) => tables[*table as usize] = MemoryTable::default(),
            }
        }
        Ok(())
    }

    fn has_space(&self) -> bool {
        true
    }

    fn verify_pages(&self) -> Result<(), MetaStoreError> {
        Ok(())
    }

    fn verify(&self) -> Result<(), MetaStoreError> {
        Ok(())
    }

    fn poll_scrub(&self, _should_wait: bool) -> Result<bool, MetaStoreError> {
        Ok(true)
    }

    fn digest(&self) -> Result<u64, MetaStoreError> {
        let tables = self.disk.tables();
        Ok(state_digest(Table::STATE.map(|table| tables[table as usize].checksum)))
    }

    fn copy_to(&self, _directory: &Path) -> Result<(), MetaStoreError> {
        Err(io::Error::from(io::ErrorKind::Unsupported).into())
    }
}
