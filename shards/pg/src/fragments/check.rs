//! Decides whether a holder may delete a fragment.
//!
//! A fragment id that has left its layout row never returns, and a fragment is sealed only after a
//! committed row names it. A sealed fragment that the committed row does not name is therefore
//! unused forever. Deleting is irreversible, though, so the primary does not trust its own rows
//! alone. A write quorum that includes every replica for which writes wait must have the primary's
//! committed records, and must confirm from its own rows that the fragment is unused. Otherwise one
//! lost row, or a disaster recovery from a replica that is in sync, could destroy an object. A
//! recovery from a replica that is out of sync may find layouts without fragments.
//!
//! The new replicas of a PG that has re-formed are copies of its survivor, and would confirm any
//! row that it has lost. Until the PG is restored, only fragments that were released are deleted.

use stria_base::PgId;
use stria_engine::{decode_layout, keys, layout::Layout};
use stria_env::{Env, sync::join_all};
use stria_placement::{DriveId, quorum};
use stria_store::{PgState, RowView};

use crate::{
    error::PgError,
    replication::InSyncTracker,
    rpc::{CheckFragments, CheckLayouts, FragmentOfBody, FragmentUse},
    shard::Shard,
};

/// On the primary: handles [`CheckFragments`].
pub(crate) async fn check_fragments<E: Env>(
    shard: &Shard<E>,
    in_sync: &InSyncTracker<E>,
    request: CheckFragments,
) -> Result<Vec<FragmentUse>, PgError> {
    let CheckFragments { pg, fragments, are_released } = request;
    let epoch = shard.find_replica(pg)?.borrow().epoch();
    let is_authoritative =
        || shard.is_current(pg, epoch) && shard.may_serve(pg) && !shard.map().is_deletion_paused(pg);
    if !is_authoritative() {
        return Err(PgError::NotPrimary);
    }
    if !are_released && shard.replica(pg).mapping().is_re_formed() {
        return Ok(vec![FragmentUse::Current; fragments.len()]);
    }
    let mut uses = uses_in_local_rows(shard, pg, &fragments).await?;
    let unused = fragments.iter().zip(&uses).filter(|(_, of)| **of == FragmentUse::Unused);
    let unused: Vec<FragmentOfBody> = unused.map(|(fragment, _)| *fragment).collect();
    if unused.is_empty() {
        return Ok(uses);
    }
    let seq = shard.store().published_seq(pg);
    let others = confirming_replicas(shard, in_sync, pg).ok_or(PgError::Busy)?;
    assert_asks_enough(shard, in_sync, pg, &others);
    let requests = others
        .iter()
        .map(|drive| shard.call(*drive, pg, CheckLayouts { pg, epoch, seq, fragments: unused.clone() }));
    let confirmations: Result<Vec<Vec<FragmentUse>>, _> = join_all(requests).await.into_iter().collect();
    let confirmations = confirmations.map_err(|_| PgError::Busy)?;
    for (nth, own) in uses.iter_mut().filter(|own| **own == FragmentUse::Unused).enumerate() {
        if !confirmations.iter().all(|theirs| theirs.get(nth) == Some(&FragmentUse::Unused)) {
            *own = FragmentUse::Undecided;
        }
    }
    if is_authoritative() { Ok(uses) } else { Err(PgError::NotPrimary) }
}

/// Returns the other replicas that must confirm a deletion, or `None` if some of them are down.
fn confirming_replicas<E: Env>(
    shard: &Shard<E>,
    in_sync: &InSyncTracker<E>,
    pg: PgId,
) -> Option<Vec<DriveId>> {
    let replica = shard.replica(pg);
    let (acting, progress) = (&replica.mapping().acting, replica.peering.progress());
    let mut others = Vec::from_iter(acting.iter().copied().filter(|drive| *drive != shard.drive()));
    let awaited = others.iter().filter(|drive| in_sync.is_awaited(pg, **drive)).count();
    others.sort_by_key(|drive| {
        (!in_sync.is_awaited(pg, *drive), !shard.is_reachable(*drive), progress.lag(*drive))
    });
    others.truncate(awaited.max(quorum::write(acting.len()) - 1));
    others.iter().all(|drive| shard.is_reachable(*drive)).then_some(others)
}

/// Asserts that the primary and `others` are a majority of the acting set, and include every
/// replica for which writes wait.
fn assert_asks_enough<E: Env>(shard: &Shard<E>, in_sync: &InSyncTracker<E>, pg: PgId, others: &[DriveId]) {
    let replica = shard.replica(pg);
    let acting = &replica.mapping().acting;
    assert!(2 * (others.len() + 1) > acting.len(), "a minority of {acting:?} confirms a deletion");
    for drive in acting.iter().filter(|drive| **drive != shard.drive() && !others.contains(drive)) {
        assert!(
            !in_sync.is_awaited(pg, *drive),
            "drive {drive} is in sync, but is not asked about a deletion"
        );
    }
}

/// On a replica: handles [`CheckLayouts`].
pub(crate) async fn check_layouts<E: Env>(
    shard: &Shard<E>,
    request: CheckLayouts,
) -> Result<Vec<FragmentUse>, PgError> {
    let CheckLayouts { pg, epoch, seq, fragments } = request;
    let replica = shard.find_replica(pg)?;
    let has_records = || {
        let peering = &replica.borrow().peering;
        let is_durable = peering.history().contains(seq) && peering.progress().matched(shard.drive()) >= seq;
        shard.is_current(pg, epoch) && peering.is_complete() && is_durable
    };
    if !has_records() {
        return Err(PgError::Busy);
    }
    let uses = uses_in_local_rows(shard, pg, &fragments).await?;
    if has_records() { Ok(uses) } else { Err(PgError::Busy) }
}

/// Returns how this drive's layout rows refer to each of `fragments`.
async fn uses_in_local_rows<E: Env>(
    shard: &Shard<E>,
    pg: PgId,
    fragments: &[FragmentOfBody],
) -> Result<Vec<FragmentUse>, PgError> {
    let store = shard.store();
    store.check_present()?;
    if store.pg_state(pg) == PgState::NeedsRepair {
        return Err(PgError::Incomplete);
    }
    let rows: Vec<Box<[u8]>> = fragments.iter().map(|fragment| keys::layout(fragment.body)).collect();
    let _held = store.resolve(pg, &rows).await?;
    let use_of = |(fragment, key): (&FragmentOfBody, &[u8])| {
        let committed = store.row(pg, key, |row| use_in_row(row, fragment));
        let newest = store.newest(pg, key, |row, _| use_in_row(row, fragment));
        if committed == newest { committed } else { FragmentUse::Undecided }
    };
    Ok(fragments.iter().zip(rows.iter().map(AsRef::as_ref)).map(use_of).collect())
}

fn use_in_row(row: Option<RowView<'_>>, fragment: &FragmentOfBody) -> FragmentUse {
    let is_current =
        |layout: &Layout| layout.current.iter().any(|set| set.fragments().any(|of| of.id == fragment.id));
    match decode_layout(row) {
        Ok(Some(layout)) if is_current(&layout) => FragmentUse::Current,
        Ok(Some(layout)) if layout.fragments().any(|of| of.id == fragment.id) => FragmentUse::Undecided,
        Ok(_) => FragmentUse::Unused,
        // A row that this release cannot decode may name anything.
        Err(_) => FragmentUse::Current,
    }
}
