//! Support for all tests. It starts Stria servers through their command line.
//!
//! A [`Setup`] describes a server in one [`Topology`], and [`Setup::start`] returns the running
//! [`Server`]. Starting the same setup again restarts the server on its data and ports.
//!
//! The feature `client` adds everything that needs other crates: an S3 client, clusters under test,
//! and fakes of other systems. Without it, this crate has no dependencies.
//!
//! Invariant: no [`Process`] and no [`Scratch`] directory outlives the program that created it,
//! even if that program is killed.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a tool is no data core")]

mod cleanup;
#[cfg(feature = "client")]
mod client;
pub mod linearizable;
mod ports;
mod process;
pub mod relay;
mod running;
mod setup;
pub mod skip;

#[cfg(feature = "client")]
pub use self::client::*;
pub use self::{
    cleanup::Scratch,
    ports::free_address,
    process::{Process, isolated_command, signal},
    running::{Server, status_field},
    setup::{ACCESS_KEY, CLUSTER_SECRET, SECRET_KEY, Setup, Topology, cluster_flags},
};
