//! One core: a pinned thread with its executor, its ring (or epoll), its buffers and its queues to the
//! other cores.
//!
//! Invariant: memory an operation uses belongs to the operation slab until the kernel's last completion
//! for it; dropping a future cancels or detaches, it never frees. Every type here lives on the core that
//! made it unless its documentation says `Send`.
//!
//! Deliberately absent: HTTP, storage layout, retries, policy. This crate moves bytes and wakes tasks.
//! It is an island of `unsafe`: each block states why it is sound.

mod buffer_queue;
mod config;
mod core;
mod descriptors;
mod epoll;
mod executor;
mod file;
mod inbox;
mod mapping;
mod mesh;
mod net;
mod ops;
mod parking;
mod pool;
mod probe;
mod random;
mod recv_buf;
mod returns;
mod run_loop;
mod slab;
mod spsc;
mod stats;
mod stream;
mod sync;
mod sys;
mod timer;
mod uring;
mod wake;

pub use config::{ActiveBackend, Backend, CoreConfig, RecvBufferConfig, SlabConfig};
pub use core::{Core, Elapsed, Sleep};
pub use descriptors::raise_descriptor_limit;
pub use file::{File, OpenOptions, file_system_bytes};
pub use inbox::{Inbox, InboxFull, InboxReceiver, inbox};
pub use mesh::{MeshPort, mesh};
pub use net::TcpListener;
pub use probe::{UringFeatures, UringMissing, probe};
pub use recv_buf::RecvBuf;
pub use run_loop::run;
pub use slab::{CHUNK_BYTES, CLASS_BYTES, SlabBuf};
pub use stats::CoreStats;
pub use stream::{AbortHandle, TcpReceiver, TcpSender, TcpStream};
pub use sys::mono_ns;

#[cfg(test)]
mod tests;
