//! Messages from the control thread to the data cores, and the handle that sends them.
//!
//! Each core has a bounded inbox. The control thread never blocks on a full inbox, and it limits
//! its outstanding queries per core, so that monitoring cannot fill the inbox of a hung core.

use std::{
    net::IpAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use rustls::ServerConfig;
use stria_api::top::HotSpotReport;
use stria_base::{CoreId, PgId, VolumeId};
use stria_http::Head;
use stria_meta::Snapshot;
use stria_node::Pass;
use stria_pg::{ErasureReport, PgStatus};
use stria_runtime::{Inbox, InboxFull};
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::Verified;
use stria_store::{BackupHoldError, Corruption, VolumeImage};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::control::LockRequest;
use crate::telemetry::{
    latency::CoreLatencies,
    metrics::{BucketsReport, CoreReport},
};

/// A message from the control thread to a data core.
pub enum CoreMessage {
    /// Installs a new metadata snapshot; the core acknowledges it.
    Snapshot(Arc<Snapshot>, oneshot::Sender<()>),
    /// Requests a copy of the core's counters.
    Report(oneshot::Sender<CoreReport>, QueryPermit),
    /// Gives the core new TLS settings for connections to come.
    Tls(Arc<ServerConfig>),
    /// Tells the core to begin a scrub pass.
    Scrub(Pass),
    /// Requests the core's hot spots, and enables their tracking for the next few seconds.
    HotSpots(oneshot::Sender<HotSpotReport>, QueryPermit),
    /// Records request latencies for this long, or until the receiver is dropped.
    RecordLatencies(Duration, oneshot::Sender<CoreLatencies>, QueryPermit),
    /// Requests the usage of each bucket on the core.
    Buckets(oneshot::Sender<BucketsReport>, QueryPermit),
    /// Requests the core's known corruptions.
    Corruption(oneshot::Sender<Vec<Corruption>>, QueryPermit),
    /// Requests the status of the local replica of a PG that the core owns.
    PgStatus(PgId, oneshot::Sender<Option<PgStatus>>, QueryPermit),
    /// Requests the findings of erasure maintenance on all primaries of the cluster.
    ErasureReport(oneshot::Sender<ErasureReport>, QueryPermit),
    /// Flushes the core's log up to and including this frame, and reports the result.
    FlushThrough(u64, oneshot::Sender<Flushed>, QueryPermit),
    /// Begins, renews or ends the backup hold with this id.
    BackupHold(BackupHoldStep, u64, oneshot::Sender<Result<(), BackupHoldError>>),
    /// Requests the image of each of the core's volumes: the ranges that a backup must copy.
    Images(oneshot::Sender<Vec<VolumeImage>>),
    /// Asks the core to authorize a lock request that arrived on the admin port.
    AuthorizeLock(Box<LockAuthorization>),
    /// Asks the core to authorize another request of the admin port.
    AuthorizeAdmin(Box<AdminRequest>, oneshot::Sender<Result<Verified, S3Error>>, OwnedSemaphorePermit),
    /// Reports a lost volume. Data written to it from now on would not survive a restart.
    Lost(VolumeId),
    /// Shuts down gracefully: finishes in-flight requests and flushes the log.
    Stop,
    /// Aborts the requests that are still in flight during a shutdown.
    StopNow,
}

/// A lock request from the admin port that waits for a data core to authorize it.
pub struct LockAuthorization {
    /// The request head.
    pub head: Head,
    /// The part of the path that follows `/locks`.
    pub path: String,
    /// The remote address of the connection.
    pub peer: IpAddr,
    /// Receives the decision.
    pub reply: oneshot::Sender<Result<LockRequest, S3Error>>,
}

/// A signed request of the admin port that waits for a data core to authorize it.
pub struct AdminRequest {
    /// The request head.
    pub head: Head,
    /// The action that the caller needs.
    pub action: &'static str,
    /// The remote address of the connection.
    pub peer: IpAddr,
    /// TLS version of the connection; `None` for plain HTTP.
    pub tls_version: Option<&'static str>,
}

/// An operation on a backup hold, which keeps the cores from reusing freed space while a backup
/// copies their volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupHoldStep {
    /// Stops reusing freed space.
    Begin,
    /// Extends the hold, which otherwise expires after a few seconds.
    Renew,
    /// Allows freed space to be reused again.
    End,
}

/// The result of waiting for the write of a receipt to become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// The write is durable on all cores involved.
    Durable,
    /// A log failed, or its core has ended: it is unknown whether the write is durable.
    Failed,
    /// The write is not durable yet, or too many receipts wait already.
    NotYet,
    /// The receipt is invalid: its log frame was never written.
    Never,
}

/// A core that does not return its counters within this time is considered hung.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// Maximum wait until the write of a receipt is durable.
const FLUSH_WAIT: Duration = Duration::from_secs(30);

/// Maximum number of outstanding queries per core, so that monitoring cannot fill the inbox of a
/// hung core.
const QUERIES_MAX: u32 = 8;

/// Maximum number of outstanding flush requests per core. They have their own limit, because many
/// waiting clients would otherwise make the core look hung.
const FLUSHING_MAX: u32 = 64;

/// Maximum number of outstanding PG status queries per core. They have their own limit too, so that
/// they cannot crowd out the health check.
const PG_QUERIES_MAX: u32 = 16;

/// Maximum number of admin requests that wait for their authorization. Anyone can send them, so
/// they must not crowd out the health check either.
const AUTHORIZING_MAX: usize = 32;

/// Maximum number of concurrent latency recordings per core, which bounds their memory.
const RECORDINGS_MAX: u32 = 2;

/// Pause between two attempts to reach a core whose inbox is full.
const INBOX_RETRY: Duration = Duration::from_millis(1);

/// Counts one query to a core as outstanding until it is dropped.
pub struct QueryPermit(Arc<AtomicU32>);

impl QueryPermit {
    fn acquire(count: &Arc<AtomicU32>, limit: u32) -> Option<Self> {
        let pending = Self(count.clone());
        (count.fetch_add(1, Ordering::Relaxed) < limit).then_some(pending)
    }
}

impl Drop for QueryPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The inbox of one core, and its numbers of outstanding queries.
#[derive(Clone)]
struct CoreHandle {
    inbox: Inbox<CoreMessage>,
    pending: Arc<AtomicU32>,
    flushing: Arc<AtomicU32>,
    pg_queries: Arc<AtomicU32>,
    recordings: Arc<AtomicU32>,
    authorizing: Arc<Semaphore>,
}

impl CoreHandle {
    /// Sends a message to the core. If its inbox is full, waits without blocking the control
    /// thread.
    async fn send(&self, mut message: CoreMessage) {
        while let Err(InboxFull(back)) = self.inbox.try_send(message) {
            message = back;
            tokio::time::sleep(INBOX_RETRY).await;
        }
    }

    /// Sends a query to the core; `None` if too many are outstanding.
    fn query<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>, QueryPermit) -> CoreMessage,
    ) -> Option<oneshot::Receiver<T>> {
        let (sender, receiver) = oneshot::channel();
        let pending = QueryPermit::acquire(&self.pending, QUERIES_MAX)?;
        self.inbox.try_send(request(sender, pending)).is_ok().then_some(receiver)
    }

    /// Requests a flush through `frame`; `None` if too many flushes are outstanding.
    fn flush_through(&self, frame: u64) -> Option<oneshot::Receiver<Flushed>> {
        let (sender, receiver) = oneshot::channel();
        let pending = QueryPermit::acquire(&self.flushing, FLUSHING_MAX)?;
        self.inbox.try_send(CoreMessage::FlushThrough(frame, sender, pending)).is_ok().then_some(receiver)
    }
}

/// The control thread's handle to all data cores.
#[derive(Clone)]
pub struct Cores(Vec<CoreHandle>);

impl Cores {
    /// Creates the handle from the cores' inboxes, ordered by core id.
    #[must_use]
    pub fn new(inboxes: Vec<Inbox<CoreMessage>>) -> Self {
        let handle = |inbox| CoreHandle {
            inbox,
            pending: Arc::default(),
            flushing: Arc::default(),
            pg_queries: Arc::default(),
            recordings: Arc::default(),
            authorizing: Arc::new(Semaphore::new(AUTHORIZING_MAX)),
        };
        Self(inboxes.into_iter().map(handle).collect())
    }

    /// Publishes a snapshot and waits until every core has it.
    pub async fn publish(&self, snapshot: &Arc<Snapshot>) {
        let mut taken = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::Snapshot(snapshot.clone(), sender)).await;
            taken.push(receiver);
        }
        for receiver in taken {
            // This fails only if the core has stopped, and then it no longer serves from its old
            // snapshot.
            let _ = receiver.await;
        }
    }

    /// Returns the counters of each core that responds within two seconds.
    pub async fn reports(&self) -> Vec<CoreReport> {
        self.query_all(CoreMessage::Report).await
    }

    /// Returns the status of the local replica of `pg`, or `None` if its core does not respond.
    pub async fn pg_status(&self, pg: PgId) -> Option<PgStatus> {
        let core = &self.0[usize::from(pg.owner(self.0.len() as u16).0)];
        let (reply, response) = oneshot::channel();
        let permit = QueryPermit::acquire(&core.pg_queries, PG_QUERIES_MAX)?;
        core.inbox.try_send(CoreMessage::PgStatus(pg, reply, permit)).ok()?;
        tokio::time::timeout(REPORT_WAIT, response).await.ok()?.ok()?
    }

    /// Returns the findings of erasure maintenance in the whole cluster, or `None` if the first
    /// core is busy with such queries or does not respond.
    pub async fn erasure_report(&self) -> Option<ErasureReport> {
        let (reply, response) = oneshot::channel();
        let permit = QueryPermit::acquire(&self.0[0].pg_queries, PG_QUERIES_MAX)?;
        self.0[0].inbox.try_send(CoreMessage::ErasureReport(reply, permit)).ok()?;
        tokio::time::timeout(FLUSH_WAIT, response).await.ok()?.ok()
    }

    /// Returns the hot spots of each responsive core, and enables tracking for the next few
    /// seconds.
    pub async fn hot_spots(&self) -> HotSpotReport {
        let mut all = HotSpotReport::default();
        self.query_all(CoreMessage::HotSpots).await.into_iter().for_each(|report| all.extend(report));
        all
    }

    /// Records request latencies on `cores` for `duration`. Returns the result of each core, which
    /// is `None` if it does not respond. Returns `None` if no core can start another recording.
    pub async fn record_latencies(
        &self,
        cores: Range<u16>,
        duration: Duration,
    ) -> Option<Vec<(u16, Option<CoreLatencies>)>> {
        let start = |core: &CoreHandle| {
            let (reply, response) = oneshot::channel();
            let permit = QueryPermit::acquire(&core.recordings, RECORDINGS_MAX)?;
            core.inbox.try_send(CoreMessage::RecordLatencies(duration, reply, permit)).ok().map(|()| response)
        };
        let pending: Vec<_> = cores.map(|core| (core, start(&self.0[usize::from(core)]))).collect();
        if pending.iter().all(|(_, response)| response.is_none()) {
            return None;
        }
        let (deadline, mut recorded) = (tokio::time::Instant::now() + duration + REPORT_WAIT, Vec::new());
        for (core, response) in pending {
            let response = async { tokio::time::timeout_at(deadline, response?).await.ok()?.ok() };
            recorded.push((core, response.await));
        }
        Some(recorded)
    }

    /// The bucket usage on each responsive core.
    pub async fn buckets(&self) -> Vec<BucketsReport> {
        self.query_all(CoreMessage::Buckets).await
    }

    /// Returns the known corruptions of each responsive core.
    pub async fn corruptions(&self) -> Vec<Corruption> {
        self.query_all(CoreMessage::Corruption).await.into_iter().flatten().collect()
    }

    async fn query_all<T>(&self, request: fn(oneshot::Sender<T>, QueryPermit) -> CoreMessage) -> Vec<T> {
        let deadline = tokio::time::Instant::now() + REPORT_WAIT;
        let pending: Vec<_> = self.0.iter().filter_map(|core| core.query(request)).collect();
        let mut responses = Vec::new();
        for receiver in pending {
            if let Ok(Ok(response)) = tokio::time::timeout_at(deadline, receiver).await {
                responses.push(response);
            }
        }
        responses
    }

    /// Waits until the log of each listed core is durable through the given frame.
    pub async fn flush_through(&self, frames: &[(CoreId, u64)]) -> Flushed {
        let deadline = tokio::time::Instant::now() + FLUSH_WAIT;
        let mut pending = Vec::new();
        for (core, frame) in frames {
            let Some(core) = self.0.get(usize::from(core.0)) else { return Flushed::Failed };
            let Some(response) = core.flush_through(*frame) else { return Flushed::NotYet };
            pending.push(response);
        }
        for response in pending {
            match tokio::time::timeout_at(deadline, response).await {
                Ok(Ok(Flushed::Durable)) => {}
                Ok(Ok(other)) => return other,
                Ok(Err(_)) => return Flushed::Failed,
                Err(_) => return Flushed::NotYet,
            }
        }
        Flushed::Durable
    }

    /// Tells every core to begin a scrub pass.
    pub async fn scrub(&self, pass: Pass) {
        for core in &self.0 {
            core.send(CoreMessage::Scrub(pass)).await;
        }
    }

    /// Applies `step` to the backup hold `id` on every core.
    ///
    /// # Errors
    /// The error of the first core on which it fails.
    pub async fn backup_hold(&self, step: BackupHoldStep, id: u64) -> Result<(), BackupHoldError> {
        let mut pending = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::BackupHold(step, id, sender)).await;
            pending.push(receiver);
        }
        let mut all = Ok(());
        for response in pending {
            // A stopped core has no hold.
            all = all.and(response.await.unwrap_or(Err(BackupHoldError::Ended)));
        }
        all
    }

    /// Returns the images of all volumes: the ranges that a backup must copy. They are mutually
    /// consistent only if every core has a backup hold.
    pub async fn images(&self) -> Vec<VolumeImage> {
        let mut images = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::Images(sender)).await;
            images.extend(receiver.await.unwrap_or_default());
        }
        images
    }

    /// Gives every core the TLS settings with another certificate, for connections to come.
    pub async fn renew_tls(&self, settings: &Arc<ServerConfig>) {
        for core in &self.0 {
            core.send(CoreMessage::Tls(settings.clone())).await;
        }
    }

    /// Tells every core that a volume is lost.
    pub async fn lose(&self, volume: VolumeId) {
        for core in &self.0 {
            core.send(CoreMessage::Lost(volume)).await;
        }
    }

    /// Starts a graceful shutdown of every core. Returns the number of requests still in flight.
    pub async fn stop(&self) -> u64 {
        for core in &self.0 {
            core.send(CoreMessage::Stop).await;
        }
        self.reports().await.iter().map(|report| report.in_flight).sum()
    }

    /// Tells every core that is stopping not to wait for requests any more.
    pub async fn stop_now(&self) {
        for core in &self.0 {
            core.send(CoreMessage::StopNow).await;
        }
    }

    /// Authorizes a lock request. `path` is the part of its path that follows `/locks`.
    ///
    /// # Errors
    /// Authentication and authorization errors, or `ServiceUnavailable` if the core has ended.
    pub async fn authorize_lock(
        &self,
        head: Head,
        path: String,
        peer: IpAddr,
    ) -> Result<LockRequest, S3Error> {
        let (reply, decision) = oneshot::channel();
        let message = CoreMessage::AuthorizeLock(Box::new(LockAuthorization { head, path, peer, reply }));
        self.0[0].send(message).await;
        decision.await.unwrap_or_else(|_| Err(ErrorCode::ServiceUnavailable.into()))
    }

    /// Authorizes a request of the admin port by its signer's policies.
    ///
    /// # Errors
    /// Authentication and authorization errors, or `ServiceUnavailable` if the core does not
    /// respond in time.
    pub async fn authorize_admin(&self, request: AdminRequest) -> Result<Verified, S3Error> {
        let (core, (reply, decision)) = (&self.0[0], oneshot::channel());
        let decision = async {
            let permit = core.authorizing.clone().acquire_owned().await.ok()?;
            core.send(CoreMessage::AuthorizeAdmin(Box::new(request), reply, permit)).await;
            decision.await.ok()
        };
        let decision = tokio::time::timeout(REPORT_WAIT, decision).await.ok().flatten();
        let text = "This node cannot check policies now, and accepts only the root credentials.";
        decision.unwrap_or_else(|| Err(S3Error::new(ErrorCode::ServiceUnavailable, text)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn pg_queries_leave_room_for_the_health_check() {
        let (inbox, _core) = stria_runtime::inbox(256);
        let cores = Cores::new(vec![inbox]);
        let mut queries = JoinSet::new();
        for _ in 0..2 * PG_QUERIES_MAX {
            let cores = cores.clone();
            queries.spawn(async move { cores.pg_status(PgId(0)).await });
            yield_now().await;
        }
        assert!(cores.0[0].pg_queries.load(Ordering::Relaxed) >= QUERIES_MAX);
        assert!(cores.0[0].query(CoreMessage::Report).is_some());
    }
}
