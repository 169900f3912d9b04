//! The node port: how the nodes of a cluster find, authenticate and talk to each other.
//!
//! Every connection to the node port starts with the preamble of `stria-rpc`, continues with a TLS
//! handshake, and then carries `stria-rpc` frames. The preamble selects one of three channels:
//!
//! | Channel | Client authentication | Handled by | Carries |
//! |---|---|---|---|
//! | a data core's id | certificate | that core | replication and forwarded requests |
//! | [`CONTROL_CHANNEL`] | certificate | this crate | heartbeats, Raft, status requests |
//! | [`JOIN_CHANNEL`] | join token | this crate | the cluster secret, for a new node |
//!
//! All certificates derive from the cluster secret ([`identity`]). [`spawn`] starts the listener,
//! the outbound control connections and discovery on a tokio thread that never waits for a drive.
//! The server plugs in through the [`LocalNode`] trait.

pub mod clock;
mod connections;
mod discovery;
mod endpoint;
mod error;
mod frames;
pub mod identity;
pub mod join;
pub mod limiter;
mod listener;
pub mod secret;
mod stats;
pub mod token;

use stria_base::CoreId;

pub use connections::PeerConnections;
pub use discovery::Discovery;
pub use endpoint::{LocalNode, PeerOptions, spawn};
pub use frames::MessageKind;
pub use stats::LocalStats;

/// The core id with which a preamble selects a control connection.
pub const CONTROL_CHANNEL: CoreId = CoreId(u16::MAX);
/// The core id with which a preamble selects a connection for redeeming a join token.
pub const JOIN_CHANNEL: CoreId = CoreId(u16::MAX - 1);
