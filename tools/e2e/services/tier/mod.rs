//! Cold tiers and restores, and the helpers that their tests share.

mod cluster;
mod crashes;
mod objects;
mod slow_copies;

use stria_harness::*;

const MIB: usize = 1 << 20;

/// A body that compresses well.
fn text(bytes: usize, seed: u64) -> Vec<u8> {
    body(1000, seed).into_iter().cycle().take(bytes).collect()
}
