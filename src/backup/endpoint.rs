//! The requests of backups and restores to the store.

use std::{io, time::Duration};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use stria_client::{REQUEST_TIMEOUT, Request, S3Client, retry::retry};
use stria_engine::backup::{RowsPage, ScanCursor};

use crate::{
    BackupError,
    protocol::{Frame, Message, StoreInfo, unexpected_frame},
};

/// A request may take as long as its bytes do at this rate, in addition to the usual timeout.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The largest response that is read into memory. Escaping makes exported metadata longer.
const RESPONSE_BYTES_MAX: u64 = 512 << 20;

/// Returns a request for the percent-encoded `target` that carries about `bytes` in either
/// direction.
pub(crate) fn sized_request(method: &'static str, target: &str, bytes: u64) -> Request {
    let mut request = Request::encoded(method, target);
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

    /// Calls a JSON route below `/-/v1/`. A null `body` is not sent.
    pub(crate) fn json<T: DeserializeOwned>(
        &self,
        method: &'static str,
        route: &str,
        body: &Value,
    ) -> Result<T, BackupError> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        Ok(self.0.fetch(&sized_request(method, &format!("/-/v1/{route}"), 0).body(body))?.parse()?)
    }

    /// Posts `body` to a JSON route.
    pub(crate) fn post<T: DeserializeOwned>(
        &self,
        route: &str,
        body: &impl Serialize,
    ) -> Result<T, BackupError> {
        self.json("POST", route, &serde_json::json!(body))
    }

    pub(crate) fn store_info(&self) -> Result<StoreInfo, BackupError> {
        self.json("GET", "backup", &Value::Null)
    }

    /// Returns the page of the rows of `pg` that follows `cursor`.
    pub(crate) fn scan(&self, pg: usize, cursor: ScanCursor) -> Result<RowsPage, BackupError> {
        let mut message = Vec::new();
        Message::Scan(cursor).append_to(&mut message);
        let request = sized_request("POST", &format!("/-/v1/backup/rows/{pg}"), 0).body(message);
        retry(|| match Frame::read(&mut &self.0.fetch_once(&request)?.body[..]) {
            Ok(Frame::Message(Message::Page(page))) => Ok(page),
            other => Err(self.failed(other.err().unwrap_or_else(unexpected_frame))),
        })
    }
}
