//! The one path by which changes of objects are committed, together with their jobs.
//!
//! This path also disposes of a replaced or removed object. It moves to [history](crate::history)
//! if a window or a snapshot needs it. Otherwise the store frees or retires its body with the row,
//! and its parts are deleted once the record has committed.
//!
//! Invariant: there is no await between matching the rules, reading the next sequence number and
//! sequencing the record. A bucket without rules or watchers pays two map lookups.

use std::pin::Pin;

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, Hlc, PgId};
use stria_bucket::{
    events::EventName,
    outbox::{BucketRules, Destination, QueueId, QueueKind},
};
use stria_env::Env;
use stria_store::{Change, Commit, NewBody, Resolved, StoreError};

use super::{Cause, EventDetails, Job, JobOrder, ObjectEvent, Task, job::job_key, queues::Admission};
use crate::{
    calls::{Call, ObjectLocator, Reply},
    codec::encode_value,
    engine::Engine,
    error::EngineError,
    history::HistoryPlan,
    keys::RowKind,
    object::{ObjectMeta, PartTable, Version},
    tier::Restore,
};

/// A write together with the request that makes it, for a bucket whose events somebody receives.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AttributedWrite {
    /// The request.
    pub cause: Cause,
    /// The write. Its error becomes the error of this call.
    pub write: Box<Call>,
}

/// The effect of a record on one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// A new object, version or delete marker.
    Created,
    /// The removal of a version, or of an object in a bucket without versions.
    Removed(Option<Version>),
    Tags,
    Acl {
        is_different: bool,
    },
    Retention,
    Hold,
    Transitioned,
    /// A version has arrived from another bucket or site.
    ReplicaCreated,
    /// Attributes of a version have arrived from another bucket or site.
    ReplicaMerged {
        event: Option<EventName>,
        is_for_peers: bool,
    },
    /// Another site has deleted the version.
    ReplicaRemoved(Version),
    /// A replication job of the version has ended.
    ReplicationEnded {
        /// The id of the destination, if the job has failed.
        failed: Option<u64>,
    },
    RestoreRequested,
    RestoreCompleted,
    RestoreExpired,
}

/// Describes the change of one object to the outbox.
#[derive(Clone, Copy)]
pub(crate) struct ObjectChange<'a> {
    pub(crate) locator: &'a ObjectLocator,
    /// The metadata that the record writes, or that of the version which it removes.
    pub(crate) meta: &'a ObjectMeta,
    pub(crate) kind: ChangeKind,
    /// The object or version that ceases to exist with the record.
    pub(crate) replaced: Option<&'a ObjectMeta>,
    /// Whether the new object takes over the body of the old one, which then cannot become history.
    pub(crate) takes_over_body: bool,
    history: Option<&'a HistoryPlan>,
}

impl<'a> ObjectChange<'a> {
    pub(crate) fn new(locator: &'a ObjectLocator, meta: &'a ObjectMeta, kind: ChangeKind) -> Self {
        let change = Self { locator, meta, kind, replaced: None, takes_over_body: false, history: None };
        match kind {
            ChangeKind::Removed(None) => change.overwriting(Some(meta)),
            ChangeKind::Removed(Some(_)) | ChangeKind::ReplicaRemoved(_) => change.replacing(Some(meta)),
            _ => change,
        }
    }

    /// Notes the object or version whose place the new one takes.
    pub(crate) fn replacing(self, replaced: Option<&'a ObjectMeta>) -> Self {
        Self { replaced, ..self }
    }

    /// Like [`Self::replacing`], for the former content of the key's object row. If that only
    /// repeats a version row, the version stays.
    pub(crate) fn overwriting(self, current: Option<&'a ObjectMeta>) -> Self {
        self.replacing(current.filter(|meta| meta.version.is_none()))
    }

    /// Adds the result of [`History::plan_write`](crate::facets::History::plan_write).
    pub(crate) fn planned(self, history: Option<&'a HistoryPlan>) -> Self {
        Self { history, ..self }
    }

    pub(crate) fn is_creation(&self) -> bool {
        matches!(self.kind, ChangeKind::Created | ChangeKind::ReplicaCreated)
    }

    /// Whether the change makes a difference to snapshots. Attributes of a version do not.
    pub(crate) fn is_creation_or_removal(&self) -> bool {
        self.is_creation() || self.replaced.is_some()
    }

    pub(crate) fn created(locator: &'a ObjectLocator, meta: &'a ObjectMeta) -> Self {
        Self::new(locator, meta, ChangeKind::Created)
    }

    fn event_name(&self, cause: &Cause) -> Option<EventName> {
        use ChangeKind::*;
        Some(match self.kind {
            Created | ReplicaCreated if self.meta.is_delete_marker => match cause.is_lifecycle {
                true => EventName::ExpirationDeleteMarkerCreated,
                false => EventName::DeleteMarkerCreated,
            },
            Created | ReplicaCreated if self.meta.parts.is_some() => {
                cause.implied_event.unwrap_or(EventName::CompleteMultipartUpload)
            }
            Created | ReplicaCreated => cause.implied_event.unwrap_or(EventName::Put),
            Removed(_) if cause.is_lifecycle => EventName::ExpirationDelete,
            Removed(_) | ReplicaRemoved(_) => EventName::Delete,
            Tags if self.meta.tags.is_empty() => EventName::TaggingDelete,
            Tags => EventName::TaggingPut,
            Acl { is_different: true } => EventName::AclPut,
            Transitioned => EventName::Transition,
            RestoreRequested => EventName::RestorePost,
            RestoreCompleted => EventName::RestoreCompleted,
            RestoreExpired => EventName::RestoreDelete,
            ReplicationEnded { failed: Some(_) } => EventName::ReplicationFailed,
            ReplicaMerged { event, .. } => event?,
            Retention => EventName::RetentionPut,
            Hold => EventName::LegalHoldPut,
            Acl { .. } | ReplicationEnded { .. } => return None,
        })
    }

    fn details(&self, rules: Option<&BucketRules>) -> Option<EventDetails> {
        let class = self.meta.storage_class;
        match self.kind {
            ChangeKind::Transitioned => Some(EventDetails::Transition { class }),
            ChangeKind::RestoreCompleted => match self.meta.active_restore(0)? {
                Restore::Done { until_ms } => Some(EventDetails::Restore { class, until_ms }),
                Restore::Ongoing { .. } => None,
            },
            ChangeKind::ReplicationEnded { failed } => {
                let target = rules?.replication.iter().find(|it| Some(it.destination.id()) == failed)?;
                let rule = target.rule_for(&self.locator.key, &self.meta.tags, self.meta.version_kind());
                Some(EventDetails::Replication {
                    rule: rule.map(|rule| rule.id.clone()).unwrap_or_default(),
                    bucket: target.rules.first()?.bucket.clone(),
                })
            }
            _ => None,
        }
    }

    fn event(
        &self,
        rules: Option<&BucketRules>,
        cause: Cause,
        time_ms: u64,
        hlc: Hlc,
    ) -> Option<ObjectEvent> {
        let (version, has_content) = match self.kind {
            ChangeKind::Removed(version) => (version, false),
            ChangeKind::ReplicaRemoved(version) => (Some(version), false),
            _ => (self.meta.version, !self.meta.is_delete_marker),
        };
        let content = has_content.then_some((self.meta.size, self.meta.etag));
        let (name, key) = (self.event_name(&cause)?, self.locator.key.clone());
        let details = self.details(rules);
        Some(ObjectEvent { name, key, version, content, time_ms, hlc, details, cause })
    }

    /// Asserts that no client or lifecycle rule removes a version under a legal hold. Retention
    /// cannot be asserted here, because the clock may have gone back since it was checked.
    fn assert_respects_hold(&self) {
        let is_removal = matches!(self.kind, ChangeKind::Removed(_));
        assert!(!is_removal || self.meta.lock.hold != Some(true), "a version under a legal hold is removed");
    }
}

/// The rows that the outbox adds to one record.
#[derive(Default)]
pub(crate) struct JobBatch {
    pub(crate) jobs: Vec<(QueueId, Job)>,
    /// Other rows, whose keys are known to have no row yet.
    pub(crate) new_rows: Vec<Change>,
    pub(crate) watched: Vec<(BucketId, ObjectEvent)>,
    /// Whether the jobs are added even to a full queue, because the caller bounds their number.
    pub(crate) ignores_limit: bool,
    /// The blocking queues that have admitted the record's jobs, and so never get a gap instead.
    pub(crate) admitted: Vec<QueueId>,
}

impl JobBatch {
    pub(crate) fn push(&mut self, queue: QueueId, job: Job) {
        self.jobs.push((queue, job));
    }
}

/// A sequenced record that may contain jobs.
pub(crate) struct ChangeCommit<'a, E: Env> {
    commit: Commit,
    /// Boxed, so that most writes carry only a null pointer across their await.
    effects: Option<Box<Effects<'a, E>>>,
}

/// The work that follows the commit of a record.
struct Effects<'a, E: Env> {
    engine: &'a Engine<E>,
    pg: PgId,
    queues: Vec<QueueId>,
    watched: Vec<(BucketId, ObjectEvent)>,
    /// The parts of the objects that the record has replaced or removed.
    orphaned_parts: Vec<(BucketId, PartTable)>,
}

impl<'a, E: Env> Effects<'a, E> {
    fn new(engine: &'a Engine<E>, pg: PgId) -> Self {
        Self { engine, pg, queues: Vec::new(), watched: Vec::new(), orphaned_parts: Vec::new() }
    }
}

impl<E: Env> ChangeCommit<'_, E> {
    pub(crate) fn pg_seq(&self) -> u64 {
        self.commit.pg_seq()
    }

    pub(crate) async fn wait_until_written(&self) -> Result<(), StoreError> {
        self.commit.wait_until_written().await
    }

    /// Waits until the record is committed, and then does the work that follows from it.
    pub(crate) async fn wait(self) -> Result<(), StoreError> {
        let pg_seq = self.commit.pg_seq();
        self.commit.wait().await?;
        if let Some(effects) = self.effects {
            let Effects { engine, pg, queues, watched, orphaned_parts } = *effects;
            for (bucket, parts) in &orphaned_parts {
                engine.retire_parts(pg, *bucket, parts);
            }
            let outbox = &engine.0.outbox;
            watched
                .into_iter()
                .for_each(|(bucket, event)| outbox.watches.borrow_mut().push(bucket, pg_seq, event));
            if !queues.is_empty() {
                outbox.ready.borrow_mut().extend(queues.into_iter().map(|queue| (pg, queue)));
                outbox.changed.notify_all();
            }
        }
        Ok(())
    }
}

impl<E: Env> Engine<E> {
    pub(crate) async fn attributed_write(&self, call: AttributedWrite) -> Result<Box<Reply>, EngineError> {
        let engine = self.on_behalf_of(call.cause);
        let write: Pin<Box<dyn Future<Output = Reply>>> = Box::pin(call.write.run(&engine));
        write.await.into_result().map(Box::new)
    }

    /// Whether this handle acts for a lifecycle rule.
    pub(crate) fn is_lifecycle(&self) -> bool {
        self.1.as_ref().is_some_and(|cause| cause.is_lifecycle)
    }

    /// Sequences `changes`, which have the effect `described` on an object, with their jobs.
    pub(crate) fn commit_change(
        &self,
        changes: Vec<Change>,
        described: &[ObjectChange<'_>; 1],
    ) -> Result<ChangeCommit<'_, E>, EngineError> {
        self.commit_changes(described[0].locator.pg, changes, described)
    }

    /// Like [`Self::commit_change`], for any number of objects of one bucket.
    pub(crate) fn commit_changes(
        &self,
        pg: PgId,
        changes: Vec<Change>,
        described: &[ObjectChange<'_>],
    ) -> Result<ChangeCommit<'_, E>, EngineError> {
        self.commit_changes_with(pg, changes, described, JobBatch::default())
    }

    /// Like [`Self::commit_changes`], for a record that also has the jobs of `batch`.
    pub(crate) fn commit_changes_with(
        &self,
        pg: PgId,
        mut changes: Vec<Change>,
        described: &[ObjectChange<'_>],
        mut batch: JobBatch,
    ) -> Result<ChangeCommit<'_, E>, EngineError> {
        let outbox = &self.0.outbox;
        for change in described {
            change.assert_respects_hold();
            if change.is_creation() {
                self.rewrapping().check_key_fence(&change.meta.seal)?;
            }
            self.ledgers().check_ledger_change(change, &changes)?;
            let rules = outbox.rules(change.locator.bucket);
            if outbox.has_listeners(change.locator.bucket) {
                self.add_event_jobs(rules.as_deref(), change, &mut batch)?;
            }
            if rules.is_some() || change.meta.replication.is_some() {
                self.replication().add_replication_jobs(rules.as_deref(), change, &mut changes, &mut batch);
            }
        }
        let (mut history_held, mut orphaned_parts) = (Vec::new(), Vec::new());
        for change in described {
            match self.add_history(change, &mut changes)? {
                Some(held) => history_held.push(held),
                None => orphaned_parts.extend(
                    change.replaced.and_then(|meta| Some((change.locator.bucket, meta.parts.clone()?))),
                ),
            }
        }
        let mut commit = self.commit_jobs(pg, changes, batch)?;
        if !orphaned_parts.is_empty() {
            commit.effects.get_or_insert_with(|| Box::new(Effects::new(self, pg))).orphaned_parts =
                orphaned_parts;
        }
        Ok(commit)
    }

    /// Applies the history plan of `change`. Returns a hold of the new history row, if there is
    /// one.
    fn add_history(
        &self,
        change: &ObjectChange<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<Option<Resolved<E>>, EngineError> {
        let (history, locator) = (self.history(), change.locator);
        debug_assert!(
            change.history.is_some()
                || !change.is_creation_or_removal()
                || !history.needs_plan(locator.pg, locator.bucket),
            "a write bypasses the history of its bucket"
        );
        if change.is_creation() {
            history.stamp_created(change.history, locator, change.meta, changes);
        }
        match change.history.zip(change.replaced) {
            Some((plan, replaced)) => history.keep_replaced(plan, locator, replaced, changes),
            None => Ok(None),
        }
    }

    /// Sequences the notifications for a key that DeleteObjects has not found, as S3 sends them.
    /// Change feeds and watchers get nothing, because nothing has changed. Returns `None` if there
    /// is nothing to send, or no space for it.
    pub(crate) fn commit_missing_deletion(
        &self,
        locator: &ObjectLocator,
    ) -> Result<Option<ChangeCommit<'_, E>>, EngineError> {
        let is_reported = self.1.as_ref().is_some_and(|cause| cause.implied_event == Some(EventName::Delete));
        if !is_reported || self.admit_row(locator.bucket).is_err() {
            return Ok(None);
        }
        let meta = ObjectMeta::new(0, [0; 16]);
        let change = ObjectChange::new(locator, &meta, ChangeKind::Removed(None));
        let mut batch = JobBatch::default();
        self.add_event_jobs(self.0.outbox.rules(locator.bucket).as_deref(), &change, &mut batch)?;
        batch.watched.clear();
        // A record needs at least one row, and a full queue that has its gap takes none.
        batch.jobs.retain(|(queue, _)| {
            queue.kind == QueueKind::Event
                && (batch.admitted.contains(queue)
                    || self.queues().admission(locator.pg, *queue) != Admission::Covered)
        });
        (!batch.jobs.is_empty()).then(|| self.commit_jobs(locator.pg, Vec::new(), batch)).transpose()
    }

    /// Fails with `OutboxFull` unless `queue` takes another job.
    pub(crate) fn check_queue_is_open(&self, pg: PgId, queue: QueueId) -> Result<(), EngineError> {
        if self.queues().admission(pg, queue) == Admission::Open {
            Ok(())
        } else {
            Err(EngineError::OutboxFull)
        }
    }

    /// Fails with `OutboxFull` unless the blocking `queue` takes the event of `change`.
    fn check_blocking_queue(&self, queue: QueueId, change: &ObjectChange<'_>) -> Result<(), EngineError> {
        let pg = change.locator.pg;
        match change.kind {
            // The failed job stays in its own queue, whose limit therefore bounds these events.
            ChangeKind::ReplicationEnded { .. } => Ok(()),
            ChangeKind::Removed(_) | ChangeKind::ReplicaRemoved(_)
                if self.queues().has_reserve(pg, queue) =>
            {
                Ok(())
            }
            _ => self.check_queue_is_open(pg, queue),
        }
    }

    fn add_event_jobs(
        &self,
        rules: Option<&BucketRules>,
        change: &ObjectChange<'_>,
        batch: &mut JobBatch,
    ) -> Result<(), EngineError> {
        let (bucket, created_ms) = (change.locator.bucket, self.0.store.wall_ms());
        let cause = self.1.as_deref().cloned().unwrap_or_default();
        let Some(event) = change.event(rules, cause, created_ms, self.0.store.next_hlc()) else {
            return Ok(());
        };
        if self.0.outbox.watches.borrow().contains(bucket) {
            batch.watched.push((bucket, event.clone()));
        }
        let Some(rules) = rules else { return Ok(()) };
        let mut add = |destination: Destination, rule: &str, is_minio| {
            let queue = destination.queue(bucket);
            let event = if is_minio { event.clone().with_metadata(change.meta) } else { event.clone() };
            batch.jobs.push((queue, Job::of_event(rules, destination, rule, is_minio, event)));
        };
        for (target, rule) in rules.notifications_of(event.name, &event.key) {
            let destination = Destination::Remote(target.remote);
            if target.blocks_when_full {
                self.check_blocking_queue(destination.queue(bucket), change)?;
                batch.admitted.push(destination.queue(bucket));
            }
            add(destination, &rule.id, rule.is_minio);
        }
        if let Some(feed) = rules.change_feed.filter(|_| !event.name.is_lock_change()) {
            add(Destination::ChangeFeed(feed.id), "changes", false);
        }
        Ok(())
    }

    /// Sequences `changes` and the rows of `batch` as one record. The jobs of a full queue are
    /// replaced by a gap, unless its last job is one.
    pub(crate) fn commit_jobs(
        &self,
        pg: PgId,
        mut changes: Vec<Change>,
        batch: JobBatch,
    ) -> Result<ChangeCommit<'_, E>, EngineError> {
        let JobBatch { jobs, mut new_rows, watched, ignores_limit, admitted } = batch;
        if jobs.is_empty() && new_rows.is_empty() && watched.is_empty() {
            return Ok(ChangeCommit { commit: self.commit_with_layout(pg, changes)?, effects: None });
        }
        let store = &self.0.store;
        let pg_seq = store.last_record(pg) + 1;
        let (mut added, mut dropped) = (Vec::<(QueueId, JobOrder, Job)>::new(), Vec::new());
        for (index, (queue, job)) in (1..).zip(jobs) {
            let is_admitted = ignores_limit || admitted.contains(&queue);
            let admission = if is_admitted { Admission::Open } else { self.queues().admission(pg, queue) };
            if admission == Admission::Open {
                added.push((queue, JobOrder { pg_seq, index }, job));
                continue;
            }
            if admission == Admission::NeedsGap && !dropped.contains(&queue) {
                added.push((queue, JobOrder::end_of(pg_seq), Job { task: Task::Gap, ..job }));
            }
            dropped.push(queue);
        }
        let mut lengths = Vec::with_capacity(added.len());
        for (queue, order, job) in &added {
            let meta = encode_value(job);
            lengths.push(meta.len());
            new_rows.push(Change::Put {
                key: job_key(RowKind::Job, *queue, *order),
                meta,
                body: NewBody::None,
            });
        }
        let _held = store.resolve_new(pg, &new_rows.iter().map(Change::key).collect::<Vec<_>>());
        changes.append(&mut new_rows);
        let commit = self.commit_with_layout(pg, changes)?;
        assert_eq!(commit.pg_seq(), pg_seq, "job keys contain the number of their record");
        for ((queue, order, job), length) in added.iter().zip(lengths) {
            self.queues().count_added(pg, *queue, *order, job, length);
        }
        dropped
            .into_iter()
            .for_each(|queue| self.queues().count_totals(pg, queue, |totals| totals.dropped += 1));
        let queues = added.into_iter().map(|(queue, ..)| queue).collect();
        Ok(ChangeCommit {
            commit,
            effects: Some(Box::new(Effects { queues, watched, ..Effects::new(self, pg) })),
        })
    }
}
