//! The calls of the consistency levels other than `quorum`. They are used only in a cluster, where
//! the replication layer checks their preconditions before the engine runs them.

use serde::{Deserialize, Serialize};
use stria_base::consistency::WriteConsistency;
use stria_env::{Env, sync::oneshot};

use super::{Found, Lookup, PutObject, Written};
use crate::{engine::Engine, error::EngineError};

/// Puts an object like [`PutObject`], but may return before the record is committed. It never does
/// in a bucket with versions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PutObjectEarly {
    /// The write.
    pub put: PutObject,
    /// From `Quorum` on, the call returns only after the commit.
    pub level: WriteConsistency,
}

/// The result of [`PutObjectEarly`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct WrittenEarly {
    /// The result that the write will have if it commits.
    pub written: Written,
    /// The sequence number of the record, if it is only known to be durable on the primary.
    pub uncommitted: Option<u64>,
}

/// Waits until all replicas of the call's PGs have every record that is committed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AwaitReplicas;

/// A [`Lookup`] on a replica that is not the primary.
#[derive(Clone, Debug)]
pub struct LookupOnReplica(pub Lookup);

impl<E: Env> Engine<E> {
    pub(crate) async fn put_object_early(&self, call: PutObjectEarly) -> Result<WrittenEarly, EngineError> {
        let ((on_durable, durable), (on_done, done)) = (oneshot(), oneshot());
        let on_durable = (call.level < WriteConsistency::Quorum).then_some(on_durable);
        // The write outlives this call: it frees what it replaces only once it is committed.
        let engine = self.clone();
        self.env()
            .spawn(async move { on_done.send(engine.put_object_and_notify(call.put, on_durable).await) });
        if let Some(early) = durable.await {
            return Ok(early);
        }
        Ok(WrittenEarly { written: done.await.ok_or(EngineError::Unreachable)??, uncommitted: None })
    }

    /// The replication layer does the waiting, so nothing is left to do here.
    pub(crate) async fn await_replicas(&self, _: AwaitReplicas) -> Result<(), EngineError> {
        Ok(())
    }

    pub(crate) async fn lookup_on_replica(&self, call: LookupOnReplica) -> Result<Found, EngineError> {
        self.lookup(call.0).await
    }
}
