//! The rules by which a primary decides which background jobs a change causes.
//!
//! The control plane compiles them from a bucket's configurations, its remotes and the sites, so
//! that the write path resolves no names.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, SharedMap, SiteName, hash::hash64};

use crate::{
    events::{EventName, NotificationRule},
    replication::{ReplicationRule, VersionKind},
};

/// The rules of the buckets that have any.
pub type OutboxRules = SharedMap<BucketId, Arc<BucketRules>>;

/// The receiver of a queue's jobs. Outbox rows store the position, so add variants at the end.
///
/// The id of a remote or change feed is the metadata epoch at which it was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Destination {
    /// The remote with this id receives notifications.
    Remote(u64),
    /// Clients read the change feed with this id.
    ChangeFeed(u64),
    /// A bucket of the S3 remote with this id receives replicas.
    RemoteBucket(u64, String),
    /// A bucket of this store receives replicas.
    LocalBucket(BucketId, String),
    /// Another site receives replicas.
    Site(SiteName),
    /// Objects are restored from the tier of the storage class with this name.
    Tier(String),
}

impl Destination {
    /// Identifies the destination among those of one bucket. Rows store this number.
    #[must_use]
    pub fn id(&self) -> u64 {
        match self {
            Self::Remote(id) | Self::ChangeFeed(id) => *id,
            Self::RemoteBucket(id, bucket) => hash64(*id, bucket.as_bytes()),
            Self::LocalBucket(id, _) => hash64(id.0, b""),
            Self::Site(name) => name.code(),
            Self::Tier(class) => hash64(0, class.as_bytes()),
        }
    }

    /// The queue in which `bucket` keeps its jobs for this destination.
    #[must_use]
    pub fn queue(&self, bucket: BucketId) -> QueueId {
        let kind = match self {
            Self::Remote(_) => QueueKind::Event,
            Self::ChangeFeed(_) => QueueKind::ChangeFeed,
            Self::RemoteBucket(..) | Self::LocalBucket(..) | Self::Site(_) => QueueKind::Replication,
            Self::Tier(_) => QueueKind::Tier,
        };
        QueueId { bucket, kind, destination: self.id() }
    }
}

/// The purpose of a queue. Row keys store the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueueKind {
    /// Notifications.
    Event = 1,
    /// Events that stay until they expire.
    ChangeFeed = 2,
    /// Versions to replicate.
    Replication = 3,
    /// Jobs that check a replicated key at its S3 destination again after a delay, because an
    /// earlier request with an unknown outcome may still take effect there.
    Verification = 4,
    /// Restores from a cold tier.
    Tier = 5,
}

impl QueueKind {
    /// The name in commands and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Event => "event",
            Self::ChangeFeed => "changes",
            Self::Replication => "replication",
            Self::Verification => "verification",
            Self::Tier => "tier",
        }
    }

    /// The kind with this stored number, if there is one.
    #[must_use]
    pub fn from_stored(number: u8) -> Option<Self> {
        let all = [Self::Event, Self::ChangeFeed, Self::Replication, Self::Verification, Self::Tier];
        all.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// Identifies a queue. Each PG of the bucket holds a part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueueId {
    /// The bucket whose changes cause the jobs.
    pub bucket: BucketId,
    /// The purpose of the queue.
    pub kind: QueueKind,
    /// See [`Destination::id`].
    pub destination: u64,
}

/// The outbox rules of one bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketRules {
    /// The bucket's name.
    pub bucket: String,
    /// The canonical id of its owner.
    pub owner: String,
    /// Its region.
    pub region: String,
    /// The number of its PGs, among which a queue's limit is divided.
    pub pgs: u16,
    /// The remotes that receive notifications.
    pub notifications: Vec<NotificationTarget>,
    /// The change feed, if it is enabled.
    pub change_feed: Option<ChangeFeed>,
    /// The buckets and sites that receive replicas.
    pub replication: Vec<ReplicationTarget>,
    /// Whether another site is the bucket's home, and therefore expires its objects.
    pub has_remote_home: bool,
}

impl BucketRules {
    /// Whether the bucket's events have a destination.
    #[must_use]
    pub fn has_events(&self) -> bool {
        !self.notifications.is_empty() || self.change_feed.is_some()
    }

    /// Whether events of this kind have a destination.
    #[must_use]
    pub fn has_event(&self, name: EventName) -> bool {
        let mut rules = self.notifications.iter().flat_map(|target| &target.rules);
        self.change_feed.is_some() || rules.any(|rule| rule.filter.selects(name))
    }

    /// The remotes that are notified of an event, each with the first of its rules that matches.
    pub fn notifications_of(
        &self,
        name: EventName,
        key: &[u8],
    ) -> impl Iterator<Item = (&NotificationTarget, &NotificationRule)> {
        self.notifications.iter().filter_map(move |target| {
            Some((target, target.rules.iter().find(|rule| rule.filter.matches(name, key))?))
        })
    }

    /// Whether the bucket is replicated between sites.
    #[must_use]
    pub fn has_peer_sites(&self) -> bool {
        self.replication.iter().any(ReplicationTarget::is_site)
    }

    /// The replication target of `queue`, if the rules still have it.
    #[must_use]
    pub fn replication_target(&self, queue: QueueId) -> Option<&ReplicationTarget> {
        self.replication.iter().find(|target| target.destination.queue(queue.bucket) == queue)
    }

    /// The destinations of all rules.
    pub fn destinations(&self) -> impl Iterator<Item = Destination> {
        let remotes = self.notifications.iter().map(|target| Destination::Remote(target.remote));
        let feed = self.change_feed.map(|feed| Destination::ChangeFeed(feed.id));
        remotes.chain(feed).chain(self.replication.iter().map(|target| target.destination.clone()))
    }
}

/// A remote, and the notification rules that name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotificationTarget {
    /// The id of the remote.
    pub remote: u64,
    /// Whether a full queue refuses writes instead of dropping their events.
    pub blocks_when_full: bool,
    /// The rules. The first that matches an event applies.
    pub rules: Vec<NotificationRule>,
}

/// The settings of a change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeFeed {
    /// The metadata epoch at which the feed was enabled.
    pub id: u64,
    /// The time for which a change stays readable, in milliseconds.
    pub keep_ms: u64,
}

/// A destination of replicas, and the rules that name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationTarget {
    /// The bucket or site.
    pub destination: Destination,
    /// The rules, highest priority first. Empty for a site, which receives everything.
    pub rules: Vec<ReplicationRule>,
    /// The scans that every PG must have made for this target.
    pub scans: ScanGenerations,
}

impl ReplicationTarget {
    /// The rule that replicates a version of `key` with the stored tags `tags`. The matching rule
    /// with the highest priority decides, even if it leaves the version out.
    #[must_use]
    pub fn rule_for(&self, key: &[u8], tags: &[u8], kind: VersionKind) -> Option<&ReplicationRule> {
        self.rules.iter().find(|rule| rule.matches(key, tags)).filter(|rule| rule.replicates(kind))
    }

    /// Whether the destination is another site.
    #[must_use]
    pub fn is_site(&self) -> bool {
        matches!(self.destination, Destination::Site(_))
    }
}

/// The metadata epochs at which scans of a bucket's versions were last requested, or zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanGenerations {
    /// Requests the replication of pending versions, and of existing ones if their rule says so.
    pub existing: u64,
    /// Requests the replication of all versions.
    pub resync: u64,
}
