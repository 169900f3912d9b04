//! Per-core device queues for NVMe drives.
//!
//! A [`Namespace`] is opened once per process and describes a drive. Each core attaches a [`Drive`]
//! to it, which submits commands to a queue that only this core uses. There are three kinds of
//! queue:
//!
//! | Device | Queue | Completions |
//! |---|---|---|
//! | `/dev/ngXnY` | io_uring with `IORING_OP_URING_CMD` | polled where possible |
//! | block device with poll queues | io_uring with `IORING_SETUP_IOPOLL` | polled |
//! | `spdk:<transport id>` | an SPDK queue pair | polled |
//!
//! A queue is driven by an ordinary task of its core. While polled commands are in flight, that
//! task yields instead of waiting, so the core keeps running. An idle queue costs nothing.
//!
//! # Failures
//!
//! A command that a timeout, a controller reset or a lost connection interrupts is resubmitted once
//! the controller is back. A command that the drive itself fails is reported as `EIO`. If the
//! controller does not come back, every command fails with `ENODEV` until the process restarts.
//!
//! Invariant: the memory of a command belongs to its queue until the drive can no longer access it.
//! Dropping a future detaches the command, but never frees that memory.

mod command;
mod drive;
mod error;
mod identify;
mod kernel;
mod namespace;
mod queue;
mod ring;
pub mod spdk;
pub mod sysfs;

pub use drive::Drive;
pub use error::NvmeError;
pub use identify::{ControllerInfo, Health, NamespaceInfo};
pub use namespace::{Namespace, WriteCache, is_nvme_path};
