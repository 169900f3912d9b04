//! Creates a backup: scans every PG, and copies the bodies that the previous backup lacks.
//!
//! An object may change between the scan of its row and the read of its body. The server therefore
//! sends the rows again with their bodies, as they are at that moment, and those are kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufReader, Read},
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use serde::Serialize;
use serde_json::Value;
use stria_base::hash::hash64;
use stria_engine::{
    backup::{RowGroup, RowsPage, ScanCursor, ScannedRow},
    codec,
};

use crate::{
    BackupError, Endpoint, Manifest, Outcome, Repository, Totals, TransferOptions,
    endpoint::Call,
    error::retry,
    pack::{CHUNK_BYTES, Chunk, PackId, PackReader, PackSequence, PackWriter, sha256},
    protocol::{ExportedMetadata, Frame, Message, StoreInfo, unexpected_frame},
    repository::{Contents, FORMAT, StoredObject, StoredRow, describe, print_time},
    transfer::Transfer,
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
    /// The pace and the output.
    pub transfer: TransferOptions,
}

/// Identifies the stored bytes of a row's body. Changes of tags, locks and location leave it alone.
fn fingerprint(key: &[u8], meta: &[u8]) -> Option<[u8; 32]> {
    let meta = codec::decode(meta)?;
    Some(sha256(&encode(&(key, meta.size, meta.modified_ms, meta.etag, meta.seal))))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("the types have no unsized maps")
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Backs up the store behind `server`, which may be any node of a cluster.
///
/// # Errors
/// If the store or the repository stays unavailable, the repository belongs to another store, or a
/// bucket is resharded. The packs of a failed backup stay until a later one is pruned.
pub fn create(
    server: &Endpoint,
    repository: &Repository,
    options: CreateOptions,
) -> Result<Outcome, BackupError> {
    let store: StoreInfo = server.json("GET", "backup", &Value::Null)?;
    check_stable(&store, &store)?;
    let (previous_ms, previous) = previous_backup(repository, &store, options.is_full)?;
    let sequence = PackSequence { started_ms: now_ms().max(previous_ms + 1), ..PackSequence::default() };
    let (transfer, existing) =
        (Transfer::new("backup", store.pg_count, options.transfer), repository.packs()?);
    let new_copier = || Copier {
        server,
        store: &store,
        transfer: &transfer,
        existing: &existing,
        reader: PackReader::new(&repository.0),
        writer: PackWriter::new(&repository.0, &sequence),
        known_bodies: BTreeMap::new(),
        known_chunks: BTreeMap::new(),
        referenced: BTreeSet::new(),
    };
    let copied = transfer.run(|pgs| {
        let (mut copier, mut indexes) = (new_copier(), Vec::new());
        for pg in pgs {
            copier.load_previous(previous.pgs.get(pg).copied().flatten())?;
            indexes.push((pg, copier.copy_pg(pg)?));
        }
        copier.writer.flush()?;
        Ok((indexes, copier.referenced))
    })?;

    // The metadata comes last, so that it has every bucket, key and tier that a row refers to.
    let metadata: ExportedMetadata = server.json("GET", "backup/metadata", &Value::Null)?;
    check_stable(&store, &metadata.store)?;
    let (mut copier, mut pgs) = (new_copier(), vec![None; store.pg_count.into()]);
    for (indexes, referenced) in copied {
        indexes.into_iter().for_each(|(pg, index)| pgs[pg] = index);
        copier.referenced.extend(referenced);
    }
    let text = serde_json::to_vec(&metadata).expect("the keys are numbers and strings");
    let pieces = text.chunks(CHUNK_BYTES).map(|piece| copier.store_chunk(piece)).collect::<Result<_, _>>()?;
    let contents = Contents { metadata: pieces, pgs, packs: copier.referenced };
    let root = copier.writer.add(&encode(&contents))?;
    copier.writer.flush()?;
    if let Some(missing) = contents.packs.difference(&repository.packs()?).next() {
        return Err(BackupError::Damaged(missing.file()));
    }
    let manifest = Manifest {
        format: FORMAT,
        id: print_time(sequence.started_ms).replace(['-', ':'], ""),
        started_ms: sequence.started_ms,
        finished_ms: now_ms(),
        store: metadata.store.operator_account,
        pg_count: store.pg_count,
        root_keys: metadata.store.root_keys,
        totals: transfer.totals(),
        written_bytes: sequence.written_bytes.load(Relaxed),
        unreadable: transfer.problems(),
        contents: root,
    };
    repository.commit(&manifest)?;
    Ok(transfer.outcome(manifest))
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

/// Returns the start time and the reusable contents of the newest readable backup, if there is one.
fn previous_backup(
    repository: &Repository,
    store: &StoreInfo,
    is_full: bool,
) -> Result<(u64, Contents), BackupError> {
    for id in repository.ids()?.iter().rev() {
        let Some(manifest) = unless_damaged(repository.manifest(id))? else { continue };
        if manifest.store != store.operator_account {
            let hint = "use a separate directory or prefix for each store";
            return Err(BackupError::Invalid(format!(
                "the repository has backups of another store\nhint: {hint}"
            )));
        }
        let contents =
            (!is_full).then(|| unless_damaged(PackReader::new(&repository.0).decode(&manifest.contents)));
        return Ok((manifest.started_ms, contents.transpose()?.flatten().unwrap_or_default()));
    }
    Ok(Default::default())
}

/// A damaged part of an earlier backup only means that its objects are copied again.
fn unless_damaged<T>(result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    if let Err(BackupError::Damaged(_)) = result { Ok(None) } else { result.map(Some) }
}

/// One thread of a backup.
struct Copier<'a> {
    server: &'a Endpoint,
    store: &'a StoreInfo,
    transfer: &'a Transfer,
    /// The packs that the repository had at the start.
    existing: &'a BTreeSet<PackId>,
    reader: PackReader<'a>,
    writer: PackWriter<'a>,
    /// The bodies of the current PG in the previous backup, by [`fingerprint`].
    known_bodies: BTreeMap<[u8; 32], Vec<Chunk>>,
    /// Its other chunks, by SHA-256.
    known_chunks: BTreeMap<[u8; 32], Chunk>,
    referenced: BTreeSet<PackId>,
}

impl Copier<'_> {
    fn load_previous(&mut self, index: Option<Chunk>) -> Result<(), BackupError> {
        (self.known_bodies, self.known_chunks) = Default::default();
        let Some(index) = index else { return Ok(()) };
        let Some(chunks) = unless_damaged(self.reader.decode::<Vec<Chunk>>(&index))? else { return Ok(()) };
        self.known_chunks.insert(index.sha256, index);
        for chunk in chunks {
            let Some(objects) = unless_damaged(self.reader.decode::<Vec<StoredObject>>(&chunk))? else {
                continue;
            };
            self.known_chunks.insert(chunk.sha256, chunk);
            for row in objects.into_iter().flatten().filter(|row| !row.body.is_empty()) {
                if row.body.iter().all(|chunk| self.existing.contains(&chunk.pack)) {
                    self.known_bodies.extend(fingerprint(&row.key, &row.meta).zip(Some(row.body)));
                }
            }
        }
        Ok(())
    }

    fn store_chunk(&mut self, bytes: &[u8]) -> Result<Chunk, BackupError> {
        let chunk =
            self.known_chunks.get(&sha256(bytes)).copied().map_or_else(|| self.writer.add(bytes), Ok)?;
        self.referenced.insert(chunk.pack);
        Ok(chunk)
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
        let (mut request, target) = (Vec::new(), &format!("/-/v1/backup/rows/{pg}"));
        Message::Scan(cursor).append_to(&mut request);
        retry(|| {
            let response = self.server.open(&Call { method: "POST", target, ..Call::default() }, &request)?;
            match Frame::read(&mut &self.server.read(response)?[..]) {
                Ok(Frame::Message(Message::Page(page))) => Ok(page),
                other => Err(self.server.failed(other.err().unwrap_or_else(unexpected_frame))),
            }
        })
    }

    /// Returns the object with the bodies of the previous backup, if that has all of them.
    fn reuse(&self, group: &RowGroup) -> Option<StoredObject> {
        let reuse = |ScannedRow { key, meta, body_bytes }: &ScannedRow| {
            let body = if *body_bytes == 0 {
                Vec::new()
            } else {
                self.known_bodies.get(&fingerprint(key, meta)?)?.clone()
            };
            Some(StoredRow { key: key.clone(), meta: meta.clone(), body })
        };
        group.rows.iter().map(reuse).collect::<Option<_>>().filter(|_| !group.is_stale)
    }

    /// Returns the objects of a page in their order, without those that are gone or unreadable.
    fn copy_objects(&mut self, pg: usize, groups: &[RowGroup]) -> Result<Vec<StoredObject>, BackupError> {
        let mut objects: Vec<_> = groups.iter().map(|group| self.reuse(group)).collect();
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
        let call = Call { method: "POST", target: &format!("/-/v1/backup/objects/{pg}"), range: None, bytes };
        let mut stream = BufReader::with_capacity(64 << 10, self.server.open(&call, &request)?.into_reader());
        for (group, object) in missing {
            match self.receive(&mut stream)? {
                Ok(received) => self.transfer.count(Totals::of(object.insert(received))),
                Err(reason) => failures.push((&group.rows[0], reason)),
            }
        }
        // The connection is reused only if the response has been read to its end.
        let _ = stream.read(&mut [0]);
        Ok(failures)
    }

    /// Receives one object. The inner error is the store's reason for not sending it.
    fn receive(&mut self, stream: &mut dyn Read) -> Result<Result<StoredObject, String>, BackupError> {
        let (mut object, mut pending, mut left) = (StoredObject::new(), Vec::new(), 0);
        loop {
            match (Frame::read(stream).map_err(|error| self.server.failed(error))?, object.last_mut()) {
                (Frame::Message(Message::Row(ScannedRow { key, meta, body_bytes })), _) if left == 0 => {
                    left = body_bytes;
                    object.push(StoredRow { key, meta, body: Vec::new() });
                }
                (Frame::Data(bytes), Some(row)) if (1..=left).contains(&(bytes.len() as u64)) => {
                    left -= bytes.len() as u64;
                    self.transfer.pace(bytes.len());
                    pending.extend_from_slice(&bytes);
                    if left == 0 || pending.len() >= CHUNK_BYTES {
                        row.body.push(self.writer.add(&pending)?);
                        pending.clear();
                    }
                }
                (Frame::Message(Message::ObjectEnd), _) if left == 0 => return Ok(Ok(object)),
                (Frame::Message(Message::ObjectFailed(reason)), _) => return Ok(Err(reason)),
                _ => return Err(self.server.failed(unexpected_frame())),
            }
        }
    }
}
