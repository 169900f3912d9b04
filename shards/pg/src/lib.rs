//! Routing and replication. Routes each operation to the shard that owns its placement group (PG),
//! and replicates PGs across drives.
//!
//! Callers name a PG and never a location: only this crate knows which shard and drive own it. All
//! types here belong to one core, and all I/O goes through [`stria_env::Env`], so the simulator
//! runs this code unchanged.
//!
//! The modules, each of which depends only on those listed before it:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`peering`] | The replication protocol of one PG, as a pure state machine |
//! | `rpc` | Typed requests and one-way messages to shards, within a host and between hosts |
//! | `replica` | The in-memory state of one PG on this drive |
//! | `shard` | State shared by a shard's components: cluster map, replicas, recent records |
//! | `backend` | Redundancy of large bodies, which do not travel in records |
//! | `replication` | Sending and applying records, leases, executing calls as primary |
//! | `recovery` | Log recovery, backfill and removal of stray replicas |
//! | `repair` | Repair of corrupt bodies and damaged replicas, and anti-entropy |
//! | `fragments` | Storing, reading and deleting the fragments of erasure-coded bodies |
//! | [`limits`] | Quotas and rate limits that all shards share |
//! | `cluster` | [`Cluster`], which connects the components and dispatches requests |
//! | `router` | [`Router`] and [`PgClient`], which deliver calls to the owning shard |
//! | `reshard` | [`ReshardTask`], which moves the keys of a bucket to other PGs |
//! | `body` | [`BodySink`] and [`BodySource`], for the core that serves the client |
//! | `erasure` | [`ErasureMaintenance`], which repairs, moves and converts coded bodies |

mod backend;
mod body;
mod cluster;
mod erasure;
mod error;
mod fragments;
pub mod limits;
pub mod memory_limits;
pub mod peering;
mod recovery;
mod repair;
mod replica;
mod replication;
mod reshard;
mod router;
mod rpc;
mod shard;
mod timeouts;

pub use body::{
    BodySink, BodySource, FragmentsRequired, Pieces, PlannedRead, READ_CHUNK_BYTES, holders_of_new_body,
};
pub use cluster::{Cluster, ReplicationLag};
pub use erasure::ErasureMaintenance;
pub use error::DeliveryFailure;
pub use fragments::{ErasureOptions, new_data_id};
pub use recovery::KEYS_PER_PAGE;
pub use replica::{PgBlocker, PgState, PgStatus, ReplicaStatus};
pub use reshard::ReshardTask;
pub use router::{
    GatewayOptions, Levels, LinkSample, PgClient, PinGuard, QuotaShard, RingStats, Router, RouterMessage,
};
pub use rpc::{ErasureReport, HostMessage, Transport, TransportOptions, UnreadableObject};
pub use shard::{ClusterOptions, DegradedReads, HasMetadataLease, RepairStats};
pub use timeouts::PeerTimeouts;
