//! The outbox: background work that is stored as rows of a PG.
//!
//! A change that owes a notification or a replica adds one *job* row per destination to the record
//! that makes the change. A job therefore exists if and only if its change is committed, and it is
//! replicated, failed over and recovered like any other row. The PG's primary runs committed jobs
//! (see `stria_services::outbox`) and then deletes them, so delivery is at least once.
//!
//! The jobs of one bucket and destination form a *queue*, ordered by the sequence numbers of their
//! records. The rows lie outside the bucket's key range and outlive the bucket.
//!
//! A full queue gets one *gap* job and nothing more until it has drained to 90 %. The gap of a
//! notification queue is delivered as an event of its own, and that of a replication queue starts a
//! scan for the versions that are still pending. A *blocking* notification queue never gets a gap,
//! but refuses the change instead.
//!
//! Everything here runs on the PG's owner shard.

mod commit;
mod event;
mod feed;
mod job;
mod maintain;
mod queues;
mod reads;
mod restore;
mod watch;

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use stria_base::{BucketId, Hlc, PgId, SiteName};
use stria_bucket::outbox::{BucketRules, OutboxRules, QueueId};
use stria_env::sync::{Notified, Notify, Semaphore};

pub use self::{
    commit::AttributedWrite,
    event::{Cause, EventDetails, ObjectEvent},
    feed::{ChangesPage, FeedPosition, ReadChanges},
    job::{FailedJob, Job, JobOrder, ReplicationTask, Task, describe_row},
    maintain::{
        Completion, JobResult, ListFailedJobs, ListPendingJobs, MaintainQueue, QueueAction, SentVersion,
    },
    queues::{GetQueues, QueuePart, QueueStats, QueueTotals},
    reads::ReportRead,
    watch::{PollWatch, WatchPage, WatchPosition},
};
pub(crate) use self::{
    commit::{ChangeCommit, ChangeKind, JobBatch, ObjectChange},
    job::scan_key,
    queues::JOB_BYTES,
};
use self::{queues::PgQueues, watch::Watches};
use crate::{bucket_replication::SCAN_STEP_BYTES, object::VersionId};

/// The number of jobs that one step reads, completes or adds.
pub const PAGE_JOBS: usize = 256;

/// The options of one shard's outbox.
#[derive(Clone, Copy, Debug)]
pub struct OutboxConfig {
    /// The number of rows at which a queue is full, over all PGs of its bucket.
    pub queue_rows_max: u64,
    /// The name of this site in version ids.
    pub site: SiteName,
    /// Shifts the clock of version ids and of the skew check, for trials.
    pub clock_offset_ms: i64,
    /// The memory for the pages of replication scans, in bytes. It is read at the first scan.
    pub scan_memory_bytes: u64,
}

impl Default for OutboxConfig {
    fn default() -> Self {
        Self {
            queue_rows_max: 10_000_000,
            site: SiteName::default(),
            clock_offset_ms: 0,
            scan_memory_bytes: 2 * SCAN_STEP_BYTES,
        }
    }
}

/// The in-memory state of one shard's outbox. All of it can be rebuilt from the rows and the rules.
#[derive(Default)]
pub struct Outbox {
    config: Cell<OutboxConfig>,
    rules: RefCell<Arc<OutboxRules>>,
    /// The part of `rules` for the buckets that are replicated.
    replicated: RefCell<OutboxRules>,
    /// The number of buckets whose rules ask for the event of an expired restore.
    restore_listeners: Cell<usize>,
    pgs: RefCell<BTreeMap<PgId, PgQueues>>,
    loaded: Notify,
    totals: RefCell<BTreeMap<QueueId, QueueTotals>>,
    /// The largest queues, while the outbox takes too much of the volume.
    oversized: RefCell<BTreeSet<QueueId>>,
    /// The queues that have got jobs since the runner last asked.
    ready: RefCell<BTreeSet<(PgId, QueueId)>>,
    changed: Notify,
    watches: RefCell<Watches>,
    last_stamp: Cell<Hlc>,
    scan_memory: OnceCell<Rc<Semaphore>>,
}

impl Outbox {
    /// The options.
    #[must_use]
    pub fn config(&self) -> OutboxConfig {
        self.config.get()
    }

    /// Sets the options.
    pub fn configure(&self, config: OutboxConfig) {
        self.config.set(config);
    }

    /// The memory that the scans of this shard share. It suffices for at least one step.
    pub(crate) fn scan_memory(&self) -> &Rc<Semaphore> {
        self.scan_memory.get_or_init(|| Semaphore::new(self.config().scan_memory_bytes.max(SCAN_STEP_BYTES)))
    }

    /// Applies the rules of a new metadata snapshot to all later commits.
    pub fn set_rules(&self, rules: &Arc<OutboxRules>) {
        let before = self.rules.replace(rules.clone());
        if Arc::ptr_eq(&before, rules) {
            return;
        }
        let changes = rules.changes_since(&before);
        for change in &changes {
            match change.new.filter(|rules| !rules.replication.is_empty()) {
                Some(rules) => self.replicated.borrow_mut().insert(*change.key, rules.clone()),
                None => self.replicated.borrow_mut().remove(change.key),
            };
            let listeners = |rules: Option<&Arc<BucketRules>>| {
                usize::from(
                    rules
                        .is_some_and(|rules| rules.has_event(stria_bucket::events::EventName::RestoreDelete)),
                )
            };
            self.restore_listeners
                .set(self.restore_listeners.get() + listeners(change.new) - listeners(change.old));
        }
        if changes.iter().any(|change| change.new.is_none()) {
            self.totals.borrow_mut().retain(|queue, _| rules.contains_key(&queue.bucket));
        }
        self.changed.notify_all();
    }

    /// Whether the rules of any bucket ask for the event of an expired restore.
    #[must_use]
    pub fn has_restore_listeners(&self) -> bool {
        self.restore_listeners.get() > 0
    }

    /// The rules of all buckets.
    #[must_use]
    pub fn all_rules(&self) -> Arc<OutboxRules> {
        self.rules.borrow().clone()
    }

    /// The rules of one bucket, if it has any.
    #[must_use]
    pub fn rules(&self, bucket: BucketId) -> Option<Arc<BucketRules>> {
        self.rules.borrow().get(&bucket).cloned()
    }

    /// Whether changes of `bucket` may cause events, so that writes should name their [`Cause`].
    #[must_use]
    pub fn has_listeners(&self, bucket: BucketId) -> bool {
        self.rules.borrow().get(&bucket).is_some_and(|rules| rules.has_events()) || self.is_watched(bucket)
    }

    /// Whether a client is watching the events of `bucket` on this shard.
    #[must_use]
    pub fn is_watched(&self, bucket: BucketId) -> bool {
        self.watches.borrow().contains(bucket)
    }

    pub(crate) fn is_replicated(&self, bucket: BucketId) -> bool {
        self.rules.borrow().get(&bucket).is_some_and(|rules| !rules.replication.is_empty())
    }

    /// Completes when the rules change or [`Self::take_ready`] has something to return.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Returns the queues that have got committed jobs since the last call.
    #[must_use]
    pub fn take_ready(&self) -> BTreeSet<(PgId, QueueId)> {
        self.ready.take()
    }

    /// The clock of version ids, given the wall clock.
    #[must_use]
    pub fn site_clock_ms(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_add_signed(self.config().clock_offset_ms)
    }

    /// Returns a stamp of this site that is above `floor`.
    ///
    /// The clock restarts from the wall clock if it leads by more than other sites accept. One
    /// jump of the wall clock would otherwise block the replication of all later writes.
    pub(crate) fn next_stamp(&self, wall_ms: u64, floor: VersionId) -> VersionId {
        let (now_ms, last) = (self.site_clock_ms(wall_ms), self.last_stamp.get());
        let is_ahead = last.wall_ms() > now_ms + stria_base::hlc::HLC_SKEW_MS_MAX;
        let hlc = Hlc::new(now_ms, 0).max(Hlc(if is_ahead { 0 } else { last.0 + 1 }));
        self.last_stamp.set(hlc);
        VersionId::at_site(hlc.max(Hlc(floor.hlc().0.saturating_add(1))), self.config().site)
    }
}
