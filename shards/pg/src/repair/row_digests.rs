//! The hash tree over the rows of a PG, which is computed on demand and never stored.
//!
//! A leaf is the digest of the (key, fingerprint) pairs in a key range. The primary chooses the
//! ranges so that each holds one page of its keys. A root covers the leaves of one request.

use std::ops::{Bound, ControlFlow};

use stria_base::{PgId, hash::hash64};
use stria_env::Env;
use stria_store::StoreError;

use crate::{
    error::PgError,
    recovery::{KEYS_PER_PAGE, row_fingerprint},
    rpc::DigestRows,
    shard::Shard,
    timeouts::{self, Clock},
};

/// The key of a row.
pub(super) type Key = Box<[u8]>;

/// Consecutive rows of one replica, as keys and fingerprints.
pub(super) struct Page {
    pub(super) rows: Vec<(Key, u64)>,
    pub(super) has_more: bool,
}

impl Page {
    /// Reads the local page that follows the key `after`.
    pub(super) async fn read<E: Env>(
        shard: &Shard<E>,
        pg: PgId,
        after: Option<&[u8]>,
    ) -> Result<Self, StoreError> {
        // A scan of a resident PG does not yield, so clients get their turn between pages.
        shard.env.sleep_for(timeouts::COMPARISON_PAUSE).await;
        let mut page = Self { rows: Vec::new(), has_more: false };
        let scan =
            shard.store().scan_rows(pg, after.map_or(Bound::Unbounded, Bound::Excluded), |key, row| {
                page.has_more = page.rows.len() == KEYS_PER_PAGE;
                if page.has_more {
                    return ControlFlow::Break(());
                }
                page.rows.push((key.into(), row_fingerprint(&row)));
                ControlFlow::Continue(())
            });
        scan.await?;
        Ok(page)
    }

    /// Returns the last key that the page covers, or `None` if it reaches the end of the PG.
    pub(super) fn end(&self) -> Option<&Key> {
        self.rows.last().filter(|_| self.has_more).map(|(key, _)| key)
    }

    /// Returns the digest of the rows up to the key `end`. Digests of adjacent ranges add up.
    pub(super) fn digest(&self, end: Option<&Key>) -> u64 {
        let rows = self.rows.iter().take_while(|(key, _)| end.is_none_or(|end| key <= end));
        rows.fold(0, |sum, (key, fingerprint)| sum.wrapping_add(hash64(*fingerprint, key)))
    }

    pub(super) fn fingerprint(&self, key: &Key) -> Option<u64> {
        self.rows.binary_search_by(|(other, _)| other.cmp(key)).ok().map(|at| self.rows[at].1)
    }
}

/// Whether a range that ends with `end` reaches `target`. `None` is the end of the PG.
pub(super) fn reaches(end: Option<&Key>, target: Option<&Key>) -> bool {
    end.is_none_or(|end| target.is_some_and(|target| end >= target))
}

pub(super) fn root_of(leaves: &[u64]) -> u64 {
    leaves.iter().fold(0, |root, leaf| hash64(root, &leaf.to_le_bytes()))
}

/// On a replica: handles [`DigestRows`].
pub(crate) async fn digest_rows<E: Env>(shard: &Shard<E>, request: DigestRows) -> Result<Vec<u64>, PgError> {
    let DigestRows { pg, epoch, mut after, ends, root } = request;
    if !shard.is_current(pg, epoch) {
        return Err(PgError::EpochMismatch);
    }
    if !shard.replica(pg).peering.is_complete() {
        return Err(PgError::Incomplete);
    }
    let mut leaves = Vec::with_capacity(ends.len());
    for end in ends {
        let mut leaf = 0_u64;
        loop {
            let page = Page::read(shard, pg, after.as_deref()).await?;
            leaf = leaf.wrapping_add(page.digest(end.as_ref()));
            if reaches(page.end(), end.as_ref()) {
                break;
            }
            after = page.end().cloned();
        }
        leaves.push(leaf);
        after = end;
    }
    Ok(if root_of(&leaves) == root { Vec::new() } else { leaves })
}
