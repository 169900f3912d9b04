//! The admission of rows to an index that is nearly full, and the accounts' shares of its memory.
//!
//! As with the pools of `stria_qos`, an account may hold at most [`SHARE`] times the memory that is
//! left free. A single account thus gets nearly all of it, and one that holds little can still
//! write. An account is taken to hold the same fraction of the memory as of the rows, which include
//! versions, delete markers, parts and outbox jobs. Nothing is counted until the index is nearly
//! full.
//!
//! Only the primary of a PG admits rows. Its replicas apply whatever it has sequenced.

use std::{collections::BTreeMap, sync::Arc};

use stria_base::BucketId;
use stria_env::Env;

use crate::{engine::Engine, error::EngineError, keys};

/// An account may hold this many bytes of the index for each byte that remains free.
const SHARE: u64 = 32;
/// The lower share at which an account's replication jobs wait for a scan. A single account must
/// reach it above the seven eighths at which paging begins, or its queues would stay full.
const REPLICATION_SHARE: u64 = 15;
/// The time for which the row counts of the accounts are reused, in nanoseconds.
const RECOUNT_NS: u64 = 1_000_000_000;

/// Returns the canonical id of the account that owns a bucket.
type BucketOwners = Box<dyn Fn(BucketId) -> Option<Arc<str>>>;

/// The rows of each account on one shard, as last counted.
#[derive(Default)]
pub(crate) struct IndexShares {
    owners: Option<BucketOwners>,
    rows: BTreeMap<Arc<str>, u64>,
    /// The rows of all buckets, including those without a known owner.
    total_rows: u64,
    /// The time from which the counts are outdated, in monotonic nanoseconds.
    recount_at_ns: u64,
}

impl IndexShares {
    fn owner_of(&self, bucket: BucketId) -> Option<Arc<str>> {
        self.owners.as_ref().and_then(|owners| owners(bucket))
    }

    /// The rows of the account that owns `bucket`. An unknown owner may hold all of them.
    fn rows_of_owner(&self, bucket: BucketId) -> u64 {
        self.owner_of(bucket).map_or(self.total_rows, |owner| self.rows.get(&owner).copied().unwrap_or(0))
    }

    fn add(&mut self, bucket: BucketId, rows: u64) {
        self.total_rows += rows;
        if let Some(owner) = self.owner_of(bucket) {
            *self.rows.entry(owner).or_default() += rows;
        }
    }
}

impl<E: Env> Engine<E> {
    /// Applies the bucket owners of a new metadata snapshot. `owners` returns a canonical id.
    pub fn set_bucket_owners(&self, owners: impl Fn(BucketId) -> Option<Arc<str>> + 'static) {
        self.0.index_shares.borrow_mut().owners = Some(Box::new(owners));
    }

    /// Whether the writes of at least one account are refused for lack of index memory.
    #[must_use]
    pub fn is_index_full(&self) -> bool {
        self.exceeds_share(SHARE, |shares| shares.rows.values().copied().max().unwrap_or(0))
    }

    /// Refuses a write that adds rows to `bucket` while its owner exceeds its share of the index.
    pub(crate) fn admit_row(&self, bucket: BucketId) -> Result<(), EngineError> {
        if self.exceeds_share(SHARE, |shares| shares.rows_of_owner(bucket)) {
            return Err(EngineError::OverBudget);
        }
        Ok(())
    }

    /// Refuses work whose account is not known while the index exceeds its whole budget.
    pub(crate) fn check_index_budget(&self) -> Result<(), EngineError> {
        if self.0.store.index_bytes() > self.0.index_bytes_max.get() as u64 {
            return Err(EngineError::OverBudget);
        }
        Ok(())
    }

    /// Whether writes to `bucket` will soon be refused. Its replication jobs can wait for a scan
    /// instead of taking the remaining room.
    pub(crate) fn is_index_nearly_full(&self, bucket: BucketId) -> bool {
        self.exceeds_share(REPLICATION_SHARE, |shares| shares.rows_of_owner(bucket))
    }

    /// Whether the rows that `held_rows` returns take more than `share` times the free memory.
    /// Always true if the index exceeds its whole budget.
    fn exceeds_share(&self, share: u64, held_rows: impl FnOnce(&IndexShares) -> u64) -> bool {
        let used = self.0.store.index_bytes();
        let Some(free) = (self.0.index_bytes_max.get() as u64).checked_sub(used) else { return true };
        let allowed = free.saturating_mul(share);
        if used <= allowed {
            return false;
        }
        let mut shares = self.0.index_shares.borrow_mut();
        if self.env().mono_ns() >= shares.recount_at_ns {
            self.recount_rows(&mut shares);
        }
        u128::from(used) * u128::from(held_rows(&shares))
            > u128::from(allowed) * u128::from(shares.total_rows)
    }

    fn recount_rows(&self, shares: &mut IndexShares) {
        shares.rows.clear();
        shares.total_rows = 0;
        shares.recount_at_ns = self.env().mono_ns() + RECOUNT_NS;
        for (group, usage) in self.0.store.usage_by_key_prefix() {
            if let Some(bucket) = keys::bucket_of(&group)
                && bucket != keys::RESERVED_BUCKET
            {
                shares.add(bucket, usage.rows);
            }
        }
        self.queues().visit_job_counts(|bucket, rows| shares.add(bucket, rows));
    }
}
