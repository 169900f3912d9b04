//! Refuses a drive whose volumes are newer than the metadata of the whole cluster.
//!
//! That happens when the directories of all drives are restored, but their raw devices are not. No
//! peer then remembers anything newer. The cluster would give out bucket ids again, so that a new
//! bucket showed the objects of a forgotten one, and would repeat the epochs in the logs.
//!
//! Raft commits an epoch or a bucket before any volume stores a record of it, and a drive registers
//! through Raft before its shards start. The state with which they start thus covers everything on
//! their volumes, even if the drive has crashed, lagged or lost its own metadata. The exceptions:
//!
//! - A restore writes its rows first, and its buckets last.
//! - A drive that starts without a quorum has not caught up. It stores an epoch before the records
//!   of that epoch, but may have rows of a bucket that it does not know yet.
//! - A reset of the voters may forget the last changes. It skips bucket ids, and the recovery that
//!   follows skips one epoch of each PG that has lost its quorum.
//! - A standalone store may get an older copy of its metadata, and then bootstrap a cluster. It has
//!   the only replicas, so it is safe to advance the metadata beyond its volumes.
//!
//! A refusal is recorded in the directory, because each further start may raise the epochs in the
//! map, until the comparison finds nothing.

use std::{
    ops::{Bound, ControlFlow},
    path::Path,
    sync::Arc,
};

use stria_base::{BucketId, PgId};
use stria_datadir::{DataDirError, DriveRecords, MEMBER_FILE, read_member, volumes::OpenError};
use stria_engine::keys;
use stria_env::Env;
use stria_gateway::context::ShardState;
use stria_meta::{Command, Consensus, RaftMember, Snapshot};
use stria_pg::peering::epoch_of;
use stria_placement::{ClusterMap, MapChange, PgMapping};
use stria_supervisor::disaster::pgs_without_quorum;

use super::{
    ServeError,
    cluster::{ClusterMember, JoinError, member_record::MemberRecord},
    shard::ShardPlan,
};
use crate::task::blocking;

/// The file in the metadata directory with the boot id of a refused start, and its finding.
const REFUSAL_FILE: &str = "meta/outdated";
const RETRY_INTERVAL_NS: u64 = 100_000_000;

/// Compares a shard's store with the metadata, before the shard takes part in replication. Returns
/// the map with which it may do so. Runs on the shard's core.
pub(super) async fn check(shard: &ShardState, plan: &ShardPlan) -> Result<Arc<ClusterMap>, OpenError> {
    let map = &plan.snapshot.cluster;
    let Some(cluster) = &plan.cluster else { return Ok(map.clone()) };
    if let Some(raft) = &cluster.bootstrapping_raft {
        return Ok(advance(shard, cluster.incarnation, raft).await);
    }
    if let Some((pg, mapping)) = outdated_mappings(shard, cluster.incarnation, map).first() {
        let stored = epoch_of(shard.store().last_record(*pg));
        let finding =
            format!("PG {} has records of epoch {stored}, and the map is at epoch {}", pg.0, mapping.epoch);
        return Err(OpenError::OutdatedMetadata(finding));
    }
    let has_caught_up =
        map.drives.get(&plan.drive_id).is_some_and(|drive| drive.incarnation == cluster.incarnation);
    if has_caught_up && let Some(bucket) = last_unknown_bucket(shard, &plan.snapshot).await {
        return Err(OpenError::OutdatedMetadata(format!(
            "they have objects of the unknown bucket {}",
            bucket.0
        )));
    }
    Ok(map.clone())
}

/// Returns the PGs whose logs have an epoch that cannot have begun according to `map`.
fn outdated_mappings<'m>(
    shard: &ShardState,
    incarnation: u64,
    map: &'m ClusterMap,
) -> Vec<(PgId, &'m PgMapping)> {
    let store = shard.store();
    let awaits_recovery =
        |pg: PgId| map.generation.is_pending && pgs_without_quorum(map).any(|(id, _)| id == pg.0);
    let outdated = |pg| {
        let mapping: &PgMapping = map.mapping(pg)?;
        let stored = epoch_of(store.last_record(pg));
        let is_outdated = match stored.checked_sub(mapping.epoch)? {
            // This incarnation has not begun any epoch yet.
            0 => stored > 0 && mapping.primary == shard.drive_id && mapping.incarnation == incarnation,
            1 => !awaits_recovery(pg),
            _ => true,
        };
        is_outdated.then_some((pg, mapping))
    };
    store.object_pgs().filter_map(outdated).collect()
}

/// Returns the highest bucket id that has rows in any replica of the shard, but that `state` would
/// still give to a new bucket. Costs one seek per PG, and one per such bucket.
pub(super) async fn last_unknown_bucket(shard: &ShardState, state: &Snapshot) -> Option<BucketId> {
    if state.services.running_restore().is_some() {
        return None;
    }
    let mut last = None;
    let mut from = state.next_bucket_id;
    for pg in shard.store().object_pgs() {
        while let Some(bucket) = first_bucket_from(shard, pg, from).await {
            last = Some(bucket);
            from = bucket.0 + 1;
        }
    }
    last
}

async fn first_bucket_from(shard: &ShardState, pg: PgId, from: u64) -> Option<BucketId> {
    let first_key = from.to_be_bytes();
    let mut found = None;
    let scan = shard.store().scan_rows(pg, Bound::Included(&first_key[..]), |key, _| {
        found = keys::bucket_of(key);
        ControlFlow::Break(())
    });
    // A damaged replica must start in order to be repaired. The other replicas are checked too.
    if let Err(error) = scan.await {
        tracing::warn!(pg = pg.0, %error, "failed to compare a replica's buckets with the metadata");
    }
    found.filter(|bucket| *bucket != keys::RESERVED_BUCKET)
}

/// Raises the bucket ids and the epochs beyond those in the shard's store, and returns the new map.
async fn advance(shard: &ShardState, incarnation: u64, raft: &RaftMember) -> Arc<ClusterMap> {
    loop {
        let state = raft.snapshots().borrow().clone();
        // The map accepts only the next epoch of a PG.
        let raised: Vec<_> = outdated_mappings(shard, incarnation, &state.cluster)
            .into_iter()
            .map(|(pg, mapping)| (pg.0, PgMapping { epoch: mapping.epoch + 1, ..mapping.clone() }))
            .collect();
        let command = match last_unknown_bucket(shard, &state).await {
            Some(last) => Command::SkipBucketIds { last },
            None if raised.is_empty() => return state.cluster.clone(),
            None => Command::Cluster(MapChange::SetMappings(raised)),
        };
        if let Err(error) = raft.propose(command).await {
            tracing::warn!(%error, "failed to advance the metadata beyond the volumes; retrying");
            shard.env.sleep(RETRY_INTERVAL_NS).await;
        }
    }
}

/// Turns a shard's finding into the refusal of its drive, and records that in the directory `data`.
/// Returns any other error as it is.
pub(super) async fn record_refusal(
    error: ServeError,
    data: &Path,
    member: Option<&ClusterMember>,
) -> ServeError {
    let ServeError::Shard { error: OpenError::OutdatedMetadata(finding), .. } = error else { return error };
    // The peers of a drive that has not registered may have the current metadata.
    if member.is_some_and(ClusterMember::is_registered) {
        let data = data.to_owned();
        let finding = finding.clone();
        if let Err(error) = blocking(move || write_refusal(&data, &finding)).await {
            tracing::warn!(%error, "failed to record that the metadata is older than the volumes");
        }
    }
    JoinError::OutdatedMetadata(finding).into()
}

fn write_refusal(data: &Path, finding: &str) -> Result<(), DataDirError> {
    let record: Option<MemberRecord> = read_member(data)?;
    let boot_id = record.and_then(|record| record.boot_ids.last().copied());
    let boot_id = boot_id.ok_or_else(|| DataDirError::MemberRecordLost { path: data.join(MEMBER_FILE) })?;
    DriveRecords::of(data).write(REFUSAL_FILE, format!("{boot_id} {finding}").as_bytes())
}

/// Repeats a recorded refusal. A directory that was copied over the refused one lacks its boot id,
/// and is compared with the volumes again.
pub(super) fn check_not_refused(data: &Path, record: &MemberRecord) -> Result<(), JoinError> {
    let text = DriveRecords::of(data).read_text(REFUSAL_FILE).ok().flatten().unwrap_or_default();
    match text.split_once(' ') {
        Some((boot_id, finding)) if boot_id.parse().is_ok_and(|id| record.boot_ids.contains(&id)) => {
            Err(JoinError::OutdatedMetadata(finding.to_owned()))
        }
        _ => Ok(()),
    }
}
