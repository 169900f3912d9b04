//! Corrupts the end of the WAL of a simulated drive that is down.

use stria_base::{PgId, VolumeId};
use stria_store::{LogEntry, Segment, each_frame, read_head};
use stria_wal::FRAME_HEADER_BYTES;

use super::SimCluster;
use crate::world::SimEnv;

/// Returns the volume of a shard, and the frames of its WAL.
pub async fn frames(cluster: &SimCluster, drive: u16, shard: u16) -> (VolumeId, Vec<LogEntry>) {
    let (env, volume, mut frames) = (SimEnv::new(cluster.world.clone(), 0), VolumeId(shard), Vec::new());
    let disk = cluster.disk(drive, volume).reopened();
    let head = read_head(&env, &disk).await.expect("the drive works");
    let collect = |entry: LogEntry| frames.extend(entry.frame.is_some().then_some(entry));
    each_frame(&env, &disk, &head, collect).await.expect("the drive works");
    (volume, frames)
}

/// Flips a bit in the headers of one of the last frames of each WAL of a drive. That frame has a
/// successor, and so an outline.
pub(super) async fn corrupt_recent_frames(cluster: &SimCluster, drive: u16) {
    for shard in 0..cluster.shards(drive) {
        let (volume, frames) = frames(cluster, drive, shard).await;
        let is_outlined = |pair: &&[LogEntry]| {
            !pair[0].records.is_empty() && pair[0].offset + pair[0].bytes == pair[1].offset
        };
        let recent = Vec::from_iter(frames.windows(2).rev().filter(is_outlined).take(8));
        if recent.is_empty() {
            continue;
        }
        let (byte, bit) = cluster.world.rng(|rng| {
            (rng.pick(&recent)[0].offset + rng.below(FRAME_HEADER_BYTES as u64 + 16), rng.below(8))
        });
        let disk = cluster.disk(drive, volume);
        disk.poke(byte, &[disk.peek(byte, 1)[0] ^ 1 << bit]);
    }
}

/// Flips a bit in the last frame of the WAL that holds the records of `pg`. Returns whether it did.
///
/// The frame is left alone if recovery would not discard it as a tail, because it is sealed or a
/// checkpoint covers it. The same holds for a frame of relocated rows, whose loss counts as
/// corruption in the middle of the log.
pub async fn corrupt_last_frame(cluster: &SimCluster, drive: u16, pg: PgId) -> bool {
    let env = SimEnv::new(cluster.world.clone(), 0);
    let disk = cluster.disk(drive, VolumeId(pg.owner(cluster.shards(drive)).0)).reopened();
    let head = read_head(&env, &disk).await.expect("the drive works");
    let mut last = None;
    each_frame(&env, &disk, &head, |entry| last = Some(entry)).await.expect("the drive works");
    let Some(LogEntry { segment, offset, frame: Some(frame), records, .. }) = last else { return false };
    let (info, map) = (head.info.expect("it has a log"), head.map.expect("it has a log"));
    let is_open = matches!(map.segments[segment as usize], Segment::Log { end: None, .. });
    let is_replayed = info.position.is_none_or(|position| frame.seq >= position.next_seq);
    // A checkpoint may also contain rows that were written after its replay position.
    let manifest = head.manifest.unwrap_or_default();
    let is_checkpointed = |pg, pg_seq| manifest.entry(pg).is_some_and(|entry| entry.pg_seq >= pg_seq);
    let is_kept =
        records.iter().any(|record| record.is_relocated || is_checkpointed(record.pg, record.pg_seq));
    if !is_open || !is_replayed || is_kept {
        return false;
    }
    let (byte, bit) = cluster.world.rng(|rng| {
        let payload_bytes = if rng.chance(1, 4) { 0 } else { u64::from(frame.payload_bytes) };
        (offset + rng.below(FRAME_HEADER_BYTES as u64 + payload_bytes), rng.below(8))
    });
    disk.poke(byte, &[disk.peek(byte, 1)[0] ^ 1 << bit]);
    true
}
