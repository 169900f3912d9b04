//! The undelete windows, snapshots and snapshot schedules of buckets, and the snapshots of backups.
//!
//! ```text
//! Begin ──► pending ── Finish (every PG has its cut) ──► ready ── Delete ──► gone
//!              └── Delete, or superseded by another Begin ───────────────────▲
//! ```
//!
//! Invariant: the snapshots that cover a bucket become ready in the order of their ids. A pending
//! snapshot is therefore dropped once a later one begins.
//!
//! This state is local to a site. See docs/internals/history.md.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stria_base::{
    BucketId,
    history::{BucketRetention, SnapshotId, SnapshotSet, UndeleteWindow},
    reshard::Sharding,
};

use super::{BucketServices, ServiceChange};
use crate::{Bucket, BucketProperty, BucketRecord, Command, MetaError, Snapshot};

/// The most snapshots of one bucket, including those that its schedule may take.
pub const SNAPSHOTS_MAX: usize = 256;
/// The most backups that may run at the same time.
const BACKUPS_MAX: usize = 16;
/// The time for which a pending snapshot keeps others from beginning, in milliseconds.
pub const PENDING_MS_MAX: u64 = 10_000;
/// The longest name of a snapshot, in bytes.
const NAME_BYTES_MAX: usize = 48;
/// The size with which a snapshot counts towards the limits on configurations, in bytes.
const SNAPSHOT_BYTES: usize = 160;
/// The end of every alias. No bucket name has it.
pub(crate) const ALIAS_SUFFIX: &str = "-s3alias";
/// The longest bucket name that S3 clients accept, in bytes.
const ALIAS_BYTES_MAX: usize = 63;

/// The interval of scheduled snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotPeriod {
    /// At the start of each hour.
    Hourly,
    /// At midnight in UTC.
    Daily,
    /// At midnight in UTC before each Monday.
    Weekly,
}

impl SnapshotPeriod {
    /// All periods.
    pub const ALL: [Self; 3] = [Self::Hourly, Self::Daily, Self::Weekly];

    /// Returns the word with which the names of such snapshots begin.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
        }
    }

    /// Returns the period that contains `now_ms`, if a day lasts `day_ms`.
    #[must_use]
    pub fn around(self, now_ms: u64, day_ms: u64) -> std::ops::Range<u64> {
        let (length_ms, offset_ms) = match self {
            Self::Hourly => ((day_ms / 24).max(1), 0),
            Self::Daily => (day_ms, 0),
            // The first day of 1970 was a Thursday.
            Self::Weekly => (7 * day_ms, 3 * day_ms),
        };
        let start_ms = now_ms.saturating_sub((now_ms + offset_ms) % length_ms);
        start_ms..start_ms + length_ms
    }
}

/// The number of scheduled snapshots that a bucket keeps of each period. With 0, none is taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSchedule {
    /// The number of hourly snapshots.
    pub hourly: u16,
    /// The number of daily snapshots.
    pub daily: u16,
    /// The number of weekly snapshots.
    pub weekly: u16,
}

impl SnapshotSchedule {
    /// Returns the number of snapshots of `period`.
    #[must_use]
    pub fn count(&self, period: SnapshotPeriod) -> usize {
        usize::from(match period {
            SnapshotPeriod::Hourly => self.hourly,
            SnapshotPeriod::Daily => self.daily,
            SnapshotPeriod::Weekly => self.weekly,
        })
    }
}

/// The stage of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotState {
    /// Some PGs may lack its cut, so it cannot be read yet.
    Pending,
    /// It can be read.
    Ready,
    /// It can be read, but a later disaster recovery may have lost some of its objects.
    Damaged,
}

/// A snapshot of one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSnapshot {
    /// The id.
    pub id: SnapshotId,
    /// The name, which is unique within the bucket.
    pub name: String,
    /// The time at which its creation began, in milliseconds since 1970.
    pub created_ms: u64,
    /// Its period, if the schedule has taken it.
    pub period: Option<SnapshotPeriod>,
    /// Its stage.
    pub state: SnapshotState,
}

impl BucketSnapshot {
    /// Returns the bucket name under which S3 clients read this snapshot of `bucket`.
    #[must_use]
    pub fn alias(&self, bucket: &BucketRecord) -> String {
        let by_name = format!("{}--{}{ALIAS_SUFFIX}", bucket.name, self.name);
        if by_name.len() <= ALIAS_BYTES_MAX {
            by_name
        } else {
            format!("{}-{}{ALIAS_SUFFIX}", bucket.id, self.id)
        }
    }
}

/// The window, the schedule and the snapshots of one bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHistory {
    /// The undelete window, if the bucket has one.
    pub window: Option<UndeleteWindow>,
    /// The schedule.
    pub schedule: SnapshotSchedule,
    /// The snapshots, oldest first. Only the last may be pending.
    snapshots: Vec<BucketSnapshot>,
    /// The [`StoreHistory::generation`] of the last change that may have released rows.
    pub release_generation: u64,
}

impl BucketHistory {
    /// Returns the snapshots that can be read, oldest first.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = &BucketSnapshot> {
        self.snapshots.iter().filter(|it| it.state != SnapshotState::Pending)
    }

    /// Returns the readable snapshot with this name.
    #[must_use]
    pub fn snapshot(&self, name: &str) -> Option<&BucketSnapshot> {
        self.snapshots().find(|it| it.name == name)
    }

    /// Returns the snapshot that is being created, if there is one.
    #[must_use]
    pub fn pending(&self) -> Option<&BucketSnapshot> {
        self.snapshots.last().filter(|it| it.state == SnapshotState::Pending)
    }

    /// Whether the bucket has snapshots, or a schedule that will take some.
    #[must_use]
    pub fn has_snapshots(&self) -> bool {
        !self.snapshots.is_empty() || self.schedule != SnapshotSchedule::default()
    }

    /// Returns the number of snapshots that the bucket has once its schedule has taken all of its.
    fn reserved_count(&self) -> usize {
        let of = |period| self.snapshots().filter(|it| it.period == period).count();
        let scheduled = SnapshotPeriod::ALL.map(|period| self.schedule.count(period).max(of(Some(period))));
        let is_adding = self.pending().is_some_and(|it| it.period.is_none());
        of(None) + usize::from(is_adding) + scheduled.iter().sum::<usize>()
    }

    pub(crate) fn config_bytes(&self) -> usize {
        self.reserved_count() * SNAPSHOT_BYTES
    }

    pub(crate) fn retention(&self) -> BucketRetention {
        let snapshots = self.snapshots.iter().map(|it| (it.id, it.state != SnapshotState::Pending));
        BucketRetention { window: self.window, snapshots: SnapshotSet::new(snapshots) }
    }

    fn drop_pending(&mut self) {
        self.snapshots.pop_if(|it| it.state == SnapshotState::Pending);
    }

    fn set_window(&mut self, keep_ms: u64, evicts_when_full: bool, now_ms: u64) {
        // A longer window cannot bring back what the shorter one has released.
        let since_ms = self.window.map_or(now_ms, |old| old.start_ms(now_ms));
        let purged_ms = self.window.map_or(0, |old| old.purged_ms);
        self.window =
            (keep_ms > 0).then_some(UndeleteWindow { keep_ms, since_ms, purged_ms, evicts_when_full });
    }

    /// Makes the pending snapshot ready, and drops the oldest ones that it replaces.
    fn finish(&mut self) {
        let Some(newest) = self.snapshots.last_mut() else { return };
        newest.state = SnapshotState::Ready;
        // A schedule that has ended meanwhile leaves all its snapshots.
        let Some(period) = newest.period.filter(|period| self.schedule.count(*period) > 0) else { return };
        let count = self.snapshots.iter().filter(|it| it.period == Some(period)).count();
        let mut surplus = count.saturating_sub(self.schedule.count(period));
        self.snapshots.retain(|it| {
            let is_dropped = surplus > 0 && it.period == Some(period);
            surplus -= usize::from(is_dropped);
            !is_dropped
        });
    }
}

/// The snapshot of all buckets that a running backup reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSnapshot {
    /// The id.
    pub id: SnapshotId,
    /// The time at which its creation began, in milliseconds since 1970.
    pub created_ms: u64,
    /// The number of renewals. The first one makes the snapshot ready.
    pub renewals: u64,
}

/// The part of the history's metadata that belongs to no bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreHistory {
    /// The greatest snapshot id that has been allocated.
    pub last_id: SnapshotId,
    /// The snapshots of the running backups, oldest first. Only the last may be pending.
    pub backups: Vec<BackupSnapshot>,
    /// The undelete window of new buckets in milliseconds, or 0 for none.
    pub default_window_ms: u64,
    /// Counts the changes of windows, snapshots and schedules.
    pub generation: u64,
    /// The generation at which rows of any bucket were last released, as at the end of a backup.
    pub release_generation: u64,
}

impl StoreHistory {
    /// Whether the store may have history rows, cuts, or rows that were born under a cut.
    #[must_use]
    pub fn is_used(&self) -> bool {
        *self != Self::default()
    }

    /// Allocates an id. It follows the clock, so that ids keep rising after the metadata has been
    /// replaced by an older copy.
    fn allocate_id(&mut self, now_ms: u64) -> Result<SnapshotId, HistoryError> {
        let next = self.last_id.0.checked_add(1).ok_or(HistoryError::Invalid("No snapshot id is left."))?;
        self.last_id = SnapshotId(next.max(now_ms));
        Ok(self.last_id)
    }

    /// Drops the pending snapshot of a backup, unless its creator may still be at work.
    fn supersede_pending_backup(&mut self, now_ms: u64) -> Result<(), HistoryError> {
        match self.backups.pop_if(|it| it.renewals == 0) {
            Some(pending) if pending.created_ms.abs_diff(now_ms) < PENDING_MS_MAX => Err(HistoryError::Busy),
            _ => Ok(()),
        }
    }

    fn backup_mut(&mut self, id: SnapshotId) -> Result<&mut BackupSnapshot, HistoryError> {
        self.backups.iter_mut().find(|it| it.id == id).ok_or(HistoryError::NoSuchSnapshot)
    }
}

/// A change of windows, snapshots or schedules. Times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryChange {
    /// Changes the bucket with this name and id.
    Bucket(String, u64, BucketHistoryChange),
    /// Sets the undelete window of new buckets in milliseconds. 0 turns it off.
    SetDefaultWindow(u64),
    /// Adds a pending snapshot of all buckets at this time.
    BeginBackup(u64),
    /// Makes the snapshot of a backup ready, or keeps it from counting as abandoned.
    RenewBackup(SnapshotId),
    /// Deletes the snapshot of a backup.
    EndBackup(SnapshotId),
    /// Deletes the snapshot of a backup, unless it has been renewed since it was in this state.
    AbandonBackup(BackupSnapshot),
    /// Counts the ids up to this one as allocated, which releases the rows of snapshots that a
    /// disaster recovery has lost. It is safe at any time, because it only skips unused ids.
    SkipIds(SnapshotId),
}

/// A change of one bucket's history. Times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketHistoryChange {
    /// Sets or removes the undelete window.
    SetWindow {
        /// The length of the window in milliseconds. 0 removes it.
        keep_ms: u64,
        /// See [`UndeleteWindow::evicts_when_full`].
        evicts_when_full: bool,
        /// The current time.
        now_ms: u64,
    },
    /// Releases the removals up to this time from the window.
    Purge(u64),
    /// Sets the schedule. It deletes older snapshots of a period only when it takes a new one.
    SetSchedule(SnapshotSchedule),
    /// Adds a pending snapshot.
    Begin {
        /// Its name.
        name: String,
        /// Its period, if the schedule takes it.
        period: Option<SnapshotPeriod>,
        /// The current time.
        now_ms: u64,
    },
    /// Makes a pending snapshot ready. Every PG of the bucket must have flushed its cut.
    Finish(SnapshotId),
    /// Deletes a snapshot if it is pending.
    Abandon(SnapshotId),
    /// Deletes those of these snapshots that exist.
    Delete(Vec<SnapshotId>),
}

impl HistoryChange {
    /// Returns the change of `bucket`.
    #[must_use]
    pub fn of_bucket(bucket: &BucketRecord, change: BucketHistoryChange) -> Self {
        Self::Bucket(bucket.name.clone(), bucket.id, change)
    }

    pub(crate) fn may_add_state(&self) -> bool {
        matches!(self, Self::Bucket(.., BucketHistoryChange::Begin { .. }))
    }
}

impl From<HistoryChange> for Command {
    fn from(change: HistoryChange) -> Self {
        ServiceChange::History(change).into()
    }
}

/// The reason why a [`HistoryChange`] was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// The snapshot has been deleted or superseded.
    #[error("The snapshot does not exist.")]
    NoSuchSnapshot,
    /// The name is in use.
    #[error("The bucket already has a snapshot with this name.")]
    SnapshotExists,
    /// Another snapshot of the bucket is pending. The change may be repeated.
    #[error("Another snapshot is being created. Try again.")]
    Busy,
    /// The bucket has reached its limit.
    #[error("A bucket may have at most {SNAPSHOTS_MAX} snapshots, including those of its schedule.")]
    TooManySnapshots,
    /// The change is not possible; the text says why.
    #[error("{0}")]
    Invalid(&'static str),
}

fn check_name(name: &str, period: Option<SnapshotPeriod>) -> Result<(), HistoryError> {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9'));
    if name.len() > NAME_BYTES_MAX || !name.split('-').all(is_word) {
        return Err(HistoryError::Invalid(
            "The name of a snapshot has up to 48 lower-case letters, digits and single hyphens between them.",
        ));
    }
    // Such a name could keep the schedule from taking its snapshot.
    let prefix = name.split_once('-').filter(|(_, rest)| rest.starts_with(|it: char| it.is_ascii_digit()));
    if period.is_none()
        && SnapshotPeriod::ALL.iter().any(|it| prefix.is_some_and(|(word, _)| word == it.name()))
    {
        return Err(HistoryError::Invalid(
            "Names that begin with hourly-, daily- or weekly- and a digit are reserved for schedules.",
        ));
    }
    Ok(())
}

impl Bucket {
    /// Returns the bucket's window, schedule and snapshots.
    #[must_use]
    pub fn history(&self) -> &BucketHistory {
        const NONE: &BucketHistory = &BucketHistory {
            window: None,
            schedule: SnapshotSchedule { hourly: 0, daily: 0, weekly: 0 },
            snapshots: Vec::new(),
            release_generation: 0,
        };
        self.services.history.as_deref().unwrap_or(NONE)
    }

    fn with_history(&self, history: BucketHistory) -> Self {
        let history = (history != BucketHistory::default()).then(|| Arc::new(history));
        let services = BucketServices { history, ..self.services.clone() };
        self.with_record(BucketRecord { services, ..self.record().clone() })
    }
}

/// Returns the bucket and the snapshot for which `alias` stands. See [`BucketSnapshot::alias`].
#[must_use]
pub fn resolve_alias<'s>(state: &'s Snapshot, alias: &str) -> Option<(&'s Arc<Bucket>, &'s BucketSnapshot)> {
    let alias = alias.strip_suffix(ALIAS_SUFFIX)?;
    if let Some((bucket, name)) = alias.rsplit_once("--") {
        let bucket = state.buckets.get(bucket)?;
        return Some((bucket, bucket.history().snapshot(name)?));
    }
    let (bucket, id) = alias.split_once('-')?;
    let (bucket, id) = (BucketId(bucket.parse().ok()?), SnapshotId(id.parse().ok()?));
    let bucket = state.buckets_with(BucketProperty::HistoryAndId(bucket), "").next()?;
    Some((bucket, bucket.history().snapshots().find(|it| it.id == id)?))
}

/// Replaces [`Snapshot::history`], and updates the rules that follow from it.
pub(crate) fn put_store_history(state: &mut Snapshot, history: StoreHistory) {
    let backups = SnapshotSet::new(history.backups.iter().map(|it| (it.id, it.renewals > 0)));
    Arc::make_mut(&mut state.states).history.set_store(backups, history.last_id);
    state.history = Arc::new(history);
}

/// Gives a new bucket the default window.
pub(crate) fn with_default_window(state: &Snapshot, bucket: Bucket) -> Bucket {
    if state.history.default_window_ms == 0 || bucket.services.ledger.is_some() {
        return bucket;
    }
    let mut history = BucketHistory::default();
    history.set_window(state.history.default_window_ms, false, bucket.created_ms);
    bucket.with_history(history)
}

/// Returns `bucket` without its pending snapshot, whose cuts could no longer be relied on.
pub(crate) fn without_pending_snapshot(bucket: &Bucket) -> Bucket {
    let mut history = bucket.history().clone();
    history.drop_pending();
    bucket.with_history(history)
}

pub(super) fn change_history(state: &mut Snapshot, change: &HistoryChange) -> Result<(), MetaError> {
    let mut store = StoreHistory::clone(&state.history);
    store.generation += u64::from(!matches!(change, HistoryChange::RenewBackup(_)));
    match change {
        HistoryChange::Bucket(name, id, change) => {
            let bucket = state.bucket(name, BucketId(*id))?;
            let next = bucket.with_history(change_bucket(state, bucket, &mut store, change)?);
            if next.history().config_bytes() > bucket.history().config_bytes() {
                if next.history().reserved_count() > SNAPSHOTS_MAX {
                    return Err(HistoryError::TooManySnapshots.into());
                }
                state.check_config_limits(&next)?;
            }
            state.put_bucket(next);
        }
        HistoryChange::SetDefaultWindow(keep_ms) => store.default_window_ms = *keep_ms,
        HistoryChange::BeginBackup(now_ms) => {
            store.supersede_pending_backup(*now_ms)?;
            if store.backups.len() >= BACKUPS_MAX {
                return Err(HistoryError::Invalid("Too many backups are running.").into());
            }
            let id = store.allocate_id(*now_ms)?;
            store.backups.push(BackupSnapshot { id, created_ms: *now_ms, renewals: 0 });
            // Their cuts could arrive after that of the backup has been collected.
            for bucket in state.clone().buckets_with(BucketProperty::PendingSnapshot, "") {
                state.put_bucket(without_pending_snapshot(bucket));
            }
        }
        HistoryChange::RenewBackup(id) => store.backup_mut(*id)?.renewals += 1,
        HistoryChange::EndBackup(id) => store.backups.retain(|it| it.id != *id),
        HistoryChange::AbandonBackup(seen) => store.backups.retain(|it| it != seen),
        HistoryChange::SkipIds(last_id) if *last_id <= store.last_id => return Ok(()),
        HistoryChange::SkipIds(last_id) => {
            (store.last_id, store.release_generation) = (*last_id, store.generation);
        }
    }
    if state.history.backups.iter().any(|old| store.backups.iter().all(|it| it.id != old.id)) {
        store.release_generation = store.generation;
    }
    put_store_history(state, store);
    Ok(())
}

fn change_bucket(
    state: &Snapshot,
    bucket: &Bucket,
    store: &mut StoreHistory,
    change: &BucketHistoryChange,
) -> Result<BucketHistory, MetaError> {
    if bucket.services.ledger.is_some() {
        return Err(HistoryError::Invalid("A ledger keeps all its entries, and has no other history.").into());
    }
    let mut history = bucket.history().clone();
    let is_pending = |id: &SnapshotId| history.pending().is_some_and(|it| it.id == *id);
    match change {
        BucketHistoryChange::SetWindow { keep_ms, evicts_when_full, now_ms } => {
            history.set_window(*keep_ms, *evicts_when_full, *now_ms);
        }
        BucketHistoryChange::Purge(until_ms) => {
            history.window.iter_mut().for_each(|window| window.purged_ms = window.purged_ms.max(*until_ms));
        }
        BucketHistoryChange::SetSchedule(schedule) => history.schedule = *schedule,
        BucketHistoryChange::Begin { name, period, now_ms } => {
            check_may_begin(state, bucket, *now_ms)?;
            check_name(name, *period)?;
            if history.snapshot(name).is_some() {
                return Err(HistoryError::SnapshotExists.into());
            }
            store.supersede_pending_backup(*now_ms)?;
            history.drop_pending();
            history.snapshots.push(BucketSnapshot {
                id: store.allocate_id(*now_ms)?,
                name: name.clone(),
                created_ms: *now_ms,
                period: *period,
                state: SnapshotState::Pending,
            });
        }
        BucketHistoryChange::Finish(id) if is_pending(id) => history.finish(),
        BucketHistoryChange::Finish(id) if history.snapshots().any(|it| it.id == *id) => {}
        BucketHistoryChange::Finish(_) => return Err(HistoryError::NoSuchSnapshot.into()),
        BucketHistoryChange::Abandon(id) if is_pending(id) => history.drop_pending(),
        BucketHistoryChange::Abandon(_) => {}
        BucketHistoryChange::Delete(ids) => history.snapshots.retain(|it| !ids.contains(&it.id)),
    }
    let old = bucket.history();
    if old.window != history.window
        || old.snapshots.iter().any(|old| history.snapshots.iter().all(|it| it.id != old.id))
    {
        history.release_generation = store.generation;
    }
    Ok(history)
}

fn check_may_begin(state: &Snapshot, bucket: &Bucket, now_ms: u64) -> Result<(), MetaError> {
    if bucket.is_deleting {
        return Err(MetaError::BeingDeleted);
    }
    if state.states.sharding(bucket.bucket_id()).is_some_and(Sharding::is_changing) {
        return Err(MetaError::Reshard("the bucket is being resharded"));
    }
    match bucket.history().pending() {
        Some(pending) if pending.created_ms.abs_diff(now_ms) < PENDING_MS_MAX => {
            Err(HistoryError::Busy.into())
        }
        _ => Ok(()),
    }
}

/// Returns the commands that delete the pending snapshots, and those of backups. Each is to be
/// proposed only once it has been returned unchanged for so long that its creator must be dead.
#[must_use]
pub fn snapshot_repairs(state: &Snapshot) -> Vec<Command> {
    let pending = state.buckets_with(BucketProperty::PendingSnapshot, "").filter_map(|bucket| {
        let abandon = BucketHistoryChange::Abandon(bucket.history().pending()?.id);
        Some(HistoryChange::of_bucket(bucket, abandon))
    });
    let backups = state.history.backups.iter().copied().map(HistoryChange::AbandonBackup);
    pending.chain(backups).map(Command::from).collect()
}

/// Marks all snapshots as damaged, because the volumes may have lost rows or cuts. Running backups
/// lose their snapshots, and thus fail.
pub(crate) fn mark_snapshots_damaged(state: &mut Snapshot) {
    if !state.history.is_used() {
        return;
    }
    for bucket in state.clone().buckets_with(BucketProperty::Snapshots, "") {
        let mut history = bucket.history().clone();
        history.drop_pending();
        history.snapshots.iter_mut().for_each(|it| it.state = SnapshotState::Damaged);
        state.put_bucket(bucket.with_history(history));
    }
    let generation = state.history.generation + 1;
    put_store_history(
        state,
        StoreHistory {
            backups: Vec::new(),
            generation,
            release_generation: generation,
            ..StoreHistory::clone(&state.history)
        },
    );
}

/// Returns `state` as a backup must have it. A backup holds no history, so the snapshots are gone
/// and the windows restart.
pub(super) fn without_history(state: &Snapshot) -> Snapshot {
    let mut next = state.clone();
    for bucket in state.buckets.values().filter(|bucket| bucket.services.history.is_some()) {
        let mut history = BucketHistory { snapshots: Vec::new(), ..bucket.history().clone() };
        // The newest id is a time, and no earlier than the snapshot of the backup.
        history.window.iter_mut().for_each(|it| it.since_ms = it.since_ms.max(state.history.last_id.0));
        next.put_bucket(bucket.with_history(history));
    }
    put_store_history(&mut next, StoreHistory { backups: Vec::new(), ..StoreHistory::clone(&state.history) });
    next
}

#[cfg(test)]
mod tests;
