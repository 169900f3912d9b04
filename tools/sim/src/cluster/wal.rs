//! Corrupts the end of the WAL of a simulated node that is down.

use stria_base::{PgId, VolumeId};
use stria_store::{LogEntry, Segment, each_frame, read_head};
use stria_wal::FRAME_HEADER_BYTES;

use super::SimCluster;
use crate::world::SimEnv;

/// Flips a bit in the last frame of the WAL that holds the records of `pg`. Returns whether it did.
///
/// The frame is left alone if recovery would not discard it as a tail, because it is sealed or a
/// checkpoint covers it. The same holds for a frame of relocated rows, whose loss counts as
/// corruption in the middle of the log.
pub async fn corrupt_last_frame(nodes: &SimCluster, node: u16, pg: PgId) -> bool {
    let env = SimEnv::new(nodes.world.clone(), 0);
    let disk = nodes.disk(node, VolumeId(pg.owner(nodes.cores(node)).0)).reopened();
    let head = read_head(&env, &disk).await.expect("the drive works");
    let mut last = None;
    each_frame(&env, &disk, &head, |entry| last = Some(entry)).await.expect("the drive works");
    let Some(LogEntry { segment, offset, frame: Some(frame), records, .. }) = last else { return false };
    let (info, map) = (head.info.expect("it has a log"), head.map.expect("it has a log"));
    let is_open = matches!(map.segments[segment as usize], Segment::Log { end: None, .. });
    let is_replayed = info.position.is_none_or(|position| frame.seq >= position.next_seq);
    if !is_open || !is_replayed || records.iter().any(|record| record.is_relocated) {
        return false;
    }
    let (byte, bit) = nodes.world.rng(|rng| {
        let payload_bytes = if rng.chance(1, 4) { 0 } else { u64::from(frame.payload_bytes) };
        (offset + rng.below(FRAME_HEADER_BYTES as u64 + payload_bytes), rng.below(8))
    });
    disk.poke(byte, &[disk.peek(byte, 1)[0] ^ 1 << bit]);
    true
}
