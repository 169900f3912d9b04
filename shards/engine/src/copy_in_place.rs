//! Copies of an unversioned object onto itself that keep its body.
//!
//! Invariant: the new row takes over a body only if that has the content which the copy has read.
//! The result is then that of writing the content again, whatever else has happened to the key in
//! between. Runs on the owner shard.

use serde::{Deserialize, Serialize};
use stria_env::Env;
use stria_store::Change;

use crate::{
    calls::{ObjectLocator, Written},
    codec,
    engine::Engine,
    error::EngineError,
    key_lock::{KeyLock, Requester},
    keys,
    object::{ObjectMeta, StoredChecksum, Versioning},
    outbox::ObjectChange,
    precondition::WriteCondition,
};

/// Replaces an object by one with the same body. Fails with `ConcurrentUpdate` if the key no longer
/// has that body, or if the bucket has versions or history. The caller must then write the body
/// again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopyInPlace {
    /// The object key, with its bucket and PG.
    pub locator: ObjectLocator,
    /// The new object, with the size, ETag, parts, key envelope and storage class of the source.
    pub meta: ObjectMeta,
    /// The checksum of the source, whose algorithm may differ from that of the new object.
    pub source_checksum: Option<StoredChecksum>,
    /// The precondition on the key's current object.
    pub condition: WriteCondition,
}

impl CopyInPlace {
    fn has_body_of(&self, stored: &ObjectMeta) -> bool {
        stored.version.is_none()
            && stored.size == self.meta.size
            && stored.etag == self.meta.etag
            && stored.checksum == self.source_checksum
            && stored.parts == self.meta.parts
            && stored.seal == self.meta.seal
            && stored.storage_class == self.meta.storage_class
    }
}

impl<E: Env> Engine<E> {
    pub(crate) async fn copy_in_place(&self, call: CopyInPlace) -> Result<Written, EngineError> {
        let _in_flight = self.begin_write(&call.locator)?;
        // The new row may be much larger than the old one.
        self.admit_row(call.locator.bucket)?;
        let copy = async |lock: &KeyLock| self.copy_locked(lock, &call).await;
        // Boxed, so that the future of every other call does not grow.
        Box::pin(self.change_key(&call.locator, Requester::Client, copy)).await
    }

    async fn copy_locked(&self, lock: &KeyLock, call: &CopyInPlace) -> Result<Written, EngineError> {
        let locator = &call.locator;
        let key = keys::object(locator.bucket, &locator.key);
        let row = self.sequenced_row(locator.pg, &key).await?;
        let row = row.filter(|row| call.has_body_of(&row.meta)).ok_or(EngineError::ConcurrentUpdate)?;
        call.condition.evaluate(Some(&row.meta))?;
        self.check_removal(Some(&row.meta))?;
        let body = self.body_for_rewrite(&row).await?;
        let hlc = self.0.store.next_hlc();
        let modified_ms = self.modified_ms(hlc);
        let mut meta = ObjectMeta { modified_ms, tier: row.meta.tier.clone(), ..call.meta.clone() };
        if meta.storage_class.is_archive() {
            // A new archived object is not restored. Its local body may be the last copy, so only
            // the tiering pass, which probes the tier, may evict it.
            meta.replace_restore(None);
        }
        let changes = vec![Change::Put { key, meta: codec::encode(&meta), body }];
        let mut change = ObjectChange::created(locator, &meta);
        change.takes_over_body = true;
        let commit = self.commit_in_mode(lock, Versioning::Off, change, Some(&row), changes).await?;
        let commit = commit.ok_or(EngineError::ConcurrentUpdate)?;
        lock.release_during(commit.wait()).await?;
        self.emit_created(locator, &meta, hlc);
        Ok(Written { hlc, modified_ms, version: None })
    }
}
