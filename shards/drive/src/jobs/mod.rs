//! The scheduler for the background work of one shard.
//!
//! Checkpoints, log compaction, defragmentation, scrubbing and lifecycle expiration each implement
//! [`Job`]. A shard has one [`Scheduler`], which polls its jobs, logs their failures, retries them
//! and reports their [`JobStatus`].
//!
//! Every job has its own task, so a deep scrub that takes days never occupies a slot that another
//! job needs. Three rules coordinate the jobs:
//!
//! - **Budget.** A job works in short steps and pauses between them as its
//!   [`Throttle`](stria_base::Throttle) requires.
//! - **Priority.** While a [`Priority::Reclaim`] job is running, a [`Priority::Background`] job
//!   delays its start by up to [`DEFERRAL_NS_MAX`]. The bound keeps a busy store from starving
//!   scrub and lifecycle expiration. A run that has started is not preempted.
//! - **Exclusion.** Reclaim jobs that declare themselves exclusive run one at a time.
//!
//! Invariant: a `Reclaim` job never waits for a `Background` job. Time and tasks come from
//! `stria_env::Env`, so the simulator runs this scheduler unchanged.

mod job;
mod scheduler;

pub use job::{Job, JobError, JobState, JobStatus, Priority, Progress, Schedule};
pub use scheduler::{DEFERRAL_NS_MAX, Scheduler};
