//! The Linux implementation of `stria-env`: clock, tasks, disks and network of a data core.
//!
//! Code below the server is generic over `Env`. The server runs it on [`env::LinuxEnv`], and the
//! simulator runs the same code on its own implementation.

pub mod data_plane;
pub mod disk;
pub mod drive;
pub mod env;
pub mod io_queue;
pub mod net;
pub mod phases;
mod volume_file;
