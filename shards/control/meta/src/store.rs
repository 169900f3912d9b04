//! The durable state of the control plane.
//!
//! A batch of commands is evaluated in memory first, and then written in one synced LMDB
//! transaction. A command whose records could not be stored is refused during the evaluation, in
//! the same way on every drive. Only an I/O error can therefore make a committed command fail.

use std::{
    io::{Read, Write},
    path::Path,
    sync::Arc,
};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize};
use stria_accounts::SecretDecryptor;
use stria_placement::DriveId;
use tokio::sync::watch;

use crate::{
    MetaStoreError, MetadataProcess,
    database::{
        self, Database, DeviceRegion, DirectoryLock, KEY_BYTES_MAX, LmdbDatabase, RegionAccess,
        RegionDatabase, StoredState, Table, TableWrite,
    },
    records::{self, StateRecords},
    space_limit::MetadataSpace,
    state::{Command, Compile, MetaError, Snapshot},
};

/// The state after a command, or the reason why the command was rejected.
pub(crate) type CommandOutcome = Result<Arc<Snapshot>, MetaError>;

/// Key of the [`StoreOwner`] in the table of Raft's records, which is not replicated.
const OWNER_KEY: &str = "owner";

/// The data directory to which a metadata store belongs. With the metadata of another directory,
/// bucket ids and tombstones would refer to the wrong objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreOwner {
    /// The UUID of the data directory's volumes.
    pub uuid: String,
    /// The last incarnation of a cluster member that opened the store; 0 outside a cluster.
    pub incarnation: u64,
}

/// A change of the state that is evaluated, but not yet durable.
pub(crate) struct Transaction {
    /// The writes that store `state`. Raft adds its own before the commit.
    pub writes: Vec<TableWrite>,
    state: Arc<Snapshot>,
}

/// The opened state of the control plane. While the server runs, the thread of
/// [`LocalConsensus`](crate::LocalConsensus) or [`RaftMember`](crate::RaftMember) owns it.
pub struct MetaStore {
    database: Arc<dyn Database>,
    current: Arc<Snapshot>,
    compile: Compile,
    opener: SecretDecryptor,
    owner: Option<StoreOwner>,
    space: watch::Sender<Option<MetadataSpace>>,
}

impl MetaStore {
    /// Opens or creates the store in `directory` for a process that holds the data directory.
    /// Verifies all of it.
    ///
    /// `compile` interprets bucket configurations, and `opener` decrypts the secrets of access
    /// keys.
    ///
    /// # Errors
    /// If the store is corrupt, locked or of another format, or on an I/O error.
    pub fn open(directory: &Path, compile: Compile, opener: SecretDecryptor) -> Result<Self, MetaStoreError> {
        let database = LmdbDatabase::open(Arc::new(DirectoryLock::acquire(directory)?))?;
        Self::load_or_create(Arc::new(database), compile, opener)
    }

    /// Like [`Self::open`], but only `process` accesses `directory`. After an error, or once the
    /// store is dropped, the same process can open the directory again.
    ///
    /// # Errors
    /// As [`Self::open`], or [`MetaStoreError::ProcessExited`].
    ///
    /// # Panics
    /// If a store that was opened in `process` is still in use.
    pub fn open_in(
        process: &MetadataProcess,
        directory: &Path,
        compile: Compile,
        opener: SecretDecryptor,
    ) -> Result<Self, MetaStoreError> {
        Self::load_or_create(process.open(directory)?, compile, opener)
    }

    /// Opens or creates a simulated store. `may_write` is called before each transaction. If it
    /// returns `false`, the transaction is lost as if the metadata process had exited.
    ///
    /// # Errors
    /// If the records cannot be decoded, or a write is lost.
    pub fn open_in_memory(
        disk: &database::MemoryDisk,
        may_write: impl Fn() -> bool + Send + Sync + 'static,
        compile: Compile,
    ) -> Result<Self, MetaStoreError> {
        let database = database::MemoryDatabase::open(disk, Box::new(may_write));
        Self::load_or_create(Arc::new(database), compile, SecretDecryptor::default())
    }

    fn load_or_create(
        database: Arc<dyn Database>,
        compile: Compile,
        opener: SecretDecryptor,
    ) -> Result<Self, MetaStoreError> {
        let (store, is_new) = Self::load(database, compile, opener)?;
        if is_new {
            store.database.write(&[records::header(&store.current)])?;
        }
        Ok(store)
    }

    /// Opens the store for reading, also while a server uses it. Verifies the records, but not the
    /// page structure.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_to_read(directory: &Path, compile: Compile) -> Result<Self, MetaStoreError> {
        let database = Arc::new(LmdbDatabase::open_unverified(directory)?);
        Ok(Self::load(database, compile, SecretDecryptor::default())?.0)
    }

    /// Like [`Self::open_to_read`], but `process` locks, verifies and opens the database.
    ///
    /// # Errors
    /// Those of [`Self::open_in`].
    pub fn open_to_read_in(
        process: &MetadataProcess,
        directory: &Path,
        compile: Compile,
    ) -> Result<Self, MetaStoreError> {
        Ok(Self::load(process.open(directory)?, compile, SecretDecryptor::default())?.0)
    }

    /// Durably creates an empty store in `region`, which no store may have open. The records of a
    /// previous store stay on the device until the first checkpoint, but cannot be opened any more.
    ///
    /// # Errors
    /// [`MetaStoreError::DeviceFailed`]. The region then holds the previous store or the new one.
    pub fn format_region(region: Arc<dyn DeviceRegion>) -> Result<(), MetaStoreError> {
        RegionDatabase::format(region)
    }

    /// Like [`Self::open`], for a formatted region of a device that this process holds exclusively.
    /// Also repairs what one mirror has lost.
    ///
    /// # Errors
    /// If the store is corrupt or of another format, or [`MetaStoreError::DeviceFailed`]. A region
    /// that was never formatted counts as corrupt.
    pub fn open_region(
        region: Arc<dyn DeviceRegion>,
        compile: Compile,
        opener: SecretDecryptor,
    ) -> Result<Self, MetaStoreError> {
        Self::load_or_create(
            Arc::new(RegionDatabase::open(region, RegionAccess::Exclusive)?),
            compile,
            opener,
        )
    }

    /// Opens the store in `region` without writing to it, also while a server uses it. The store
    /// refuses all changes.
    ///
    /// # Errors
    /// As [`Self::open_region`]. The store also appears corrupt if the server completes two
    /// checkpoints while it is read.
    pub fn open_region_to_read(
        region: Arc<dyn DeviceRegion>,
        compile: Compile,
    ) -> Result<Self, MetaStoreError> {
        let database = Arc::new(RegionDatabase::open(region, RegionAccess::ReadOnly)?);
        Ok(Self::load(database, compile, SecretDecryptor::default())?.0)
    }

    /// Verifies the page structure of the store in `directory`, if there is one.
    ///
    /// # Errors
    /// [`MetaStoreError::Corrupt`], [`MetaStoreError::Locked`] while a server uses the store, or an
    /// I/O error.
    pub fn verify_pages(directory: &Path) -> Result<(), MetaStoreError> {
        if !directory.exists() {
            return Ok(());
        }
        LmdbDatabase::verify_pages_in(&DirectoryLock::acquire(directory)?)
    }

    /// Loads the state. Also returns whether the store is new.
    fn load(
        database: Arc<dyn Database>,
        compile: Compile,
        opener: SecretDecryptor,
    ) -> Result<(Self, bool), MetaStoreError> {
        let stored = database.read_state()?;
        let current = Arc::new(records::load(&state_records(&stored)?, compile, opener.clone())?);
        let is_new = !stored.has_checksums;
        if is_new && stored.tables.iter().any(|table| !table.is_empty()) {
            return Err(database::checksums_missing());
        }
        let owner = database.get(Table::Raft, OWNER_KEY.as_bytes())?;
        let owner = owner.as_deref().map(serde_json::from_slice).transpose()?;
        let space = watch::Sender::new(MetadataSpace::of(database.as_ref(), &current)?);
        Ok((Self { database, current, compile, opener, owner, space }, is_new))
    }

    /// The state as of the last durable command.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.current.clone()
    }

    /// The largest state that this store accepts, in bytes; `None` unless it is in a region.
    #[must_use]
    pub fn limit_bytes(&self) -> Option<u64> {
        self.database.limit_bytes()
    }

    /// Subscribes to the use of the smallest limit of any drive; `None` while no drive has one.
    pub(crate) fn space(&self) -> watch::Receiver<Option<MetadataSpace>> {
        self.space.subscribe()
    }

    /// Refuses the state that `drive` has received from its leader, if it exceeds a limit that the
    /// cluster has not accepted. A registered drive has a reserve beyond its limit instead.
    pub(crate) fn check_fits(&self, drive: DriveId, imported: &Transaction) -> Result<(), MetaStoreError> {
        let accepted = imported.state.cluster.drives.get(&drive).and_then(|it| it.metadata_limit_bytes);
        let Some(limit_bytes) = self.limit_bytes().filter(|limit| accepted != Some(*limit)) else {
            return Ok(());
        };
        let bytes = |write: &TableWrite| match write {
            TableWrite::Record(_, key, Some(value)) => database::record_bytes(key, value.len()),
            _ => 0,
        };
        let state_bytes = imported.writes.iter().map(bytes).sum();
        if state_bytes > limit_bytes {
            Err(MetaStoreError::TooSmall { state_bytes, limit_bytes })
        } else {
            Ok(())
        }
    }

    /// The data directory that last opened this store; `None` if it is new.
    #[must_use]
    pub fn owner(&self) -> Option<&StoreOwner> {
        self.owner.as_ref()
    }

    /// Durably records the owner.
    ///
    /// # Errors
    /// When LMDB fails.
    pub fn set_owner(&mut self, owner: StoreOwner) -> Result<(), MetaStoreError> {
        if self.owner.as_ref() != Some(&owner) {
            self.database.write(&[records::json(Table::Raft, OWNER_KEY, Some(&owner))])?;
            self.owner = Some(owner);
        }
        Ok(())
    }

    /// The database, which also holds Raft's log.
    pub(crate) fn database(&self) -> &Arc<dyn Database> {
        &self.database
    }

    /// Writes a durable, consistent copy of the store into the empty `directory`. Another process
    /// may modify the original meanwhile.
    ///
    /// # Errors
    /// If LMDB fails or the copy cannot be written.
    pub fn copy_to(&self, directory: &Path) -> Result<(), MetaStoreError> {
        self.database.copy_to(directory)
    }

    /// Turns a copy of a drive's state into that of a standalone server with the same buckets and
    /// accounts, so that the copy cannot take the drive's place.
    ///
    /// # Errors
    /// When LMDB fails; nothing changed then.
    pub fn leave_cluster(&mut self) -> Result<(), MetaStoreError> {
        let cluster = Arc::new(self.current.cluster.without_drives());
        self.owner = self.owner.take().map(|owner| StoreOwner { incarnation: 0, ..owner });
        self.rewrite(Arc::new(Snapshot { cluster, locks: Arc::default(), ..Snapshot::clone(&self.current) }))
    }

    /// Freezes all ledgers and marks all snapshots as damaged, because the volumes that go with
    /// this store may lack rows. Returns the names of the ledgers. The store must not belong to a
    /// member of a cluster.
    ///
    /// # Errors
    /// When LMDB fails.
    pub fn freeze_ledgers(&mut self) -> Result<Vec<String>, MetaStoreError> {
        let mut state = Snapshot::clone(&self.current);
        crate::services::freeze_ledgers(&mut state);
        let names: Vec<String> =
            crate::services::ledgers(&state).map(|(bucket, _)| bucket.name.clone()).collect();
        crate::services::history::mark_snapshots_damaged(&mut state);
        let writes = records::changed_buckets_and_history(&self.current, &state);
        if !writes.is_empty() {
            self.commit(&Transaction { writes, state: Arc::new(state) })?;
        }
        Ok(names)
    }

    /// Keeps a copy of a store from acting as the original towards other systems: pauses all
    /// remotes and lifecycle rules, and leaves the sites and tiers. Returns whether there were any.
    ///
    /// # Errors
    /// When LMDB fails; nothing changed then.
    pub fn suspend_services(&mut self) -> Result<bool, MetaStoreError> {
        let Some(state) = crate::services::suspended(&self.current, self.compile) else { return Ok(false) };
        self.rewrite(Arc::new(state)).map(|()| true)
    }

    /// Verifies the store of a standalone server. If records are corrupt, rewrites them from memory
    /// and returns the corruption that was found.
    ///
    /// # Errors
    /// If the page structure is corrupt, or on an I/O error.
    pub(crate) fn scrub(&mut self) -> Result<Option<MetaStoreError>, MetaStoreError> {
        self.database.verify_pages()?;
        match self.database.verify() {
            Err(error) if error.is_corruption() => {
                self.rewrite(self.current.clone())?;
                crate::repairs::record();
                Ok(Some(error))
            }
            verified => verified.map(|()| None),
        }
    }

    /// Replaces all tables, including Raft's, by the records of `state`.
    fn rewrite(&mut self, state: Arc<Snapshot>) -> Result<(), MetaStoreError> {
        let mut transaction = Self::replacement(&Table::ALL, state);
        transaction.writes.push(records::json(Table::Raft, OWNER_KEY, self.owner.as_ref()));
        self.commit(&transaction)
    }

    /// The transaction that clears `tables` and writes all records of `state`.
    pub(crate) fn replacement(tables: &[Table], state: Arc<Snapshot>) -> Transaction {
        let writes = tables.iter().copied().map(TableWrite::Clear).chain(records::all(&state)).collect();
        Transaction { writes, state }
    }

    /// Applies `command` and makes it durable. Blocks for a sync of the file.
    ///
    /// # Errors
    /// The outer error means that LMDB failed and nothing changed, the inner one that the command
    /// was refused.
    pub fn apply(&mut self, command: &Command) -> Result<Result<Arc<Snapshot>, MetaError>, MetaStoreError> {
        let (transaction, mut outcomes) = self.evaluator().evaluate([command]);
        let outcome = outcomes.pop().expect("one command has one outcome");
        if outcome.is_ok() {
            self.commit(&transaction)?;
        }
        Ok(outcome)
    }

    /// Returns what another thread needs to prepare the next transaction.
    pub(crate) fn evaluator(&self) -> Evaluator {
        Evaluator { current: self.current.clone(), compile: self.compile, opener: self.opener.clone() }
    }

    /// Makes a transaction durable and its state current.
    ///
    /// # Errors
    /// When LMDB fails. Nothing changed then, and the commit may be repeated.
    pub(crate) fn commit(&mut self, transaction: &Transaction) -> Result<(), MetaStoreError> {
        self.database.write(&transaction.writes)?;
        self.current = transaction.state.clone();
        // The transaction has committed. The next one reports a database that has failed since.
        if let Ok(space) = MetadataSpace::of(self.database.as_ref(), &self.current) {
            self.space.send_replace(space);
        }
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn export(&self) -> Result<Vec<u8>, MetaStoreError> {
        let mut reader = database::StateReader::new(self.database.as_ref())?;
        while reader.read_batch(self.database.as_ref())? {}
        encode_state(&reader.finish()?)
    }
}

/// Encodes the records of a state for another drive: as JSON in a gzip stream.
pub(crate) fn encode_state(stored: &StoredState) -> Result<Vec<u8>, MetaStoreError> {
    let as_text = |table: Vec<(&str, &[u8])>| -> Vec<(String, String)> {
        table.iter().map(|(key, value)| ((*key).into(), String::from_utf8_lossy(value).into())).collect()
    };
    let json = serde_json::to_vec(&state_records(stored)?.map(as_text))?;
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&json)?;
    Ok(encoder.finish()?)
}

/// Prepares a transaction on any thread. The store's state must not change before its commit.
pub(crate) struct Evaluator {
    current: Arc<Snapshot>,
    compile: Compile,
    opener: SecretDecryptor,
}

impl Evaluator {
    /// Evaluates commands in order, without I/O. Returns the outcome of each.
    pub(crate) fn evaluate<'c>(
        &self,
        commands: impl IntoIterator<Item = &'c Command>,
    ) -> (Transaction, Vec<CommandOutcome>) {
        let (mut state, mut writes) = (self.current.clone(), Vec::new());
        let evaluate = |command| {
            let next = state.apply(command, self.compile)?;
            let changed = records::changed_records(command, &state, &next);
            changed.iter().try_for_each(check_key)?;
            writes.extend(changed);
            state = Arc::new(next);
            Ok(state.clone())
        };
        let outcomes = commands.into_iter().map(evaluate).collect();
        writes.push(records::header(&state));
        (Transaction { writes, state }, outcomes)
    }

    /// Prepares a transaction that replaces the state with the output of another drive's
    /// [`encode_state`].
    ///
    /// # Errors
    /// If the records cannot be decoded.
    pub(crate) fn import(&self, exported: &[u8]) -> Result<Transaction, MetaStoreError> {
        let mut json = Vec::new();
        GzDecoder::new(exported).read_to_end(&mut json)?;
        let tables: [Vec<(String, String)>; Table::STATE.len()] = serde_json::from_slice(&json)?;
        let records: StateRecords<'_> = tables
            .each_ref()
            .map(|table| table.iter().map(|(key, value)| (&**key, value.as_bytes())).collect());
        let state = Arc::new(records::load(&records, self.compile, self.opener.clone())?);
        let mut writes = Vec::from(Table::STATE.map(TableWrite::Clear));
        for (table, records) in Table::STATE.into_iter().zip(tables) {
            let record =
                |(key, value): (String, String)| TableWrite::Record(table, key.into(), Some(value.into()));
            writes.extend(records.into_iter().map(record));
        }
        Ok(Transaction { writes, state })
    }
}

fn check_key(write: &TableWrite) -> Result<(), MetaError> {
    match write {
        TableWrite::Record(_, key, _) if key.is_empty() || key.len() > KEY_BYTES_MAX => {
            Err(MetaError::Invalid("a name is empty or too long"))
        }
        _ => Ok(()),
    }
}

fn state_records(stored: &StoredState) -> Result<StateRecords<'_>, MetaStoreError> {
    let mut records = StateRecords::default();
    for (table, records) in stored.tables.iter().zip(&mut records) {
        for record in table {
            let key = str::from_utf8(&record.key);
            let key = key.map_err(|_| MetaStoreError::Corrupt("a key is not UTF-8".into()))?;
            records.push((key, &record.value));
        }
    }
    Ok(records)
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;
