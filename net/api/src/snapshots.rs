//! The messages of undelete windows, snapshots and `stria undo`.

use serde::{Deserialize, Serialize};

/// The history of all buckets that have any.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryList {
    /// The undelete window of new buckets in seconds, or 0 for none.
    pub default_window_s: u64,
    /// The number of running backups, each of which holds a snapshot of all buckets.
    pub running_backups: usize,
    /// The buckets that have a window, a schedule, snapshots or history, by name.
    pub buckets: Vec<HistoryStatus>,
}

/// The window, the snapshots and the space of one bucket's history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryStatus {
    /// The name of the bucket.
    pub bucket: String,
    /// The undelete window.
    pub window: WindowSettings,
    /// The earliest time to which the window can roll back, in milliseconds since 1970.
    pub window_start_ms: Option<u64>,
    /// The schedule.
    pub schedule: ScheduleSettings,
    /// The snapshots, oldest first.
    pub snapshots: Vec<SnapshotStatus>,
    /// The space that the history holds; `None` if some PG does not respond.
    pub usage: Option<HistoryUsage>,
}

/// An amount of history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryUsage {
    /// The number of overwritten or deleted objects, versions and delete markers.
    pub objects: u64,
    /// The size of their bodies, without redundancy.
    pub bytes: u64,
}

/// An undelete window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct WindowSettings {
    /// The length in seconds. 0 turns the window off.
    pub seconds: u64,
    /// Whether a full store drops the oldest history that no snapshot needs, instead of refusing
    /// writes. Only the operator may turn this on.
    #[serde(default)]
    pub evicts_when_full: bool,
}

/// The undelete window of new buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DefaultWindow {
    /// The length in seconds, or 0 for none.
    pub seconds: u64,
}

/// The number of scheduled snapshots that are kept of each period. With 0, none is taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ScheduleSettings {
    /// The number of hourly snapshots.
    pub hourly: u16,
    /// The number of daily snapshots.
    pub daily: u16,
    /// The number of weekly snapshots.
    pub weekly: u16,
}

/// A snapshot of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SnapshotStatus {
    /// The name.
    pub name: String,
    /// The bucket name under which S3 clients read the snapshot.
    pub alias: String,
    /// The time of its creation, in milliseconds since 1970.
    pub created_ms: u64,
    /// Whether the schedule has taken it, and will delete it.
    pub is_scheduled: bool,
    /// Whether a later disaster recovery may have lost some of its objects.
    pub is_damaged: bool,
}

/// One page of the differences between a snapshot and a later state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DiffPage {
    /// The keys whose current objects differ, in order. There may be none although more follow.
    pub changes: Vec<KeyChange>,
    /// The parameter `after` of the next page, if there is one.
    pub next: Option<String>,
}

/// A key whose current object differs between two states.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeyChange {
    /// The key.
    pub key: String,
    /// The size of its object in the snapshot in bytes; `None` if it had none.
    pub old_size: Option<u64>,
    /// The size of its object in the other state; `None` if it has none there.
    pub new_size: Option<u64>,
}

/// One step of a purge.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PurgePage {
    /// The history that this step has removed.
    pub removed: HistoryUsage,
    /// The history that this step has passed, because a snapshot or the window still needs it.
    pub kept: HistoryUsage,
    /// The number of snapshots that this step has deleted.
    #[serde(default)]
    pub deleted_snapshots: usize,
    /// The parameter `after` of the next step, if there is one.
    pub next: Option<String>,
    /// The copies that remain of a single key. Only the last step of its purge has them.
    pub remaining: Option<RemainingCopies>,
}

/// The copies of a key that the purge of its history does not remove at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RemainingCopies {
    /// Whether the key still has an object, versions or delete markers.
    pub is_live: bool,
    /// Whether the bucket's packs are being compacted, as by `stria bucket compact`.
    pub is_compacting: bool,
    /// Whether the store has cold tiers. A segment keeps the bytes until it is rewritten or
    /// deleted.
    pub has_tiers: bool,
    /// Whether the bucket is replicated to other buckets or sites, which keep their own history.
    pub is_replicated: bool,
}

/// One page of the plan for rolling a bucket back to a time or a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UndoPlan {
    /// The keys that may differ from their state at that time.
    pub steps: Vec<UndoStep>,
    /// The number of other keys on this page.
    pub unchanged: u64,
    /// The number of those whose object is archived. History does not record transitions.
    #[serde(default)]
    pub archived: u64,
    /// The parameter `after` of the next page, if there is one.
    pub next: Option<String>,
    /// Whether the destination keeps what the steps replace, by versioning or an undelete window.
    #[serde(default)]
    pub is_reversible: bool,
    /// Whether the time precedes the bucket's undelete window, so that only its versions count.
    #[serde(default)]
    pub precedes_window: bool,
}

/// The rollback of one key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UndoStep {
    /// The key.
    pub key: String,
    /// The version to revert to, if any. It is `null` for an object without versions.
    pub version_id: Option<String>,
    /// The size of that version, in bytes.
    pub size: u64,
    /// Whether the key must be deleted.
    pub deletes: bool,
    /// The reason why the result may not be the state at that time, if there is one.
    pub doubt: Option<String>,
}

/// The result of reverting an object.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Reversion {
    /// Whether the current object differed from the version.
    pub is_changed: bool,
    /// Whether the version had grants in its ACL that the copy has not got.
    #[serde(default)]
    pub has_withheld_grants: bool,
}
