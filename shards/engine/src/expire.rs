//! Versions removed because a lifecycle rule of their bucket says so.
//!
//! Invariant: a version is removed only while it still has the standing that the rule saw: a write or a deletion in between
//! wins. A lock protects a version from rules as from clients. Runs on the owner core.

use serde::{Deserialize, Serialize};
use stria_env::Env;
use stria_store::Change;

use crate::{
    calls::Place,
    engine::Engine,
    error::EngineError,
    keys,
    object::{Version, VersionSelector, Versioning},
    precondition::WriteCondition,
    versions::Settled,
};

/// Removes a version that a lifecycle rule expires, or covers it with a delete marker. Answers false when the version's
/// standing changed in the meantime.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Expire {
    /// The object key, with its bucket and PG.
    pub place: Place,
    /// The version to remove, as a listing showed it.
    pub version: Version,
    /// Where the version stood among those of its key when the rule was applied.
    pub standing: Standing,
    /// The bucket's versioning.
    pub mode: Versioning,
}

/// Where a version stands among the versions of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The current version: it is covered with a delete marker, or removed for good in a bucket without versions.
    Current,
    /// A version with a newer one: it is removed for good.
    Noncurrent,
    /// A delete marker that is the only version left: it is removed for good.
    LoneMarker,
}

impl<E: Env> Engine<E> {
    pub(crate) async fn expire(&self, call: Expire) -> Result<bool, EngineError> {
        let Expire { place, version, standing, mode } = call;
        let mode = self.versioning(place.bucket, mode);
        let _in_flight = self.begin_write(place.bucket)?;
        let row_key = keys::object(place.bucket, &place.key);
        let _lock = self.lock_key(&row_key).await;
        loop {
            let mut current = self.current_of(&place, mode).await?;
            if !self.stands(&place, current.as_ref(), version, standing).await? {
                return Ok(false);
            }
            let is_gone = match standing {
                Standing::Current if mode == Versioning::Off => {
                    self.remove_plain(&place, current.as_ref()).await?
                }
                Standing::Current => self.put_marker(&place, &[], current.as_mut(), mode).await?.is_some(),
                Standing::Noncurrent | Standing::LoneMarker => {
                    let named =
                        if version.is_null { VersionSelector::Null } else { VersionSelector::Id(version.id) };
                    let always = WriteCondition::Always;
                    self.remove_version(&place, current.as_ref(), named, always, false).await?.is_some()
                }
            };
            if is_gone {
                return Ok(true);
            }
        }
    }

    /// Whether the version still stands among those of its key as the lifecycle rule saw it.
    async fn stands(
        &self,
        place: &Place,
        current: Option<&Settled>,
        version: Version,
        standing: Standing,
    ) -> Result<bool, EngineError> {
        let newest = self.newest_version(place, None).await?.map(|(id, _)| id);
        let is_newest = newest.max(current.map(Settled::id)) == Some(version.id);
        Ok(match standing {
            Standing::Current => is_newest && current.is_some(),
            Standing::LoneMarker => {
                let below = self.newest_version(place, Some(version.id)).await?;
                is_newest && current.is_none() && below.is_none()
            }
            // A key has at most one null version; a newer write may have replaced the one that the rule saw.
            Standing::Noncurrent if version.is_null => {
                !is_newest && self.null_version(place).await? == Some(version.id)
            }
            Standing::Noncurrent => !is_newest,
        })
    }

    /// Removes the object of a key without versions; false when a write came in between.
    async fn remove_plain(&self, place: &Place, current: Option<&Settled>) -> Result<bool, EngineError> {
        self.check_removal(current.map(|row| &row.meta))?;
        let removal = Change::Delete { key: keys::object(place.bucket, &place.key) };
        let hlc = self.0.store.next_hlc();
        let Some(commit) = self.commit_on(place, current, vec![removal]).await? else { return Ok(false) };
        commit.wait().await?;
        self.retire_replaced(place, current.map(|row| &row.meta));
        self.emit_deleted(place, None, hlc, false);
        Ok(true)
    }
}
