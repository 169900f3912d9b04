//! The evidence that the soak test has written and compacted packs.
//!
//! Under load, faults reset the gauges and delay the removal of packs, so only the peaks are noted.
//! The audit then follows one compaction from beginning to end.

use std::io;

use stria_api::{cluster::ClusterStatus, erasure::BucketErasureStatus};

use super::{
    Soak,
    keyspace::{Bucket, Keyspace},
    lock,
    session::Session,
    worker::WORKERS,
};
use crate::{drives::get, faults::ensure};

/// The number of objects that the audit has packed. It deletes every other one.
const OBJECTS: usize = 128;

/// Asks the server to pack the small objects of a bucket, and to rewrite its packs with dead bytes.
pub(super) fn request_compaction(soak: &Soak, bucket: Bucket) -> io::Result<()> {
    soak.run_command(&["bucket", "compact", bucket.name(), "--no-wait"])
}

fn is_compacted(soak: &Soak, bucket: Bucket) -> bool {
    let path = format!("/cluster/buckets/{}", bucket.name());
    let status: Option<BucketErasureStatus> = get(&soak.subject.setup, &path);
    status.and_then(|status| status.compaction).is_some_and(|progress| progress.is_done())
}

/// Returns the live and the dead bytes of all packs.
fn packed_and_dead_bytes(soak: &Soak) -> io::Result<(u64, u64)> {
    let status: ClusterStatus = soak.subject.status("status", |status| status.pgs_uncounted == 0)?;
    Ok((status.erasure.packed_bytes, status.erasure.dead_bytes))
}

/// Compacts all buckets until no pack has dead bytes. Expiration may add some meanwhile.
fn compact_all(soak: &Soak) -> io::Result<()> {
    soak.wait("packs without dead bytes", || {
        Bucket::ALL.into_iter().try_for_each(|bucket| request_compaction(soak, bucket))?;
        soak.wait("compaction", || Ok(Bucket::ALL.into_iter().all(|bucket| is_compacted(soak, bucket))))?;
        Ok(packed_and_dead_bytes(soak)?.1 == 0)
    })
}

/// Packs new objects, deletes half of them, and checks that a compaction frees their bytes. The
/// buckets must have no undelete windows.
pub(super) fn audit(soak: &Soak) -> io::Result<()> {
    let mut session = Session::new(soak);
    let mut keys = Keyspace::new(Bucket::Packed, WORKERS, soak.options.seed, OBJECTS);
    (0..OBJECTS).try_for_each(|index| keys.replace(&mut session, index, true))?;
    compact_all(soak)?;
    (0..OBJECTS).step_by(2).try_for_each(|index| keys.replace(&mut session, index, false))?;
    let mut dead_bytes = 0;
    soak.wait("dead bytes", || {
        dead_bytes = packed_and_dead_bytes(soak)?.1;
        Ok(dead_bytes > 0)
    })?;
    compact_all(soak)?;
    ensure(packed_and_dead_bytes(soak)?.0 > 0, || "the compaction has left no packs".to_owned())?;
    (0..OBJECTS).try_for_each(|index| keys.verify(&mut session, index).map(drop))?;
    lock(&soak.statistics).compacted_bytes = dead_bytes;
    Ok(())
}
