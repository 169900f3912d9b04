//! Applies the lifecycle rules of a bucket to its versions and uploads in one PG.
//!
//! `stria_bucket::lifecycle` makes the decision, and the engine applies it only if the version has
//! not changed since. The scan's guard is checked before each change, so removed rules stop at
//! once.

use std::cell::Cell;

use bytes::Bytes;
use stria_bucket::{
    StorageClass, TagSet,
    lifecycle::{Lifecycle, Subject, Verdict, VersionState},
};
use stria_engine::{
    EngineError,
    calls::{
        AbortUpload, List, Lookup, MetadataChange, ObjectLocator, ReadRange, UpdateMetadata, UploadLocator,
    },
    codec::RowHead,
    expire::{self, Expire},
    list::{ListEntry, ListKind, ListMarker, ListPage, ListQuery},
    object::{self, Version, VersionId, VersionSelector, Versioning},
};
use stria_env::{Env, sync::join_all};

use crate::BucketScan;

/// The number of versions or uploads in a page.
const PAGE_ENTRIES: usize = 256;

/// An action that a lifecycle rule performed on an object, version or upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleAction {
    /// An object expired.
    Expired,
    /// A noncurrent version was deleted.
    Noncurrent,
    /// A delete marker without older versions was deleted.
    Marker,
    /// An upload was aborted.
    Upload,
    /// A version was transitioned to another storage class.
    Moved,
}

impl LifecycleAction {
    /// All actions, in the order of [`ActionCounts`].
    pub const ALL: [Self; 5] = [Self::Expired, Self::Noncurrent, Self::Marker, Self::Upload, Self::Moved];

    /// The label of the action in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Noncurrent => "noncurrent",
            Self::Marker => "marker",
            Self::Upload => "upload",
            Self::Moved => "moved",
        }
    }
}

/// The number of times that each [`LifecycleAction`] was performed, in the order of
/// [`LifecycleAction::ALL`].
pub type ActionCounts = [u64; LifecycleAction::ALL.len()];

/// A change that a rule has made.
pub struct LifecycleChange<'a> {
    /// Its kind.
    pub action: LifecycleAction,
    /// The object key.
    pub key: &'a [u8],
    /// The version; `None` for an upload.
    pub version: Option<&'a (VersionId, RowHead)>,
    /// The class to which the version has moved.
    pub class: Option<StorageClass>,
    /// Whether the version was covered with a delete marker instead of being removed.
    pub is_covered: bool,
}

/// The bucket of a [`LifecyclePass`].
pub trait LifecycleBucket {
    /// Returns the present versioning, or `None` if the bucket is gone.
    fn versioning(&self) -> Option<Versioning>;

    /// Is called after each change.
    fn record(&self, change: &LifecycleChange<'_>);
}

/// A version of a key, and whether it is current, noncurrent or a delete marker without older
/// versions.
struct ListedVersion {
    key: Box<[u8]>,
    version: (VersionId, RowHead),
    standing: VersionState,
}

impl ListedVersion {
    fn selector(&self) -> VersionSelector {
        let (id, head) = &self.version;
        if head.is_null { VersionSelector::Null } else { VersionSelector::Id(*id) }
    }

    fn subject<'a>(&'a self, tags: Option<&'a TagSet>) -> Subject<'a> {
        let head = &self.version.1;
        Subject {
            key: &self.key,
            bytes: head.size,
            modified_ms: head.modified_ms,
            class: StorageClass::from_name(head.storage_class.name().as_bytes()).unwrap_or_default(),
            standing: self.standing,
            tags,
        }
    }
}

/// Classifies the entries of a version listing as current, noncurrent, or a delete marker without
/// older versions. The listing is in key order, with the newest version of each key first.
#[derive(Default)]
struct VersionClassifier {
    key: Box<[u8]>,
    /// The [`ListEntry::stored_ms`] of the version listed just before; `None` before the
    /// first one. If that version has the same key, it is the next newer version.
    newer_ms: Option<u64>,
    noncurrent: u64,
    /// The newest version of the key, if it is a delete marker and no older version was listed yet;
    /// else `None`.
    marker: Option<(VersionId, RowHead)>,
}

impl VersionClassifier {
    fn step(&mut self, entry: ListEntry<'_>, listed: &mut Vec<ListedVersion>) {
        let Some(version) = entry.version() else { return };
        if let Some(since_ms) = self.newer_ms.filter(|_| *entry.key == *self.key) {
            self.marker = None;
            let standing = VersionState::Noncurrent { since_ms, newer: self.noncurrent };
            self.noncurrent += 1;
            listed.push(ListedVersion { key: entry.key.into(), version, standing });
        } else {
            self.end(listed);
            self.key = entry.key.into();
            self.noncurrent = 0;
            if version.1.is_delete_marker {
                self.marker = Some(version);
            } else {
                listed.push(ListedVersion {
                    key: entry.key.into(),
                    version,
                    standing: VersionState::Current,
                });
            }
        }
        self.newer_ms = Some(entry.stored_ms());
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

/// One application of a bucket's rules in one PG.
pub struct LifecyclePass<'a, E: Env, B> {
    /// The rows.
    pub scan: BucketScan<'a, E>,
    /// The bucket.
    pub bucket: &'a B,
    /// Its rules.
    pub rules: &'a Lifecycle,
    /// The time as of which the rules are evaluated, in milliseconds since 1970.
    pub now_ms: u64,
    /// The length of a day, in milliseconds.
    pub day_ms: u64,
}

/// The time that a pass gives a full notification queue to drain, in nanoseconds.
const FULL_QUEUE_WAIT_NS: u64 = 1_000_000_000;

/// The number of such waits after which a pass fails, so that the other buckets get their turn.
const FULL_QUEUE_WAITS_MAX: u32 = 10;

/// The first failure of a pass. A failure of one version does not keep the others from their turn.
#[derive(Default)]
struct FirstFailure(Cell<Option<EngineError>>);

impl FirstFailure {
    /// Other errors are expected: a client has changed the version first, or a lock protects it.
    fn record(&self, outcome: Result<(), EngineError>) {
        use EngineError::{OutboxFull, OverBudget, Store, Unreachable, WrongShard};
        if let Err(error @ (Store(_) | OutboxFull | OverBudget | WrongShard | Unreachable)) = outcome {
            self.0.set(self.0.take().or(Some(error)));
        }
    }

    fn has_occurred(&self) -> bool {
        let failure = self.0.take();
        let has_occurred = failure.is_some();
        self.0.set(failure);
        has_occurred
    }
}

impl<E: Env, B: LifecycleBucket> LifecyclePass<'_, E, B> {
    /// Applies the rules to all versions and uploads.
    ///
    /// # Errors
    /// The first failure of the store. The pass has then left work undone.
    pub async fn run(&self) -> Result<(), EngineError> {
        let Some(prefix) = self.rules.prefix() else { return Ok(()) };
        let failure = FirstFailure::default();
        failure.record(self.versions(prefix, &failure).await);
        if self.rules.has_uploads() {
            failure.record(self.uploads(prefix, &failure).await);
        }
        failure.0.take().map_or(Ok(()), Err)
    }

    fn locate(&self, key: &[u8]) -> ObjectLocator {
        ObjectLocator { pg: self.scan.pg, bucket: self.scan.bucket, key: Bytes::copy_from_slice(key) }
    }

    async fn list(
        &self,
        kind: ListKind,
        prefix: &str,
        after: Option<ListMarker>,
    ) -> Result<ListPage, EngineError> {
        let query =
            ListQuery { prefix: prefix.as_bytes().into(), after, ..ListQuery::new(kind, PAGE_ENTRIES) };
        self.scan.page(List { bucket: self.scan.bucket, pgs: vec![self.scan.pg], query }).await
    }

    async fn versions(&self, prefix: &str, failure: &FirstFailure) -> Result<(), EngineError> {
        let (mut classifier, mut after) = (VersionClassifier::default(), None);
        let mut waits_left = FULL_QUEUE_WAITS_MAX;
        loop {
            let page = self.list(ListKind::Versions, prefix, after).await?;
            after = page.next_marker();
            let mut listed = Vec::with_capacity(page.len() + 1);
            page.entries().for_each(|entry| classifier.step(entry, &mut listed));
            if after.is_none() {
                classifier.end(&mut listed);
            }
            listed.retain(|listed| self.evaluate(listed, None) != Verdict::Keep);
            self.apply_to_page(listed, failure, &mut waits_left).await;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Applies the rules to the versions of a page. Those that a blocking queue refuses wait while
    /// that queue drains. If it does not, or `waits_left` is used up, the pass fails without
    /// further waits, and is repeated.
    async fn apply_to_page(
        &self,
        mut listed: Vec<ListedVersion>,
        failure: &FirstFailure,
        waits_left: &mut u32,
    ) {
        let mut has_waited = false;
        loop {
            let results = join_all(listed.iter().map(|listed| self.apply_rules(listed))).await;
            let (tried, mut refused) = (listed.len(), Vec::new());
            for (version, outcome) in listed.into_iter().zip(results) {
                match outcome {
                    Err(EngineError::OutboxFull) => refused.push(version),
                    outcome => failure.record(outcome),
                }
            }
            if refused.is_empty() {
                return;
            }
            if failure.has_occurred() || *waits_left == 0 || has_waited && refused.len() == tried {
                return failure.record(Err(EngineError::OutboxFull));
            }
            *waits_left -= 1;
            self.scan.sleep(FULL_QUEUE_WAIT_NS).await;
            (listed, has_waited) = (refused, true);
        }
    }

    fn evaluate(&self, listed: &ListedVersion, tags: Option<&TagSet>) -> Verdict {
        let none = TagSet::default();
        let tags = if listed.version.1.is_delete_marker { Some(&none) } else { tags };
        self.rules.verdict(&listed.subject(tags), self.now_ms, self.day_ms)
    }

    /// Evaluates the rules for one version, and expires or transitions it if it is due.
    async fn apply_rules(&self, listed: &ListedVersion) -> Result<(), EngineError> {
        let locator = self.locate(&listed.key);
        let mut tags = None;
        if self.rules.has_tags() && !listed.version.1.is_delete_marker {
            let lookup = Lookup {
                locator: locator.clone(),
                version: listed.selector(),
                body: false,
                range: ReadRange::All,
            };
            tags = Some(TagSet::decode(&self.scan.call(lookup).await?.meta.tags));
        }
        // The rules may have changed while the page was listed.
        self.scan.check()?;
        let class = match self.evaluate(listed, tags.as_ref()) {
            Verdict::Keep => None,
            Verdict::Transition(class) => Some(class),
            Verdict::Expire => match self.expire(locator.clone(), listed).await {
                // A lock may outlast the expiration by years, and does not forbid transitions.
                Err(EngineError::Locked) => {
                    self.scan.check()?;
                    self.rules.due_transition(&listed.subject(tags.as_ref()), self.now_ms, self.day_ms)
                }
                outcome => return outcome,
            },
        };
        let Some(stored) = class.and_then(|class| object::StorageClass::from_name(class.name().as_bytes()))
        else {
            return Ok(());
        };
        let change = MetadataChange::Class { of: listed.version.0, class: stored };
        self.scan.call(UpdateMetadata { locator, version: listed.selector(), change }).await?;
        let (key, version) = (&listed.key, Some(&listed.version));
        let action = LifecycleAction::Moved;
        self.bucket.record(&LifecycleChange { action, key, version, class, is_covered: false });
        Ok(())
    }

    async fn expire(&self, locator: ObjectLocator, listed: &ListedVersion) -> Result<(), EngineError> {
        let (state, action) = match listed.standing {
            VersionState::Current => (expire::VersionState::Current, LifecycleAction::Expired),
            VersionState::Noncurrent { .. } => {
                (expire::VersionState::Noncurrent, LifecycleAction::Noncurrent)
            }
            VersionState::LoneDeleteMarker => {
                (expire::VersionState::LoneDeleteMarker, LifecycleAction::Marker)
            }
        };
        let mode = self.bucket.versioning().ok_or(EngineError::NoSuchBucket)?;
        let version = Version { id: listed.version.0, is_null: listed.version.1.is_null };
        if self.scan.call(Expire { locator, version, state, mode }).await? {
            let is_covered = state == expire::VersionState::Current && mode != Versioning::Off;
            let (key, version) = (&listed.key, Some(&listed.version));
            self.bucket.record(&LifecycleChange { action, key, version, class: None, is_covered });
        }
        Ok(())
    }

    async fn uploads(&self, prefix: &str, failure: &FirstFailure) -> Result<(), EngineError> {
        let mut after = None;
        loop {
            let page = self.list(ListKind::Uploads, prefix, after).await?;
            let due = page.entries().filter_map(|entry| {
                let (id, head) = entry.upload()?;
                let (due_ms, _) = self.rules.abort(entry.key, head.modified_ms, self.day_ms)?;
                (due_ms <= self.now_ms).then_some((entry.key, id))
            });
            let aborts = due.map(|(key, id)| async move {
                self.scan.check()?;
                let locator = self.locate(key);
                self.scan.call(AbortUpload { upload: UploadLocator { locator, id } }).await?;
                self.bucket.record(&LifecycleChange {
                    action: LifecycleAction::Upload,
                    key,
                    version: None,
                    class: None,
                    is_covered: false,
                });
                Ok(())
            });
            join_all(aborts).await.into_iter().for_each(|outcome| failure.record(outcome));
            after = page.next_marker();
            if after.is_none() {
                return Ok(());
            }
        }
    }
}
