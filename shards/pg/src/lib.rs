//! Who answers for what: calls find the core that owns a placement group, questions about a limit the core that keeps it, and bodies
//! the drives on which they lie.
//!
//! Invariant: callers name what they ask about, never where it is; only this crate knows the owners. Deliberately absent: clients,
//! HTTP, and how a core opens its store.

mod body;
mod cluster;
mod copies;
pub mod limits;
pub mod protocol;
mod router;
mod several;

pub use body::{BodyFan, BodySource, PIECE_BYTES, data_id};
pub use cluster::{Cluster, Identity, Lag, PROTOCOL_VERSION};
pub use router::{Message, PinGuard, Router, Undelivered};
