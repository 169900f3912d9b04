//! Messages from the control thread to the data cores, and the handle that sends them.
//!
//! Each core has a bounded inbox. The control thread never blocks on a full inbox, and it limits
//! its outstanding queries per core, so that monitoring cannot fill the inbox of a hung core.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use rustls::ServerConfig;
use stria_base::{CoreId, VolumeId};
use stria_http::Head;
use stria_meta::Snapshot;
use stria_node::Pass;
use stria_runtime::{Inbox, InboxFull};
use stria_s3::{ErrorCode, S3Error};
use stria_store::{BackupHoldError, Corruption, VolumeImage};
use tokio::sync::oneshot;

use super::control::LockRequest;
use crate::telemetry::{
    hot_keys::HotKey,
    metrics::{BucketsReport, CoreReport},
};

/// What the control thread tells a data core.
pub enum CoreMessage {
    /// Buckets changed: the core takes the new snapshot and confirms that.
    Snapshot(Arc<Snapshot>, oneshot::Sender<()>),
    /// Asks for a copy of the core's counters.
    Report(oneshot::Sender<CoreReport>, Asked),
    /// Gives the core new TLS settings for connections to come.
    Tls(Arc<ServerConfig>),
    /// Tells the core to begin a scrub pass.
    Scrub(Pass),
    /// Asks which keys are asked for most on the core, and makes it count them for the next seconds.
    HotKeys(oneshot::Sender<Vec<HotKey>>, Asked),
    /// Asks what each bucket has on the core.
    Buckets(oneshot::Sender<BucketsReport>, Asked),
    /// Asks for a copy of what the core knows to be damaged.
    Corruption(oneshot::Sender<Vec<Corruption>>, Asked),
    /// Asks the core to flush its log up to the frame with this number, that frame included, and to say how this ended.
    FlushThrough(u64, oneshot::Sender<Flushed>, Asked),
    /// Asks the core to begin, renew or end the quarantine for the backup with this number.
    Quarantine(QuarantineStep, u64, oneshot::Sender<Result<(), BackupHoldError>>),
    /// Asks what a backup has to copy of each of the core's volumes (its image).
    Images(oneshot::Sender<Vec<VolumeImage>>),
    /// Asks the core to authorize a lock request that arrived on the admin port.
    AuthorizeLock(Box<LockAuthorization>),
    /// Tells the core that a volume is lost: what is written to the volume now would be gone after a restart.
    Lost(VolumeId),
    /// Tells the core to finish what is in flight, make it durable, and end.
    Stop,
    /// Tells the core that is stopping to cut off what is still in flight.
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

/// What a backup asks of the cores while it copies their volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuarantineStep {
    /// The quarantine begins: from now on the cores do not reuse space that comes free.
    Begin,
    /// The quarantine goes on. Without this step it would end by itself after some seconds.
    Renew,
    /// The quarantine ends: the cores may reuse the space.
    End,
}

/// How the wait for the write of a receipt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// The write is on stable media, on all its cores.
    Durable,
    /// A log failed, or its core has ended: it is unknown whether the write is durable.
    Failed,
    /// The write is not durable yet, or too many receipts wait already.
    NotYet,
    /// The receipt names a log frame that was never written: no answer had such a receipt.
    Never,
}

/// How long a core may take to answer with its counters before it counts as hung.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// Longest wait until the write of a receipt is durable.
const FLUSH_WAIT: Duration = Duration::from_secs(30);

/// Largest number of questions that a core may have unanswered: monitoring must not fill the inbox of a core that hangs.
const REPORTS_ASKED_MAX: u32 = 8;

/// Largest number of receipts that may wait for a core at once. They are counted apart from other questions, because otherwise
/// many waiting clients would make the core seem hung.
const FLUSHING_MAX: u32 = 64;

/// Pause between two attempts to reach a core whose inbox is full.
const INBOX_RETRY: Duration = Duration::from_millis(1);

/// Counts one question to a core as unanswered for as long as this value lives.
pub struct Asked(Arc<AtomicU32>);

impl Asked {
    fn one_more(count: &Arc<AtomicU32>, most: u32) -> Option<Self> {
        let asked = Self(count.clone());
        (count.fetch_add(1, Ordering::Relaxed) < most).then_some(asked)
    }
}

impl Drop for Asked {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How the control thread reaches one core, and how many questions the core has unanswered.
#[derive(Clone)]
struct Reach {
    inbox: Inbox<CoreMessage>,
    asked: Arc<AtomicU32>,
    flushing: Arc<AtomicU32>,
}

impl Reach {
    /// Sends a message to the core; waits for room in the core's inbox without blocking the control thread.
    async fn send(&self, mut message: CoreMessage) {
        while let Err(InboxFull(back)) = self.inbox.try_send(message) {
            message = back;
            tokio::time::sleep(INBOX_RETRY).await;
        }
    }

    /// Asks the core a question; `None` when too many questions wait already.
    fn ask<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<T>, Asked) -> CoreMessage,
    ) -> Option<oneshot::Receiver<T>> {
        let (sender, receiver) = oneshot::channel();
        let asked = Asked::one_more(&self.asked, REPORTS_ASKED_MAX)?;
        self.inbox.try_send(question(sender, asked)).is_ok().then_some(receiver)
    }

    /// Asks the core to make its log durable through `frame`; `None` when too many such questions wait already.
    fn flush_through(&self, frame: u64) -> Option<oneshot::Receiver<Flushed>> {
        let (sender, receiver) = oneshot::channel();
        let asked = Asked::one_more(&self.flushing, FLUSHING_MAX)?;
        self.inbox.try_send(CoreMessage::FlushThrough(frame, sender, asked)).is_ok().then_some(receiver)
    }
}

/// All cores, as the control thread reaches them.
#[derive(Clone)]
pub struct Cores(Vec<Reach>);

impl Cores {
    /// Reaches the cores through their inboxes, which are in the order of the cores' ids.
    #[must_use]
    pub fn new(inboxes: Vec<Inbox<CoreMessage>>) -> Self {
        let reach = |inbox| Reach { inbox, asked: Arc::default(), flushing: Arc::default() };
        Self(inboxes.into_iter().map(reach).collect())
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
            // The wait fails only for a core that has ended, and such a core answers no more requests from its old snapshot.
            let _ = receiver.await;
        }
    }

    /// The counters of every core; a core that has ended, or does not answer within two seconds, is left out.
    pub async fn reports(&self) -> Vec<CoreReport> {
        self.ask_all(CoreMessage::Report).await
    }

    /// The keys that are asked for most on every core that answers. The cores count them for the next seconds only.
    pub async fn hot_keys(&self) -> Vec<HotKey> {
        self.ask_all(CoreMessage::HotKeys).await.into_iter().flatten().collect()
    }

    /// What the buckets have on every core that answers.
    pub async fn buckets(&self) -> Vec<BucketsReport> {
        self.ask_all(CoreMessage::Buckets).await
    }

    /// What every core that answers knows to be damaged.
    pub async fn damage(&self) -> Vec<Corruption> {
        self.ask_all(CoreMessage::Corruption).await.into_iter().flatten().collect()
    }

    async fn ask_all<T>(&self, question: fn(oneshot::Sender<T>, Asked) -> CoreMessage) -> Vec<T> {
        let deadline = tokio::time::Instant::now() + REPORT_WAIT;
        let asked: Vec<_> = self.0.iter().filter_map(|core| core.ask(question)).collect();
        let mut answers = Vec::new();
        for receiver in asked {
            if let Ok(Ok(answer)) = tokio::time::timeout_at(deadline, receiver).await {
                answers.push(answer);
            }
        }
        answers
    }

    /// Waits until the log of each core in `frames` is on stable media, up to the frame whose number stands beside the core.
    pub async fn flush_through(&self, frames: &[(CoreId, u64)]) -> Flushed {
        let deadline = tokio::time::Instant::now() + FLUSH_WAIT;
        let mut asked = Vec::new();
        for (core, frame) in frames {
            let Some(core) = self.0.get(usize::from(core.0)) else { return Flushed::Failed };
            let Some(answer) = core.flush_through(*frame) else { return Flushed::NotYet };
            asked.push(answer);
        }
        for answer in asked {
            match tokio::time::timeout_at(deadline, answer).await {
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

    /// Takes a step of the quarantine for the backup `id` on every core.
    ///
    /// # Errors
    /// The error of the first core that has no quarantine.
    pub async fn quarantine(&self, step: QuarantineStep, id: u64) -> Result<(), BackupHoldError> {
        let mut asked = Vec::new();
        for core in &self.0 {
            let (sender, receiver) = oneshot::channel();
            core.send(CoreMessage::Quarantine(step, id, sender)).await;
            asked.push(receiver);
        }
        let mut all = Ok(());
        for answer in asked {
            // A core that has ended has no quarantine.
            all = all.and(answer.await.unwrap_or(Err(BackupHoldError::Ended)));
        }
        all
    }

    /// The images of all volumes: what a backup has to copy of each. They fit together only when every core had a
    /// quarantine before this call.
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

    /// Tells every core to end once the requests under way are answered. Returns how many these are.
    pub async fn stop(&self) -> u64 {
        for core in &self.0 {
            core.send(CoreMessage::Stop).await;
        }
        self.reports().await.iter().map(|report| report.under_way).sum()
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
}
