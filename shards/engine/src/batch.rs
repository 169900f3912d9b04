//! Atomic batches: puts and deletes of several keys of one PG, checked together and written as one
//! record.

use serde::{Deserialize, Serialize};
use stria_base::Versioning;
use stria_env::Env;
use stria_store::{Change, NewBody};

use crate::{
    calls::ObjectLocator,
    codec,
    engine::Engine,
    error::EngineError,
    keys,
    object::ObjectMeta,
    outbox::{ChangeKind, ObjectChange},
    precondition::WriteCondition,
};

/// One write of a batch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BatchEntry {
    /// The object.
    pub locator: ObjectLocator,
    /// The condition on the object before the batch.
    pub condition: WriteCondition,
    /// The new object, whose body must be inline or empty. `None` deletes the key.
    pub object: Option<(ObjectMeta, NewBody)>,
}

/// Makes all of these writes or none. They must have distinct keys of one bucket without versions,
/// and the same PG.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WriteBatch(pub Vec<BatchEntry>);

/// The result of [`WriteBatch`].
#[derive(Debug, Serialize, Deserialize)]
pub enum BatchOutcome {
    /// All writes are durable.
    Committed,
    /// Nothing was written, because the entry with this index failed its condition.
    Rejected(usize, EngineError),
}

impl<E: Env> Engine<E> {
    pub(crate) async fn write_batch(
        &self,
        WriteBatch(entries): WriteBatch,
    ) -> Result<BatchOutcome, EngineError> {
        let Some(first) = entries.first().map(|entry| entry.locator.clone()) else {
            return Ok(BatchOutcome::Committed);
        };
        let _in_flight = self.begin_write(&first)?;
        // A batch that was routed before a resharding may have its first key in the right PG.
        entries.iter().try_for_each(|entry| self.check_routing(&entry.locator))?;
        if entries.iter().any(|entry| entry.object.is_some()) {
            self.admit_row(first.bucket)?;
        }
        let rows: Vec<_> =
            entries.iter().map(|entry| keys::object(first.bucket, &entry.locator.key)).collect();
        let _held = self.0.store.resolve(first.pg, &rows).await?;
        let history = self.history().plan_write(first.pg, first.bucket, &rows).await?;
        if self.versioning(first.bucket, Versioning::Off) != Versioning::Off {
            return Err(EngineError::ConcurrentUpdate);
        }
        self.assert_unversioned(first.bucket);
        let mut replaced = Vec::new();
        for (index, (entry, row)) in entries.iter().zip(&rows).enumerate() {
            let mut newest = self.newest(first.pg, row)?;
            // This waits only if the condition fails, so no other write comes between the checks.
            match Self::evaluate(&mut newest, entry.condition).await {
                Ok(()) => self.check_removal(newest.meta.as_ref())?,
                Err(error @ EngineError::Store(_)) => return Err(error),
                Err(error) => return Ok(BatchOutcome::Rejected(index, error)),
            }
            replaced.push(newest.meta);
        }
        let hlc = self.0.store.next_hlc();
        let modified_ms = self.modified_ms(hlc);
        let changes = entries.iter().zip(rows).map(|(entry, key)| match entry.object.clone() {
            Some((meta, body)) => {
                Change::Put { key, meta: codec::encode(&ObjectMeta { modified_ms, ..meta }), body }
            }
            None => Change::Delete { key },
        });
        let described = entries.iter().zip(&replaced).filter_map(|(entry, old)| match (&entry.object, old) {
            (Some((meta, _)), old) => {
                Some(ObjectChange::created(&entry.locator, meta).overwriting(old.as_ref()))
            }
            (None, old) => Some(ObjectChange::new(&entry.locator, old.as_ref()?, ChangeKind::Removed(None))),
        });
        let described = Vec::from_iter(described.map(|change| change.planned(history.as_deref())));
        self.commit_changes(first.pg, changes.collect(), &described)?.wait().await?;
        for (BatchEntry { locator, object, .. }, old) in entries.iter().zip(replaced) {
            match object {
                Some((meta, _)) => self.emit_created(locator, meta, hlc),
                None if old.is_some() => self.emit_deleted(locator, None, hlc, false),
                None => {}
            }
        }
        Ok(BatchOutcome::Committed)
    }
}
