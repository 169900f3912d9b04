//! Removes versions that lifecycle rules have expired.
//!
//! Invariant: a version is removed only if it is still in the state that the rule saw, so a
//! concurrent write or deletion wins. Object Lock protects a version from rules as it does from
//! clients. Runs on the owner shard.

use serde::{Deserialize, Serialize};
use stria_env::Env;
use stria_store::Change;

use crate::{
    calls::ObjectLocator,
    error::EngineError,
    facets::Expiration,
    key_lock::{KeyLock, Requester},
    keys,
    object::{Version, VersionSelector, Versioning},
    outbox::{Cause, ChangeKind, ObjectChange},
    precondition::WriteCondition,
    sequenced::SequencedRow,
};

/// Removes an expired version or covers it with a delete marker. Returns false if the version's
/// state has changed meanwhile.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Expire {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The version to remove, as a listing showed it.
    pub version: Version,
    /// The state of the version when the rule was evaluated.
    pub state: VersionState,
    /// The bucket's versioning.
    pub mode: Versioning,
}

/// The state of a version relative to the other versions of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionState {
    /// The current version. It is covered with a delete marker, or removed permanently in an
    /// unversioned bucket.
    Current,
    /// A version with a newer one: it is removed permanently.
    Noncurrent,
    /// A delete marker that is the only version left: it is removed permanently.
    LoneDeleteMarker,
}

impl<E: Env> Expiration<'_, E> {
    pub(crate) async fn expire(self, call: Expire) -> Result<bool, EngineError> {
        let engine = self.engine.on_behalf_of(Cause::lifecycle());
        let locator = call.locator.clone();
        let _in_flight = engine.begin_write(&locator)?;
        let expire = async |lock: &KeyLock| engine.expiration().expire_version(lock, call).await;
        engine.change_key(&locator, Requester::Background, expire).await
    }

    async fn expire_version(self, lock: &KeyLock, call: Expire) -> Result<bool, EngineError> {
        let Expire { locator, version, state, mode } = call;
        if !self.engine.replication().allows_expiration(&locator, version.id).await? {
            return Ok(false);
        }
        loop {
            let mode = self.engine.versioning(locator.bucket, mode);
            let mut current = self.engine.current_of(&locator, mode).await?;
            if !self.has_state(&locator, current.as_ref(), version, state).await? {
                return Ok(false);
            }
            assert!(
                state == VersionState::Noncurrent
                    || current.as_ref().is_none_or(|row| row.id() <= version.id),
                "an object that is newer than the listed {version:?} expires"
            );
            let is_gone = match state {
                VersionState::Current if mode == Versioning::Off => {
                    self.remove_plain(lock, &locator, current.as_ref()).await?
                }
                VersionState::Current => {
                    self.engine.put_marker(lock, &locator, &[], current.as_mut(), mode).await?.is_some()
                }
                VersionState::Noncurrent | VersionState::LoneDeleteMarker => {
                    let named =
                        if version.is_null { VersionSelector::Null } else { VersionSelector::Id(version.id) };
                    let always = WriteCondition::Always;
                    self.engine
                        .remove_version(lock, &locator, current.as_ref(), named, always, false)
                        .await?
                        .is_some()
                }
            };
            if is_gone {
                return Ok(true);
            }
        }
    }

    /// Whether the version is still in the state that the lifecycle rule saw.
    async fn has_state(
        self,
        locator: &ObjectLocator,
        current: Option<&SequencedRow>,
        version: Version,
        state: VersionState,
    ) -> Result<bool, EngineError> {
        let is_newest = self.engine.newest_id(locator, current).await? == Some(version.id);
        Ok(match state {
            VersionState::Current => is_newest && current.is_some(),
            VersionState::LoneDeleteMarker => {
                let below = self.engine.version_below(locator, Some(version.id)).await?;
                is_newest && current.is_none() && below.is_none()
            }
            // A key has at most one null version; a newer write may have replaced the one that the
            // rule saw.
            VersionState::Noncurrent if version.is_null => {
                !is_newest && self.engine.null_version(locator).await? == Some(version.id)
            }
            VersionState::Noncurrent => !is_newest,
        })
    }

    /// Removes the object of a key without versions. Returns false if a write intervened or
    /// versioning was enabled.
    async fn remove_plain(
        self,
        lock: &KeyLock,
        locator: &ObjectLocator,
        current: Option<&SequencedRow>,
    ) -> Result<bool, EngineError> {
        let Some(row) = current else { return Ok(false) };
        self.engine.check_removal(Some(&row.meta))?;
        let removal = Change::Delete { key: keys::object(locator.bucket, &locator.key) };
        let hlc = self.engine.0.store.next_hlc();
        let change = ObjectChange::new(locator, &row.meta, ChangeKind::Removed(None));
        let commit =
            self.engine.commit_in_mode(lock, Versioning::Off, change, current, vec![removal]).await?;
        let Some(commit) = commit else {
            return Ok(false);
        };
        lock.release_during(commit.wait()).await?;
        self.engine.emit_deleted(locator, None, hlc, false);
        Ok(true)
    }
}
