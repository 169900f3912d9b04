//! Chooses the number of shards of an existing store.
//!
//! A start with another number of shards migrates the index, and keeps all of it in memory until
//! that has ended. The number therefore changes only if the index fits into its budget. Everything
//! here precedes the first write to the store, and blocks while its drive hangs.

use std::path::Path;

use stria_base::units::print_size;
use stria_config::Config;
use stria_datadir::{DeviceReader, StoreRecord, layout::volume_paths, volumes::VolumePath};
use stria_store::{CheckpointSummary, Writers, summarize_checkpoint};

use super::{ServeError, check_budget, memory::shards_per_drive};

/// The index of a store is too large for a change of the number of its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a change from {shards} to {wanted} shards loads the whole index, which needs about {} of index memory, but the limit is {}\nhint: set --cores {shards}, or raise --memory and --index-memory for one start",
    print_size(*needed_bytes),
    print_size(*limit_bytes)
)]
pub struct OversizedIndex {
    /// The number of shards with which the store starts without a migration.
    pub shards: u16,
    wanted: u16,
    /// The index memory with which the store's share of it would suffice.
    needed_bytes: u64,
    limit_bytes: u64,
}

impl OversizedIndex {
    /// Gives a host with `drives` drives one core for each shard of the store, even if it has fewer
    /// CPUs.
    ///
    /// # Errors
    /// If the options ask for another number of cores, or see [`check_budget`].
    pub fn keep_cores(self, config: &mut Config, drives: usize) -> Result<(), ServeError> {
        if !config.are_cores_automatic {
            return Err(self.into());
        }
        self.log();
        config.cores = self.shards;
        check_budget(config, drives)
    }

    /// Logs why the store keeps its number of shards.
    pub fn log(self) {
        tracing::warn!(
            shards = self.shards,
            wanted = self.wanted,
            needed = %print_size(self.needed_bytes),
            limit = %print_size(self.limit_bytes),
            "keeping the number of shards, because a change loads the whole index; to change it, raise --memory and --index-memory for one start"
        );
    }
}

/// Returns the number of shards with which an existing drive should start. The drive has `volumes`
/// volume files, and its host has `cores` cores and `drives` drives.
///
/// Changing the number migrates the index, so the drive keeps one shard per volume, up to the
/// number of cores. Only if `drives` such drives would leave a core without a shard does it get as
/// many shards as a new drive.
///
/// A host that is formatted with several drives has at least two shards per core. It can therefore
/// start with up to half of its drives missing, and the others keep their number of shards.
#[must_use]
pub fn shards_of_existing_drive(cores: u16, drives: usize, volumes: u16) -> u16 {
    let uses_all_cores = drives * usize::from(volumes) >= usize::from(cores);
    if uses_all_cores { volumes.min(cores) } else { shards_per_drive(cores, drives) }
}

/// Checks that the store in `directory`, which is one of `drives` drives, can start with `wanted`
/// shards.
///
/// # Errors
/// If that is a change, and the index does not fit into the drive's share of the index memory.
pub fn check_shard_change(
    config: &Config,
    drives: usize,
    directory: &Path,
    record: &StoreRecord,
    wanted: u16,
) -> Result<(), OversizedIndex> {
    if record.settled_cores == Some(wanted) {
        return Ok(());
    }
    let checkpoints: Vec<_> = volume_paths(record, directory).iter().map(read_checkpoint).collect();
    let Some(shards) = record.settled_cores.or_else(|| migrated_shards(&checkpoints)) else { return Ok(()) };
    // Recovery estimates the memory of a PG by the size of its runs too.
    let run_bytes: u64 = checkpoints.iter().flatten().map(|checkpoint| checkpoint.run_bytes).sum();
    let needed_bytes = run_bytes.saturating_mul(drives as u64);
    if shards == wanted || needed_bytes <= config.index_bytes {
        return Ok(());
    }
    Err(OversizedIndex { shards, wanted, needed_bytes, limit_bytes: config.index_bytes })
}

/// Returns `None` for a volume that cannot be read, which its shard reports later.
fn read_checkpoint(volume: &VolumePath) -> Option<CheckpointSummary> {
    let reader = DeviceReader::open(&volume.path).ok()?;
    summarize_checkpoint(|offset, bytes| reader.read_at(volume.base_bytes.checked_add(offset)?, bytes).ok())
}

/// Returns the number of shards after a migration, which store.json learns only at the next start.
/// The first volume has an active log with any number. After an interrupted migration the result is
/// `None`, because every number then loads the whole index.
fn migrated_shards(checkpoints: &[Option<CheckpointSummary>]) -> Option<u16> {
    match checkpoints.first()?.as_ref()?.writers {
        Writers::Shards(shards) => Some(shards),
        Writers::None | Writers::Mixed => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_keeps_its_shards_when_drives_are_added_or_up_to_half_are_missing() {
        for cores in 1..=64 {
            for formatted in 1..=24_usize {
                let shards = shards_per_drive(cores, formatted);
                for drives in formatted.div_ceil(2)..=48 {
                    assert_eq!(shards_of_existing_drive(cores, drives, shards), shards, "{cores}, {drives}");
                }
            }
        }
    }

    #[test]
    fn the_shards_of_existing_drives_use_all_cores_and_no_more() {
        assert_eq!(shards_of_existing_drive(8, 1, 4), 8);
        assert_eq!(shards_of_existing_drive(16, 4, 2), 8);
        assert_eq!(shards_of_existing_drive(2, 4, 8), 2);
    }

    #[test]
    fn the_first_volume_tells_the_number_of_shards_after_a_migration() {
        let of = |writers| Some(CheckpointSummary { writers, run_bytes: 0 });
        assert_eq!(migrated_shards(&[of(Writers::Shards(1)), of(Writers::None)]), Some(1));
        assert_eq!(migrated_shards(&[of(Writers::Mixed), of(Writers::Shards(2))]), None);
        assert_eq!(migrated_shards(&[None, of(Writers::Shards(2))]), None);
    }
}
