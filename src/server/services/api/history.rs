//! The routes below `history` and `snapshots`: undelete windows, snapshots, schedules and purges.

use std::collections::BTreeMap;

use bytes::Bytes;
use stria_api::{
    routes::Done,
    snapshots::{
        DefaultWindow, HistoryList, HistoryStatus, HistoryUsage, PurgePage, RemainingCopies,
        ScheduleSettings, SnapshotStatus, WindowSettings,
    },
};
use stria_base::{Amount, PgId, reshard::Sharding};
use stria_engine::{
    EngineError,
    calls::List,
    history::{CollectHistory, CollectionScope},
    list::{ListKind, ListQuery},
};
use stria_env::Env;
use stria_gateway::{
    auth::{request::Request, services::check_operator},
    conn::failure::Failure,
    handlers::snapshot::sum_history,
};
use stria_meta::{
    Bucket, Command,
    services::{BucketHistoryChange, BucketSnapshot, HistoryChange, SnapshotSchedule, SnapshotState},
};
use stria_placement::{ErasureChange, MapChange};
use stria_s3::{ErrorCode, S3Error};

use super::{commit, has_flag, parameter, seconds_parameter};
use crate::services::{history::create_snapshot, reports::check_stored_here};

/// The longest undelete window, in seconds.
const WINDOW_S_MAX: u64 = 100 * 366 * 86_400;
/// The time after which a step of a purge ends, in nanoseconds.
const PURGE_STEP_NS: u64 = 1_000_000_000;

fn usage_of(amount: Amount) -> HistoryUsage {
    HistoryUsage { objects: amount.objects, bytes: amount.bytes }
}

fn snapshot_status(bucket: &Bucket, snapshot: &BucketSnapshot) -> SnapshotStatus {
    SnapshotStatus {
        name: snapshot.name.clone(),
        alias: snapshot.alias(bucket),
        created_ms: snapshot.created_ms,
        is_scheduled: snapshot.period.is_some(),
        is_damaged: snapshot.state == SnapshotState::Damaged,
    }
}

/// `sums` is `None` if some PG does not respond.
fn status_of(bucket: &Bucket, sums: Option<&BTreeMap<u64, Amount>>, now_ms: u64) -> HistoryStatus {
    let history = bucket.history();
    let SnapshotSchedule { hourly, daily, weekly } = history.schedule;
    let settings = |window: stria_base::history::UndeleteWindow| WindowSettings {
        seconds: window.keep_ms / 1000,
        evicts_when_full: window.evicts_when_full,
    };
    HistoryStatus {
        bucket: bucket.name.clone(),
        window: history.window.map(settings).unwrap_or_default(),
        window_start_ms: history.window.map(|window| window.start_ms(now_ms)),
        schedule: ScheduleSettings { hourly, daily, weekly },
        snapshots: history.snapshots().map(|snapshot| snapshot_status(bucket, snapshot)).collect(),
        usage: sums.map(|sums| usage_of(sums.get(&bucket.id).copied().unwrap_or_default())),
    }
}

pub(super) async fn list(request: &Request<'_>) -> Result<HistoryList, Failure> {
    let state = request.state;
    let sums = sum_history(state, (0..state.shared.pg_count).map(PgId), None).await.ok();
    let (metadata, now_ms) = (state.snapshot.borrow().clone(), state.now_ms());
    let has_any = |bucket: &&std::sync::Arc<Bucket>| {
        let history = bucket.history();
        history.window.is_some()
            || history.has_snapshots()
            || sums.as_ref().is_some_and(|it| it.contains_key(&bucket.id))
    };
    Ok(HistoryList {
        default_window_s: metadata.history.default_window_ms / 1000,
        running_backups: metadata.history.backups.len(),
        buckets: metadata
            .buckets
            .values()
            .filter(has_any)
            .map(|it| status_of(it, sums.as_ref(), now_ms))
            .collect(),
    })
}

pub(super) async fn status(request: &Request<'_>) -> Result<HistoryStatus, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let sums = sum_history(state, state.pgs_of(bucket), Some(bucket.bucket_id())).await.ok();
    Ok(status_of(bucket, sums.as_ref(), state.now_ms()))
}

fn window_ms(seconds: u64) -> Result<u64, S3Error> {
    match seconds {
        ..=WINDOW_S_MAX => Ok(seconds * 1000),
        _ => Err(S3Error::new(ErrorCode::InvalidArgument, "An undelete window may last up to 100 years.")),
    }
}

async fn change_bucket(request: &Request<'_>, change: BucketHistoryChange) -> Result<Done, Failure> {
    commit(request, HistoryChange::of_bucket(request.bucket()?, change)).await
}

pub(super) async fn set_default_window(
    request: &Request<'_>,
    window: DefaultWindow,
) -> Result<DefaultWindow, Failure> {
    commit(request, HistoryChange::SetDefaultWindow(window_ms(window.seconds)?)).await?;
    Ok(window)
}

pub(super) async fn set_window(
    request: &Request<'_>,
    window: WindowSettings,
) -> Result<WindowSettings, Failure> {
    let bucket = request.bucket()?;
    let evicts_when_full = window.evicts_when_full && window.seconds > 0;
    if evicts_when_full && !bucket.history().window.is_some_and(|it| it.evicts_when_full) {
        check_operator(request, "let a full store evict history")?;
    }
    if window.seconds > 0 {
        check_stored_here(request.state, bucket)?;
    }
    let (keep_ms, now_ms) = (window_ms(window.seconds)?, request.state.now_ms());
    change_bucket(request, BucketHistoryChange::SetWindow { keep_ms, evicts_when_full, now_ms }).await?;
    Ok(WindowSettings { evicts_when_full, ..window })
}

pub(super) async fn set_schedule(
    request: &Request<'_>,
    settings: ScheduleSettings,
) -> Result<ScheduleSettings, Failure> {
    if settings != ScheduleSettings::default() {
        check_stored_here(request.state, request.bucket()?)?;
    }
    let ScheduleSettings { hourly, daily, weekly } = settings;
    change_bucket(request, BucketHistoryChange::SetSchedule(SnapshotSchedule { hourly, daily, weekly }))
        .await?;
    Ok(settings)
}

pub(super) async fn create(request: &Request<'_>, name: &str) -> Result<SnapshotStatus, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    check_stored_here(state, bucket)?;
    let snapshot = state.change_by(request.caller(), create_snapshot(state, bucket, name, None)).await?;
    Ok(snapshot_status(bucket, &snapshot))
}

/// Returns the snapshot of `bucket` with this name.
pub(super) fn find_snapshot<'b>(bucket: &'b Bucket, name: &str) -> Result<&'b BucketSnapshot, S3Error> {
    let message = || format!("The bucket {} has no snapshot {name:?}.", bucket.name);
    bucket.history().snapshot(name).ok_or_else(|| S3Error::new(ErrorCode::NoSuchSnapshot, message()))
}

pub(super) async fn delete(request: &Request<'_>, name: &str) -> Result<Done, Failure> {
    let id = find_snapshot(request.bucket()?, name)?.id;
    change_bucket(request, BucketHistoryChange::Delete(vec![id])).await
}

/// The place at which a purge continues.
#[derive(Default)]
struct PurgeCursor {
    /// The index of the PG among those of the purge.
    pg_index: usize,
    row: Box<[u8]>,
}

impl PurgeCursor {
    fn parse(text: &str) -> Option<Self> {
        let (pg_index, row) = text.split_once('-')?;
        Some(Self { pg_index: pg_index.parse().ok()?, row: const_hex::decode(row).ok()?.into() })
    }

    fn print(&self) -> String {
        format!("{}-{}", self.pg_index, const_hex::encode(&self.row))
    }
}

pub(super) async fn purge(request: &Request<'_>) -> Result<PurgePage, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let (key, after) = (parameter(request, "key")?, parameter(request, "after")?);
    let (age_s, has_snapshots) = (seconds_parameter(request, "older-than")?, has_flag(request, "snapshots"));
    if key.is_some() && (age_s.is_some() || has_snapshots) {
        let message = "The purge of a key removes all its history, and takes neither an age nor snapshots.";
        return Err(S3Error::new(ErrorCode::InvalidArgument, message).into());
    }
    let invalid = |after: &String| S3Error::argument("The cursor is invalid.", "after", after.as_bytes());
    let cursor = after.map(|after| PurgeCursor::parse(&after).ok_or_else(|| invalid(&after))).transpose()?;
    let Some(key) = key else {
        // A purge that cannot finish must not release anything either.
        state.pgs_of(bucket).try_for_each(|pg| check_may_collect(request, pg))?;
        let deleted_snapshots =
            if cursor.is_none() { release(request, age_s, has_snapshots).await? } else { 0 };
        let expired_ms =
            state.snapshot.borrow().states.history.expired_ms(bucket.bucket_id(), state.now_ms());
        let (pgs, scope) = (Vec::from_iter(state.pgs_of(bucket)), CollectionScope::ExpiredBy(expired_ms));
        let page = collect_step(request, &pgs, scope, cursor.unwrap_or_default()).await?;
        return Ok(PurgePage { deleted_snapshots, ..page });
    };
    if key.is_empty() {
        return Err(S3Error::argument("The key is empty.", "key", b"").into());
    }
    let (pg, scope) = (request.locator_of(bucket, &key).pg, CollectionScope::Key(Bytes::from(key.clone())));
    let mut page = collect_step(request, &[pg], scope, cursor.unwrap_or_default()).await?;
    if page.next.is_none() {
        page.remaining = Some(finish_erasure(request, pg, &key).await?);
    }
    Ok(page)
}

/// Releases the history of at least this age from the window, and optionally from snapshots. The
/// background collection would finish the purge from here. Returns the number of deleted snapshots.
async fn release(request: &Request<'_>, age_s: Option<u64>, has_snapshots: bool) -> Result<usize, Failure> {
    let history = request.bucket()?.history();
    let until_ms = request.state.now_ms().saturating_sub(age_s.unwrap_or(0).saturating_mul(1000));
    let old =
        history.snapshots().filter(|it| has_snapshots && (age_s.is_none() || it.created_ms <= until_ms));
    let ids = Vec::from_iter(old.map(|snapshot| snapshot.id));
    if !ids.is_empty() {
        change_bucket(request, BucketHistoryChange::Delete(ids.clone())).await?;
    }
    if history.window.is_some() {
        change_bucket(request, BucketHistoryChange::Purge(until_ms)).await?;
    }
    Ok(ids.len())
}

fn check_may_collect(request: &Request<'_>, pg: PgId) -> Result<(), Failure> {
    let metadata = request.state.snapshot.borrow();
    if metadata.cluster.hold.is_some() || metadata.cluster.is_deletion_paused(pg) {
        let message = "Nothing is deleted during a hold, or until a disaster recovery has been resumed.";
        return Err(S3Error::new(ErrorCode::ServiceUnavailable, message).into());
    }
    if metadata.states.sharding(request.bucket()?.bucket_id()).is_some_and(Sharding::is_changing) {
        return Err(EngineError::Resharding.into());
    }
    Ok(())
}

async fn collect_step(
    request: &Request<'_>,
    pgs: &[PgId],
    scope: CollectionScope,
    mut cursor: PurgeCursor,
) -> Result<PurgePage, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let (mut removed, mut kept) = (Amount::default(), Amount::default());
    let deadline_ns = state.env.mono_ns() + PURGE_STEP_NS;
    while let Some(pg) = pgs.get(cursor.pg_index).copied().filter(|_| state.env.mono_ns() < deadline_ns) {
        check_may_collect(request, pg)?;
        let call =
            CollectHistory { pg, bucket: bucket.bucket_id(), scope: scope.clone(), cursor: cursor.row };
        let page = state.call(pg, call).await?;
        (removed, kept) = (removed.plus(page.removed), kept.plus(page.kept));
        let pg_index = cursor.pg_index + usize::from(page.cursor.is_none());
        cursor = PurgeCursor { pg_index, row: page.cursor.unwrap_or_default() };
        stria_env::yield_now().await;
    }
    // A resharding since the request began may have moved rows out of its reach.
    if state.bucket(&bucket.name).is_some_and(|now| now.reshard != bucket.reshard) {
        return Err(EngineError::Resharding.into());
    }
    let next = (cursor.pg_index < pgs.len()).then(|| cursor.print());
    Ok(PurgePage {
        removed: usage_of(removed),
        kept: usage_of(kept),
        deleted_snapshots: 0,
        next,
        remaining: None,
    })
}

/// Has the packs of the bucket rewritten without their deleted members, and finds the other copies
/// of a key whose history has been purged.
async fn finish_erasure(request: &Request<'_>, pg: PgId, key: &str) -> Result<RemainingCopies, Failure> {
    let (state, bucket) = (request.state, request.bucket()?);
    let query = ListQuery { prefix: key.as_bytes().into(), ..ListQuery::new(ListKind::Versions, 1) };
    let first = state.call(pg, List { bucket: bucket.bucket_id(), pgs: vec![pg], query }).await?;
    let metadata = state.snapshot.borrow().clone();
    let map = &metadata.cluster;
    // A bucket that is no longer erasure-coded may still have packs.
    let is_compacting = map.has_mappings();
    if is_compacting {
        let compaction = ErasureChange::compaction(map, bucket.bucket_id(), state.now_ms());
        commit(request, Command::Cluster(MapChange::Erasure(compaction))).await?;
    }
    Ok(RemainingCopies {
        is_live: first.entries().any(|entry| entry.key == key.as_bytes()),
        is_compacting,
        has_tiers: !metadata.services.tiers.is_empty(),
        is_replicated: bucket.services.is_replicated_between_sites()
            || !bucket.settings.replication.is_empty(),
    })
}
