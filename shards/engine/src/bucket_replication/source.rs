//! The sending side: assigns ids and stamps, adds replication jobs, and records their results.

use stria_base::BucketState;
use stria_bucket::outbox::{BucketRules, ReplicationTarget};
use stria_env::Env;
use stria_store::{Change, NewBody};

use super::{ReplicationMeta, ReplicationStatus, Tombstone, merge::stamps_of};
use crate::{
    calls::ObjectLocator,
    codec::{self, decode_value, encode_value},
    error::EngineError,
    facets::Replication,
    key_lock::{KeyLock, Requester},
    keys,
    object::{ObjectMeta, VersionId},
    outbox::{ChangeKind, Job, JobBatch, JobResult, ObjectChange, ReplicationTask, Task},
    reads::decode_row,
    sequenced::SequencedRow,
};

/// The user metadata that names the site and version from which an object was copied to an S3
/// endpoint, as `SITE/VERSION`.
pub const SOURCE_METADATA: &str = "stria-source";

/// The present state of a version, as a replication job sends it.
#[derive(Clone, Debug)]
pub enum VersionState {
    /// The version exists.
    Present(Box<ObjectMeta>),
    /// The version was deleted, and other sites must learn of that.
    Deleted(Tombstone),
    /// The version was deleted without a tombstone.
    Absent,
}

impl<E: Env> Replication<'_, E> {
    /// Returns the id of a new version in a replicated bucket, given the key's newest version.
    pub(crate) async fn next_replicated_id(
        self,
        locator: &ObjectLocator,
        newest: Option<VersionId>,
    ) -> Result<VersionId, EngineError> {
        let prefix = keys::tombstones_of(locator.bucket, &locator.key);
        let first = self.engine.0.store.first_sequenced(locator.pg, &prefix, &prefix).await?;
        let deleted = first.and_then(|row_key| keys::tombstone_of(locator.bucket, &row_key));
        if let Some(marker) = newest.filter(|_| self.engine.is_lifecycle()).map(|id| VersionId(id.0 + 1))
            && self.tombstone(locator, marker).await?.is_none()
        {
            return Ok(marker);
        }
        let floor = newest.max(deleted.map(|(_, id)| id)).unwrap_or_default();
        Ok(self.engine.0.outbox.next_stamp(self.engine.0.store.wall_ms(), floor))
    }

    pub(super) async fn tombstone(
        self,
        locator: &ObjectLocator,
        id: VersionId,
    ) -> Result<Option<Tombstone>, EngineError> {
        let key = keys::tombstone(locator.bucket, &locator.key, id);
        let _held = self.engine.0.store.resolve(locator.pg, &[&key]).await?;
        let stored =
            self.engine.0.store.newest(locator.pg, &key, |row, _| row.map(|row| decode_value(row.meta)));
        stored.map(|tombstone| tombstone.ok_or(EngineError::UnreadableRow)).transpose()
    }

    /// Returns the committed state of a version in a PG of this shard.
    ///
    /// # Errors
    /// If a run cannot be read, or a row cannot be decoded.
    pub async fn version_state(
        self,
        locator: &ObjectLocator,
        id: VersionId,
    ) -> Result<VersionState, EngineError> {
        let read = async |_: &KeyLock| {
            Ok(match self.engine.version_meta(locator, id).await? {
                Some(meta) => VersionState::Present(Box::new(meta)),
                None => {
                    self.tombstone(locator, id).await?.map_or(VersionState::Absent, VersionState::Deleted)
                }
            })
        };
        let state = self.engine.change_key(locator, Requester::Background, read).await?;
        self.engine.0.store.flush_through(self.engine.0.store.last_written_frame()).await?;
        Ok(state)
    }

    /// Returns the newest version of a key in a PG of this shard, which may be a delete marker.
    ///
    /// # Errors
    /// As [`Self::version_state`].
    pub async fn newest_version_meta(
        self,
        locator: &ObjectLocator,
    ) -> Result<Option<ObjectMeta>, EngineError> {
        let Some((id, _)) = self.engine.newest_version(locator).await? else { return Ok(None) };
        let row_key = keys::version(locator.bucket, &locator.key, id);
        let _held = self.engine.0.store.resolve(locator.pg, &[&row_key]).await?;
        self.engine.0.store.row(locator.pg, &row_key, |row| row.map(decode_row).transpose())
    }

    /// Whether a lifecycle rule may remove or cover a version: this is the bucket's home site, and
    /// no destination still waits for the version.
    pub(crate) async fn allows_expiration(
        self,
        locator: &ObjectLocator,
        id: VersionId,
    ) -> Result<bool, EngineError> {
        let Some(rules) = self.engine.0.outbox.rules(locator.bucket) else { return Ok(true) };
        let is_awaited = match self.engine.version_meta(locator, id).await? {
            Some(meta) => self.awaits_replication(locator, &meta).await?,
            None => false,
        };
        Ok(!rules.has_remote_home && !is_awaited)
    }

    /// Whether some destination still waits for a version, so that lifecycle rules must skip it.
    pub(crate) async fn awaits_replication(
        self,
        locator: &ObjectLocator,
        meta: &ObjectMeta,
    ) -> Result<bool, EngineError> {
        let Some(rules) = self.engine.0.outbox.rules(locator.bucket) else { return Ok(false) };
        self.engine.queues().load_queues(locator.pg).await?;
        let replication = meta.replication.as_deref().cloned().unwrap_or_default();
        let is_waiting = |target: &ReplicationTarget| {
            if let Some(state) = replication.destination(target.destination.id()) {
                return state.status != ReplicationStatus::Completed;
            }
            // A scan does not mark the versions that it queues, and may not have reached this one.
            let is_scanned = match target.rule_for(&locator.key, &meta.tags, meta.version_kind()) {
                _ if target.is_site() => !replication.is_from_peer,
                Some(rule) => {
                    !replication.is_replica && (rule.has_existing_objects || target.scans.resync > 0)
                }
                None => false,
            };
            let queue = target.destination.queue(locator.bucket);
            is_scanned
                && (self.engine.queues().has_scan(locator.pg, queue)
                    || self.engine.queues().pending_jobs(locator.pg, queue) > 0)
        };
        Ok(rules.replication.iter().any(is_waiting))
    }

    /// Whether a version has come back from an S3 endpoint to which this site sent it. Any client
    /// can write [`SOURCE_METADATA`], so the version that it names must exist and be equal.
    ///
    /// # Errors
    /// As [`Self::version_state`].
    pub async fn is_echo(self, locator: &ObjectLocator, meta: &ObjectMeta) -> Result<bool, EngineError> {
        let source_id = |value: &[u8]| {
            let (site, id) = str::from_utf8(value).ok()?.split_once('/')?;
            let id = VersionId(u128::from_str_radix(id, 16).ok()?);
            let is_earlier = meta.version.is_some_and(|own| id < own.id);
            (is_earlier && site == self.engine.0.outbox.config().site.to_string()).then_some(id)
        };
        let named = meta.user.iter().find(|(name, _)| **name == *SOURCE_METADATA.as_bytes());
        let Some(id) = named.and_then(|(_, value)| source_id(value)) else { return Ok(false) };
        let VersionState::Present(source) = self.version_state(locator, id).await? else { return Ok(false) };
        // Other ETags depend on the parts and the key of each copy, so they would never match.
        let has_md5 = |meta: &ObjectMeta| meta.etag.part_count == 0 && meta.seal.is_empty();
        Ok(source.size == meta.size && (source.etag == meta.etag || !has_md5(&source) || !has_md5(meta)))
    }

    /// Whether `target` receives `change`.
    fn is_sent_to(target: &ReplicationTarget, change: &ObjectChange<'_>) -> bool {
        use ChangeKind::*;
        let ObjectChange { locator, meta, kind, .. } = *change;
        if target.is_site() {
            return match kind {
                Created | Removed(_) | Tags | Acl { .. } | Retention | Hold => true,
                ReplicaCreated => !meta.replication.as_ref().is_some_and(|it| it.is_from_peer),
                ReplicaMerged { is_for_peers, .. } => is_for_peers,
                Transitioned | ReplicaRemoved(_) | ReplicationEnded { .. } => false,
                RestoreRequested | RestoreCompleted | RestoreExpired => false,
            };
        }
        let rule = target.rule_for(&locator.key, &meta.tags, meta.version_kind());
        let was_sent =
            meta.replication.as_ref().is_some_and(|it| it.destination(target.destination.id()).is_some());
        match kind {
            Created | ReplicaCreated => rule.is_some() && !is_replica(meta),
            Tags | Retention | Hold if is_replica(meta) => {
                rule.is_some_and(|it| it.has_replica_modifications)
            }
            Tags | Retention | Hold => was_sent,
            ReplicaMerged { .. } => was_sent && !is_replica(meta),
            _ => false,
        }
    }

    /// Stamps the register that `change` writes, and adds a job for each destination that must
    /// learn of it. Updates the rows in `changes` to match.
    pub(crate) fn add_replication_jobs(
        self,
        rules: Option<&BucketRules>,
        change: &ObjectChange<'_>,
        changes: &mut [Change],
        batch: &mut JobBatch,
    ) {
        let ObjectChange { locator, meta, kind, .. } = *change;
        let version = if let ChangeKind::Removed(version) = kind { version } else { meta.version };
        let Some(id) = version.map(|version| version.id) else { return };
        let (created_ms, seen) = (self.engine.0.store.wall_ms(), stamps_of(meta));
        let stamp = || self.engine.0.outbox.next_stamp(created_ms, seen.newest().max(id));
        let mut state = meta.replication.as_deref().cloned().unwrap_or_default();
        let revision = self.engine.0.store.last_record(locator.pg) + 1;
        match kind {
            ChangeKind::Tags => state.stamps.tags = stamp(),
            ChangeKind::Acl { .. } => state.stamps.acl = stamp(),
            ChangeKind::Retention => state.stamps.retention = stamp(),
            ChangeKind::Hold => state.stamps.hold = stamp(),
            ChangeKind::Removed(_) if rules.is_some_and(BucketRules::has_peer_sites) => {
                let key = keys::tombstone(locator.bucket, &locator.key, id);
                let is_expiry = self.engine.is_lifecycle() && !meta.is_delete_marker;
                let meta = encode_value(&Tombstone { stamp: stamp(), seen, is_expiry });
                batch.new_rows.push(Change::Put { key, meta, body: NewBody::None });
            }
            _ => {}
        }
        for (rules, target) in
            rules.iter().flat_map(|rules| rules.replication.iter().map(move |it| (rules, it)))
        {
            if !Self::is_sent_to(target, change) {
                continue;
            }
            state.revision = revision;
            let progress = state.destination_mut(target.destination.id());
            (progress.status, progress.revision) = (ReplicationStatus::Pending, revision);
            let task = ReplicationTask { key: locator.key.clone(), version: id, is_resend: false };
            let (bucket, destination) = (rules.bucket.clone(), target.destination.clone());
            let job = Job { created_ms, bucket, destination, task: Task::Replicate(task) };
            batch.push(target.destination.queue(locator.bucket), job);
        }
        if !matches!(kind, ChangeKind::Removed(_)) {
            replace_state(changes, meta, state);
        }
    }

    /// The changes that write `meta` over the version row `row`, and over the current row if that
    /// is the same version.
    pub(super) async fn rewrite_version(
        self,
        locator: &ObjectLocator,
        (row, current): (&SequencedRow, Option<&SequencedRow>),
        meta: &ObjectMeta,
    ) -> Result<Vec<Change>, EngineError> {
        let (key, encoded) = (keys::version(locator.bucket, &locator.key, row.id()), codec::encode(meta));
        let mut changes =
            vec![Change::Put { key, meta: encoded.clone(), body: self.engine.body_for_rewrite(row).await? }];
        if current.is_some_and(|current| current.id() == row.id()) {
            let key = keys::object(locator.bucket, &locator.key);
            changes.push(Change::Put { key, meta: encoded, body: NewBody::None });
        }
        Ok(changes)
    }

    /// Commits `removal`, which ends a job, and records the job's result in its version if that
    /// still exists. The caller holds the rows of `removal`.
    pub(crate) async fn record_replication_result(
        self,
        lock: &KeyLock,
        locator: &ObjectLocator,
        (id, destination): (VersionId, u64),
        result: &JobResult,
        removal: Vec<Change>,
    ) -> Result<(), EngineError> {
        let version_key = keys::version(locator.bucket, &locator.key, id);
        while *result != JobResult::Done && self.engine.bucket_state(locator.bucket) == BucketState::Open {
            let Ok(_in_flight) = self.engine.begin_write(locator) else { break };
            let current =
                self.engine.sequenced_row(locator.pg, &keys::object(locator.bucket, &locator.key)).await?;
            let Some(row) = self.engine.sequenced_row(locator.pg, &version_key).await? else { break };
            let mut meta = row.meta.clone();
            let state = meta.replication.get_or_insert_default().destination_mut(destination);
            match result {
                JobResult::Sent(sent) => {
                    state.remote_version = sent.remote_version.clone().or(state.remote_version.take());
                    if sent.revision >= state.revision {
                        state.status = ReplicationStatus::Completed;
                    }
                }
                _ => state.status = ReplicationStatus::Failed,
            }
            if meta == row.meta {
                break;
            }
            let mut changes = self.rewrite_version(locator, (&row, current.as_ref()), &meta).await?;
            changes.extend(removal.iter().cloned());
            let failed = matches!(result, JobResult::Failed(_)).then_some(destination);
            let kind = ChangeKind::ReplicationEnded { failed };
            let change = ObjectChange::new(locator, &meta, kind);
            if let Some(commit) = self.engine.commit_on(lock, change, current.as_ref(), changes).await? {
                return Ok(lock.release_during(commit.wait()).await?);
            }
        }
        lock.check_no_rollback(&self.engine.0.store)?;
        let commit = self.engine.0.store.commit(locator.pg, removal)?;
        Ok(lock.release_during(commit.wait()).await.map(drop)?)
    }
}

/// Whether a version is a replica, which rules do not forward.
pub(super) fn is_replica(meta: &ObjectMeta) -> bool {
    meta.replication.as_ref().is_some_and(|it| it.is_replica)
}

/// Gives the rows in `changes` that hold `meta` the replication state `state`.
fn replace_state(changes: &mut [Change], meta: &ObjectMeta, state: ReplicationMeta) {
    if meta.replication.as_deref().unwrap_or(&ReplicationMeta::default()) == &state {
        return;
    }
    let before = codec::encode(meta);
    let after = codec::encode(&ObjectMeta { replication: Some(Box::new(state)), ..meta.clone() });
    for change in changes {
        if let Change::Put { meta, .. } = change
            && *meta == before
        {
            meta.clone_from(&after);
        }
    }
}
