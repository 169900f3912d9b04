//! Reads the rows of one bucket in one PG, a page at a time.

use std::{cell::Cell, collections::BTreeSet, task::Poll};

use stria_base::{BucketId, PgId, Throttle};
use stria_engine::{
    EngineError,
    calls::Operation,
    survey::{RowSurvey, SurveyRows},
    tier::SegmentId,
};
use stria_env::Env;
use stria_pg::PgClient;

/// Says whether a scan may continue. An error ends it: the process is stopping, or the metadata on
/// which the scan rests may be stale.
pub type ScanGuard<'a> = &'a dyn Fn() -> Result<(), EngineError>;

/// A scan in progress. It follows the PG's primary across failovers, so any core may run it.
pub struct BucketScan<'a, E: Env> {
    gateway: &'a PgClient<E>,
    /// The PG.
    pub pg: PgId,
    /// The bucket.
    pub bucket: BucketId,
    throttle: Throttle,
    guard: ScanGuard<'a>,
    /// The time at which the work on the present page began.
    page_begun_ns: Cell<Option<u64>>,
}

impl<'a, E: Env> BucketScan<'a, E> {
    /// Starts a scan whose pages, with the work on them, take the share of time of `throttle`.
    #[must_use]
    pub fn new(
        gateway: &'a PgClient<E>,
        (pg, bucket): (PgId, BucketId),
        throttle: Throttle,
        guard: ScanGuard<'a>,
    ) -> Self {
        Self { gateway, pg, bucket, throttle, guard, page_begun_ns: Cell::new(None) }
    }

    /// Starts a scan of the same bucket in another PG.
    pub(crate) fn in_pg(&self, pg: PgId) -> Self {
        Self::new(self.gateway, (pg, self.bucket), self.throttle, self.guard)
    }

    /// Checks the guard.
    pub(crate) fn check(&self) -> Result<(), EngineError> {
        (self.guard)()
    }

    /// Pauses the scan for `ns` nanoseconds.
    pub(crate) async fn sleep(&self, ns: u64) {
        self.gateway.env().sleep(ns).await;
    }

    /// Runs a call on the PG's primary.
    pub(crate) async fn call<T, O>(&self, call: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.gateway.call(self.pg, call).await
    }

    /// Pauses for the previous page, checks the guard, and runs the call for the next page.
    pub(crate) async fn page<T, O>(&self, call: O) -> Result<T, EngineError>
    where
        O: Operation<Output = Result<T, EngineError>>,
    {
        self.begin_page().await?;
        self.call(call).await
    }

    /// Pauses for the previous page, and checks the guard. A scan that reads its pages by other
    /// means calls this before each.
    ///
    /// # Errors
    /// That of the guard.
    pub(crate) async fn begin_page(&self) -> Result<(), EngineError> {
        let env = self.gateway.env();
        if let Some(begun_ns) = self.page_begun_ns.get() {
            env.sleep(self.throttle.pause_ns(env.mono_ns() - begun_ns)).await;
        }
        let_others_run().await;
        self.page_begun_ns.set(Some(env.mono_ns()));
        self.check()
    }

    /// Starts a [survey](stria_engine::survey). It fails unless the primary knows the key fence of
    /// `fence_epoch`.
    #[must_use]
    pub fn survey(&self, fence_epoch: u64) -> Survey<'_, 'a, E> {
        self.survey_with_pointers(fence_epoch, BTreeSet::new())
    }

    /// Starts a survey that also returns the pointers into some segments.
    pub(crate) fn survey_with_pointers(
        &self,
        fence_epoch: u64,
        pointers_into: BTreeSet<SegmentId>,
    ) -> Survey<'_, 'a, E> {
        let first = SurveyRows {
            pg: self.pg,
            bucket: self.bucket,
            cursor: Box::default(),
            fence_epoch,
            pointers_into,
        };
        Survey { scan: self, next: Some(first) }
    }
}

/// A call on the same core, and a pause of zero, may both complete without yielding.
async fn let_others_run() {
    let mut has_yielded = false;
    let yield_once = std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    yield_once.await;
}

/// A count of the references in all rows of a scan.
pub struct Survey<'s, 'a, E: Env> {
    scan: &'s BucketScan<'a, E>,
    /// The call for the next page; `None` after the last.
    next: Option<SurveyRows>,
}

impl<E: Env> Survey<'_, '_, E> {
    /// Returns the next page, or `None` after the last.
    ///
    /// # Errors
    /// Those of the guard and of the engine. The page may be asked for again.
    pub async fn next_page(&mut self) -> Result<Option<RowSurvey>, EngineError> {
        let Some(call) = self.next.clone() else { return Ok(None) };
        let mut page = self.scan.page(call.clone()).await?;
        self.next = page.cursor.take().map(|cursor| SurveyRows { cursor, ..call });
        Ok(Some(page))
    }
}
