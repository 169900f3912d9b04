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
    /// The key has an object with these attributes.
    MatchesAttributes(ExpectedAttributes),
}

/// The attributes that an object must have. `None` admits any value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedAttributes {
    /// The ETag.
    pub etag: Option<Etag>,
    /// The size that clients see.
    pub size_bytes: Option<u64>,
    /// The modification time in whole seconds, as in the header `Last-Modified`.
    pub modified_unix_s: Option<u64>,
    /// The hash of the owner, which [`WriteCondition::with_owner_of`] sets.
    pub owner_hash: Option<u64>,
}

impl ExpectedAttributes {
    fn matches(self, meta: &ObjectMeta) -> bool {
        self.etag.is_none_or(|etag| etag == meta.etag)
            && self.size_bytes.is_none_or(|size| size == meta.size)
            && self.modified_unix_s.is_none_or(|seconds| seconds == meta.modified_ms / 1000)
            && self.owner_hash.is_none_or(|hash| hash == owner_hash(meta))
    }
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

    /// Narrows a condition that `meta` fulfils to objects with the ETag and the owner of `meta`.
    #[must_use]
    pub fn with_owner_of(self, meta: &ObjectMeta) -> Self {
        match self {
            // The same content may be written again at another time.
            Self::MatchesAttributes(expected) => Self::MatchesAttributes(ExpectedAttributes {
                etag: Some(meta.etag),
                owner_hash: Some(owner_hash(meta)),
                ..expected
            }),
            _ => Self::same_owner(meta),
        }
    }

    /// Evaluates the condition against the key's newest object; `None` when the key has no object.
    ///
    /// # Errors
    /// `PreconditionFailed`, or `NoSuchKey` when an object is demanded and there is none.
    pub fn evaluate(self, newest: Option<&ObjectMeta>) -> Result<(), EngineError> {
        match (self, newest.map(|meta| meta.etag)) {
            (Self::MatchesOwned(..), Some(_)) if newest.map(Self::same_owner) == Some(self) => Ok(()),
            (Self::MatchesAttributes(expected), _) if newest.is_some_and(|meta| expected.matches(meta)) => {
                Ok(())
            }
            (Self::Always, _) | (Self::Absent | Self::Differs(_), None) | (Self::Present, Some(_)) => Ok(()),
            (Self::Differs(excluded), Some(found)) if excluded != Some(found) => Ok(()),
            (Self::Absent | Self::Differs(_), Some(_)) => {
                Err(EngineError::PreconditionFailed { condition: "If-None-Match" })
            }
            (
                Self::Present | Self::Matches(_) | Self::MatchesOwned(..) | Self::MatchesAttributes(_),
                None,
            ) => Err(EngineError::NoSuchKey),
            (Self::Matches(wanted), Some(found)) if wanted == Some(found) => Ok(()),
            (Self::Matches(_) | Self::MatchesOwned(..) | Self::MatchesAttributes(_), Some(_)) => {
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
            Self::Present | Self::Matches(_) | Self::MatchesOwned(..) | Self::MatchesAttributes(_) => {
                "If-Match"
            }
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

    #[test]
    fn a_condition_on_the_time_survives_the_pinning_of_the_owner() {
        let object = |acl: &[u8], modified_ms| ObjectMeta {
            acl: acl.into(),
            modified_ms,
            ..ObjectMeta::new(1, [7; 16])
        };
        let expected = ExpectedAttributes { modified_unix_s: Some(5), ..ExpectedAttributes::default() };
        let condition = WriteCondition::MatchesAttributes(expected).with_owner_of(&object(b"ann\n", 5_999));
        assert!(condition.evaluate(Some(&object(b"ann\n", 5_999))).is_ok());
        assert!(condition.evaluate(Some(&object(b"ann\n", 6_000))).is_err());
        assert!(condition.evaluate(Some(&object(b"bob\n", 5_999))).is_err());
    }
}
