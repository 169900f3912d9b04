//! Runs the outbox jobs of the PGs that one shard serves. `stria_engine::outbox` describes the
//! rows.
//!
//! The [`Runner`] gives each PG's part of a queue a worker task while it has work. Workers share
//! only spare memory and the health of their destination, so a slow destination stalls no other.
//! They reach the outside through a [`Courier`], which the simulator replaces.
//!
//! Invariant: the jobs of one key in one queue run one at a time, in commit order, and only on the
//! PG's serving primary.

mod overtaking;
mod runner;
mod worker;

use stria_base::PgId;
use stria_bucket::outbox::{Destination, QueueId};
use stria_engine::outbox::{Job, JobOrder, JobResult};

pub use self::runner::Runner;

/// Whether the jobs of a destination may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Jobs run.
    Ready,
    /// Jobs wait, because the destination is paused or the metadata may be stale.
    Paused,
    /// The destination was removed, and its jobs are discarded.
    Removed,
}

/// One attempt to run a job.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The PG with the job's row.
    pub pg: PgId,
    /// The job's queue.
    pub queue: QueueId,
    /// The job's position, which is the same in every attempt.
    pub order: JobOrder,
    /// The job.
    pub job: Job,
    /// Whether an earlier attempt, possibly of another primary, may still take effect.
    pub is_uncertain: bool,
}

/// A failed attempt that is to be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryError {
    /// The class of the failure.
    pub kind: DeliveryErrorKind,
    /// The text that operators see.
    pub message: String,
}

/// The class of a [`DeliveryError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryErrorKind {
    /// The failure says nothing about this job, for example because the destination is down.
    Unavailable,
    /// The request may still take effect.
    TimedOut,
    /// The destination answered with an error. A job that keeps getting these while others
    /// succeed moves to the failed list.
    Rejected,
    /// Like `Rejected`, but the job is never given up.
    Deferred,
}

/// Carries out jobs. All methods are called on the core of the [`Runner`].
pub trait Courier: 'static {
    /// Whether a backup is being restored. The buckets and remotes of its jobs do not exist yet, so
    /// its queues must be left alone.
    fn is_restoring(&self) -> bool {
        false
    }

    /// The memory with which replication workers read ahead and run jobs concurrently, in bytes.
    fn worker_memory_bytes(&self) -> u64 {
        4 << 20
    }

    /// Whether the jobs of `queue`, which has this destination, may run now.
    fn readiness(&self, queue: QueueId, destination: &Destination) -> Readiness;

    /// Makes one attempt. A definite refusal is the result [`JobResult::Failed`].
    fn deliver(&self, delivery: &Delivery) -> impl Future<Output = Result<JobResult, DeliveryError>>;
}
