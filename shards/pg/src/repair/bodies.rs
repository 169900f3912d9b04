//! Read repair and scrub repair: replaces corrupt local bodies with the copies of other replicas.
//!
//! A failed read or a scrub queues the row in the store. The repair verifies the body itself,
//! because a read can also fail on space that was merely reused. It changes nothing that other
//! replicas can observe, so it needs neither the primary nor a quorum. A shard repairs one body at
//! a time.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use stria_base::PgId;
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_store::NewBody;

use crate::{
    backend::Backend,
    error::ReplicationError,
    shard::Shard,
    timeouts::{self, Clock},
};

/// Number of attempts after which a body is left alone until a read or a scrub finds it again.
const ATTEMPTS_MAX: u32 = 8;
/// At most this many failed repairs wait for their next attempt.
const RETRIES_MAX: usize = 1_000;

/// A row, by its PG and key.
type RowId = (PgId, Box<[u8]>);

/// A repair that has failed.
#[derive(Clone, Copy)]
struct Retry {
    due: Duration,
    attempts: u32,
}

/// Repairs the bodies of one shard's replicas.
pub(crate) struct BodyRepairer<E: Env> {
    shard: Rc<Shard<E>>,
    backend: Rc<Backend<E>>,
    retries: BTreeMap<RowId, Retry>,
}

impl<E: Env> BodyRepairer<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, backend: Rc<Backend<E>>) -> Self {
        Self { shard, backend, retries: BTreeMap::new() }
    }

    /// Repairs bodies as they are reported. Never returns.
    pub(crate) async fn run(mut self) {
        loop {
            let (row, attempts) = self.next_row().await;
            let repaired = self.repair(row.0, &row.1).await;
            if matches!(repaired, Ok(true)) {
                continue;
            }
            if let Err(error) = repaired {
                self.shard.repairs.update(|stats| stats.body_repair_failures += 1);
                let (pg, key) = (row.0.0, String::from_utf8_lossy(&row.1));
                tracing::warn!(pg, ?key, attempts, %error, "failed to repair a corrupt body");
            }
            if attempts < ATTEMPTS_MAX && self.retries.len() < RETRIES_MAX {
                let due = self.shard.env.now() + timeouts::BODY_REPAIR_RETRY * 4_u32.pow(attempts - 1);
                self.retries.insert(row, Retry { due, attempts });
            }
        }
    }

    /// Waits for the next row to repair. Returns it with the number of this attempt, from 1.
    async fn next_row(&mut self) -> (RowId, u32) {
        let (store, env) = (self.shard.store(), &self.shard.env);
        loop {
            let first = self.retries.iter().min_by_key(|(_, retry)| retry.due);
            let Some((row, retry)) = first.map(|(row, retry)| (row.clone(), *retry)) else {
                return (store.next_body_check().await, 1);
            };
            match race(Box::pin(store.next_body_check()), env.sleep_for(retry.due.saturating_sub(env.now())))
                .await
            {
                // Clients that keep reading a lost body must not cause an attempt each, but a body
                // that is in demand does not wait for hours either.
                Either::First(reported) => match self.retries.get_mut(&reported) {
                    Some(retry) => retry.due = retry.due.min(env.now() + timeouts::BODY_REPAIR_RETRY_MAX),
                    None => return (reported, 1),
                },
                Either::Second(()) => {
                    self.retries.remove(&row);
                    return (row, retry.attempts + 1);
                }
            }
        }
    }

    /// Repairs the body of a row if it is corrupt. Returns false if that must be tried again later.
    async fn repair(&self, pg: PgId, key: &[u8]) -> Result<bool, ReplicationError> {
        let (shard, store) = (&self.shard, self.shard.store());
        let Ok(replica) = shard.find_replica(pg) else { return Ok(true) };
        if !replica.borrow().mapping().includes(shard.drive()) {
            return Ok(true);
        }
        let Some(corrupt) = store.find_corrupt_body(pg, key).await? else { return Ok(true) };
        let intact = self.backend.fetch_intact_copy(pg, key, &corrupt).await?;
        let bytes = match &intact {
            NewBody::Inline { bytes, .. } => bytes.len() as u64,
            NewBody::Extents(body) => body.bytes,
            _ => 0,
        };
        let is_replaced = store.replace_body(pg, key, &corrupt, intact).await?;
        if is_replaced {
            shard.repairs.update(|stats| {
                stats.bodies_repaired += 1;
                stats.body_bytes_repaired += bytes;
            });
            let key = String::from_utf8_lossy(key);
            tracing::info!(pg = pg.0, ?key, bytes, "repaired a corrupt body from another replica");
        }
        Ok(is_replaced)
    }
}
