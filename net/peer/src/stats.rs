//! The statistics that the shards of a drive publish for its heartbeats.
//!
//! Shards publish several times a second, so a shard that stops doing so is stalled.

#![expect(clippy::disallowed_types, reason = "a data core only tries the lock, and never waits for it")]

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use stria_base::ShardId;
use stria_placement::{DriveId, PgSizes};
use stria_supervisor::{DriveStats, MonoTime};

use crate::clock::mono_now;

/// A shard that has not published for this long is reported as stalled. It is also the most that
/// one reading adds to a shard's silence, so that a pause of the whole process does not count.
const STALL_MIN: Duration = Duration::from_secs(1);

/// The latest statistics of one shard.
#[derive(Default)]
struct Published {
    stats: DriveStats,
    pg_sizes: Arc<PgSizes>,
    failed_probes: BTreeSet<DriveId>,
    /// When a reader last saw these statistics; `None` until the shard has started.
    read_at: Option<MonoTime>,
    /// For how long readers have seen no newer ones.
    silence: Duration,
}

impl Published {
    fn read(&mut self, now: MonoTime) -> DriveStats {
        if let Some(read_at) = &mut self.read_at {
            self.silence += now.duration_since(std::mem::replace(read_at, now)).min(STALL_MIN);
        }
        let stalled_ms = (self.silence > STALL_MIN).then_some(self.silence.as_millis() as u64);
        DriveStats { stalled_ms, ..self.stats }
    }
}

/// The latest statistics of each shard. Each shard writes its own entry without waiting, and any
/// thread may read the total. Clones share the entries.
#[derive(Clone)]
pub struct LocalStats(Arc<[Mutex<Published>]>);

impl LocalStats {
    /// Creates empty statistics for this number of shards.
    #[must_use]
    pub fn new(shards: u16) -> Self {
        Self((0..shards).map(|_| Mutex::default()).collect())
    }

    /// Publishes the statistics of `shard`, unless another thread is reading them at this moment.
    /// Shards publish periodically, so a skipped update is soon made up for.
    pub fn set(
        &self,
        shard: ShardId,
        stats: DriveStats,
        pg_sizes: Arc<PgSizes>,
        failed_probes: BTreeSet<DriveId>,
    ) {
        if let Ok(mut entry) = self.0[usize::from(shard.0)].try_lock() {
            *entry = Published {
                stats,
                pg_sizes,
                failed_probes,
                read_at: Some(mono_now()),
                silence: Duration::ZERO,
            };
        }
    }

    /// Returns the sizes of the PGs of all shards.
    #[must_use]
    pub fn pg_sizes(&self) -> PgSizes {
        let mut sizes = PgSizes::new();
        for entry in self.0.iter() {
            sizes.extend(entry.lock().unwrap_or_else(PoisonError::into_inner).pg_sizes.iter());
        }
        sizes
    }

    /// Returns the drives that some shard, or the gateway on its core, keeps failing to reach.
    #[must_use]
    pub fn failed_probes(&self) -> BTreeSet<DriveId> {
        let mut drives = BTreeSet::new();
        for entry in self.0.iter() {
            drives.extend(&entry.lock().unwrap_or_else(PoisonError::into_inner).failed_probes);
        }
        drives
    }

    /// Returns the combined statistics of all shards.
    #[must_use]
    pub fn total(&self) -> DriveStats {
        let read =
            |entry: &Mutex<Published>| entry.lock().unwrap_or_else(PoisonError::into_inner).read(mono_now());
        self.0.iter().map(read).fold(DriveStats::default(), DriveStats::merge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_only_after_the_start_and_while_the_reader_runs() {
        let at = |seconds| MonoTime::default() + Duration::from_secs(seconds);
        let mut shard = Published::default();
        assert!((0..20).all(|second| shard.read(at(second)).stalled_ms.is_none()));
        shard.read_at = Some(at(20));
        assert_eq!(shard.read(at(80)).stalled_ms, None, "the process was paused");
        assert_eq!([81, 82].map(|second| shard.read(at(second)).stalled_ms), [Some(2_000), Some(3_000)]);
    }
}
