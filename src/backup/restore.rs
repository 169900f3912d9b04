//! Restores a backup into a store that has never been used.
//!
//! Each row goes to the PG that it came from. The last step installs the metadata, so that all
//! buckets appear at once. An interrupted restore can be run again, and then skips the bodies that
//! the store has.

use std::{
    collections::BTreeSet,
    io::{self, Cursor, Read},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use stria_api::{
    backup::{OriginalOperator, StoreInfo},
    routes::{BeginRestore, Call, FinishRestore, RestoreRows, StageMetadata},
};
use stria_client::{
    Request, RequestError, Response,
    retry::{pauses, retry},
};
use stria_engine::backup::{PRESENT, ScanCursor};

use crate::{
    BackupError, Endpoint, KeyHolder, Manifest, Outcome, Repository, Totals, TransferOptions,
    endpoint::{retry_read, sized},
    pack::{CHUNK_BYTES, Chunk, PackReader, sha256},
    protocol::{Message, append_data},
    repository::StoredRow,
    transfer::{Transfer, show_on_stderr},
    verify::ObjectReader,
};

/// The size of the data frames of a request.
const FRAME_BYTES: usize = 256 << 10;
/// The time for which a restore waits for space in a full store.
const PACKING_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);
/// A request ends after the row at which it has this many bytes, so that a retry repeats little.
const REQUEST_BYTES: u64 = 16 << 20;
/// The same while the store is full.
const WAITING_REQUEST_BYTES: u64 = 256 << 10;

/// Restores a backup through `server`, which may be any host of a cluster. With `accepts_loss`,
/// damaged objects are left out, the backup may lack buckets, and root encryption keys other than
/// the newest may be missing.
///
/// # Errors
/// If the store is not new or does not fit the backup, the backup is damaged, or the store or the
/// repository stays unavailable.
pub fn restore(
    server: &Endpoint,
    repository: &Repository,
    manifest: Manifest,
    accepts_loss: bool,
    options: TransferOptions,
) -> Result<Outcome, BackupError> {
    let target = server.store_info()?;
    check_fits(&manifest, &target)?;
    if !accepts_loss {
        KeyHolder::Server(server).check_has_keys_of(&manifest)?;
    }
    let (contents, metadata) = repository.open(&manifest, KeyHolder::Server(server))?;
    let store = &metadata.store;
    let id = manifest.id.as_str();
    if !accepts_loss {
        check_has_buckets(id, &store.unavailable_buckets())?;
    }
    let operator = OriginalOperator {
        operator_account: store.operator_account.clone(),
        operator_id: store.operator_id.clone(),
    };
    server.call::<BeginRestore>(&[id], &operator).map_err(|error| match error {
        BackupError::Request(RequestError::Refused { status: 400, message, .. }) => BackupError::Invalid(format!(
            "{message}\nhint: a restore never overwrites data; start the store with empty data directories"
        )),
        error => error,
    })?;

    let (mut rest, mut index) = (&*metadata.records, 0);
    while !rest.is_empty() {
        let piece;
        (piece, rest) = rest.split_at(rest.floor_char_boundary(CHUNK_BYTES));
        server.call::<StageMetadata>(&[id, &index.to_string()], &piece.into())?;
        index += 1;
    }
    let is_resumed = target.restoring.is_some();
    let transfer = &Transfer::new("restore", (manifest.pg_count.into(), "PGs"), options);
    transfer.run(|pgs| {
        let packs = PackReader::new(&repository.0);
        let mut reader = ObjectReader { packs, store, transfer, skips_damage: accepts_loss };
        for pg in pgs {
            let target = &RestoreRows::request(&[id, &pg.to_string()]);
            let index = contents.index(pg);
            let stored =
                if is_resumed && index.is_some() { stored_bodies(server, pg)? } else { BTreeSet::new() };
            reader.walk((pg, index), |reader, objects| {
                let objects = reader.without_damaged(objects)?;
                let is_missing = |row: &&StoredRow| stored.is_empty() || !stored.contains(&sha256(&row.key));
                let rows = Vec::from_iter(objects.iter().flatten().filter(is_missing));
                send_in_batches((server, target), &mut reader.packs, &rows, transfer)?;
                objects.iter().for_each(|object| transfer.count(Totals::of(object)));
                Ok(())
            })?;
        }
        Ok(())
    })?;
    server.call::<FinishRestore>(&[id], &())?;
    match server.store_info() {
        Ok(restored) => warn_of_old_active_key(store, &restored),
        Err(error) => show_on_stderr(&format!("warning: cannot check which root key is active: {error}")),
    }
    contents.segments.check(server, store, transfer).unwrap_or_else(|error| {
        transfer.problem(&format!("cannot check the tiers, which alone have some of the objects: {error}"));
    });
    Ok(transfer.outcome(manifest, store))
}

/// Returns the SHA-256 of the key of each row that an earlier attempt has stored with a body.
fn stored_bodies(server: &Endpoint, pg: usize) -> Result<BTreeSet<[u8; 32]>, BackupError> {
    let (mut cursor, mut stored) = (Some(ScanCursor::default()), BTreeSet::new());
    while let Some(position) = cursor {
        let page = retry_read(|| server.scan(pg, PRESENT, &position))?;
        let rows = page.groups.iter().flat_map(|group| &group.rows).filter(|row| row.body_bytes > 0);
        stored.extend(rows.map(|row| sha256(&row.key)));
        cursor = page.next;
    }
    Ok(stored)
}

/// Refuses the backup `id` if the restore needs buckets that were `unavailable` when it was made.
pub(crate) fn check_has_buckets(id: &str, unavailable: &[String]) -> Result<(), BackupError> {
    if unavailable.is_empty() {
        return Ok(());
    }
    Err(BackupError::Invalid(format!(
        "backup {id} lacks objects of these buckets, which were unavailable: {}\n\
         hint: choose another backup with --backup, or restore what this one has with --accept-loss",
        unavailable.join(", ")
    )))
}

fn check_fits(original: &Manifest, target: &StoreInfo) -> Result<(), BackupError> {
    if original.pg_count != target.pg_count {
        return Err(BackupError::Invalid(format!(
            "the backup has {0} placement groups, and the store has {1}\nhint: create the store with --pg-count {0}",
            original.pg_count, target.pg_count
        )));
    }
    Ok(())
}

/// Warns if the restored store encrypts with a root key that may have been retired after the
/// backup. A key that the original did not have yet counts as newer than all that it had.
fn warn_of_old_active_key(original: &StoreInfo, restored: &StoreInfo) {
    let rank = |id: &str| original.root_keys.iter().position(|known| known == id).unwrap_or(usize::MAX);
    if let Some((active, others)) = restored.needed_root_keys().split_last()
        && let Some(newer) = others.iter().rfind(|id| rank(id) > rank(active))
    {
        show_on_stderr(&format!(
            "warning: the store encrypts new data with the root key {active}, but {newer} seems to be newer\n\
             hint: make the newest key the last line of the key file, and restart the store before you use it"
        ));
    }
}

fn send_in_batches(
    to: (&Endpoint, &Request),
    packs: &mut PackReader<'_>,
    rows: &[&StoredRow],
    transfer: &Transfer,
) -> Result<(), BackupError> {
    for batch in batches(rows, REQUEST_BYTES) {
        match retry(|| send_rows(to, packs, batch, transfer)) {
            // Each attempt writes its first rows again, which would undo their packing.
            Err(error) if is_lack_of_space(&error) => {
                for piece in batches(batch, WAITING_REQUEST_BYTES) {
                    send_when_there_is_space(|| send_rows(to, packs, piece, transfer))?;
                }
            }
            outcome => drop(outcome?),
        }
    }
    Ok(())
}

/// Splits `rows` after each run of bodies that has reached `batch_bytes`.
fn batches<'a, 'r>(rows: &'a [&'r StoredRow], batch_bytes: u64) -> Vec<&'a [&'r StoredRow]> {
    let mut bytes = 0;
    let is_last = |row: &&StoredRow| {
        bytes = if bytes >= batch_bytes { 0 } else { bytes } + row.body_bytes();
        bytes >= batch_bytes
    };
    rows.split_inclusive(is_last).collect()
}

fn is_lack_of_space(error: &BackupError) -> bool {
    matches!(error, BackupError::Request(error) if error.is("InsufficientStorage"))
}

/// Retries `send`, also while the store is full. Small objects are restored as replicas, and take
/// much less space once the store has packed them.
pub(crate) fn send_when_there_is_space<T>(
    mut send: impl FnMut() -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    static HAS_WAITED: AtomicBool = AtomicBool::new(false);
    for pause in pauses(PACKING_TIMEOUT) {
        match retry(&mut send) {
            Err(error) if is_lack_of_space(&error) => {}
            outcome => return outcome,
        }
        if !HAS_WAITED.swap(true, Relaxed) {
            show_on_stderr("the store is full; waiting for it to pack small objects and free space");
        }
        std::thread::sleep(pause);
    }
    retry(send)
}

/// Posts rows with their bodies once, and returns the response.
pub(crate) fn send_rows(
    (server, target): (&Endpoint, &Request),
    packs: &mut PackReader<'_>,
    rows: &[&StoredRow],
    transfer: &Transfer,
) -> Result<Response, BackupError> {
    let bytes = rows.iter().map(|row| row.body_bytes()).sum();
    let mut frames =
        RowFrames { rows: Some(rows), body: &[], buffer: Cursor::default(), packs, transfer, error: None };
    let sent = server.0.upload(&sized(target.clone(), bytes), &mut frames).map_err(BackupError::from);
    frames.error.map_or(sent, Err)
}

/// The body of a request with rows. It reads their bodies from the repository as it is sent.
struct RowFrames<'a, 'p> {
    /// The rows that have not been begun; `None` after the last frame.
    rows: Option<&'a [&'a StoredRow]>,
    /// The rest of the current row's body.
    body: &'a [Chunk],
    buffer: Cursor<Vec<u8>>,
    packs: &'a mut PackReader<'p>,
    transfer: &'a Transfer,
    /// The failure of the repository that has aborted the request.
    error: Option<BackupError>,
}

impl RowFrames<'_, '_> {
    fn next_frames(&mut self) -> Result<Vec<u8>, BackupError> {
        let mut out = Vec::new();
        while let Some(rows) = self.rows.filter(|_| out.len() < FRAME_BYTES) {
            if let Some(chunk) = self.body.split_off_first() {
                self.packs.read(chunk)?.chunks(FRAME_BYTES).for_each(|bytes| append_data(&mut out, bytes));
                self.transfer.pace(chunk.bytes as usize);
            } else if let Some((row, rest)) = rows.split_first() {
                (self.rows, self.body) = (Some(rest), &row.body);
                Message::Row(row.scanned()).append_to(&mut out);
            } else {
                self.rows = None;
                Message::End.append_to(&mut out);
            }
        }
        Ok(out)
    }
}

impl Read for RowFrames<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.buffer.position() == self.buffer.get_ref().len() as u64 {
            let frames = self.next_frames().map_err(|error| self.error = Some(error));
            self.buffer = Cursor::new(frames.map_err(|()| io::Error::other("the repository has failed"))?);
        }
        self.buffer.read(out)
    }
}
