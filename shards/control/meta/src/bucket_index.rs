//! Finds the buckets that have some property, without a pass over all of them.
//!
//! Invariant: the index is a function of the buckets, and is never stored.

use std::sync::Arc;

use stria_base::{BucketId, SharedSet};

use crate::{Bucket, Snapshot};

/// A property by which buckets are indexed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketProperty {
    /// The bucket belongs to this canonical id.
    Owner(Arc<str>),
    /// The IAM user with this id has created the bucket.
    Creator(Arc<str>),
    /// The bucket has server access logging.
    Logging,
    /// The bucket has lifecycle rules, which may be paused.
    Lifecycle,
    /// The bucket has lifecycle rules, and this id.
    LifecycleAndId(BucketId),
    /// The bucket has inventory configurations.
    Inventory,
    /// The bucket is a ledger.
    Ledger,
    /// The bucket has notification or replication rules, which may name remotes.
    RemoteRules,
    /// The bucket has snapshots or a schedule.
    Snapshots,
    /// The bucket has, or has had, a window or snapshots, and has this id.
    HistoryAndId(BucketId),
    /// A snapshot of the bucket is being created.
    PendingSnapshot,
    /// The bucket has an undelete window that is evicted when the store is full.
    EvictableHistory,
}

/// The names of the buckets with each property.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketIndex(SharedSet<(BucketProperty, Arc<str>)>);

impl BucketIndex {
    /// Records that the bucket `name` was added, changed or removed.
    pub(crate) fn update(&mut self, name: &str, old: Option<&Bucket>, new: Option<&Bucket>) {
        let old = old.map(properties).unwrap_or_default();
        let new = new.map(properties).unwrap_or_default();
        for lost in old.iter().filter(|property| !new.contains(property)) {
            self.0.remove(&(lost.clone(), name.into()));
        }
        for gained in new.into_iter().filter(|property| !old.contains(property)) {
            self.0.insert((gained, name.into()));
        }
    }
}

/// Returns the bucket's creator, if it has one, and then its owner.
pub(crate) fn holders(bucket: &Bucket) -> impl Iterator<Item = BucketProperty> {
    let creator = bucket.creator.as_deref().map(|id| BucketProperty::Creator(id.into()));
    creator.into_iter().chain([BucketProperty::Owner(bucket.owner.as_str().into())])
}

fn properties(bucket: &Bucket) -> Vec<BucketProperty> {
    let (settings, history) = (&bucket.settings, bucket.history());
    let has_rules = !settings.notifications.is_empty() || !settings.replication.is_empty();
    let features = [
        settings.logging.is_some().then_some(BucketProperty::Logging),
        settings.lifecycle.is_some().then_some(BucketProperty::Lifecycle),
        settings.lifecycle.is_some().then_some(BucketProperty::LifecycleAndId(bucket.bucket_id())),
        (!settings.inventories.is_empty()).then_some(BucketProperty::Inventory),
        bucket.services.ledger.is_some().then_some(BucketProperty::Ledger),
        has_rules.then_some(BucketProperty::RemoteRules),
        history.has_snapshots().then_some(BucketProperty::Snapshots),
        bucket.services.history.is_some().then_some(BucketProperty::HistoryAndId(bucket.bucket_id())),
        history.pending().map(|_| BucketProperty::PendingSnapshot),
        history.window.filter(|it| it.evicts_when_full).map(|_| BucketProperty::EvictableHistory),
    ];
    holders(bucket).chain(features.into_iter().flatten()).collect()
}

impl Snapshot {
    /// Returns the buckets that have `property` by name, beginning at the name `first`.
    pub fn buckets_with<'a>(
        &'a self,
        property: BucketProperty,
        first: &str,
    ) -> impl Iterator<Item = &'a Arc<Bucket>> + use<'a> {
        let entries = self.index.0.iter_from(&(property.clone(), first.into()));
        entries.take_while(move |(of, _)| *of == property).map(|(_, name)| &self.buckets[&**name])
    }
}
