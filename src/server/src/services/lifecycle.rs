//! The lifecycle job of one core. Once a day, and whenever rules change, it evaluates the rules for
//! all versions and uploads in the core's placement groups, and expires or transitions those that
//! are due.
//!
//! Invariant: `stria_bucket::lifecycle` makes the decision, and the engine applies it only if the
//! version has not changed since. Once rules are removed, they are applied to no further page. The
//! job is throttled to `--maintenance-share`.

use std::{cell::Cell, collections::BTreeMap, ops::Range, rc::Rc, sync::Arc};

use stria_base::{PgId, Throttle};
use stria_bucket::{
    TagSet,
    lifecycle::{Lifecycle, Subject, Verdict, VersionState},
};
use stria_engine::{
    EngineError,
    calls::{
        AbortUpload, ListUploads, ListVersions, Lookup, MetadataChange, ObjectLocator, UpdateMetadata,
        UploadLocator,
    },
    codec::RowHead,
    expire::{self, Expire},
    object::{Version, VersionId, VersionSelector},
    version_list::{VersionEntry, VersionQuery},
};
use stria_env::{Env, sync::join_all};
use stria_gateway::{
    context::{CoreState, ShardState},
    handlers::{stored_class, wire_class},
    telemetry::metrics::lifecycle::{ActionCounts, LifecycleAction},
};
use stria_jobs::{Job, JobError, Priority, Schedule};
use stria_meta::{Bucket, Snapshot};
use stria_peer::clock;

use super::tier::TierSchedule;

/// Interval at which the job checks whether rules are due, in nanoseconds.
const POLL_INTERVAL_NS: u64 = 250_000_000;
/// The number of versions or uploads evaluated per step.
const PAGE_ENTRIES: usize = 256;

/// The rules last applied to a bucket, and the time range (in milliseconds since 1970) in which
/// they need not be applied again.
struct LastPass {
    rules: Lifecycle,
    valid_ms: Range<u64>,
}

/// Applies the lifecycle rules of all buckets to the placement groups of this core.
pub(super) struct LifecycleJob {
    state: Rc<ShardState>,
    throttle: Throttle,
    tiering: TierSchedule,
    /// The last pass over each bucket that has rules, by bucket id.
    last_passes: BTreeMap<u64, LastPass>,
    /// No bucket is due as long as the metadata is this snapshot and the time is in this range.
    idle: Option<(Arc<Snapshot>, Range<u64>)>,
}

impl LifecycleJob {
    /// Creates the job for the core that `state` belongs to.
    #[must_use]
    pub(super) fn new(state: Rc<ShardState>, throttle: Throttle, tiering: TierSchedule) -> Self {
        Self { state, throttle, tiering, last_passes: BTreeMap::new(), idle: None }
    }

    /// Applies the rules of a bucket in the PGs that this core serves. Returns when they have to be
    /// applied next, in milliseconds since 1970: at midnight, or sooner if something has failed.
    async fn apply(&self, bucket: &Bucket, rules: &Lifecycle) -> u64 {
        let (state, pass) = (&self.state, Pass::new(&self.state, bucket, rules, self.throttle));
        for pg in state.pgs_of(bucket).filter(|pg| state.router.is_serving(*pg)) {
            let transitions = || pass.actions.get()[LifecycleAction::Moved as usize];
            let before = transitions();
            pass.visit(pg).await;
            if transitions() > before {
                self.tiering.wake(pg);
            }
        }
        let Pass { begun_ms, day_ms, .. } = pass;
        if pass.finish().is_ok() { (begun_ms / day_ms + 1) * day_ms } else { begun_ms + day_ms.div_ceil(24) }
    }
}

/// Applies the lifecycle rules of `bucket` in all its PGs, at full speed.
///
/// # Errors
/// The first failure of the store.
pub(super) async fn run_now(state: &CoreState, bucket: &Bucket) -> Result<(), EngineError> {
    let Some(rules) = &bucket.settings.lifecycle else { return Ok(()) };
    let pass = Pass::new(state, bucket, rules, Throttle::time_share(100));
    for pg in state.pgs_of(bucket) {
        pass.visit(pg).await;
    }
    pass.finish()
}

impl Job for LifecycleJob {
    fn name(&self) -> &'static str {
        "lifecycle"
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        self.throttle
    }

    fn schedule(&self) -> Schedule {
        Schedule::every(POLL_INTERVAL_NS)
    }

    fn is_due(&self) -> bool {
        let is_idle = self.idle.as_ref().is_some_and(|(snapshot, valid_ms)| {
            Arc::ptr_eq(snapshot, &self.state.snapshot.borrow()) && valid_ms.contains(&self.state.now_ms())
        });
        !is_idle && !self.state.stopping.get() && may_expire(&self.state)
    }

    /// Never fails: a pass logs its own errors, and only the affected bucket is retried.
    async fn run(&mut self) -> Result<(), JobError> {
        if !self.is_due() {
            return Ok(());
        }
        let (now_ms, snapshot) = (self.state.now_ms(), self.state.snapshot.borrow().clone());
        let mut passes = BTreeMap::new();
        for bucket in snapshot.buckets.values() {
            let Some(rules) = &bucket.settings.lifecycle else { continue };
            let last = match self.last_passes.remove(&bucket.id) {
                Some(last) if last.rules == *rules && last.valid_ms.contains(&now_ms) => last,
                _ => LastPass { rules: rules.clone(), valid_ms: now_ms..self.apply(bucket, rules).await },
            };
            passes.insert(bucket.id, last);
        }
        let from_ms = passes.values().map(|last| last.valid_ms.start).max().unwrap_or(0);
        let to_ms = passes.values().map(|last| last.valid_ms.end).min().unwrap_or(u64::MAX);
        (self.last_passes, self.idle) = (passes, Some((snapshot, from_ms..to_ms)));
        Ok(())
    }
}

/// Whether this node may act on lifecycle rules. Without its metadata lease the rules may have been
/// removed, and a node with a wrong clock leaves expiry to the others.
fn may_expire(state: &CoreState) -> bool {
    state.shared.lease.allows_writes() && !clock::is_wrong()
}

/// A version of a key, and whether it is current, noncurrent or a delete marker without older
/// versions.
struct ListedVersion {
    key: Box<[u8]>,
    version: (VersionId, RowHead),
    standing: VersionState,
}

/// Classifies the entries of a version listing as current, noncurrent, or a delete marker without
/// older versions. The listing is in key order, with the newest version of each key first.
#[derive(Default)]
struct VersionClassifier {
    key: Box<[u8]>,
    /// The [`VersionEntry::stored_ms`] of the version listed just before; `None` before the
    /// first one. If that version has the same key, it is the next newer version.
    newer_ms: Option<u64>,
    noncurrent: u64,
    /// The newest version of the key, if it is a delete marker and no older version was listed yet;
    /// else `None`.
    marker: Option<(VersionId, RowHead)>,
}

impl VersionClassifier {
    fn step(&mut self, entry: VersionEntry, listed: &mut Vec<ListedVersion>) {
        let Some(version) = entry.version else { return };
        if let Some(since_ms) = self.newer_ms.filter(|_| entry.key == self.key) {
            self.marker = None;
            let standing = VersionState::Noncurrent { since_ms, newer: self.noncurrent };
            self.noncurrent += 1;
            listed.push(ListedVersion { key: entry.key, version, standing });
        } else {
            self.end(listed);
            self.key.clone_from(&entry.key);
            self.noncurrent = 0;
            if version.1.is_delete_marker {
                self.marker = Some(version);
            } else {
                listed.push(ListedVersion { key: entry.key, version, standing: VersionState::Current });
            }
        }
        self.newer_ms = Some(entry.stored_ms);
    }

    /// Ends the listing of a key that has no more versions. When its only version is a delete
    /// marker, that is added to `listed`.
    fn end(&mut self, listed: &mut Vec<ListedVersion>) {
        let marker = self.marker.take();
        listed.extend(marker.map(|version| ListedVersion {
            key: self.key.clone(),
            version,
            standing: VersionState::LoneDeleteMarker,
        }));
    }
}

/// Applies the lifecycle rules of one bucket once.
struct Pass<'a> {
    state: &'a CoreState,
    bucket: &'a Bucket,
    rules: &'a Lifecycle,
    begun_ms: u64,
    day_ms: u64,
    throttle: Throttle,
    actions: Cell<ActionCounts>,
    /// The first failure of the store in this pass; `None` without a failure.
    failed: Cell<Option<EngineError>>,
}

impl<'a> Pass<'a> {
    fn new(state: &'a CoreState, bucket: &'a Bucket, rules: &'a Lifecycle, throttle: Throttle) -> Self {
        let (begun_ms, day_ms) = (state.now_ms(), state.shared.services.day_ms);
        Self {
            state,
            bucket,
            rules,
            begun_ms,
            day_ms,
            throttle,
            actions: Cell::default(),
            failed: Cell::default(),
        }
    }

    /// Applies the rules to all versions and uploads in `pg`.
    async fn visit(&self, pg: PgId) {
        let Some(prefix) = self.rules.prefix() else { return };
        self.record_error(self.versions(pg, prefix).await);
        if self.rules.has_uploads() {
            self.record_error(self.uploads(pg, prefix).await);
        }
    }

    fn finish(self) -> Result<(), EngineError> {
        let failed = self.failed.take();
        self.log_result(failed.as_ref());
        failed.map_or(Ok(()), Err)
    }

    fn log_result(&self, failed: Option<&EngineError>) {
        let (core, name, actions) = (self.state.env.core().0, &self.bucket.name, self.actions.get());
        if let Some(error) = failed.filter(|_| !self.state.stopping.get()) {
            tracing::warn!(core, bucket = %name, %error, "lifecycle pass failed; retrying later");
        }
        if actions != ActionCounts::default() {
            let summary = LifecycleAction::ALL.iter().zip(actions).filter(|(_, count)| *count > 0);
            let summary: Vec<String> =
                summary.map(|(action, count)| format!("{count} {}", action.name())).collect();
            tracing::info!("core {core}: lifecycle rules of bucket {name}: {}", summary.join(", "));
        }
    }

    /// Whether the bucket still has the lifecycle rules that this pass applies; false too when the
    /// process is stopping. A pass that may not continue counts as failed, so that it is repeated.
    fn may_continue(&self) -> bool {
        if !may_expire(self.state) {
            self.record_error(Err(EngineError::Unreachable));
            return false;
        }
        let bucket = self.state.bucket(&self.bucket.name).filter(|bucket| bucket.id == self.bucket.id);
        let rules = bucket.as_ref().and_then(|bucket| bucket.settings.lifecycle.as_ref());
        !self.state.stopping.get() && rules == Some(self.rules)
    }

    /// Pauses after a step that started at `from_ns`, as the throttle requires.
    async fn pause(&self, from_ns: u64) {
        let took_ns = self.state.env.mono_ns() - from_ns;
        self.state.env.sleep(self.throttle.pause_ns(took_ns)).await;
    }

    async fn versions(&self, pg: PgId, prefix: &str) -> Result<(), EngineError> {
        let (mut classifier, mut after) = (VersionClassifier::default(), None);
        while self.may_continue() {
            let from_ns = self.state.env.mono_ns();
            let query = VersionQuery {
                prefix: prefix.as_bytes().into(),
                delimiter: Box::default(),
                after: after.take(),
                entries_max: PAGE_ENTRIES,
            };
            let list = ListVersions { bucket: self.bucket.bucket_id(), pgs: vec![pg], query };
            let (entries, more) = self.state.gateway.call(pg, list).await?;
            let last = entries.last().filter(|_| more);
            after = last.map(|last| (last.key.clone(), last.version.as_ref().map(|(id, _)| *id)));
            let mut listed = Vec::with_capacity(entries.len() + 1);
            entries.into_iter().for_each(|entry| classifier.step(entry, &mut listed));
            if after.is_none() {
                classifier.end(&mut listed);
            }
            listed.retain(|listed| self.evaluate(listed, None) != Verdict::Keep);
            let results = join_all(listed.iter().map(|listed| self.apply_rules(pg, listed))).await;
            results.into_iter().for_each(|outcome| self.record_error(outcome));
            if after.is_none() {
                return Ok(());
            }
            self.pause(from_ns).await;
        }
        Ok(())
    }

    fn evaluate(&self, listed: &ListedVersion, tags: Option<&TagSet>) -> Verdict {
        let (none, head) = (TagSet::default(), &listed.version.1);
        let subject = Subject {
            key: &listed.key,
            bytes: head.size,
            modified_ms: head.modified_ms,
            class: wire_class(head.storage_class),
            standing: listed.standing,
            tags: if head.is_delete_marker { Some(&none) } else { tags },
        };
        self.rules.verdict(&subject, self.begun_ms, self.day_ms)
    }

    /// Evaluates the rules for one version, and expires or transitions it if it is due.
    async fn apply_rules(&self, pg: PgId, listed: &ListedVersion) -> Result<(), EngineError> {
        let key = bytes::Bytes::copy_from_slice(&listed.key);
        let locator = ObjectLocator { pg, bucket: self.bucket.bucket_id(), key };
        let (id, head) = &listed.version;
        let version = Version { id: *id, is_null: head.is_null };
        let named = if version.is_null { VersionSelector::Null } else { VersionSelector::Id(*id) };
        let mut verdict = self.evaluate(listed, None);
        if self.rules.has_tags() && !head.is_delete_marker {
            let found = self
                .state
                .gateway
                .call(pg, Lookup { locator: locator.clone(), version: named, body: false })
                .await?;
            verdict = self.evaluate(listed, Some(&TagSet::decode(&found.meta.tags)));
        }
        match verdict {
            // The rules may have changed while the page was listed.
            _ if !self.may_continue() => {}
            Verdict::Keep => {}
            Verdict::Expire => {
                let (standing, action) = match listed.standing {
                    VersionState::Current => (expire::VersionState::Current, LifecycleAction::Expired),
                    VersionState::Noncurrent { .. } => {
                        (expire::VersionState::Noncurrent, LifecycleAction::Noncurrent)
                    }
                    VersionState::LoneDeleteMarker => {
                        (expire::VersionState::LoneDeleteMarker, LifecycleAction::Marker)
                    }
                };
                let mode = self.state.bucket(&self.bucket.name).map(|bucket| bucket.settings.versioning);
                let mode = mode.ok_or(EngineError::NoSuchBucket)?;
                if self.state.gateway.call(pg, Expire { locator, version, state: standing, mode }).await? {
                    self.count(action);
                }
            }
            Verdict::Transition(class) => {
                let Ok(class) = stored_class(class) else { return Ok(()) };
                let change = MetadataChange::Class { of: *id, class };
                self.state.gateway.call(pg, UpdateMetadata { locator, version: named, change }).await?;
                self.count(LifecycleAction::Moved);
            }
        }
        Ok(())
    }

    async fn uploads(&self, pg: PgId, prefix: &str) -> Result<(), EngineError> {
        let (bucket, mut after) = (self.bucket.bucket_id(), None);
        while self.may_continue() {
            let from_ns = self.state.env.mono_ns();
            let list = ListUploads {
                bucket,
                pgs: vec![pg],
                prefix: prefix.as_bytes().into(),
                after: after.take(),
                uploads_max: PAGE_ENTRIES,
            };
            let page = self.state.gateway.call(pg, list).await?;
            let is_due = |key: &[u8], begun_ms| {
                self.rules
                    .abort(key, begun_ms, self.day_ms)
                    .is_some_and(|(due_ms, _)| due_ms <= self.begun_ms)
            };
            let due = page
                .uploads
                .iter()
                .filter(|upload| is_due(&upload.key, upload.meta.modified_ms) && self.may_continue());
            let aborts = due.map(async |upload| {
                let key = bytes::Bytes::copy_from_slice(&upload.key);
                let upload = UploadLocator { locator: ObjectLocator { pg, bucket, key }, id: upload.id };
                self.state.gateway.call(pg, AbortUpload { upload }).await?;
                self.count(LifecycleAction::Upload);
                Ok(())
            });
            join_all(aborts).await.into_iter().for_each(|outcome| self.record_error(outcome));
            let last = page.uploads.last().filter(|_| page.more);
            after = last.map(|last| (last.key.clone(), Some(last.id)));
            if after.is_none() {
                return Ok(());
            }
            self.pause(from_ns).await;
        }
        Ok(())
    }

    /// Remembers the first failure of the store. Other errors are expected: a client changed the
    /// version first, or a lock protects it.
    fn record_error(&self, outcome: Result<(), EngineError>) {
        if let Err(
            error @ (EngineError::Store(_)
            | EngineError::OverBudget
            | EngineError::WrongShard
            | EngineError::Unreachable),
        ) = outcome
        {
            let first = self.failed.take();
            self.failed.set(first.or(Some(error)));
        }
    }

    fn count(&self, action: LifecycleAction) {
        let mut actions = self.actions.get();
        actions[action as usize] += 1;
        self.actions.set(actions);
        let counter = &self.state.counters.lifecycle[action as usize];
        counter.set(counter.get() + 1);
    }
}
