//! The routes below `restore/BACKUP`, through which the operator fills an unused store.
//!
//! Rows are accepted only while the control plane records that this backup is being restored, so
//! they can never replace what a client has written.

use bytes::{Bytes, BytesMut};
use stria_api::{backup::OriginalOperator, routes::Done};
use stria_backup::protocol::{Frame, HEADER_BYTES, Message, REQUEST_FRAME_BYTES_MAX};
use stria_base::{PgId, limits::INLINE_BYTES_MAX};
use stria_engine::{
    backup::{RestoreRows, RestoredRow, ScannedRow, is_restorable},
    calls::ObjectLocator,
    codec, keys,
};
use stria_gateway::{
    auth::request::Request,
    conn::{body::Body, failure::Failure},
    handlers::quota_reservation::NewRow,
    handlers::remotes,
};
use stria_meta::services::{Restore, RestoreChange};
use stria_s3::{ErrorCode, S3Error};
use stria_store::NewBody;

use super::{
    backup::{malformed, parse_pg, reserve_memory},
    commit,
};
use crate::services::bodies::{BodyFeed, stored_bytes, write_body};

/// The largest piece of the metadata, as a JSON string.
pub(super) const PIECE_BYTES_MAX: usize = 3 << 20;
/// Small rows are committed together, up to this number or size.
const BATCH_ROWS: usize = 128;
const BATCH_BYTES: usize = 192 << 10;
/// The most bytes of a refused request that are read.
const DRAINED_BYTES_MAX: usize = 64 << 20;
/// A bound on the size of any body, which keeps the arithmetic on it from overflowing.
const BODY_BYTES_MAX: u64 = 1 << 43;

pub(super) async fn begin(
    request: &Request<'_>,
    backup: &str,
    operator: OriginalOperator,
) -> Result<Done, Failure> {
    remotes::check_name("backup", backup)?;
    let OriginalOperator { operator_account, operator_id } = operator;
    let restore = Restore { backup: backup.to_owned(), operator_account, operator_id, staged: None };
    commit(request, RestoreChange::Begin(restore)).await
}

pub(super) async fn stage(
    request: &Request<'_>,
    backup: &str,
    index: &str,
    piece: String,
) -> Result<Done, Failure> {
    check_running(request, backup)?;
    let index = index.parse().map_err(|_| ErrorCode::InvalidURI)?;
    commit(request, RestoreChange::Stage(index, piece)).await
}

pub(super) async fn finish(request: &Request<'_>, backup: &str) -> Result<Done, Failure> {
    let restore = request.state.snapshot.borrow().services.restore.clone();
    restore.filter(|restore| restore.backup == backup).ok_or_else(not_running)?;
    commit(request, RestoreChange::Finish).await
}

fn not_running() -> S3Error {
    S3Error::new(ErrorCode::InvalidRequest, "This backup is not being restored.")
}

fn check_running(request: &Request<'_>, backup: &str) -> Result<(), S3Error> {
    let is_running = request.state.snapshot.borrow().services.running_restore() == Some(backup);
    if is_running { Ok(()) } else { Err(not_running()) }
}

/// Reads the frames of a request, and feeds the bodies in them.
pub(super) struct FrameReader<'a, 'c> {
    body: &'a mut Body<'c>,
    data: BytesMut,
}

impl<'a, 'c> FrameReader<'a, 'c> {
    pub(super) fn new(body: &'a mut Body<'c>) -> Self {
        Self { body, data: BytesMut::new() }
    }

    pub(super) async fn next(&mut self) -> Result<Frame, Failure> {
        let header = self.body.read_exact(HEADER_BYTES).await?;
        let bytes = Frame::payload_bytes(&header, REQUEST_FRAME_BYTES_MAX).ok_or_else(malformed)?;
        Ok(Frame::decode(&header, self.body.read_exact(bytes).await?).ok_or(ErrorCode::BadDigest)?)
    }
}

impl BodyFeed for FrameReader<'_, '_> {
    async fn read(&mut self, bytes: usize) -> Result<Bytes, Failure> {
        while self.data.len() < bytes {
            let Frame::Data(data) = self.next().await? else { return Err(malformed()) };
            self.data.extend_from_slice(&data);
        }
        // A small body may stay in memory, and must not keep a larger buffer alive.
        Ok(Bytes::copy_from_slice(&self.data.split_to(bytes)))
    }

    async fn end_body(&mut self) -> Result<(), Failure> {
        if self.data.is_empty() { Ok(()) } else { Err(malformed()) }
    }
}

/// Runs `receive`. If the store is full, reads the rest of the request before it responds. The
/// client would otherwise see only a broken connection, and not wait for space.
pub(super) async fn draining_if_full<'c, T>(
    body: &mut Body<'c>,
    receive: impl AsyncFnOnce(&mut Body<'c>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let received = receive(body).await;
    if matches!(&received, Err(Failure::Error(error)) if error.code == ErrorCode::InsufficientStorage) {
        let (mut discarded, mut total_bytes) = (vec![0; 64 << 10], 0);
        while total_bytes < DRAINED_BYTES_MAX && !body.is_done() {
            total_bytes += body.read_some(&mut discarded).await?;
        }
    }
    received
}

pub(super) async fn receive_rows(
    request: &Request<'_>,
    backup: &str,
    pg: &str,
    body: &mut Body<'_>,
) -> Result<Done, Failure> {
    check_running(request, backup)?;
    let pg = parse_pg(request.state, pg)?;
    let _memory = reserve_memory(request).await?;
    let commit = async |rows: Vec<RestoredRow>| {
        check_running(request, backup)?;
        if !rows.is_empty() {
            request.state.gateway.call(pg, RestoreRows { pg, rows }).await?;
        }
        Ok::<(), Failure>(())
    };
    let (mut frames, mut batch, mut batch_bytes) = (FrameReader::new(body), Vec::new(), 0);
    loop {
        let row = match frames.next().await? {
            Frame::Message(Message::Row(row)) if is_restorable(&row.key, &row.meta, row.body_bytes > 0) => {
                row
            }
            Frame::Message(Message::End) if frames.body.read_some(&mut [0; 64]).await? == 0 => {
                return commit(batch).await.map(|()| Done {});
            }
            _ => return Err(malformed()),
        };
        let is_large = row.body_bytes > INLINE_BYTES_MAX;
        if is_large || batch.len() == BATCH_ROWS || batch_bytes >= BATCH_BYTES {
            commit(std::mem::take(&mut batch)).await?;
            batch_bytes = 0;
        }
        let body = receive_body(request, pg, &row, &mut frames).await?;
        let restored = RestoredRow { key: row.key, meta: row.meta, body };
        if is_large {
            commit(vec![restored]).await?;
        } else {
            batch_bytes += restored.key.len() + restored.meta.len() + row.body_bytes as usize;
            batch.push(restored);
        }
    }
}

/// Stores a body in the form that this store's policy asks for.
async fn receive_body(
    request: &Request<'_>,
    pg: PgId,
    row: &ScannedRow,
    frames: &mut FrameReader<'_, '_>,
) -> Result<NewBody, Failure> {
    if row.body_bytes == 0 {
        return Ok(NewBody::None);
    }
    let meta = codec::decode(&row.meta)
        .filter(|meta| meta.size <= BODY_BYTES_MAX && stored_bytes(meta) == row.body_bytes);
    let (mut meta, (bucket, _)) = meta.zip(keys::bucket_and_kind(&row.key)).ok_or_else(malformed)?;
    let locator = ObjectLocator { pg, bucket, key: Bytes::new() };
    // There are no quotas before the metadata is installed, so nothing is reserved.
    Ok(write_body(request.state, (&locator, NewRow::None), &mut meta, None, frames).await?.0)
}
