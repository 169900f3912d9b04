//! Simulates many seeds, on several threads.
//!
//! Invariant: seeds share nothing, so each of them gives the same events alone as among others.

use std::{
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

use crate::{
    cluster::{erasure, multi_drive, notifications, services, workload},
    engine, oplog, sites,
    store::{self, Outcome},
};

/// Progress is printed each time this many seeds were simulated.
const SEEDS_PER_LINE: u64 = 10_000;

/// Number of operations in the simulation of one seed, unless the command line asks for another.
pub const OPS_DEFAULT: u64 = 200;

/// The layer that the simulated clients exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// The store: clients write and read rows and bodies.
    Store,
    /// The engine above the store: clients put, upload and list objects.
    Engine,
    /// Three hosts, of which any may die: clients put and read objects.
    Cluster,
    /// Up to 13 drives that store erasure-coded objects.
    Erasure,
    /// The same, with many small objects that are packed and compacted.
    Packs,
    /// One or three hosts with several drives each, which fail alone or together.
    Hosts,
    /// One host that loses two of six or four of twelve drives at once.
    Losses,
    /// Three hosts whose writes are notified to an unreliable receiver.
    Outbox,
    /// Three hosts on which lifecycle rules, tier collection and rewraps race with clients.
    Services,
    /// Four or five hosts on which snapshots are taken, read and deleted under all of those.
    Snapshots,
    /// Three sites that replicate a bucket to each other.
    Sites,
}

impl Workload {
    /// All workloads.
    pub const ALL: [Self; 11] = [
        Self::Store,
        Self::Engine,
        Self::Cluster,
        Self::Erasure,
        Self::Packs,
        Self::Hosts,
        Self::Losses,
        Self::Outbox,
        Self::Services,
        Self::Snapshots,
        Self::Sites,
    ];

    /// The name of the workload on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Engine => "engine",
            Self::Cluster => "cluster",
            Self::Erasure => "erasure",
            Self::Packs => "packs",
            Self::Hosts => "hosts",
            Self::Losses => "losses",
            Self::Outbox => "outbox",
            Self::Services => "services",
            Self::Snapshots => "snapshots",
            Self::Sites => "sites",
        }
    }
}

/// Runs one seed.
///
/// # Panics
/// If an invariant is violated. [`oplog::report`] then explains how to reproduce it.
#[must_use]
pub fn run_one(workload: Workload, seed: u64, ops: u64) -> Outcome {
    oplog::begin(format!(
        "stria-sim --workload {} --seeds {seed}..{} --ops {ops}",
        workload.name(),
        seed + 1
    ));
    match workload {
        Workload::Store => store::run(seed, ops),
        Workload::Engine => engine::run(seed, ops),
        Workload::Cluster => workload::run(seed, ops),
        Workload::Erasure => erasure::run(seed, ops),
        Workload::Packs => erasure::run_with_packs(seed, ops),
        Workload::Hosts => multi_drive::run(seed, ops),
        Workload::Losses => multi_drive::run_losses(seed),
        Workload::Outbox => notifications::run(seed, ops),
        Workload::Services => services::run(seed, ops),
        Workload::Snapshots => services::snapshots::run(seed, ops),
        Workload::Sites => sites::run(seed, ops),
    }
}

impl Outcome {
    /// Adds the outcome of seed `seed`.
    fn add(&mut self, seed: u64, one: &Self) {
        self.trace ^= one.trace.rotate_left((seed % 64) as u32);
        self.merge(one);
    }

    /// Adds the outcome of other seeds, except for their traces.
    fn merge(&mut self, other: &Self) {
        self.acked += other.acked;
        self.crashes += other.crashes;
        self.torn += other.torn;
        self.cleaned += other.cleaned;
        self.checkpoints += other.checkpoints;
        self.from_runs += other.from_runs;
        self.catch_ups += other.catch_ups;
        self.cuts.add(&other.cuts);
        self.simulated_ns += other.simulated_ns;
    }
}

/// Runs a range of seeds on `jobs` threads; returns the sum of what they did.
///
/// # Panics
/// At the first invariant violation.
#[must_use]
pub fn run_many(workload: Workload, seeds: Range<u64>, ops: u64, jobs: usize) -> Outcome {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let mut sum = Outcome::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return sum;
            }
            sum.add(seed, &run_one(workload, seed, ops));
            let done = seed - seeds.start + 1;
            if done.is_multiple_of(SEEDS_PER_LINE) {
                eprintln!("{}: {done} of {} seeds", workload.name(), seeds.end - seeds.start);
            }
        }
    };
    let mut sum = Outcome::default();
    std::thread::scope(|scope| {
        let others: Vec<_> = (1..jobs).map(|_| scope.spawn(work)).collect();
        let mut parts = vec![work()];
        parts.extend(others.into_iter().map(|other| other.join().expect("a violation aborts the process")));
        for part in parts {
            sum.trace ^= part.trace;
            sum.merge(&part);
        }
    });
    sum
}
