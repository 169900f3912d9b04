//! Routes the calls of the consistency levels other than `quorum`. The levels are described in
//! `replication::executor::consistency`.

use stria_base::{PgId, consistency::WriteConsistency};
use stria_engine::{
    EngineError, Operation,
    calls::{AwaitReplicas, Found, Lookup, LookupOnReplica, PutObject, PutObjectEarly, WrittenEarly},
    object::VersionSelector,
    precondition::WriteCondition,
};
use stria_env::Env;
use stria_placement::replicas_for_write_all;
use stria_store::NewBody;

use super::PgClient;
use crate::{rpc::ExecuteCall, timeouts};

/// Executes calls at a chosen consistency level. Where a weak level is not possible, they run at
/// `quorum`.
pub struct Levels<'a, E: Env>(pub &'a PgClient<E>);

impl<E: Env> Levels<'_, E> {
    /// Looks up the current version of an object on a replica of this host. Returns `None` if the
    /// primary must be asked, which is always so for an object that the replica does not have.
    pub async fn lookup_on_replica(&self, lookup: &Lookup) -> Option<Found> {
        let (view, pg) = (&self.0.client()?.view, lookup.locator.pg);
        let mapping = view.map().mapping(pg)?.clone();
        let is_primary_near = view.is_on_this_host(mapping.primary);
        if is_primary_near || lookup.version != VersionSelector::Current {
            return None;
        }
        let call = LookupOnReplica(lookup.clone()).into();
        let request = ExecuteCall { pgs: vec![pg], call: Box::new(call) };
        let reply = view.peers.call(view.nearest_replica(pg)?, request, timeouts::REPLICA_READ).await.ok()?;
        LookupOnReplica::output(*reply).ok()
    }

    /// Puts an object at `level`. Only an unconditional write without an object lock is ever
    /// acknowledged before its commit. For `All`, follow this with [`Self::await_all_replicas`].
    ///
    /// # Errors
    /// As [`PgClient::call`].
    pub async fn put_object(
        &self,
        put: PutObject,
        level: WriteConsistency,
    ) -> Result<WrittenEarly, EngineError> {
        let is_plain = matches!(put.condition, WriteCondition::Always)
            && put.meta.lock == Default::default()
            && matches!(put.body, NewBody::None | NewBody::Inline { .. } | NewBody::Extents(_));
        let pg = put.locator.pg;
        if level < WriteConsistency::Quorum && is_plain && self.0.client().is_some() {
            return self.0.call(pg, PutObjectEarly { put, level }).await;
        }
        Ok(WrittenEarly { written: self.0.call(pg, put).await?, uncommitted: None })
    }

    /// Whether the map shows `pg` with its full number of replicas, all of them up.
    #[must_use]
    pub fn are_all_replicas_up(&self, pg: PgId) -> bool {
        let Some(client) = self.0.client() else { return true };
        let map = client.view.map();
        map.mapping(pg).is_some_and(|mapping| {
            mapping.acting.len() >= replicas_for_write_all(&map)
                && map.count_up_drives(&mapping.acting) == mapping.acting.len()
        })
    }

    /// Waits until every replica of `pgs` has all writes that have been committed so far. This
    /// host must be in a cluster.
    ///
    /// # Errors
    /// `Unreachable` or `WrongShard` if a replica does not catch up within about ten seconds.
    pub async fn await_all_replicas(&self, pgs: impl Iterator<Item = PgId>) -> Result<(), EngineError> {
        self.0.call_each(pgs, |_| AwaitReplicas).await.map(drop)
    }
}
