//! Lists the objects or versions of a past state of a bucket. Runs on the owner shard.

use stria_base::{BucketId, PgId, history::AsOf};
use stria_env::Env;

use super::{FetchCost, LAST_RANK, ListKind, ListMarker, ListPage, ListQuery, merge, page::ScannedRow};
use crate::{
    calls::{List, ObjectLocator},
    engine::Engine,
    error::EngineError,
    history::Position,
    keys,
    object::VersionSelector,
};

/// A page of one PG pauses once it has examined this many rows for each entry that was asked for.
const ROWS_PER_ENTRY_MAX: usize = 64;
/// It may examine this many in addition, because each call has a cost of its own.
const SPARE_ROWS: usize = 512;

pub(super) async fn list_past<E: Env>(
    engine: &Engine<E>,
    List { bucket, pgs, query }: List,
    as_of: AsOf,
) -> Result<ListPage, EngineError> {
    // Unfinished uploads are in no past state.
    if query.kind == ListKind::Uploads {
        return Ok(ListPage::default());
    }
    let fetch = |index: usize, query| list_pg(engine, pgs[index], bucket, query, as_of);
    merge(&query, vec![1; pgs.len()], FetchCost::RoundTrip, fetch).await
}

/// Returns the place after all keys that start with `prefix`; `None` if there is none.
fn after_prefix(prefix: &[u8]) -> Option<Position> {
    keys::after_prefix(prefix).map(|key| Position::at_key(&key))
}

/// Returns the first place that the marker and the prefix allow; `None` if they allow none.
fn start_of(query: &ListQuery) -> Option<Position> {
    let marked = match &query.after {
        None => Position::default(),
        Some(ListMarker { key, rank: LAST_RANK }) if query.common_prefix(key) == Some(key) => {
            after_prefix(key)?
        }
        Some(ListMarker { key, rank }) => Position::after(key, *rank),
    };
    Some(marked.max(Position::at_key(&query.prefix)))
}

async fn list_pg<E: Env>(
    engine: &Engine<E>,
    pg: PgId,
    bucket: BucketId,
    query: ListQuery,
    as_of: AsOf,
) -> Result<ListPage, EngineError> {
    let mut page = ListPage::default();
    let Some(start) = start_of(&query) else { return Ok(page) };
    let _turn = if engine.store().is_resident(pg) { None } else { Some(engine.0.paged_scans.take(1).await) };
    let lists_objects = query.kind == ListKind::Objects;
    let mut scan = engine.history().scan(pg, bucket, as_of, start, query.entries_max.saturating_add(1));
    (scan.end, scan.is_newest_only) = (after_prefix(&query.prefix), lists_objects);
    let rows_max = query.entries_max.saturating_mul(ROWS_PER_ENTRY_MAX).saturating_add(SPARE_ROWS);
    'rounds: while let Some(rows) = scan.next_round().await? {
        for row in rows.iter().filter(|row| !(lists_objects && row.head.is_delete_marker)) {
            let folder = query.common_prefix(&row.position.key);
            if folder.is_some() && page.last().map(|last| last.key) == folder {
                continue;
            }
            if query.is_filled_by(&page) {
                page.is_truncated = true;
                break 'rounds;
            }
            let Some(folder) = folder else {
                let rank = if lists_objects { LAST_RANK } else { row.position.rank };
                let scanned =
                    ScannedRow { rank, head: row.head, meta: &row.meta, is_removed: row.removal.is_some() };
                page.push_row(query.kind, &row.position.key, Some(&scanned));
                continue;
            };
            page.push_row(query.kind, folder, None);
            let Some(next) = after_prefix(folder) else { break 'rounds };
            scan.skip_to(next);
        }
        if scan.examined_rows >= rows_max {
            // No entry has the rank 0.
            let before = |next: Position| ListMarker { key: next.key, rank: next.rank.saturating_sub(1) };
            page.paused_at = scan.next.map(before);
            break;
        }
    }
    // A page that begins in the middle of a key does not show whether it has newer versions.
    if let Some(first) =
        page.entry_at(0).filter(|it| query.after.as_ref().is_some_and(|after| *after.key == *it.key))
    {
        let locator = ObjectLocator { pg, bucket, key: first.key.to_vec().into() };
        let newest = engine.history().find_visible(&locator, VersionSelector::Current, as_of).await?;
        if newest.is_none_or(|newest| newest.position.rank != first.rank()) {
            page.clear_latest(0);
        }
    }
    Ok(page)
}
