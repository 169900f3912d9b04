//! The LMDB environment of the control plane, with checksums and reserved space.
//!
//! LMDB has no checksums. Each table therefore has one here: the wrapping sum of the XXH3 hashes of
//! its records, where a record's hash covers its key and its value. Every transaction updates the
//! sums of the tables that it changes, at a cost proportional to the change. Verification
//! recomputes them, which detects a changed, a lost and a duplicated record alike. The sums do not
//! depend on the order of writes, so drives with the same records have the same
//! [`Database::digest`].
//!
//! LMDB also trusts its own page structure, and may crash on a corrupt one. [`pages`] checks that
//! structure before LMDB reads it.

#![expect(clippy::disallowed_types, reason = "no data core uses this mutex")]

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, mpsc},
    thread::{self, JoinHandle},
};

use heed::{AnyTls, CommitOrAbort, CompactionOption, Env, EnvOpenOptions, RoTxn, RwTxn, types::Bytes};
use stria_base::GIB;

use super::{
    DATA_FILE, Database, DatabaseUsage, DirectoryLock, StoredState, Table, TableRecord, TableScan,
    TableWrite, checksums_missing, measure_tables, pages, record_bytes, record_hash, reserve::SpaceReserve,
    state_digest,
};
use crate::MetaStoreError;

/// Address space reserved for LMDB, enough for hundreds of accounts at their configuration limits.
const MAP_BYTES: usize = 64 * GIB as usize;
/// Name of the LMDB database that holds the checksums, and the key of its only record.
const CHECKSUMS: &str = "checksums";

/// The checksum of each table, indexed by [`Table`].
type Checksums = [u64; Table::ALL.len()];
/// The size of the records of each table.
type TableSizes = [u64; Table::ALL.len()];

/// Keeps child processes from inheriting LMDB's descriptor of `file`. LMDB opens it without
/// `O_CLOEXEC`, and heed does not expose it.
fn close_on_exec(file: &Path) -> std::io::Result<()> {
    let file = file.canonicalize()?;
    for entry in std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten() {
        if entry.path().read_link().is_ok_and(|target| target == file)
            && let Ok(number) = entry.file_name().to_string_lossy().parse()
        {
            #[expect(unsafe_code, reason = "LMDB owns the descriptor")]
            // SAFETY: the descriptors of this file belong to the environment that the caller holds.
            let descriptor = unsafe { std::os::fd::BorrowedFd::borrow_raw(number) };
            rustix::io::fcntl_setfd(descriptor, rustix::io::FdFlags::CLOEXEC)?;
        }
    }
    Ok(())
}

/// The handles of the databases in an environment.
#[derive(Clone, Copy)]
struct TableHandles {
    records: [heed::Database<'static, Bytes, Bytes>; Table::ALL.len()],
    checksums: heed::Database<'static, Bytes, Bytes>,
}

type ScrubThread = JoinHandle<Result<(), MetaStoreError>>;

/// An environment that is mapped into this process.
pub(crate) struct LmdbDatabase {
    env: Env,
    tables: TableHandles,
    /// The scrub whose result has yet to be returned.
    scrub: Mutex<Option<ScrubThread>>,
    /// `None` until [`Database::usage`] is first called.
    sizes: Mutex<Option<TableSizes>>,
    file: PathBuf,
    reserve: SpaceReserve,
    /// Declared last, so that it is released after the environment is closed.
    _lock: Option<Arc<DirectoryLock>>,
}

impl LmdbDatabase {
    /// Opens or creates the environment in the locked directory, after verifying its pages.
    pub fn open(lock: Arc<DirectoryLock>) -> Result<Self, MetaStoreError> {
        Self::verify_pages_in(&lock)?;
        let mut database = Self::open_unverified(lock.directory())?;
        database._lock = Some(lock);
        Ok(database)
    }

    /// Verifies the page structure of the environment in the locked directory, if there is one.
    pub fn verify_pages_in(lock: &DirectoryLock) -> Result<(), MetaStoreError> {
        let file = lock.directory().join(DATA_FILE);
        let exists = file.metadata().is_ok_and(|found| found.len() > 0);
        if exists { pages::verify(&file) } else { Ok(()) }
    }

    /// Opens or creates the environment in `directory`, which another process may be writing.
    pub fn open_unverified(directory: &Path) -> Result<Self, MetaStoreError> {
        std::fs::create_dir_all(directory)?;
        let mut options = EnvOpenOptions::new();
        options.map_size(MAP_BYTES).max_dbs(Table::ALL.len() as u32 + 1);
        #[expect(unsafe_code, reason = "heed marks every open of a memory map unsafe")]
        // SAFETY: only LMDB writes the mapped file, under its own lock, and nothing truncates it.
        // Each process opens it once.
        let env = unsafe { options.open(directory) }?;
        // A stale reader, left by a killed backup process, would keep LMDB from reusing pages.
        env.clear_stale_readers()?;
        let created = env.create_databases_and_commit(env.write_txn()?, |opener, txn| {
            let checksums = opener.create_database(txn, Some(CHECKSUMS))?;
            let mut records = [checksums; Table::ALL.len()];
            for table in Table::ALL {
                records[table as usize] = opener.create_database(txn, Some(table.name()))?;
            }
            heed::Result::Ok(CommitOrAbort::<_, ()>::Commit((records, checksums)))
        });
        let (records, checksums) = created?.unwrap_commit();
        // The file's directory entry has to survive a power cut too.
        File::options().read(true).open(directory)?.sync_all()?;
        let file = directory.join(DATA_FILE);
        close_on_exec(&file)?;
        let reserve = SpaceReserve::open(&file)?;
        let tables = TableHandles { records, checksums };
        Ok(Self { env, tables, scrub: Mutex::default(), sizes: Mutex::default(), file, reserve, _lock: None })
    }

    fn table(&self, table: Table) -> heed::Database<'static, Bytes, Bytes> {
        self.tables.records[table as usize]
    }

    fn records(&self, txn: &RoTxn<'_, AnyTls>, scan: &TableScan) -> Result<Vec<TableRecord>, MetaStoreError> {
        let range = (scan.from.as_ref().map(Vec::as_slice), scan.to.as_ref().map(Vec::as_slice));
        let cursor: &mut dyn Iterator<Item = _> = if scan.is_descending {
            &mut self.table(scan.table).rev_range(txn, &range)?
        } else {
            &mut self.table(scan.table).range(txn, &range)?
        };
        let (mut records, mut bytes) = (Vec::new(), 0);
        for record in cursor {
            let (key, value) = record?;
            records.push(TableRecord { key: key.into(), value: value.into() });
            bytes += value.len();
            if bytes > scan.stop_after_bytes {
                break;
            }
        }
        Ok(records)
    }

    fn commit(&self, writes: &[TableWrite]) -> Result<(), MetaStoreError> {
        let mut known_sizes = self.sizes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sizes = known_sizes.unwrap_or_default();
        let mut txn = self.env.write_txn()?;
        let mut sums = self.tables.stored_checksums(&txn)?.unwrap_or_default();
        for write in writes {
            self.apply(&mut txn, write, &mut sums, &mut sizes)?;
        }
        self.tables.checksums.put(
            &mut txn,
            CHECKSUMS.as_bytes(),
            sums.map(u64::to_le_bytes).as_flattened(),
        )?;
        txn.commit()?;
        *known_sizes = known_sizes.and(Some(sizes));
        Ok(())
    }

    fn apply(
        &self,
        txn: &mut RwTxn<'_>,
        write: &TableWrite,
        sums: &mut Checksums,
        sizes: &mut TableSizes,
    ) -> Result<(), MetaStoreError> {
        let (TableWrite::Record(table, ..) | TableWrite::DeleteRange(table, ..) | TableWrite::Clear(table)) =
            *write;
        let (records, sum) = (self.table(table), &mut sums[table as usize]);
        let size = &mut sizes[table as usize];
        match write {
            TableWrite::Record(_, key, value) => {
                if let Some(old) = records.get(txn, key)? {
                    *sum = sum.wrapping_sub(record_hash(key, old));
                    *size = size.wrapping_sub(record_bytes(key, old.len()));
                }
                match value {
                    Some(value) => {
                        *sum = sum.wrapping_add(record_hash(key, value));
                        *size = size.wrapping_add(record_bytes(key, value.len()));
                        records.put(txn, key, value)?;
                    }
                    None => drop(records.delete(txn, key)?),
                }
            }
            TableWrite::DeleteRange(_, from, to) => {
                let range = (from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice));
                for record in records.range(txn, &range)? {
                    let (key, value) = record?;
                    *sum = sum.wrapping_sub(record_hash(key, value));
                    *size = size.wrapping_sub(record_bytes(key, value.len()));
                }
                records.delete_range(txn, &range)?;
            }
            TableWrite::Clear(_) => {
                *sum = 0;
                *size = 0;
                records.clear(txn)?;
            }
        }
        Ok(())
    }

    /// Starts a thread that verifies the current state. Returns once that state is pinned.
    fn start_scrub(&self) -> Result<ScrubThread, MetaStoreError> {
        let roots = pages::TreeRoots::read(&self.file)?;
        let env = self.env.clone();
        let tables = self.tables;
        let (pinning, pinned) = mpsc::channel::<()>();
        let scrub = move || -> Result<(), MetaStoreError> {
            // A read transaction belongs to the thread that opens it.
            let txn = match env.read_txn() {
                Ok(txn) => txn,
                // A corrupt meta page may be the cause. The caller still waits, so nothing writes.
                Err(error) => return roots.verify().and(Err(error.into())),
            };
            drop(pinning);
            roots.verify()?;
            tables.verify(&txn)
        };
        let thread = thread::Builder::new().name("metadata-scrub".into()).spawn(scrub)?;
        let _ = pinned.recv();
        Ok(thread)
    }
}

impl Drop for LmdbDatabase {
    fn drop(&mut self) {
        // A scrub keeps the environment open, so it must end before the lock is released.
        let scrub = self.scrub.get_mut().unwrap_or_else(PoisonError::into_inner);
        let _ = scrub.take().map(JoinHandle::join);
    }
}

impl TableHandles {
    /// As [`Self::verify_records`], but missing checksums count as corruption.
    fn verify(&self, txn: &RoTxn<'_, AnyTls>) -> Result<(), MetaStoreError> {
        if self.verify_records(txn)? { Ok(()) } else { Err(checksums_missing()) }
    }

    /// The stored checksums; `None` in a new environment.
    fn stored_checksums(&self, txn: &RoTxn<'_, AnyTls>) -> Result<Option<Checksums>, MetaStoreError> {
        let Some(bytes) = self.checksums.get(txn, CHECKSUMS.as_bytes())? else { return Ok(None) };
        let words = <&[[u8; 8]; Table::ALL.len()]>::try_from(bytes.as_chunks().0);
        let words = words.map_err(|_| MetaStoreError::Corrupt("the checksum record is truncated".into()))?;
        Ok(Some(words.map(u64::from_le_bytes)))
    }

    fn compute_checksums(&self, txn: &RoTxn<'_, AnyTls>) -> Result<Checksums, MetaStoreError> {
        let mut sums = Checksums::default();
        for (table, sum) in self.records.iter().zip(&mut sums) {
            for record in table.iter(txn)? {
                let (key, value) = record?;
                *sum = sum.wrapping_add(record_hash(key, value));
            }
        }
        Ok(sums)
    }

    /// Compares all records with the checksums. Returns `false` if no checksums are stored.
    ///
    /// # Errors
    /// [`MetaStoreError::Corrupt`] if a table does not match its checksum.
    fn verify_records(&self, txn: &RoTxn<'_, AnyTls>) -> Result<bool, MetaStoreError> {
        let Some(stored) = self.stored_checksums(txn)? else { return Ok(false) };
        let computed = self.compute_checksums(txn)?;
        match Table::ALL.into_iter().find(|table| stored[*table as usize] != computed[*table as usize]) {
            Some(table) => {
                Err(MetaStoreError::Corrupt(format!("checksum mismatch in table {}", table.name())))
            }
            None => Ok(true),
        }
    }
}

impl Database for LmdbDatabase {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MetaStoreError> {
        let txn = self.env.read_txn()?;
        Ok(self.table(table).get(&txn, key)?.map(Vec::from))
    }

    fn scan(&self, scan: TableScan) -> Result<Vec<TableRecord>, MetaStoreError> {
        self.records(&*self.env.read_txn()?, &scan)
    }

    fn read_state(&self) -> Result<StoredState, MetaStoreError> {
        let txn = self.env.read_txn()?;
        let mut state =
            StoredState { tables: Default::default(), has_checksums: self.tables.verify_records(&txn)? };
        for (table, records) in Table::STATE.into_iter().zip(&mut state.tables) {
            *records = self.records(&txn, &TableScan::all(table))?;
        }
        Ok(state)
    }

    fn write(&self, writes: &[TableWrite]) -> Result<(), MetaStoreError> {
        let written = self.commit(writes);
        let has_space = self.reserve.replenish();
        match written {
            // LMDB reports a short write as EIO, so the error code does not identify a full disk.
            Err(MetaStoreError::Lmdb(heed::Error::Io(_))) if !has_space => Err(MetaStoreError::Full),
            written => written,
        }
    }

    fn has_space(&self) -> bool {
        self.reserve.replenish()
    }

    fn usage(&self) -> Result<DatabaseUsage, MetaStoreError> {
        let mut known_sizes = self.sizes.lock().unwrap_or_else(PoisonError::into_inner);
        let sizes = known_sizes.map_or_else(|| measure_tables(self), Ok)?;
        Ok(DatabaseUsage::of(*known_sizes.insert(sizes)))
    }

    fn verify_pages(&self) -> Result<(), MetaStoreError> {
        pages::verify(&self.file)
    }

    fn verify(&self) -> Result<(), MetaStoreError> {
        self.verify_pages()?;
        self.tables.verify(&*self.env.read_txn()?)
    }

    fn poll_scrub(&self, should_wait: bool) -> Result<bool, MetaStoreError> {
        let mut scrub = self.scrub.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = scrub.take_if(|thread| should_wait || thread.is_finished()) {
            return thread.join().expect("a scrub does not panic").map(|()| true);
        }
        if scrub.is_none() {
            *scrub = Some(self.start_scrub()?);
        }
        Ok(false)
    }

    fn digest(&self) -> Result<u64, MetaStoreError> {
        let sums = self.tables.stored_checksums(&*self.env.read_txn()?)?.ok_or_else(checksums_missing)?;
        Ok(state_digest(Table::STATE.map(|table| sums[table as usize])))
    }

    fn copy_to(&self, directory: &Path) -> Result<(), MetaStoreError> {
        Ok(self.env.copy_to_path(directory.join(DATA_FILE), CompactionOption::Enabled)?.sync_all()?)
    }
}

#[cfg(test)]
impl LmdbDatabase {
    /// Holds a read transaction open, as a backup does.
    pub fn hold_reader(&self) -> impl Sized {
        self.env.read_txn().expect("a transaction")
    }

    /// Changes a record without updating its checksum, as corruption would.
    pub fn corrupt(&self, table: Table, key: &str, value: Option<&[u8]>) {
        let mut txn = self.env.write_txn().expect("a transaction");
        let write = TableWrite::Record(table, key.into(), value.map(Vec::from));
        self.apply(&mut txn, &write, &mut Checksums::default(), &mut TableSizes::default()).expect("written");
        txn.commit().expect("committed");
    }

    /// Removes the checksums, as corruption would.
    pub fn remove_checksums(&self) {
        let mut txn = self.env.write_txn().expect("a transaction");
        self.tables.checksums.clear(&mut txn).expect("cleared");
        txn.commit().expect("committed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces all records several times, so that LMDB reuses every page that it may.
    fn overwrite(database: &LmdbDatabase) {
        for round in 1..5 {
            let record = |key: u8| TableWrite::Record(Table::Log, vec![key], Some(vec![key; round * 700]));
            database.write(&Vec::from_iter((0..50).map(record))).expect("written");
        }
    }

    #[test]
    fn pinned_pages_pass_verification_after_later_writes() {
        let directory = tempfile::tempdir().expect("a directory");
        let database = LmdbDatabase::open_unverified(directory.path()).expect("opens");
        overwrite(&database);
        let roots = pages::TreeRoots::read(&database.file).expect("valid");
        let _reader = database.hold_reader();
        thread::scope(|scope| scope.spawn(|| overwrite(&database)).join()).expect("written");
        roots.verify().expect("the pages are unchanged");
    }

    #[test]
    fn a_scrub_verifies_the_state_at_its_start_while_writes_continue() {
        let directory = tempfile::tempdir().expect("a directory");
        let database = LmdbDatabase::open_unverified(directory.path()).expect("opens");
        overwrite(&database);
        assert!(!database.poll_scrub(false).expect("starts"));
        database.corrupt(Table::Buckets, "a", Some(b"corrupt"));
        overwrite(&database);
        assert!(database.poll_scrub(true).expect("the corruption is newer"));
        assert!(!database.poll_scrub(false).expect("starts again"));
        assert!(database.poll_scrub(true).is_err_and(|error| error.is_corruption()));
    }
}
