//! Creates a backup: scans every PG in one snapshot, and copies the bodies that the previous backup
//! lacks.
//!
//! The tags, the key envelope or the location of an object may change between the scan of its row
//! and the read of its body. The server therefore sends the rows again with their bodies, and those
//! are kept.
//!
//! A PG is in the backup wholly or not at all. The buckets of a missing PG are marked as
//! unavailable, and keep the objects of their other PGs.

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
use stria_base::{BucketId, PgId, hash::hash64, ids::pg_in_bucket};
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
    protocol::{Frame, Message},
    repository::{Contents, FORMAT, StoredObject, StoredRow, describe, print_time},
    snapshot::{Hosts, Snapshot},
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

/// Backs up the store behind `server`, which may be any host of a cluster. A PG is read through the
/// one of `hosts` that has its primary, and otherwise through `server`.
///
/// # Errors
/// If the whole store or the repository stays unavailable, the repository belongs to another store,
/// or the snapshot lapses. The next backup reuses most of the bodies that a failed one has copied.
pub fn create(
    server: &Endpoint,
    hosts: &[Endpoint],
    repository: &Repository,
    options: CreateOptions,
) -> Result<Outcome, BackupError> {
    let (store, storage, keys) = (server.store_info()?, &repository.0, KeyHolder::Server(server));
    check_stable(&store, &store)?;
    let (previous_ms, previous) = previous_backup(repository, (&store, keys), options.is_full)?;
    let (checkpointed, existing) = (checkpoint::load(storage, keys, previous_ms)?, repository.packs()?);
    let started_ms = choose_start_ms(previous_ms, &existing);
    let sequence = PackSequence { started_ms, ..PackSequence::default() };
    let transfer = Transfer::new("backup", (store.pg_count.into(), "PGs"), options.transfer);
    let snapshot = Snapshot::begin(server)?;
    let hosts = Hosts::ask(&snapshot, hosts, &transfer)?;
    let new_copier = || Copier {
        server,
        snapshot: &snapshot,
        hosts: &hosts,
        counted: Totals::default(),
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
        for pg in pgs.filter(|pg| snapshot.has(*pg)) {
            let resumed = checkpointed.get(&pg).map_or(&[][..], Vec::as_slice);
            copier.previous = PreviousPg::load(&mut reader, &existing, previous.index(pg), resumed)?;
            indexes.extend(copier.copy_if_available(pg)?);
        }
        copier.writer.flush()?;
        Ok(ThreadResult { pgs: indexes, referenced: copier.referenced, segments: copier.segments })
    })?;

    // The metadata comes last, so that it has every bucket, key and tier that a row refers to.
    let mut metadata = export_metadata(server)?;
    check_stable(&store, &metadata.store)?;
    mark_resharded(&store, &mut metadata.store);
    let mut copier = new_copier();
    let mut contents = copier.gather(copied, &mut metadata.store)?;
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
        unavailable_buckets: metadata.store.unavailable_buckets().len() as u64,
    };
    manifest.contents = keys.seal(&manifest.context(), &root)?;
    // A deleted snapshot never returns, so this proves that it has outlasted all reads.
    snapshot.renew()?;
    repository.commit(&manifest)?;
    // If the repository forbids this, pruning deletes them.
    let _ = checkpoint::delete_up_to(storage, manifest.started_ms);
    Ok(transfer.outcome(manifest, &metadata.store))
}

/// Returns the start time of a new backup, which names it and its packs.
///
/// A clock that was set back must not lead to the name of an existing pack. Anyone can add a pack,
/// so its name must not decide the id of the backup either.
fn choose_start_ms(previous_ms: u64, existing: &BTreeSet<PackId>) -> u64 {
    let mut started_ms = now_ms().max(previous_ms + 1);
    for pack in existing {
        started_ms += u64::from(pack.started_ms == started_ms);
    }
    started_ms
}

/// Marks the buckets that have been resharded, or may have objects in `missing_pgs`. Fails if no PG
/// has been copied.
fn mark_unavailable(store: &mut StoreInfo, missing_pgs: &BTreeSet<PgId>) -> Result<(), BackupError> {
    if missing_pgs.len() == usize::from(store.pg_count) {
        return Err(BackupError::Invalid(
            "no placement group is available\nhint: check `stria cluster status`".into(),
        ));
    }
    for (id, bucket) in store.buckets.iter_mut().filter(|(_, bucket)| bucket.only_at.is_none()) {
        let mut pgs = (0..bucket.pgs).map(|nth| pg_in_bucket(BucketId(*id), nth, store.pg_count));
        bucket.is_unavailable = bucket.is_resharding || pgs.any(|pg| missing_pgs.contains(&pg));
    }
    Ok(())
}

/// Fetches the metadata. It has no size limit, because the number of accounts has none.
fn export_metadata(server: &Endpoint) -> Result<ExportedMetadata, BackupError> {
    let mut request = sized(ExportMetadata::request_with(&[], &()), 0);
    request.response_bytes_max = u64::MAX;
    Ok(server.0.fetch(&request)?.parse()?)
}

/// Fails if rows belong to no bucket yet, or were copied under a key version that the metadata no
/// longer protects.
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
    Ok(())
}

/// Marks the buckets whose rows may have moved between PGs during the scan. The backup may have
/// such a row twice, in the wrong PG, or not at all.
fn mark_resharded(before: &StoreInfo, after: &mut StoreInfo) {
    for (id, bucket) in &mut after.buckets {
        let old = before.buckets.get(id);
        bucket.is_resharding |= old.is_some_and(|old| old.is_resharding)
            || old.map_or(0, |old| old.reshardings) != bucket.reshardings;
    }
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

/// A PG that has been read to its end.
struct CopiedPg {
    pg: usize,
    /// `None` if it has no rows.
    index: Option<Chunk>,
}

/// The PGs that one thread has copied, and the packs and segments that they need.
struct ThreadResult {
    pgs: Vec<CopiedPg>,
    referenced: BTreeSet<PackId>,
    segments: ReferencedSegments,
}

/// One thread of a backup.
struct Copier<'a> {
    server: &'a Endpoint,
    snapshot: &'a Snapshot<'a>,
    hosts: &'a Hosts<'a>,
    /// The objects of the current PG that `transfer` has counted.
    counted: Totals,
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

    /// Joins the results of all threads, and marks the buckets whose PGs none of them has copied.
    fn gather(&mut self, results: Vec<ThreadResult>, store: &mut StoreInfo) -> Result<Contents, BackupError> {
        let mut contents = Contents { pgs: vec![None; store.pg_count.into()], ..Contents::default() };
        let mut missing_pgs = BTreeSet::from_iter((0..store.pg_count).map(PgId));
        for ThreadResult { pgs, referenced, segments } in results {
            for CopiedPg { pg, index } in pgs {
                contents.pgs[pg] = index;
                missing_pgs.remove(&PgId(pg as u16));
            }
            self.referenced.extend(referenced);
            contents.segments.merge(segments);
        }
        mark_unavailable(store, &missing_pgs).map(|()| contents)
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

    fn count(&mut self, object: &StoredObject) {
        let totals = Totals::of(object);
        self.counted.objects += totals.objects;
        self.counted.bytes += totals.bytes;
        self.transfer.count(totals);
    }

    /// Copies a PG. If it stays unavailable, drops what has been copied of it.
    fn copy_if_available(&mut self, pg: usize) -> Result<Option<CopiedPg>, BackupError> {
        self.counted = Totals::default();
        let earlier_segments = std::mem::take(&mut self.segments);
        let copied = self.copy_pg(pg);
        let segments = std::mem::replace(&mut self.segments, earlier_segments);
        if let Err(BackupError::PgUnavailable) = copied {
            self.transfer.discount(self.counted);
            return Ok(None);
        }
        self.segments.merge(segments);
        Ok(Some(CopiedPg { pg, index: copied? }))
    }

    /// Copies a PG, and returns its index unless it has no rows.
    fn copy_pg(&mut self, pg: usize) -> Result<Option<Chunk>, BackupError> {
        let (mut cursor, mut index) = (Some(ScanCursor::default()), Vec::new());
        let (mut open, mut open_bytes) = (Vec::new(), 0);
        while let Some(position) = cursor {
            let page = self.scan(pg, &position)?;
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

    fn scan(&self, pg: usize, cursor: &ScanCursor) -> Result<RowsPage, BackupError> {
        let mut page = self.hosts.read(pg, |host| host.scan(pg, self.snapshot.id, cursor))?;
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
        objects.iter().flatten().for_each(|object| self.count(object));
        let (mut failures, mut pauses) = (Vec::new(), REREAD_PAUSES_S.into_iter());
        while objects.iter().any(Option::is_none) {
            failures = self.hosts.read(pg, |host| self.fetch(host, pg, groups, &mut objects))?;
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
        host: &Endpoint,
        pg: usize,
        groups: &'g [RowGroup],
        objects: &mut [Option<StoredObject>],
    ) -> Result<Vec<(&'g ScannedRow, String)>, BackupError> {
        let missing: Vec<_> = groups.iter().zip(objects).filter(|(_, object)| object.is_none()).collect();
        let (mut request, mut failures) = (Vec::new(), Vec::new());
        Message::Read(self.snapshot.id).append_to(&mut request);
        missing.iter().for_each(|(group, _)| Message::Row(group.rows[0].clone()).append_to(&mut request));
        let bytes = missing.iter().flat_map(|(group, _)| &group.rows).map(|row| row.body_bytes).sum();
        let target =
            ReadObjects::request(&[&pg.to_string()]).query("pointers", &self.keeps_tier_pointers.to_string());
        let response = host.0.open(&sized(target, bytes).body(request))?;
        let mut stream = BufReader::with_capacity(64 << 10, response.into_body().into_reader());
        for (group, object) in missing {
            match self.receive(host, pg, &mut stream)? {
                Ok(received) => self.count(object.insert(received)),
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
        host: &Endpoint,
        pg: usize,
        stream: &mut dyn Read,
    ) -> Result<Result<StoredObject, String>, BackupError> {
        let (mut object, mut pending, mut left) = (StoredObject::new(), Vec::new(), 0);
        loop {
            match (Frame::read(stream).map_err(|error| host.failed(error))?, object.last_mut()) {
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
                (other, _) => return Err(host.interrupted_by(&other)),
            }
        }
    }
}
