//! The decisions of the cluster's control plane, as pure functions and state machines.
//!
//! Drives exchange [`Heartbeat`]s and keep the latest one of each peer in a [`PeerTable`]. From
//! that table, a starting drive decides whether it may bootstrap or join a cluster ([`bootstrap`]),
//! and the Raft leader's [`Supervisor`] decides how the cluster map and the Raft membership must
//! change.
//!
//! This crate performs no I/O and reads no clock. Callers pass in the time and their observations,
//! and execute the commands that come back. The server and the simulator therefore run the same
//! code.

mod balancer;
pub mod bootstrap;
pub mod clock;
pub mod copies;
mod data_links;
pub mod disaster;
mod heartbeat;
mod hold_down;
mod hot_spots;
mod initial_policy;
pub mod integrity;
mod lock_leases;
mod partial_partition;
mod peer_table;
mod phi_accrual;
mod planner;
mod positions;
mod raft;
pub mod redundancy;
mod rejoin;
mod slow_drives;
pub mod space;
mod supervisor;
mod time;
pub mod tolerance;
pub mod upgrade;
mod voters;

pub use balancer::PG_SIZE_INTERVAL;
pub use heartbeat::{
    DriveStats, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Heartbeat, Peer, Peers, drive_stats, is_any_serving,
    reachable_peers,
};
pub use hot_spots::CallLoad;
pub use initial_policy::InitialPolicy;
pub use peer_table::{HostTable, OwnSeedAddress, PeerTable};
pub use positions::position_interval;
pub use raft::{MembershipChange, RaftFailure, RaftStatus, StateDigest, StateDigests, TransportError};
pub use slow_drives::{HUNG_TIMEOUT, typical_flush};
pub use supervisor::{
    BUCKET_DELETION_TIMEOUT, DownReason, ExitReason, Observations, Supervisor, SupervisorCommand,
    SupervisorConfig, SupervisorEvent,
};
pub use time::MonoTime;
pub use voters::settled_voters;
