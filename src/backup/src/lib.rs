//! Backups of a whole store or cluster, and their restore.
//!
//! [`create`] reads all rows and stored bodies through the server's `/-/v1/backup` routes, and
//! writes what is new into a [`Repository`]. [`restore`] sends them to an unused store.
//! docs/internals/format/backups.md describes a repository and the [`protocol`].
//!
//! Invariant: a backup's manifest is written after everything that it references is durable, and no
//! byte of a repository is used before its SHA-256 has been verified. Except for [`protocol`], this
//! crate blocks and never runs in a server.
#![expect(clippy::disallowed_methods, reason = "a command-line client has its own threads, clocks and files")]

mod create;
mod endpoint;
mod error;
mod pack;
pub mod protocol;
mod repository;
mod restore;
mod storage;
mod transfer;
mod verify;

pub use create::{CreateOptions, create};
pub use endpoint::Endpoint;
pub use error::BackupError;
pub use repository::{Manifest, Pruned, Repository, Totals};
pub use restore::restore;
pub use storage::Storage;
pub use transfer::{Outcome, TransferOptions};
pub use verify::verify;
