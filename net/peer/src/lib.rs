//! The peer port: how the hosts of a cluster find, authenticate and talk to each other.
//!
//! Every connection to the peer port starts with the preamble of `stria-rpc`, continues with a TLS
//! handshake, and then carries `stria-rpc` frames. The preamble selects one of four channels:
//!
//! | Channel | Client authentication | Handled by | Carries |
//! |---|---|---|---|
//! | a data core's id | certificate | that core | replication and forwarded requests |
//! | [`CONTROL_CHANNEL`] | certificate | this crate | heartbeats, Raft, status requests |
//! | [`JOIN_CHANNEL`] | join token | this crate | the cluster secret, for a new host |
//! | [`COPIES_CHANNEL`] | certificate | [`copies`] | the recovery from copies, before any drive starts |
//!
//! A host has one [`PeerPort`], to which its drives attach and from which they detach at any time.
//! Its `peers` thread runs the listener, discovery and one outbound control connection to each
//! other host, and never waits for a drive. A drive plugs in through the [`LocalDrive`] trait, and
//! reaches siblings and remote drives alike through its [`PeerConnections`]. All certificates
//! derive from the cluster secret ([`identity`]), and each drive proves its membership with a key
//! of its own ([`trust`]). Hosts may also require certificates from an [`operator_ca`].

mod addresses;
mod attached;
mod cancellation;
pub mod clock;
mod connections;
pub mod copies;
mod discovery;
pub mod drive_key;
mod drive_tables;
mod endpoint;
mod error;
mod frames;
mod heartbeats;
pub mod identity;
pub mod join;
pub mod limiter;
mod listener;
pub mod operator_ca;
mod port;
mod reachability;
mod routes;
pub mod secret;
mod socket;
mod stats;
#[cfg(test)]
mod tests;
pub mod token;
pub mod trust;

use stria_base::CoreId;

pub use addresses::reachable_address;
pub use attached::{Attachment, LocalDrive, PeerConnections, PendingResponse};
pub use cancellation::Cancellation;
pub use discovery::Discovery;
pub use endpoint::TICK_INTERVAL;
pub use frames::MessageKind;
pub use port::{AttachError, PeerPort, PortOptions, block_on_and_shut_down};
pub use socket::{PeerNetwork, PeerSocket, PendingSocket};
pub use stats::LocalStats;

/// The core id with which a preamble selects a control connection.
pub const CONTROL_CHANNEL: CoreId = CoreId(u16::MAX);
/// The core id with which a preamble selects a connection for redeeming a join token.
pub const JOIN_CHANNEL: CoreId = CoreId(u16::MAX - 1);
/// The core id with which a preamble selects the channel of a recovery from copies.
pub const COPIES_CHANNEL: CoreId = CoreId(u16::MAX - 2);
