//! Confined child processes for libraries that parse foreign input: S3 Select, the clients of
//! message brokers, and the LDAP client.
//!
//! A child is this program with a hidden subcommand. The server starts it with
//! [`ChildProcess::spawn`], without its own environment, and with one end of a socket as the
//! standard input. The child calls [`confine`] or [`serve`] before it reads any input. From then on
//! its memory is limited, and it cannot write files, start programs, signal other processes or open
//! Unix sockets. Both sides exchange [frames](frame).
//!
//! Invariant: a panic, a huge allocation or an exploit in a child ends or controls only that child.
//! The server limits the length of each frame, and trusts no more of it than the foreign system
//! could have sent itself.

mod confinement;
pub mod frame;
mod process;

pub use self::{
    confinement::{confine, serve},
    frame::MessageStream,
    process::{ChildExit, ChildProcess, Sandbox, Workload},
};
