//! The second phase of startup: loads the runs while the store already serves reads.
//!
//! Until a PG is loaded, its reads go to the verified run blocks on disk and to the replayed log.
//! No writes are accepted meanwhile, so neither changes. Afterwards the PG is in the same state as
//! if it had been loaded before the store was opened. Runs once, on the shard that owns the volume.

use std::{collections::BTreeMap, rc::Rc};

use stria_env::Env;

use crate::{
    error::StoreError,
    index::{
        manifest::{Entry, Manifest},
        pg::{PagingState, PgState, Unread},
        recovered::{CheckpointRows, PgRows},
    },
    start::{
        log_reader::read_log,
        open::into_pg,
        recover::{CheckpointReader, IndexBudget},
        replay::{bases_of, part_of, rescued},
        report::ReplayReport,
    },
    store::Store,
};

impl<E: Env> Store<E> {
    /// Whether runs remain to be loaded. Until then, reads are slower and writes are not accepted.
    #[must_use]
    pub fn has_unread(&self) -> bool {
        self.0.pgs.iter().flatten().any(|pg| pg.borrow().unread.is_some())
    }

    /// Loads and verifies the runs that [`crate::LogReplay::defer_runs`] skipped, while reads are
    /// served. The report covers only the runs, not the log.
    ///
    /// # Errors
    /// If the disk cannot be read. The store continues to serve reads.
    pub async fn load(&self) -> Result<ReplayReport, StoreError> {
        let (start_ns, mut report) = (self.0.env.mono_ns(), ReplayReport::default());
        if !self.has_unread() {
            return Ok(report);
        }
        let manifest = self.own_manifest();
        let volume = &self.0.own_volumes[0];
        let disk = self.0.volumes.disk(volume.id)?.clone();
        let budget =
            IndexBudget { shards: self.0.config.shards, index_bytes_max: self.0.index_bytes_max.get() };
        let mut reader = CheckpointReader::new((&self.0.env, &disk), volume.info(), budget);
        let mut corrupt = Vec::new();
        for entry in &manifest.entries {
            let unread = self.unread(entry);
            let base = reader.read(entry, &unread.log.rows, &mut report).await?;
            drop(unread);
            if base.is_corrupt {
                corrupt.push(base);
            } else {
                self.install_loaded_pg(entry, |log| log.merge(part_of(base, manifest.hlc_high)));
            }
        }
        if !corrupt.is_empty() {
            report.corrupt_logs = self.rescue(&manifest, corrupt, &disk).await?;
        }
        report.ns = self.0.env.mono_ns() - start_ns;
        Ok(report)
    }

    fn unread(&self, entry: &Entry) -> Rc<Unread> {
        self.pg(entry.pg).borrow().unread.clone().expect("runs are read once")
    }

    /// Replays the log from its start to recover rows lost from corrupt runs. Returns 1 if an
    /// acknowledged frame is unreadable, otherwise 0.
    async fn rescue(
        &self,
        manifest: &Manifest,
        corrupt: Vec<CheckpointRows>,
        disk: &E::Disk,
    ) -> Result<u64, StoreError> {
        let volume = &self.0.own_volumes[0];
        let info = volume.info();
        let log = read_log(&self.0.env, disk, &info, rescued(&info, Some(manifest), &corrupt)).await?;
        let mut rows = log.rows;
        let parts = bases_of(corrupt, manifest.hlc_high, log.rescue, volume.id);
        if parts.iter().any(PgRows::is_rebuilt_from_log) {
            volume.needs_full_replay.set(true);
            self.0.checkpoints.wanted.set(true);
        }
        let mut parts: BTreeMap<_, _> = parts.into_iter().map(|part| (part.pg, part)).collect();
        for entry in &manifest.entries {
            let Some(part) = parts.remove(&entry.pg) else { continue };
            let again = rows.remove(&entry.pg);
            self.install_loaded_pg(entry, |log| {
                *log = again.unwrap_or_else(|| PgRows::new(entry.pg));
                log.merge(part);
            });
        }
        if log.volume.is_corrupt {
            // The lost frame may have had rows of any PG of this shard.
            self.0.pgs.iter().flatten().for_each(|pg| pg.borrow_mut().state = PgState::NeedsRepair);
        }
        Ok(u64::from(log.volume.is_corrupt))
    }

    /// Merges a PG's log and runs, and serves its reads from memory from now on. Held rows stay
    /// held.
    fn install_loaded_pg(&self, entry: &Entry, add_runs: impl FnOnce(&mut PgRows)) {
        let mut pg = self.pg(entry.pg).borrow_mut();
        let unread = pg.unread.take().and_then(Rc::into_inner);
        let mut log = unread.expect("the log is not shared between steps").log;
        add_runs(&mut log);
        self.0.hlc.borrow_mut().observe(log.hlc_high);
        let (next, log_usage, key_usage) = into_pg(log, self.0.own_volumes[0].id, true);
        let before = std::mem::replace(&mut *pg, next);
        let (held, holders) = (before.pages.held, before.pages.holders);
        let pages = std::mem::take(&mut pg.pages);
        pg.pages = PagingState { held, holders, version: before.pages.version, ..pages };
        self.0.log_usage.borrow_mut().merge(&log_usage);
        self.0.key_usage.borrow_mut().merge(&key_usage);
    }
}
