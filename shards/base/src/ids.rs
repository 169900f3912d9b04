//! Ids of cores, PGs, volumes, buckets and bodies. Each has a type of its own, so that two ids
//! cannot be swapped by mistake in a list of arguments.

use serde::{Deserialize, Serialize};

/// A pinned thread with its state, numbered from 0 on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CoreId(pub u16);

/// The part of a drive that runs on one core, numbered from 0 within the drive. Only the host knows
/// the core of each shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId(pub u16);

/// Number of a placement group, the unit that owns rows and moves between shards: `0..pg_count` of
/// the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PgId(pub u16);

/// One volume of a drive: a preallocated file of the data directory or a raw block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VolumeId(pub u16);

/// Identifies one incarnation of a bucket. Ids are never reused, so a re-created bucket can never
/// see rows of its deleted namesake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BucketId(pub u64);

/// Identifies one stored body: an object, or one upload of a part. It seeds the block checksums, so
/// that a block of another body is never accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DataId(pub u128);

impl PgId {
    /// The shard that owns this PG on a drive of `shards` shards.
    ///
    /// # Panics
    /// When `shards` is 0.
    #[must_use]
    pub fn owner(self, shards: u16) -> ShardId {
        assert!(shards > 0, "a drive has at least one shard");
        ShardId(self.0 % shards)
    }
}

impl VolumeId {
    /// The shard that allocates on this volume on a drive of `shards` shards.
    ///
    /// # Panics
    /// When `shards` is 0.
    #[must_use]
    pub fn owner(self, shards: u16) -> ShardId {
        assert!(shards > 0, "a drive has at least one shard");
        ShardId(self.0 % shards)
    }
}

/// The PG to which a key belongs. A bucket spreads over `pgs_in_bucket` (N_b, a power of two) of
/// the `pg_count` PGs of the store. The function is the same on every host and in every release of
/// one store format: changing it is a format change.
///
/// # Panics
/// When `pgs_in_bucket` is not a power of two or exceeds `pg_count`.
#[must_use]
#[inline]
pub fn pg_of(bucket: BucketId, key: &[u8], pgs_in_bucket: u16, pg_count: u16) -> PgId {
    assert!(pgs_in_bucket.is_power_of_two() && pgs_in_bucket <= pg_count);
    let within = crate::hash::hash64(bucket.0, key) & (u64::from(pgs_in_bucket) - 1);
    pg_in_bucket(bucket, within as u16, pg_count)
}

/// The `nth` PG of a bucket, `0..pgs_in_bucket`. The PGs of a bucket have neighbouring numbers, so
/// that they spread over all shards.
#[must_use]
pub fn pg_in_bucket(bucket: BucketId, nth: u16, pg_count: u16) -> PgId {
    let first = crate::hash::hash64(0x5067_4261_7365, &bucket.0.to_le_bytes()) % u64::from(pg_count);
    PgId(((first + u64::from(nth)) % u64::from(pg_count)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_spreads_evenly_over_its_pgs() {
        let mut hits = std::collections::BTreeMap::new();
        for i in 0..16_000u32 {
            let pg = pg_of(BucketId(7), format!("key-{i}").as_bytes(), 16, 256);
            *hits.entry(pg).or_insert(0u32) += 1;
        }
        assert_eq!(hits.len(), 16);
        assert!(hits.values().all(|&n| (800..1_200).contains(&n)), "{hits:?}");
    }

    #[test]
    fn every_key_maps_to_a_pg_that_listings_scan() {
        let bucket = BucketId(99);
        let asked: Vec<_> = (0..8).map(|n| pg_in_bucket(bucket, n, 256)).collect();
        for i in 0..1_000u32 {
            assert!(asked.contains(&pg_of(bucket, &i.to_le_bytes(), 8, 256)));
        }
    }
}
