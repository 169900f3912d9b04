//! The hash tree over the rows of a PG, which is computed on demand and never stored.
//!
//! A leaf is the digest of the (key, fingerprint) pairs in a key range. The primary chooses the
//! ranges so that each holds one page of its keys. A root covers the leaves of one request.

use std::ops::ControlFlow;

use stria_base::{PgId, Throttle, hash::hash64};
use stria_env::Env;
use stria_store::StoreError;

use crate::{
    error::PgError,
    recovery::{KEYS_PER_PAGE, row_fingerprint},
    rpc::DigestRows,
    shard::Shard,
    timeouts,
};

/// Limits the share of time in which a comparison reads rows.
const THROTTLE: Throttle =
    Throttle::time_share(25).with_pause_ns_max(timeouts::COMPARISON_PAUSE_MAX.as_nanos() as u64);

/// The key of a row.
pub(super) type Key = Box<[u8]>;

/// Consecutive rows of one replica, as keys and fingerprints.
pub(super) struct Page {
    pub(super) rows: Vec<(Key, u64)>,
    pub(super) has_more: bool,
}

impl Page {
    /// Reads the local page that follows the key `after`. It yields, so a page is no snapshot.
    pub(super) async fn read<E: Env>(
        shard: &Shard<E>,
        pg: PgId,
        after: Option<&[u8]>,
    ) -> Result<Self, StoreError> {
        let begun_ns = shard.env.mono_ns();
        // Appending a zero gives the smallest key above `after`.
        let from: Vec<u8> = after.map_or_else(Vec::new, |key| [key, &[0]].concat());
        let mut page = Self { rows: Vec::new(), has_more: false };
        let scan = shard.store().scan_in_slices(pg, &from, |key, row| {
            page.has_more = page.rows.len() == KEYS_PER_PAGE;
            if page.has_more {
                return ControlFlow::Break(());
            }
            page.rows.push((key.into(), row_fingerprint(&row)));
            ControlFlow::Continue(())
        });
        scan.await?;
        shard.env.sleep(THROTTLE.pause_ns(shard.env.mono_ns() - begun_ns)).await;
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
