//! Checkpoints, from which a backup takes over the bodies that an interrupted one has copied.
//!
//! A checkpoint only saves reading. The next backup scans all rows again, so it makes the same
//! promise as one that was never interrupted.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::{
    BackupError, KeyHolder, Storage,
    pack::{Chunk, PackId, PackReader, PackWriter, encode},
    repository::StoredRow,
};

const CHECKPOINTS: &str = "checkpoints";
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Later, the interval is the elapsed time divided by this, so a long backup has few checkpoints.
const ELAPSED_PER_INTERVAL: u32 = 50;
/// Copied rows are stored in chunks of this many.
const ROWS_PER_CHUNK: usize = 1024;

/// The chunks with the copied rows of each PG.
pub(crate) type CopiedRows = BTreeMap<usize, Vec<Chunk>>;

fn list(storage: &Storage) -> Result<Vec<PackId>, BackupError> {
    Ok(storage.list(CHECKPOINTS)?.iter().filter_map(|name| PackId::parse(name)).collect())
}

/// Reads the checkpoints of the backups that began after `after_ms`, without the unusable ones.
pub(crate) fn load(storage: &Storage, keys: KeyHolder<'_>, after_ms: u64) -> Result<CopiedRows, BackupError> {
    let mut all = CopiedRows::new();
    for id in list(storage)?.into_iter().filter(|id| id.started_ms > after_ms) {
        let name = id.file_in(CHECKPOINTS);
        let read = storage.get_all(&name).and_then(|sealed| {
            let root = keys.open(&name, name.as_bytes(), &String::from_utf8_lossy(&sealed))?;
            PackReader::new(storage).decode::<CopiedRows>(&root)
        });
        for (pg, chunks) in BackupError::unless_unusable(read)?.into_iter().flatten() {
            all.entry(pg).or_default().extend(chunks);
        }
    }
    Ok(all)
}

/// Deletes the checkpoints of the backups that began up to `last_ms`.
pub(crate) fn delete_up_to(storage: &Storage, last_ms: u64) -> Result<(), BackupError> {
    let mut obsolete = list(storage)?.into_iter().filter(|id| id.started_ms <= last_ms);
    obsolete.try_for_each(|id| storage.delete(&id.file_in(CHECKPOINTS)))
}

/// Records the rows whose bodies one thread has copied.
pub(crate) struct CheckpointWriter<'a> {
    storage: &'a Storage,
    keys: KeyHolder<'a>,
    copied: CopiedRows,
    /// The rows that are in no chunk yet, and their PG.
    open: (usize, Vec<StoredRow>),
    /// The file of the last checkpoint, which the next one replaces.
    last_file: Option<String>,
    started: Instant,
    saved: Instant,
}

impl<'a> CheckpointWriter<'a> {
    pub fn new(storage: &'a Storage, keys: KeyHolder<'a>) -> Self {
        let (copied, open, last_file) = Default::default();
        Self { storage, keys, copied, open, last_file, started: Instant::now(), saved: Instant::now() }
    }

    /// Adds a row whose body is in `packs`, and saves a checkpoint if one is due.
    pub fn add(&mut self, packs: &mut PackWriter<'_>, pg: usize, row: &StoredRow) -> Result<(), BackupError> {
        if pg != self.open.0 || self.open.1.len() >= ROWS_PER_CHUNK {
            self.close_chunk(packs)?;
        }
        self.open.0 = pg;
        self.open.1.push(row.clone());
        if self.saved.elapsed() >= INTERVAL_MIN.max(self.started.elapsed() / ELAPSED_PER_INTERVAL) {
            self.save(packs)?;
        }
        Ok(())
    }

    fn close_chunk(&mut self, packs: &mut PackWriter<'_>) -> Result<(), BackupError> {
        let (pg, rows) = &mut self.open;
        if !rows.is_empty() {
            let chunk = packs.add(&encode(rows))?;
            self.copied.entry(*pg).or_default().push(chunk);
            rows.clear();
        }
        Ok(())
    }

    fn save(&mut self, packs: &mut PackWriter<'_>) -> Result<(), BackupError> {
        self.close_chunk(packs)?;
        let root = packs.add(&encode(&self.copied))?;
        packs.flush()?;
        let name = root.pack.file_in(CHECKPOINTS);
        self.storage.put(&name, self.keys.seal(name.as_bytes(), &root)?.as_bytes())?;
        if let Some(older) = self.last_file.replace(name) {
            // The repository may forbid deletions. The older checkpoint is then merely redundant.
            let _ = self.storage.delete(&older);
        }
        self.saved = Instant::now();
        Ok(())
    }
}
