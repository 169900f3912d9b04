//! Lets the jobs of other keys pass those that their destination keeps rejecting.
//!
//! While the head of a queue is rejected, its worker reads on and tries each later job once. A job
//! that is rejected too stays in the queue, and its key is *skipped*: no later job of that key may
//! overtake it. When a pass has reached the end of the queue and some time has gone by, the next
//! one tries the skipped jobs again.

use std::collections::BTreeSet;

use stria_base::hash::hash64;
use stria_engine::outbox::{Job, JobOrder};

/// The shortest time between the starts of two passes, in nanoseconds.
const PASS_NS_MIN: u64 = 60_000_000_000;
/// Each skipped key lengthens that time by this much, which bounds the rate of futile attempts.
const PASS_NS_PER_KEY: u64 = 1_000_000_000;

/// One pass over the jobs behind a rejected head.
pub(crate) struct OvertakingPass {
    /// The last job that this pass has examined.
    pub(crate) read_through: JobOrder,
    /// Whether the last read found no further job.
    pub(crate) is_at_end: bool,
    started_ns: u64,
    /// The hashes of the skipped keys. A collision only delays a job.
    skipped: BTreeSet<u32>,
}

fn key_hash(job: &Job) -> u32 {
    hash64(0, job.key().map_or(&[], |key| &key[..])) as u32
}

impl OvertakingPass {
    /// Starts after the job `head_end`.
    pub(crate) fn new(head_end: JobOrder, now_ns: u64) -> Self {
        Self { read_through: head_end, is_at_end: false, started_ns: now_ns, skipped: BTreeSet::new() }
    }

    /// Keeps all later jobs of the key of `job` out of this pass.
    pub(crate) fn skip(&mut self, job: &Job) {
        self.skipped.insert(key_hash(job));
    }

    pub(crate) fn is_skipped(&self, job: &Job) -> bool {
        self.skipped.contains(&key_hash(job))
    }

    /// Whether the next pass is due.
    pub(crate) fn is_over(&self, now_ns: u64) -> bool {
        let duration_ns = PASS_NS_MIN.max(self.skipped.len() as u64 * PASS_NS_PER_KEY);
        self.is_at_end && now_ns >= self.started_ns + duration_ns
    }
}
