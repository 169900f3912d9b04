//! Coalesces the admin port's queries to the cores: only one query of each kind is in flight,
//! however many requests wait for it.
//!
//! A core accepts only a few queries at a time, and looks hung when it rejects one. A request never
//! gets the result of a query that was sent before the request arrived. Runs on the control thread.

use std::{future::Future, sync::Arc, time::Instant};

use stria_gateway::{
    context::cores::Cores,
    telemetry::metrics::{BucketsReport, CoreReport, CorruptionReport},
};
use tokio::sync::Mutex;

/// The last result of one kind of query, and the time at which the query was sent.
type Last<T> = Arc<Mutex<Option<(Instant, Arc<Vec<T>>)>>>;

/// Queries the cores, sharing results among concurrent requests.
#[derive(Clone)]
pub struct CoreQueries {
    /// The cores, for operations that are not coalesced.
    pub cores: Cores,
    reports: Last<CoreReport>,
    corruptions: Last<CorruptionReport>,
    buckets: Last<BucketsReport>,
}

impl CoreQueries {
    /// Wraps `cores`.
    #[must_use]
    pub fn new(cores: Cores) -> Self {
        Self { cores, reports: Last::default(), corruptions: Last::default(), buckets: Last::default() }
    }

    /// Returns [`Cores::reports`].
    pub async fn reports(&self) -> Arc<Vec<CoreReport>> {
        share(&self.reports, || self.cores.reports()).await
    }

    /// Returns [`Cores::buckets`].
    pub async fn buckets(&self) -> Arc<Vec<BucketsReport>> {
        share(&self.buckets, || async { Vec::from_iter(self.cores.buckets().await) }).await
    }

    /// Returns [`Cores::corruptions`].
    pub async fn corruptions(&self) -> Arc<Vec<CorruptionReport>> {
        share(&self.corruptions, || self.cores.corruptions()).await
    }
}

async fn share<T, F: Future<Output = Vec<T>>>(last: &Last<T>, ask: impl FnOnce() -> F) -> Arc<Vec<T>> {
    let came = Instant::now();
    let mut last = last.lock().await;
    if let Some((asked, answer)) = &*last
        && *asked >= came
    {
        return answer.clone();
    }
    let asked = Instant::now();
    let answer = Arc::new(ask().await);
    *last = Some((asked, answer.clone()));
    answer
}
