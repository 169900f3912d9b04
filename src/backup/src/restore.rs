//! Restores a backup into a store that has never been used.
//!
//! Each row goes to the PG that it came from. The last step installs the metadata, so that all
//! buckets appear at once. An interrupted restore can be run again.

use std::io::{self, Cursor, Read};

use serde_json::{Value, json};
use stria_engine::backup::ScannedRow;

use crate::{
    BackupError, Endpoint, Manifest, Outcome, Repository, TransferOptions,
    endpoint::Call,
    error::retry,
    pack::{CHUNK_BYTES, Chunk, PackReader},
    protocol::{Message, StoreInfo, append_data},
    repository::{Contents, StoredObject, StoredRow},
    transfer::Transfer,
    verify::ObjectReader,
};

/// The size of the data frames of a request.
const FRAME_BYTES: usize = 256 << 10;
/// A request ends after the row at which it has this many bytes, so that a retry repeats little.
const REQUEST_BYTES: u64 = 64 << 20;

/// Restores a backup through `server`, which may be any node of a cluster. With `accepts_loss`,
/// damaged objects are left out, and root encryption keys may be missing.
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
    let mut packs = PackReader::new(&repository.0);
    let contents: Contents = packs.decode(&manifest.contents)?;
    let metadata = contents.read_metadata(&mut packs)?;
    let (store, route) = (&metadata.store, &format!("restore/{}", manifest.id));
    check_fits(store, &server.json("GET", "backup", &Value::Null)?, accepts_loss)?;
    let operator = json!({ "operator_account": store.operator_account, "operator_id": store.operator_id });
    server.json::<Value>("PUT", route, &operator).map_err(|error| match error {
        BackupError::Refused { status: 400, message, .. } => BackupError::Invalid(format!(
            "{message}\nhint: a restore never overwrites data; start the store with empty data directories"
        )),
        error => error,
    })?;

    let (mut rest, mut index) = (&*metadata.records, 0);
    while !rest.is_empty() {
        let piece;
        (piece, rest) = rest.split_at(rest.floor_char_boundary(CHUNK_BYTES));
        server.json::<Value>("PUT", &format!("{route}/metadata/{index}"), &piece.into())?;
        index += 1;
    }
    let transfer = &Transfer::new("restore", manifest.pg_count, options);
    transfer.run(|pgs| {
        let packs = PackReader::new(&repository.0);
        let mut reader = ObjectReader { packs, store, transfer, skips_damage: accepts_loss };
        for pg in pgs {
            let target = &format!("/-/v1/{route}/rows/{pg}");
            let index = contents.pgs.get(pg).copied().flatten();
            reader.walk((pg, index), |packs, objects| {
                send_objects((server, target), packs, objects, transfer)
            })?;
        }
        Ok(())
    })?;
    server.json::<Value>("POST", &format!("{route}/finish"), &Value::Null)?;
    Ok(transfer.outcome(manifest))
}

fn check_fits(original: &StoreInfo, target: &StoreInfo, accepts_loss: bool) -> Result<(), BackupError> {
    if original.pg_count != target.pg_count {
        return Err(BackupError::Invalid(format!(
            "the backup has {0} placement groups, and the store has {1}\nhint: create the store with --pg-count {0}",
            original.pg_count, target.pg_count
        )));
    }
    match original.root_keys.iter().find(|id| !target.root_keys.contains(id)) {
        Some(id) if !accepts_loss => Err(BackupError::Invalid(format!(
            "the store lacks the root encryption key {id}, which the backup's secrets and encrypted objects need\n\
             hint: start it in an empty data directory with the original's encryption.keys; \
             --accept-loss restores without the key"
        ))),
        _ => Ok(()),
    }
}

fn send_objects(
    (server, target): (&Endpoint, &str),
    packs: &mut PackReader<'_>,
    objects: &[StoredObject],
    transfer: &Transfer,
) -> Result<(), BackupError> {
    let (rows, mut bytes) = (Vec::from_iter(objects.iter().flatten()), 0);
    let is_last = |row: &&StoredRow| {
        bytes = if bytes >= REQUEST_BYTES { 0 } else { bytes } + row.body_bytes();
        bytes >= REQUEST_BYTES
    };
    for rows in Vec::from_iter(rows.split_inclusive(is_last)) {
        let bytes = rows.iter().map(|row| row.body_bytes()).sum();
        retry(|| {
            let mut frames = RowFrames {
                rows: Some(rows),
                body: &[],
                buffer: Cursor::default(),
                packs,
                transfer,
                error: None,
            };
            let sent = server.upload(&Call { method: "POST", target, range: None, bytes }, &mut frames);
            frames.error.map_or(sent, Err)
        })?;
    }
    Ok(())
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
                let (key, meta) = (row.key.clone(), row.meta.clone());
                Message::Row(ScannedRow { key, meta, body_bytes: row.body_bytes() }).append_to(&mut out);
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
