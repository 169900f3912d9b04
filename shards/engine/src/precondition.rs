//! Write preconditions. The owner core evaluates them against the newest sequenced state when it
//! sequences the write. Read preconditions are evaluated on the accepting core instead, because
//! reads change nothing.

use crate::{
    error::EngineError,
    object::{Etag, ObjectMeta},
};
use serde::{Deserialize, Serialize};

/// The condition under which a write is sequenced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteCondition {
    /// No condition: the write is always sequenced.
    #[default]
    Always,
    /// `If-None-Match: *`: the key has no object.
    Absent,
    /// `If-Match: *`: the key has an object.
    Present,
    /// `If-Match: "etag"`; `None` stands for an ETag that no stored object can have.
    Matches(Option<Etag>),
    /// `If-None-Match: "etag"`: the key has no object with this ETag. `None` is as in `Matches`.
    /// Needs protocol version 14.
    Differs(Option<Etag>),
}

impl WriteCondition {
    /// Evaluates the condition against the ETag of the key's newest object; `None` when the key has
    /// no object.
    ///
    /// # Errors
    /// `PreconditionFailed`, or `NoSuchKey` when an object is demanded and there is none.
    pub fn evaluate(self, newest: Option<Etag>) -> Result<(), EngineError> {
        match (self, newest) {
            (Self::Always, _) | (Self::Absent | Self::Differs(_), None) | (Self::Present, Some(_)) => Ok(()),
            (Self::Differs(excluded), Some(found)) if excluded != Some(found) => Ok(()),
            (Self::Absent | Self::Differs(_), Some(_)) => {
                Err(EngineError::PreconditionFailed { condition: "If-None-Match" })
            }
            (Self::Present | Self::Matches(_), None) => Err(EngineError::NoSuchKey),
            (Self::Matches(wanted), Some(found)) if wanted == Some(found) => Ok(()),
            (Self::Matches(_), Some(_)) => Err(EngineError::PreconditionFailed { condition: "If-Match" }),
        }
    }

    /// Checks the condition of a deletion. Unlike for a write, a delete marker fails `If-Match`
    /// with `PreconditionFailed` (S3 User Guide, "How to perform conditional deletes").
    ///
    /// # Errors
    /// As [`WriteCondition::evaluate`].
    pub fn check_delete(self, etag: Option<Etag>, is_marker: bool) -> Result<(), EngineError> {
        match self.evaluate(etag) {
            Err(_) if is_marker => Err(EngineError::PreconditionFailed { condition: "If-Match" }),
            verdict => verdict,
        }
    }

    /// Evaluates the condition of a CompleteMultipartUpload against both the key's newest object
    /// and the object that it had when the upload began. A client that checked the key before
    /// uploading its parts must learn of any write or deletion since. An object that was created
    /// and deleted in between goes unnoticed. Uploads started by an earlier release skip the second
    /// check, because they did not record the key's state.
    ///
    /// # Errors
    /// The errors of [`WriteCondition::evaluate`]; `ChangedDuringUpload` when the key was written
    /// or deleted since the upload began.
    pub fn evaluate_for_upload(
        self,
        upload: &ObjectMeta,
        newest: Option<&ObjectMeta>,
    ) -> Result<(), EngineError> {
        self.evaluate(newest.map(|meta| meta.etag))?;
        let condition = match self {
            Self::Always => return Ok(()),
            Self::Absent | Self::Differs(_) => "If-None-Match",
            Self::Present | Self::Matches(_) => "If-Match",
        };
        let newest_ms = newest.map_or(0, |meta| meta.modified_ms);
        match upload.replaces_ms {
            Some(replaces_ms) if replaces_ms != newest_ms => {
                Err(EngineError::ChangedDuringUpload { condition })
            }
            _ => Ok(()),
        }
    }
}
