//! Framed connections between hosts, with checksums and flow control, over any byte stream.
//!
//! The real and the simulated network both run this code, and differ only in the [`Reader`] and
//! [`Writer`] below it. Each connection belongs to one core. This crate has no sockets or clocks,
//! and does not interpret messages.

pub mod frame;
mod link;
mod outbox;

pub use link::{Reader, Receiver, Sender, Writer, open};
