//! Carries out a primary's part in resharding a bucket, whose steps `stria_base::reshard`
//! describes.
//!
//! A moved body is rewritten, like a client's. Its layout and fragments therefore never change
//! their PG, and the deletion of the old row retires the old ones as usual.

use stria_base::{
    BucketId, PgId,
    ids::pg_in_bucket,
    limits::INLINE_BYTES_MAX,
    reshard::{ReshardChange, ReshardPhase, Sharding},
};
use stria_engine::{
    EngineError,
    reshard::{ImportRow, MisplacedRow},
};
use stria_env::{Env, TimeSlice, sync::join_all};
use stria_placement::{ClusterMap, Fullness, highest_fullness, packing_profile};
use stria_store::NewBody;

use crate::{
    BodySink, FragmentsRequired, Router,
    body::{PinnedBody, inline_copy},
    peering::Epoch,
    timeouts::{self, Clock},
};

/// Number of rows that one shard copies at the same time.
const CONCURRENT_ROWS: usize = 8;
/// Number of times that a row is tried before the work on its PG starts again.
const ATTEMPTS_MAX: u32 = 5;

/// The work of one PG in one phase of a resharding.
pub struct ReshardTask<E: Env> {
    router: Router<E>,
    /// The bucket.
    pub bucket: BucketId,
    /// The PG, of which this shard was the serving primary when the task was created.
    pub pg: PgId,
    epoch: Epoch,
    index: u16,
    sharding: Sharding,
}

impl<E: Env> ReshardTask<E> {
    /// Returns the work that is waiting for the primaries on the shard of `router`.
    #[must_use]
    pub fn pending(router: &Router<E>) -> Vec<Self> {
        let cluster = router.cluster().filter(|cluster| cluster.0.shard.map().hold.is_none());
        let Some(cluster) = cluster else { return Vec::new() };
        let mut tasks = Vec::new();
        for (bucket, sharding) in router.engine().reshardings() {
            for index in sharding.reshard.pending.iter().copied() {
                let pg = pg_in_bucket(bucket, index, router.engine().store().pg_count());
                if router.is_serving(pg) {
                    let (epoch, sharding) = (cluster.0.shard.replica(pg).epoch(), sharding.clone());
                    tasks.push(Self { router: router.clone(), bucket, pg, epoch, index, sharding });
                }
            }
        }
        tasks
    }

    /// Does the work, and returns the report to commit. A task that deletes rows may run only once
    /// every host that serves clients has the state from which the task was created.
    ///
    /// # Errors
    /// `WrongShard` if the task is obsolete, and the errors of reads and writes. A task that fails
    /// stays pending.
    pub async fn run(&self) -> Result<ReshardChange, EngineError> {
        let (engine, Sharding { pgs, reshard }) = (self.router.engine(), &self.sharding);
        self.await_earlier_writes().await?;
        let is_copying = reshard.phase == ReshardPhase::Copying;
        let (wanted, mut cursor) =
            ((self.bucket, if is_copying { reshard.target } else { *pgs }), Box::default());
        let (mut slice, mut may_wait) = (TimeSlice::start(self.router.env()), true);
        while let Some(page) = engine.next_misplaced_rows(wanted, self.pg, &mut cursor).await? {
            self.check_current()?;
            if is_copying {
                may_wait = may_wait && self.await_packing().await?;
                for rows in page.owners.chunks(CONCURRENT_ROWS).chain(page.parts.chunks(CONCURRENT_ROWS)) {
                    let copies = rows.iter().map(|row| self.copy_with_retries(row));
                    join_all(copies).await.into_iter().collect::<Result<(), _>>()?;
                }
            } else {
                let keys: Vec<_> = page.parts.into_iter().chain(page.owners).map(|it| it.row).collect();
                engine.drop_rows(self.pg, &keys, &|| self.check_current().is_ok()).await?;
            }
            slice.step(self.router.env()).await;
        }
        self.check_current()?;
        Ok(ReshardChange::Done { attempt: reshard.attempt, phase: reshard.phase, index: self.index })
    }

    /// Fails if the phase or this primary's epoch has ended, or a hold has begun. The rows may have
    /// changed before the work continues.
    fn check_current(&self) -> Result<(), EngineError> {
        let reshard = &self.sharding.reshard;
        let is_current =
            self.router.cluster().is_some_and(|it| {
                it.0.shard.is_current(self.pg, self.epoch) && it.0.shard.map().hold.is_none()
            }) && self.router.is_serving(self.pg)
                && self.router.engine().is_resharding(self.bucket, reshard.attempt, reshard.phase);
        if is_current { Ok(()) } else { Err(EngineError::WrongShard) }
    }

    /// Waits until the writes and imports that were admitted before this phase are visible.
    async fn await_earlier_writes(&self) -> Result<(), EngineError> {
        let engine = self.router.engine();
        self.check_current()?;
        engine.drain_bucket_writes(self.bucket).await;
        let last = engine.store().last_record(self.pg);
        while engine.store().published_seq(self.pg) < last {
            self.router.env().sleep_for(timeouts::CALL_RETRY_MIN).await;
            self.check_current()?;
        }
        Ok(())
    }

    /// Waits while a drive is nearly full, because the copies of packed bodies are replicas until
    /// they are packed again. Returns false if that has not freed enough space in time.
    async fn await_packing(&self) -> Result<bool, EngineError> {
        let (Some(cluster), env) = (self.router.cluster(), self.router.env()) else { return Ok(false) };
        let deadline = env.now() + timeouts::PACKING_WAIT;
        let must_wait = |map: &ClusterMap| {
            packing_profile(map, self.bucket).is_some() && highest_fullness(map) >= Fullness::BackfillFull
        };
        while must_wait(&cluster.0.shard.map()) {
            if env.now() >= deadline {
                return Ok(false);
            }
            env.sleep_for(timeouts::ERASURE_TICK).await;
            self.check_current()?;
        }
        Ok(true)
    }

    async fn copy_with_retries(&self, row: &MisplacedRow) -> Result<(), EngineError> {
        for _ in 1..ATTEMPTS_MAX {
            if self.copy(row).await.is_ok() {
                return Ok(());
            }
            self.router.env().sleep_for(timeouts::ERASURE_TICK).await;
            self.check_current()?;
        }
        self.copy(row).await
    }

    async fn copy(&self, MisplacedRow { locator, row }: &MisplacedRow) -> Result<(), EngineError> {
        let (router, store) = (&self.router, self.router.engine().store());
        let held = store.resolve(self.pg, &[row]).await?;
        let found = store
            .row(self.pg, row, |row| row.map(|row| (row.meta.into(), row.body().id(), row.body_bytes())));
        drop(held);
        let (meta, body, bytes) = found.ok_or(EngineError::ConcurrentUpdate)?;
        let body = match body {
            None => NewBody::None,
            Some(id) if bytes <= INLINE_BYTES_MAX => inline_copy(router, self.pg, row, id).await?,
            Some(id) => {
                let source = PinnedBody::open(router, self.pg, row, id).await?;
                let (pg_client, required) = (router.pg_client(), FragmentsRequired::All);
                source.copy_to(BodySink::for_object(&pg_client, locator, Some(bytes), required).await).await?
            }
        };
        let (locator, row, attempt) = (locator.clone(), row.clone(), self.sharding.reshard.attempt);
        router.call(locator.pg, ImportRow { locator, attempt, row, meta, body }).await
    }
}
