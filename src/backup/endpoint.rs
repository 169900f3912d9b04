//! The requests of backups and restores to the store.

use std::{
    io,
    time::{Duration, Instant},
};

use stria_api::{
    backup::StoreInfo,
    routes::{Call, DescribeStore, ScanRows},
};
use stria_base::history::SnapshotId;
use stria_client::{
    REQUEST_TIMEOUT, Request, S3Client,
    retry::{RETRY_TIMEOUT, pauses, retry},
};
use stria_engine::backup::{RowsPage, ScanCursor};

use crate::{
    BackupError,
    protocol::{Frame, Message, unexpected_frame},
};

/// A request may take as long as its bytes do at this rate, in addition to the usual timeout.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The largest response that is read into memory, except for the exported metadata.
const RESPONSE_BYTES_MAX: u64 = 512 << 20;

/// The time for which a PG is tried again after it was found unavailable.
const PG_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives `request` the limits for about `bytes` in either direction.
pub(crate) fn sized(mut request: Request, bytes: u64) -> Request {
    request.timeout = REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
    request.response_bytes_max = RESPONSE_BYTES_MAX;
    request
}

/// Like [`retry`], and also waits for an unavailable PG. The time of the attempts counts for that,
/// because the store waits for a failover in each.
pub(crate) fn retry_read<T>(mut attempt: impl FnMut() -> Result<T, BackupError>) -> Result<T, BackupError> {
    let mut failed_since = None;
    for pause in pauses(RETRY_TIMEOUT) {
        match retry(&mut attempt) {
            Err(BackupError::PgUnavailable)
                if failed_since.get_or_insert_with(Instant::now).elapsed() < PG_TIMEOUT =>
            {
                std::thread::sleep(pause);
            }
            outcome => return outcome,
        }
    }
    Err(BackupError::PgUnavailable)
}

/// The store that is backed up or restored, with its operator's credentials.
pub struct Endpoint(pub S3Client);

impl Endpoint {
    pub(crate) fn failed(&self, error: io::Error) -> BackupError {
        self.0.connection_error(error).into()
    }

    /// Calls a route with retries, because all routes of backups and restores are idempotent.
    pub(crate) fn call<C: Call>(
        &self,
        values: &[&str],
        body: &C::Request,
    ) -> Result<C::Response, BackupError> {
        Ok(self.0.fetch(&sized(C::request_with(values, body), 0))?.parse()?)
    }

    pub(crate) fn store_info(&self) -> Result<StoreInfo, BackupError> {
        self.call::<DescribeStore>(&[], &())
    }

    /// Returns the error for a frame that is not the next one of a complete response.
    pub(crate) fn interrupted_by(&self, frame: &Frame) -> BackupError {
        match frame {
            Frame::Message(Message::PgUnavailable) => BackupError::PgUnavailable,
            Frame::Message(Message::SnapshotLapsed) => BackupError::SnapshotLapsed,
            _ => self.failed(unexpected_frame()),
        }
    }

    /// Asks once for the page of the rows of `pg` that follows `cursor`.
    pub(crate) fn scan(
        &self,
        pg: usize,
        snapshot: SnapshotId,
        cursor: &ScanCursor,
    ) -> Result<RowsPage, BackupError> {
        let mut message = Vec::new();
        Message::Scan(snapshot, cursor.clone()).append_to(&mut message);
        let request = sized(ScanRows::request(&[&pg.to_string()]), 0).body(message);
        let response = self.0.fetch_once(&request)?;
        match Frame::read(&mut &response.body[..]).map_err(|error| self.failed(error))? {
            Frame::Message(Message::Page(page)) => Ok(page),
            other => Err(self.interrupted_by(&other)),
        }
    }
}
