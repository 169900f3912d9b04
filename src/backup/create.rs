//! Creates a backup: scans every PG, and copies the bodies that the previous backup lacks.
//!
//! An object may change between the scan of its row and the read of its body. The server therefore
//! sends the rows again with their bodies, as they are at that moment, and those are kept.

use std::{
    collections::BTreeSet,
    io::{BufReader, Read},
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use stria_api::{
    backup::{ExportedMetadata, StoreInfo},
    routes::{Call, ExportMetadata, ReadObjects},
};
use stria_base::hash::hash64;
use stria_client::retry::retry;
use stria_engine::{
    backup::{RowGroup, RowsPage, ScanCursor, ScannedRow},
    tier::SegmentKey,
};

use crate::{
    BackupError, Endpoint, KeyHolder, Manifest, Outcome, Repository, Totals, TransferOptions,
    checkpoint::{self, CheckpointWriter},
    endpoint::sized,
    pack::{CHUNK_BYTES, Chunk, PackId, PackReader, PackSequence, PackWriter, encode},
    previous::PreviousPg,
    protocol::{Frame, Message, unexpected_frame},
    repository::{Contents, FORMAT, StoredObject, StoredRow, describe, print_time},
    tiers::{ReferencedSegments, make_local},
    transfer::{Transfer, show_on_stderr},
};

/// A chunk of objects ends after one key in this many. The keys decide where, so an insertion
/// changes only one chunk.
const OBJECTS_PER_CHUNK: u64 = 512;
/// The pauses before the further attempts to read an object that the store has failed to read.
const REREAD_PAUSES_S: [u64; 3] = [1, 3, 9];

/// The options of [`create`].
#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// Whether everything is copied again, so that the backup shares nothing with earlier ones.
    pub is_full: bool,
    /// Whether the backup has only the pointers of tiered bodies, and so depends on the tiers.
    pub keeps_tier_pointers: bool,
    /// The pace and the output.
    pub transfer: TransferOptions,
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Backs up the store behind `server`, which may be any host of a cluster.
///
/// # Errors
/// If the store or the repository stays unavailable, the repository belongs to another store, or a
/// bucket is resharded. The next backup reuses most of the bodies that a failed one has copied.
pub fn create(
    server: &Endpoint,
    repository: &Repository,
    options: CreateOptions,
) -> Result<Outcome, BackupError> {
    let (store, storage, keys) = (server.store_info()?, &repository.0, KeyHolder::Server(server));
    check_stable(&store, &store)?;
    let (previous_ms, previous) = previous_backup(repository, (&store, keys), options.is_full)?;
    let (checkpointed, existing) = (checkpoint::load(storage, keys, previous_ms)?, repository.packs()?);
    // A clock that was set back must not lead to the name of an existing pack. Anyone can add a
    // pack, so its name must not decide the id of the backup either.
    let mut started_ms = now_ms().max(previous_ms + 1);
    for pack in &existing {
        started_ms += u64::from(pack.started_ms == started_ms);
    }
    let sequence = PackSequence { started_ms, ..PackSequence::default() };
    let transfer = Transfer::new("backup", (store.pg_count.into(), "PGs"), options.transfer);
    let new_copier = || Copier {
        server,
        store: &store,
        transfer: &transfer,
        keeps_tier_pointers: options.keeps_tier_pointers,
        writer: PackWriter::new(storage, &sequence),
        checkpoints: CheckpointWriter::new(storage, keys),
        previous: PreviousPg::default(),
        referenced: BTreeSet::new(),
        segments: ReferencedSegments::default(),
    };
    let copied = transfer.run(|pgs| {
        let (mut copier, mut reader, mut indexes) = (new_copier(), PackReader::new(storage), Vec::new());
        for pg in pgs {
            let resumed = checkpointed.get(&pg).map_or(&[][..], Vec::as_slice);
            copier.previous = PreviousPg::load(&mut reader, &existing, previous.index(pg), resumed)?;
            indexes.push((pg, copier.copy_pg(pg)?));
        }
        copier.writer.flush()?;
        Ok((indexes, copier.referenced, copier.segments))
    })?;

    // The metadata comes last, so that it has every bucket, key and tier that a row refers to.
    let metadata = export_metadata(server)?;
    check_stable(&store, &metadata.store)?;
    let mut copier = new_copier();
    let mut contents = Contents { pgs: vec![None; store.pg_count.into()], ..Contents::default() };
    for (indexes, referenced, segments) in copied {
        indexes.into_iter().for_each(|(pg, index)| contents.pgs[pg] = index);
        copier.referenced.extend(referenced);
        contents.segments.merge(segments);
    }
    let (root, packs) = copier.finish(repository, &metadata, &mut contents)?;
    let mut manifest = Manifest {
        format: FORMAT,
        id: print_time(sequence.started_ms).replace(['-', ':'], ""),
        started_ms: sequence.started_ms,
        finished_ms: now_ms(),
        store: metadata.store.operator_account.clone(),
        pg_count: store.pg_count,
        root_keys: metadata.store.needed_root_keys(),
        totals: transfer.totals(),
        written_bytes: sequence.written_bytes.load(Relaxed),
        unreadable: transfer.problems(),
        tier_pointers: contents.segments.bodies(),
        packs,
        contents: String::new(),
    };
    manifest.contents = keys.seal(&manifest.context(), &root)?;
    repository.commit(&manifest)?;
    // If the repository forbids this, pruning deletes them.
    let _ = checkpoint::delete_up_to(storage, manifest.started_ms);
    Ok(transfer.outcome(manifest, &metadata.store))
}

/// Fetches the metadata. It has no size limit, because the number of accounts has none.
fn export_metadata(server: &Endpoint) -> Result<ExportedMetadata, BackupError> {
    let mut request = sized(ExportMetadata::request_with(&[], &()), 0);
    request.response_bytes_max = u64::MAX;
    Ok(server.0.fetch(&request)?.parse()?)
}

/// Fails if rows may have moved between PGs during the scan, belong to no bucket yet, or were
/// copied under a key version that the metadata no longer protects.
fn check_stable(before: &StoreInfo, after: &StoreInfo) -> Result<(), BackupError> {
    if after.restoring.is_some() || before.operator_account != after.operator_account {
        return Err(BackupError::Invalid(
            "the store is being restored\nhint: finish `stria restore` first".into(),
        ));
    }
    if before.unused_keys != after.unused_keys {
        return Err(BackupError::Invalid(
            "keys were rewrapped during the backup\nhint: take it again".into(),
        ));
    }
    for (id, bucket) in &after.buckets {
        if bucket.is_resharding
            || before.buckets.get(id).map_or(0, |old| old.reshardings) != bucket.reshardings
        {
            let hint = "take the backup when `stria bucket reshard` has finished";
            return Err(BackupError::Invalid(format!(
                "bucket {} is being resharded\nhint: {hint}",
                bucket.name
            )));
        }
    }
    Ok(())
}

/// Returns the start time and the reusable contents of the newest authentic backup, if any.
fn previous_backup(
    repository: &Repository,
    (store, keys): (&StoreInfo, KeyHolder<'_>),
    is_full: bool,
) -> Result<(u64, Contents), BackupError> {
    for id in repository.ids()?.iter().rev() {
        let Some(manifest) = BackupError::unless_unusable(repository.manifest(id))? else { continue };
        if manifest.store != store.operator_account {
            let hint = "use a separate directory or prefix for each store";
            return Err(BackupError::Invalid(format!(
                "the repository has backups of another store\nhint: {hint}"
            )));
        }
        let contents = repository.contents(&manifest, keys);
        if let Err(BackupError::Forged(_) | BackupError::MissingKey(_)) = &contents {
            show_on_stderr(&format!(
                "warning: backup {id} cannot be authenticated with the store's keys; copying everything that no older backup has"
            ));
            // Its date must not decide the id of the new backup, by which pruning orders it.
            continue;
        }
        if is_full {
            return Ok((manifest.started_ms, Contents::default()));
        }
        return Ok((manifest.started_ms, BackupError::unless_unusable(contents)?.unwrap_or_default()));
    }
    Ok(Default::default())
}

/// One thread of a backup.
struct Copier<'a> {
    server: &'a Endpoint,
    store: &'a StoreInfo,
    transfer: &'a Transfer,
    keeps_tier_pointers: bool,
    writer: PackWriter<'a>,
    checkpoints: CheckpointWriter<'a>,
    /// The data of the current PG that the repository has already.
    previous: PreviousPg,
    referenced: BTreeSet<PackId>,
    segments: ReferencedSegments,
}

impl Copier<'_> {
    fn store_chunk(&mut self, bytes: &[u8]) -> Result<Chunk, BackupError> {
        let chunk = self.previous.list(bytes).map_or_else(|| self.writer.add(bytes), Ok)?;
        self.referenced.insert(chunk.pack);
        Ok(chunk)
    }

    /// Writes the metadata, the contents and the set of all packs. Returns the references to the
    /// last two.
    fn finish(
        mut self,
        repository: &Repository,
        metadata: &ExportedMetadata,
        contents: &mut Contents,
    ) -> Result<(Chunk, Chunk), BackupError> {
        let text = serde_json::to_vec(metadata).expect("the keys are numbers and strings");
        for piece in text.chunks(CHUNK_BYTES) {
            contents.metadata.push(self.store_chunk(piece)?);
        }
        let root = self.store_chunk(&encode(contents))?;
        let packs = self.writer.add(&encode(&self.referenced))?;
        self.writer.flush()?;
        match self.referenced.difference(&repository.packs()?).next() {
            Some(missing) => Err(BackupError::Damaged(missing.file())),
            None => Ok((root, packs)),
        }
    }

    /// Copies a PG, and returns its index unless it has no rows.
    fn copy_pg(&mut self, pg: usize) -> Result<Option<Chunk>, BackupError> {
        let (mut cursor, mut index) = (Some(ScanCursor::default()), Vec::new());
        let (mut open, mut open_bytes) = (Vec::new(), 0);
        while let Some(position) = cursor {
            let page = self.scan(pg, position)?;
            cursor = page.next;
            for object in self.copy_objects(pg, &page.groups)? {
                self.referenced.extend(object.iter().flat_map(|row| &row.body).map(|chunk| chunk.pack));
                if self.keeps_tier_pointers {
                    object.iter().for_each(|row| self.segments.add(row));
                }
                let bytes = |row: &StoredRow| row.key.len() + row.meta.len() + size_of_val(&*row.body);
                open_bytes += object.iter().map(bytes).sum::<usize>();
                let is_last =
                    hash64(0, &object[0].key).is_multiple_of(OBJECTS_PER_CHUNK) || open_bytes >= CHUNK_BYTES;
                open.push(object);
                if is_last {
                    index.push(self.store_chunk(&encode(&open))?);
                    (open, open_bytes) = (Vec::new(), 0);
                }
            }
        }
        if !open.is_empty() {
            index.push(self.store_chunk(&encode(&open))?);
        }
        (!index.is_empty()).then(|| self.store_chunk(&encode(&index))).transpose()
    }

    fn scan(&self, pg: usize, cursor: ScanCursor) -> Result<RowsPage, BackupError> {
        let mut page = self.server.scan(pg, cursor)?;
        if !self.keeps_tier_pointers {
            // Without these rows, a restored store never deletes the segments of its original.
            page.groups.retain(|group| SegmentKey::of_row(&group.rows[0].key).is_none());
            page.groups.iter_mut().flat_map(|group| &mut group.rows).for_each(make_local);
        }
        Ok(page)
    }

    /// Returns the objects of a page in their order, without those that are gone or unreadable.
    fn copy_objects(&mut self, pg: usize, groups: &[RowGroup]) -> Result<Vec<StoredObject>, BackupError> {
        self.previous.follow_rewraps(self.server, groups)?;
        let mut objects: Vec<_> = groups.iter().map(|group| self.previous.reuse(group)).collect();
        objects.iter().flatten().for_each(|object| self.transfer.count(Totals::of(object)));
        let (mut failures, mut pauses) = (Vec::new(), REREAD_PAUSES_S.into_iter());
        while objects.iter().any(Option::is_none) {
            failures = retry(|| self.fetch(pg, groups, &mut objects))?;
            let Some(pause) = pauses.next().filter(|_| !failures.is_empty()) else { break };
            std::thread::sleep(Duration::from_secs(pause));
        }
        for (row, reason) in failures {
            self.transfer
                .problem(&format!("cannot read {}: {reason}", describe(self.store, &row.key, &row.meta)));
        }
        Ok(objects.into_iter().flatten().filter(|object| !object.is_empty()).collect())
    }

    /// Fetches the missing objects. Returns those that the store has failed to read.
    fn fetch<'g>(
        &mut self,
        pg: usize,
        groups: &'g [RowGroup],
        objects: &mut [Option<StoredObject>],
    ) -> Result<Vec<(&'g ScannedRow, String)>, BackupError> {
        let missing: Vec<_> = groups.iter().zip(objects).filter(|(_, object)| object.is_none()).collect();
        let (mut request, mut failures) = (Vec::new(), Vec::new());
        missing.iter().for_each(|(group, _)| Message::Row(group.rows[0].clone()).append_to(&mut request));
        let bytes = missing.iter().flat_map(|(group, _)| &group.rows).map(|row| row.body_bytes).sum();
        let target =
            ReadObjects::request(&[&pg.to_string()]).query("pointers", &self.keeps_tier_pointers.to_string());
        let response = self.server.0.open(&sized(target, bytes).body(request))?;
        let mut stream = BufReader::with_capacity(64 << 10, response.into_body().into_reader());
        for (group, object) in missing {
            match self.receive(pg, &mut stream)? {
                Ok(received) => self.transfer.count(Totals::of(object.insert(received))),
                Err(reason) => failures.push((&group.rows[0], reason)),
            }
        }
        // The connection is reused only if the response has been read to its end.
        let _ = stream.read(&mut [0]);
        Ok(failures)
    }

    /// Receives one object. The inner error is the store's reason for not sending it.
    fn receive(
        &mut self,
        pg: usize,
        stream: &mut dyn Read,
    ) -> Result<Result<StoredObject, String>, BackupError> {
        let (mut object, mut pending, mut left) = (StoredObject::new(), Vec::new(), 0);
        loop {
            match (Frame::read(stream).map_err(|error| self.server.failed(error))?, object.last_mut()) {
                (Frame::Message(Message::Row(mut row)), _) if left == 0 => {
                    if !self.keeps_tier_pointers {
                        make_local(&mut row);
                    }
                    left = row.body_bytes;
                    object.push(StoredRow { key: row.key, meta: row.meta, body: Vec::new() });
                }
                (Frame::Data(bytes), Some(row)) if (1..=left).contains(&(bytes.len() as u64)) => {
                    left -= bytes.len() as u64;
                    self.transfer.pace(bytes.len());
                    pending.extend_from_slice(&bytes);
                    if left == 0 || pending.len() >= CHUNK_BYTES {
                        row.body.push(self.writer.add(&pending)?);
                        pending.clear();
                    }
                    if left == 0 {
                        self.checkpoints.add(&mut self.writer, pg, row)?;
                    }
                }
                (Frame::Message(Message::ObjectEnd), _) if left == 0 => return Ok(Ok(object)),
                (Frame::Message(Message::ObjectFailed(reason)), _) => return Ok(Err(reason)),
                _ => return Err(self.server.failed(unexpected_frame())),
            }
        }
    }
}
