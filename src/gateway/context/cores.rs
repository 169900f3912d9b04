//! The handle with which the control thread runs functions on the data cores.
//!
//! Each core has a bounded inbox. The control thread never blocks on a full inbox, and it limits
//! its outstanding queries per core, so that monitoring cannot fill the inbox of a hung core.

use std::{net::IpAddr, ops::Range, rc::Rc, sync::Arc, time::Duration};

use stria_api::top::HotSpotReport;
use stria_base::CoreId;
use stria_env::Env;
use stria_http::Head;
use stria_runtime::{Inbox, InboxFull};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout_at},
};

use super::CoreState;
use crate::telemetry::{
    latency::CoreLatencies,
    metrics::{BucketsReport, CoreReport, CorruptionReport},
};

/// A function that the control thread has a data core call.
pub type CoreTask = Box<dyn FnOnce(&Rc<CoreState>) + Send>;

/// A signed request of the admin port that waits for a data core to authorize it.
pub struct AdminRequest {
    /// The request head.
    pub head: Head,
    /// The action that the caller needs.
    pub action: &'static str,
    /// The address of the client, which a trusted proxy may have reported.
    pub client: IpAddr,
    /// TLS version of the connection; `None` for plain HTTP.
    pub tls_version: Option<&'static str>,
}

/// A core that does not respond to a query within this time is considered hung.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to reach a core whose inbox is full.
const INBOX_RETRY: Duration = Duration::from_millis(1);

/// A kind of query. Each has its own limit, so that none can crowd out the health check and make a
/// core look hung.
#[derive(Clone, Copy)]
pub(super) enum QueryKind {
    Report,
    Flush,
    PgStatus,
    Recording,
    Authorization,
    Usage,
}

/// The most outstanding queries per core, in the order of [`QueryKind`].
const QUERIES_MAX: [usize; 6] = [8, 64, 16, 2, 32, 8];

/// Takes the response to a query, which is outstanding until this is dropped.
pub struct Responder<T> {
    pub(super) sender: oneshot::Sender<T>,
    permit: OwnedSemaphorePermit,
}

impl<T> Responder<T> {
    /// Sends the response, unless the control thread has given up.
    pub fn send(self, response: T) {
        drop(self.permit);
        let _ = self.sender.send(response);
    }
}

/// The inbox of one core, and the permits for its queries.
struct CoreHandle {
    inbox: Inbox<CoreTask>,
    queries: [Arc<Semaphore>; QUERIES_MAX.len()],
}

/// The control thread's handle to all data cores.
#[derive(Clone)]
pub struct Cores(Arc<[CoreHandle]>);

impl Cores {
    /// Creates the handle from the cores' inboxes, ordered by core id.
    #[must_use]
    pub fn new(inboxes: Vec<Inbox<CoreTask>>) -> Self {
        let handle =
            |inbox| CoreHandle { inbox, queries: QUERIES_MAX.map(|max| Arc::new(Semaphore::new(max))) };
        Self(inboxes.into_iter().map(handle).collect())
    }

    /// Returns the ids of all cores.
    pub fn ids(&self) -> impl Iterator<Item = CoreId> + use<> {
        (0..self.0.len() as u16).map(CoreId)
    }

    /// Has `core` call `task`, after all tasks that were sent before. Waits while its inbox is
    /// full.
    pub async fn send(&self, core: CoreId, task: impl FnOnce(&Rc<CoreState>) + Send + 'static) {
        let mut task: CoreTask = Box::new(task);
        while let Err(InboxFull(returned)) = self.0[usize::from(core.0)].inbox.try_send(task) {
            task = returned;
            tokio::time::sleep(INBOX_RETRY).await;
        }
    }

    /// Has every core call `task`, and returns the results in the order of the cores.
    pub async fn run<T: Send + 'static>(
        &self,
        task: impl FnOnce(&Rc<CoreState>) -> T + Clone + Send + 'static,
    ) -> Vec<T> {
        let mut pending = Vec::new();
        for core in self.ids() {
            let ((sender, response), task) = (oneshot::channel(), task.clone());
            self.send(core, move |state| drop(sender.send(task(state)))).await;
            pending.push(response);
        }
        let mut results = Vec::new();
        for response in pending {
            results.push(response.await.expect("a core runs every task that it receives"));
        }
        results
    }

    /// Sends a query without waiting; `None` if too many of its kind are outstanding.
    pub(super) fn query<T: Send + 'static>(
        &self,
        core: CoreId,
        kind: QueryKind,
        respond: impl FnOnce(&Rc<CoreState>, Responder<T>) + Send + 'static,
    ) -> Option<oneshot::Receiver<T>> {
        let (core, (sender, response)) = (self.0.get(usize::from(core.0))?, oneshot::channel());
        let permit = core.queries[kind as usize].clone().try_acquire_owned().ok()?;
        let task = Box::new(move |state: &Rc<CoreState>| respond(state, Responder { sender, permit }));
        core.inbox.try_send(task).is_ok().then_some(response)
    }

    /// Returns the result of `report` on each core that responds in time.
    async fn query_all<T: Send + 'static>(&self, report: fn(&CoreState) -> T) -> Vec<T> {
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let query = |core| self.query(core, QueryKind::Report, move |state, to| to.send(report(state)));
        let mut responses = Vec::new();
        for response in self.ids().filter_map(query).collect::<Vec<_>>() {
            responses.extend(timeout_at(deadline, response).await.ok().and_then(Result::ok));
        }
        responses
    }

    /// Returns the counters of each responsive core.
    pub async fn reports(&self) -> Vec<CoreReport> {
        self.query_all(CoreState::report).await
    }

    /// Returns the usage of the buckets in the whole store; nothing if the first core hangs.
    pub async fn buckets(&self) -> Option<BucketsReport> {
        let response = self.query(CoreId(0), QueryKind::Usage, |state, to| {
            let core = state.clone();
            state.env.spawn(async move { to.send(core.report_buckets().await) });
        });
        timeout_at(Instant::now() + QUERY_TIMEOUT, response?).await.ok()?.ok()
    }

    /// Returns the known corruptions of each responsive core.
    pub async fn corruptions(&self) -> Vec<CorruptionReport> {
        self.query_all(CoreState::report_corruptions).await.into_iter().flatten().collect()
    }

    /// Returns the hot spots of each responsive core, and enables tracking for the next few
    /// seconds.
    pub async fn hot_spots(&self) -> HotSpotReport {
        let reports = self.query_all(|state| state.counters.hot_spots.read(state.env.runtime().now_ns()));
        let mut all = HotSpotReport::default();
        reports.await.into_iter().for_each(|report| all.extend(report));
        all
    }

    /// Records request latencies on `cores` for `duration`. Returns the result of each core, which
    /// is `None` if it does not respond. Returns `None` if no core can start another recording.
    pub async fn record_latencies(
        &self,
        cores: Range<u16>,
        duration: Duration,
    ) -> Option<Vec<(u16, Option<CoreLatencies>)>> {
        let record =
            move |state: &Rc<CoreState>, to| state.env.spawn(state.clone().record_latencies(duration, to));
        let pending: Vec<_> =
            cores.map(|core| (core, self.query(CoreId(core), QueryKind::Recording, record))).collect();
        if pending.iter().all(|(_, response)| response.is_none()) {
            return None;
        }
        let (deadline, mut recorded) = (Instant::now() + duration + QUERY_TIMEOUT, Vec::new());
        for (core, response) in pending {
            let response = async { timeout_at(deadline, response?).await.ok()?.ok() };
            recorded.push((core, response.await));
        }
        Some(recorded)
    }

    /// Has the first core authorize a request of the admin port. Anyone can send those, so they
    /// queue for a permit. Returns `None` if the core does not decide in time.
    pub async fn authorize<T: Send + 'static>(
        &self,
        decide: impl FnOnce(&Rc<CoreState>, Responder<T>) + Send + 'static,
    ) -> Option<T> {
        let decision = async {
            let (sender, decision) = oneshot::channel();
            let permit =
                self.0[0].queries[QueryKind::Authorization as usize].clone().acquire_owned().await.ok()?;
            self.send(CoreId(0), move |state| decide(state, Responder { sender, permit })).await;
            decision.await.ok()
        };
        tokio::time::timeout(QUERY_TIMEOUT, decision).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pg_queries_leave_room_for_the_health_check() {
        let (inbox, _core) = stria_runtime::inbox(256);
        let cores = Cores::new(vec![inbox]);
        let is_accepted = |kind| cores.query(CoreId(0), kind, |_, to| to.send(())).is_some();
        let accepted = (0..100).filter(|_| is_accepted(QueryKind::PgStatus)).count();
        assert_eq!(accepted, QUERIES_MAX[QueryKind::PgStatus as usize]);
        assert!(is_accepted(QueryKind::Report));
    }
}
