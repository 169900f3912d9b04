//! The state machine that spreads a bucket over more PGs.
//!
//! ```text
//! idle ── Begin ──► copying ── all PGs done: switch ──► cleaning ── all PGs done ──► idle
//!                      └─────────────── Cancel ────────────▲
//! ```
//!
//! The bucket accepts no writes in either phase. While *copying*, the primary of each old PG copies
//! the keys that move to their new PGs, where no client looks yet. The report of the last PG
//! switches the bucket to the new count. While *cleaning*, the primary of each PG deletes the keys
//! that do not belong there under the current count. That undoes a cancelled copy too.
//!
//! The work on a PG is idempotent, so a new primary simply starts it again.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The phase of a [`Reshard`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReshardPhase {
    /// Every key is in exactly one PG.
    #[default]
    Idle,
    /// Keys are being copied to their new PGs.
    Copying,
    /// Keys are being deleted from the PGs to which they do not belong.
    Cleaning,
}

/// The latest resharding of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reshard {
    /// Counts the reshardings of the bucket, so that late messages of a cancelled one are ignored.
    pub attempt: u32,
    /// The number of PGs that was asked for.
    pub target: u16,
    /// The current phase.
    pub phase: ReshardPhase,
    /// The PGs that have work left in this phase, by their index within the bucket.
    pub pending: BTreeSet<u16>,
}

/// A step of a resharding, replicated as part of a Raft command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReshardChange {
    /// Starts to spread the bucket over this many PGs.
    Begin(u16),
    /// Keeps the old number of PGs. It is possible only while copying.
    Cancel,
    /// Reports that a PG has finished a phase. An outdated report is ignored.
    Done {
        /// The [`Reshard::attempt`] that the work was for.
        attempt: u32,
        /// The phase that the work was for.
        phase: ReshardPhase,
        /// The index of the PG within the bucket.
        index: u16,
    },
}

/// The number of PGs of a bucket, and its latest resharding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sharding {
    /// The number of PGs in which clients look for keys.
    pub pgs: u16,
    /// The latest resharding.
    pub reshard: Reshard,
}

impl Sharding {
    /// Whether a resharding is in progress, so that the bucket accepts no writes.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.reshard.phase != ReshardPhase::Idle
    }

    /// Applies a step in a cluster with `pg_count` PGs.
    ///
    /// # Errors
    /// The reason why the step is not possible. Nothing has changed then.
    pub fn apply(&mut self, change: ReshardChange, pg_count: u16) -> Result<(), &'static str> {
        use ReshardPhase::{Cleaning, Copying, Idle};
        let reshard = &mut self.reshard;
        match (change, reshard.phase) {
            (ReshardChange::Begin(_), Copying | Cleaning) => {
                return Err("the bucket is already being resharded");
            }
            (ReshardChange::Begin(target), Idle) => {
                if !target.is_power_of_two() || target <= self.pgs || target > pg_count {
                    return Err(
                        "the number of PGs must be a power of two, above the bucket's and at most the cluster's",
                    );
                }
                let (attempt, pending) = (reshard.attempt + 1, (0..self.pgs).collect());
                *reshard = Reshard { attempt, target, phase: Copying, pending };
            }
            (ReshardChange::Cancel, Copying) => {
                (reshard.phase, reshard.pending) = (Cleaning, (self.pgs..reshard.target).collect());
            }
            (ReshardChange::Cancel, _) => {
                return Err("only a resharding that is still copying can be cancelled");
            }
            (ReshardChange::Done { attempt, phase, index }, current) => {
                let is_news =
                    (attempt, phase) == (reshard.attempt, current) && reshard.pending.remove(&index);
                match (is_news && reshard.pending.is_empty()).then_some(current) {
                    Some(Copying) => {
                        (reshard.phase, reshard.pending) = (Cleaning, (0..self.pgs).collect());
                        self.pgs = reshard.target;
                    }
                    Some(_) => reshard.phase = Idle,
                    None => {}
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{ReshardChange::*, ReshardPhase::*, *};

    fn after(changes: &[ReshardChange]) -> Result<(u16, ReshardPhase, Vec<u16>), &'static str> {
        let mut sharding = Sharding { pgs: 2, ..Sharding::default() };
        changes.iter().try_for_each(|change| sharding.apply(*change, 8))?;
        Ok((sharding.pgs, sharding.reshard.phase, Vec::from_iter(sharding.reshard.pending)))
    }

    fn done(attempt: u32, phase: ReshardPhase, index: u16) -> ReshardChange {
        Done { attempt, phase, index }
    }

    #[test]
    fn the_bucket_switches_once_every_pg_has_been_copied() {
        let copied = [Begin(4), done(1, Copying, 1), done(1, Copying, 1), done(1, Copying, 0)];
        assert_eq!(after(&copied[..3]), Ok((2, Copying, vec![0])));
        assert_eq!(after(&[&copied[..], &[done(1, Copying, 0)]].concat()), Ok((4, Cleaning, vec![0, 1])));
        let cleaned = [done(1, Cleaning, 0), done(1, Cleaning, 1)];
        assert_eq!(after(&[&copied[..], &cleaned].concat()), Ok((4, Idle, vec![])));
        assert!(after(&[&copied[..], &[Cancel]].concat()).is_err());
    }

    #[test]
    fn reports_of_a_cancelled_attempt_are_ignored() {
        assert_eq!(after(&[Begin(4), Cancel]), Ok((2, Cleaning, vec![2, 3])));
        let again =
            [Begin(4), Cancel, done(1, Cleaning, 2), done(1, Cleaning, 3), Begin(4), done(1, Copying, 0)];
        assert_eq!(after(&again), Ok((2, Copying, vec![0, 1])));
    }

    #[test]
    fn impossible_counts_are_refused() {
        for changes in [&[Begin(2)][..], &[Begin(6)], &[Begin(16)], &[Begin(4), Begin(8)], &[Cancel]] {
            assert!(after(changes).is_err(), "{changes:?}");
        }
    }
}
