//! Starts Stria servers for tests, through their command line.
//!
//! A [`Setup`] describes a server in one [`Topology`], and [`Setup::start`] returns the running
//! [`Server`]. Starting the same setup again restarts the server on its data and ports.
//!
//! Invariant: no [`Process`] and no [`Scratch`] directory outlives the program that created it,
//! even if that program is killed.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a tool is no data core")]

mod cleanup;
mod ports;
mod process;
mod server;
mod setup;
pub mod skip;

pub use self::{
    cleanup::Scratch,
    ports::free_address,
    process::{Process, isolated_command, signal},
    server::{Server, status_field},
    setup::{ACCESS_KEY, CLUSTER_SECRET, SECRET_KEY, Setup, Topology, cluster_flags},
};
