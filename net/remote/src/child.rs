//! Child processes for libraries that parse what another system sends.
//!
//! A panic or a huge allocation in such a library ends only the child. The child is this program
//! with a hidden subcommand. It exchanges lines of JSON with the server over the socket that is its
//! standard input, and exits when the server closes that socket.

use std::{
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net, process::CommandExt},
    },
    process::{Child, Command, Stdio},
};

use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};
use serde::Serialize;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    net::UnixStream,
    runtime::Handle,
};

/// The limit on the memory that a child maps for data.
const MEMORY_BYTES_MAX: u64 = 2 << 30;

/// A child process, which is killed and reaped when this value is dropped.
pub struct ChildProcess(Option<Child>);

impl ChildProcess {
    /// Starts this program with `subcommand`, which must call [`serve`]. Returns the child and the
    /// socket that leads to it. Needs a tokio runtime.
    ///
    /// # Errors
    /// If the process or its socket cannot be created.
    pub fn spawn(subcommand: &str, stderr: Stdio) -> io::Result<(Self, UnixStream)> {
        let (own, other) = net::UnixStream::pair()?;
        own.set_nonblocking(true)?;
        let socket = UnixStream::from_std(own)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("stria").arg(subcommand);
        command.stdin(OwnedFd::from(other)).stdout(Stdio::null()).stderr(stderr);
        // A terminal's interrupt must not end the process while the server is draining.
        command.process_group(0);
        Ok((Self(Some(command.spawn()?)), socket))
    }

    /// Whether the process has not exited.
    pub fn is_running(&mut self) -> bool {
        self.0.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        let _ = child.kill();
        // Without a runtime, the server is exiting.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || {
                if let Ok(status) = child.wait() {
                    tracing::debug!(%status, "a child process has ended");
                }
            });
        }
    }
}

/// Sends `value` as one line of JSON.
///
/// # Errors
/// If the other process has closed the socket.
pub async fn write_line(writer: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

/// In a child, runs `work` with the socket that leads to the server.
///
/// # Errors
/// If the standard input is not that socket, or `work` fails.
pub fn serve(work: impl AsyncFnOnce(UnixStream) -> io::Result<()>) -> io::Result<()> {
    // A core dump would contain passwords.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // This fails only if the inherited limit is lower.
    let _ = setrlimit(
        Resource::Data,
        Rlimit { current: Some(MEMORY_BYTES_MAX), maximum: Some(MEMORY_BYTES_MAX) },
    );
    let socket = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let served = runtime.block_on(async { work(UnixStream::from_std(socket)?).await });
    runtime.shutdown_background();
    served
}
