//! The requests of backups and restores to the store.

use std::{io, time::Duration};

use stria_api::{
    backup::StoreInfo,
    routes::{Call, DescribeStore, ScanRows},
};
use stria_client::{REQUEST_TIMEOUT, Request, S3Client, retry::retry};
use stria_engine::backup::{RowsPage, ScanCursor};

use crate::{
    BackupError,
    protocol::{Frame, Message, unexpected_frame},
};

/// A request may take as long as its bytes do at this rate, in addition to the usual timeout.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The largest response that is read into memory, except for the exported metadata.
const RESPONSE_BYTES_MAX: u64 = 512 << 20;

/// Gives `request` the limits for about `bytes` in either direction.
pub(crate) fn sized(mut request: Request, bytes: u64) -> Request {
    request.timeout = REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
    request.response_bytes_max = RESPONSE_BYTES_MAX;
    request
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

    /// Returns the page of the rows of `pg` that follows `cursor`.
    pub(crate) fn scan(&self, pg: usize, cursor: ScanCursor) -> Result<RowsPage, BackupError> {
        let mut message = Vec::new();
        Message::Scan(cursor).append_to(&mut message);
        let request = sized(ScanRows::request(&[&pg.to_string()]), 0).body(message);
        retry(|| match Frame::read(&mut &self.0.fetch_once(&request)?.body[..]) {
            Ok(Frame::Message(Message::Page(page))) => Ok(page),
            other => Err(self.failed(other.err().unwrap_or_else(unexpected_frame))),
        })
    }
}
