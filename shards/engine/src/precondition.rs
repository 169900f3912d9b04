//! Write preconditions. The owner shard evaluates them against the newest sequenced state when it
//! sequences the write. Read preconditions are evaluated on the accepting core instead, because
//! reads change nothing.

use crate::{
    codec::owner_of_acl,
    error::EngineError,
    object::{Etag, ObjectMeta},
};
use serde::{Deserialize, Serialize};
use stria_base::hash::hash64;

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
    Differs(Option<Etag>),
    /// The key has an object with this ETag, and its owner has this hash; see [`Self::same_owner`].
    MatchesOwned(Etag, u64),
}

fn owner_hash(meta: &ObjectMeta) -> u64 {
    hash64(0, owner_of_acl(&meta.acl))
}

impl WriteCondition {
    /// Returns the condition that the key has an object with the ETag and the owner of `meta`. It
    /// pins a write that was authorized by that owner.
    #[must_use]
    pub fn same_owner(meta: &ObjectMeta) -> Self {
        Self::MatchesOwned(meta.etag, owner_hash(meta))
    }

    /// Evaluates the condition against the key's newest object; `None` when the key has no object.
    ///
    /// # Errors
    /// `PreconditionFailed`, or `NoSuchKey` when an object is demanded and there is none.
    pub fn evaluate(self, newest: Option<&ObjectMeta>) -> Result<(), EngineError> {
        match (self, newest.map(|meta| meta.etag)) {
            (Self::MatchesOwned(..), Some(_)) if newest.map(Self::same_owner) == Some(self) => Ok(()),
            (Self::Always, _) | (Self::Absent | Self::Differs(_), None) | (Self::Present, Some(_)) => Ok(()),
            (Self::Differs(excluded), Some(found)) if excluded != Some(found) => Ok(()),
            (Self::Absent | Self::Differs(_), Some(_)) => {
                Err(EngineError::PreconditionFailed { condition: "If-None-Match" })
            }
            (Self::Present | Self::Matches(_) | Self::MatchesOwned(..), None) => Err(EngineError::NoSuchKey),
            (Self::Matches(wanted), Some(found)) if wanted == Some(found) => Ok(()),
            (Self::Matches(_) | Self::MatchesOwned(..), Some(_)) => {
                Err(EngineError::PreconditionFailed { condition: "If-Match" })
            }
        }
    }

    /// Checks the condition of a deletion. Unlike for a write, a delete marker fails `If-Match`
    /// with `PreconditionFailed` (S3 User Guide, "How to perform conditional deletes").
    ///
    /// # Errors
    /// As [`WriteCondition::evaluate`].
    pub fn check_delete(self, newest: Option<&ObjectMeta>, is_marker: bool) -> Result<(), EngineError> {
        match self.evaluate(newest) {
            Err(_) if is_marker => Err(EngineError::PreconditionFailed { condition: "If-Match" }),
            verdict => verdict,
        }
    }

    /// Evaluates the condition of a CompleteMultipartUpload against both the key's newest object
    /// and the object that it had when the upload began. A client that checked the key before
    /// uploading its parts must learn of any write or deletion since. An object that was created
    /// and deleted in between goes unnoticed.
    ///
    /// # Errors
    /// The errors of [`WriteCondition::evaluate`]; `ChangedDuringUpload` when the key was written
    /// or deleted since the upload began.
    pub fn evaluate_for_upload(
        self,
        upload: &ObjectMeta,
        newest: Option<&ObjectMeta>,
    ) -> Result<(), EngineError> {
        self.evaluate(newest)?;
        let condition = match self {
            Self::Always => return Ok(()),
            Self::Absent | Self::Differs(_) => "If-None-Match",
            Self::Present | Self::Matches(_) | Self::MatchesOwned(..) => "If-Match",
        };
        let newest_ms = newest.map_or(0, |meta| meta.modified_ms);
        if upload.replaces_ms != Some(newest_ms) {
            return Err(EngineError::ChangedDuringUpload { condition });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_its_owner_may_make_spares_the_same_content_of_another_owner() {
        let owned_by = |acl: &[u8]| ObjectMeta { acl: acl.into(), ..ObjectMeta::new(1, [7; 16]) };
        let condition = WriteCondition::same_owner(&owned_by(b"ann\n"));
        assert!(condition.evaluate(Some(&owned_by(b"ann\nanother grant"))).is_ok());
        assert!(condition.evaluate(Some(&owned_by(b"bob\n"))).is_err());
        assert!(condition.evaluate(Some(&owned_by(b""))).is_err());
    }
}
