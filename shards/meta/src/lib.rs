//! Cluster-wide state of the control plane: buckets, accounts and the map of the cluster.
//!
//! `state` is a pure state machine: a command and the state give a new state or a refusal, with no I/O, so that the log of Raft can
//! feed it. `store` keeps it in LMDB. [`Consensus`] decides which commands there are, and in which order: [`SingleNode`] alone, or
//! the [`RaftNode`]s of a cluster together. The cores only ever see immutable [`Snapshot`]s stamped with an epoch.
//!
//! Invariant: a command is durable in LMDB before its snapshot is published. Runs on the control thread and on the metadata
//! thread; snapshots are read by every core. Deliberately absent: object rows, sockets, anything a request waits for other than
//! changes of buckets and accounts.

mod consensus;
mod database;
mod deletion;
mod error;
mod quotas;
pub mod raft;
mod records;
mod single_node;
pub mod state;
pub mod store;
mod validate;

pub use consensus::{Consensus, ControlError};
pub use database::DATA_FILE;
pub use error::MetaStoreError;
pub use raft::RaftNode;
pub use single_node::SingleNode;
pub use state::{Bucket, CLOSED_CONFIGS, Command, Compile, MetaError, Record, Snapshot};
pub use store::{MetaStore, StoreOwner};
