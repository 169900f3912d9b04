//! Questions that the admin port asks the cores. Only one question of each kind is under way at a time, however many requests
//! wait for its answer.
//!
//! Invariant: a request never gets the answer to a question that was asked before the request came. Requests share answers
//! because a core takes only a few questions at once, and a core that takes no more seems to hang. Runs on the control thread.

use std::{future::Future, sync::Arc, time::Instant};

use stria_store::Corruption;
use tokio::sync::Mutex;

use crate::{
    context::cores::Cores,
    telemetry::metrics::{BucketsReport, CoreReport},
};

/// The cores' last answers to one kind of question, and when the question was asked; `None` before the first.
type Last<T> = Arc<Mutex<Option<(Instant, Arc<Vec<T>>)>>>;

/// Asks the cores for the admin port, so that requests that wait at the same time share the answers.
#[derive(Clone)]
pub struct Questions {
    /// The cores, for requests whose answers are not shared.
    pub cores: Cores,
    reports: Last<CoreReport>,
    damage: Last<Corruption>,
    buckets: Last<BucketsReport>,
}

impl Questions {
    /// Prepares to ask these cores; nothing is asked yet.
    #[must_use]
    pub fn new(cores: Cores) -> Self {
        Self { cores, reports: Last::default(), damage: Last::default(), buckets: Last::default() }
    }

    /// The counters of all cores that answer, as [`Cores::reports`] gives them.
    pub async fn reports(&self) -> Arc<Vec<CoreReport>> {
        share(&self.reports, || self.cores.reports()).await
    }

    /// What the buckets have on the cores that answer, as [`Cores::buckets`] gives it.
    pub async fn buckets(&self) -> Arc<Vec<BucketsReport>> {
        share(&self.buckets, || self.cores.buckets()).await
    }

    /// What the cores know to be damaged, as [`Cores::damage`] gives it.
    pub async fn damage(&self) -> Arc<Vec<Corruption>> {
        share(&self.damage, || self.cores.damage()).await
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
