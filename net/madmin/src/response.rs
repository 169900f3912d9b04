//! Responses of the admin API.

use serde_json::Value;
use stria_accounts::Command;

/// The result of planning a call: an optional change, and the response to send once it has been
/// applied.
#[derive(Debug)]
pub struct Plan {
    /// The change; `None` for a call that only reads.
    pub command: Option<Command>,
    /// The quota that a bucket is to get; `None` for a call that sets none.
    pub quota: Option<BucketQuota>,
    /// The response.
    pub response: Response,
}

/// A quota of a bucket that is to change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketQuota {
    /// Name of the bucket.
    pub bucket: String,
    /// Most bytes that the bucket may have from now on; `None` when that is not limited any more.
    pub bytes_max: Option<u64>,
}

/// A successful response.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// Status 200 without a body.
    Done,
    /// Status 204.
    NoContent,
    /// A body in JSON.
    Json(Value),
    /// A body in JSON that is already text.
    JsonText(String),
    /// A body in JSON that has to be encrypted for the caller: see [`crate::seal`].
    Sealed(Value),
}

impl From<Response> for Plan {
    fn from(response: Response) -> Self {
        Self { command: None, quota: None, response }
    }
}
