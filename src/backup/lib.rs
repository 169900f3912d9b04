//! Backups of a whole store or cluster, and their restore.
//!
//! [`create`] reads the rows and stored bodies of a snapshot through the `/-/v1/backup` routes, and
//! writes what is new into a [`Repository`]. [`restore`] sends them to an unused store, and
//! [`restore_objects`] some of them to one that is in use.
//! docs/internals/format/backups.md describes a repository and the [`protocol`].
//!
//! Invariant: a backup's manifest is written after everything that it references is durable, and no
//! byte of a backup is restored before it has been authenticated. Except for [`protocol`], this
//! crate blocks and never runs in a server.
#![expect(clippy::disallowed_methods, reason = "a command-line client has its own threads, clocks and files")]
// The printing macros of the standard library panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod checkpoint;
mod create;
mod endpoint;
mod error;
mod keys;
mod pack;
mod previous;
pub mod protocol;
mod repository;
mod restore;
mod restore_objects;
mod snapshot;
mod storage;
mod tiers;
mod transfer;
mod verify;

pub use create::{CreateOptions, create};
pub use endpoint::Endpoint;
pub use error::BackupError;
pub use keys::KeyHolder;
pub use repository::{Manifest, Pruned, Repository, Totals};
pub use restore::restore;
pub use restore_objects::{ObjectsOutcome, SelectedKeys, Selection, restore_objects};
pub use storage::Storage;
pub use transfer::{Outcome, TransferOptions};
pub use verify::{verify, verify_checksums};
