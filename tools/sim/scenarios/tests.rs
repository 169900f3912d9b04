//! Simulates a few seeds, and checks that the same seed always gives the same events.

use stria_sim::{
    seeds::{Workload, run_many, run_one},
    store::crash::{self, SearchBounds},
};

#[test]
#[ignore = "slow: many seeds"]
fn invariants_hold_over_a_few_seeds() {
    // A seed of the erasure workload costs as much as twenty others, and CI runs some separately.
    for workload in [Workload::Store, Workload::Engine, Workload::Cluster] {
        let sum = run_many(workload, 0..20, 100, 1);
        assert!(sum.acked > 250 && sum.crashes > 20, "the workload does little: {sum:?}");
        assert!(workload != Workload::Cluster || sum.catch_ups > 5, "few replicas catch up: {sum:?}");
    }
}

#[test]
fn sites_converge_without_loss() {
    let sum = run_many(Workload::Sites, 0..100, 100, 1);
    assert!(sum.acked > 2_000, "the workload does little: {sum:?}");
}

/// Regression: after a power cut in the second half of writing a superblock, the next startup first
/// wrote over the copies that still agreed. A power cut in that start left no two copies alike, and
/// the volume was refused.
#[test]
fn every_crash_state_of_a_single_operation_recovers() {
    let tally = crash::run(SearchBounds { length_max: 1, tears: 1, every: 1, part: (1, 1), jobs: 1 });
    assert!(tally.checked > 300, "few states: {tally:?}");
}

#[test]
#[ignore = "slow: many seeds"]
fn a_seed_is_one_trace() {
    for workload in Workload::ALL {
        let is_costly = matches!(
            workload,
            Workload::Erasure
                | Workload::Packs
                | Workload::Hosts
                | Workload::Outbox
                | Workload::Services
                | Workload::Snapshots
        );
        for seed in 1_000..if is_costly { 1_001 } else { 1_020 } {
            assert_eq!(run_one(workload, seed, 60), run_one(workload, seed, 60), "seed {seed}");
        }
    }
}
