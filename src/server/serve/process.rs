//! The exit status of this program, and executing it again.

use std::{os::unix::process::CommandExt, path::Path, process::Command};

use stria_supervisor::ExitReason;

use super::cluster::{NodeFailure, integrity};

/// The exit status for errors that a restart cannot fix (`EX_CONFIG` in sysexits.h). systemd
/// does not restart on it; see cluster/stria.service.
pub const EXIT_CONFIG: u8 = 78;

/// Ends a process whose only node has failed. After corruption of the metadata in `meta_path`, it
/// sets the store aside and executes the program again. For the volumes this is equivalent to a
/// crash, which loses no acknowledged write.
pub(super) fn end_after(failure: &NodeFailure, meta_path: &Path) -> ! {
    if let NodeFailure::MetadataCorrupt(reason) = failure {
        let error = integrity::set_aside(meta_path, reason).err().unwrap_or_else(|| own_command().exec());
        tracing::error!(%error, "cannot restart the process; start this node again");
    } else {
        tracing::error!("{failure}");
    }
    let is_excluded = matches!(failure, NodeFailure::Superseded | NodeFailure::Exit(ExitReason::Removed));
    std::process::exit(if is_excluded { EXIT_CONFIG.into() } else { 1 })
}

/// Returns a command that runs this program with the arguments of this process.
fn own_command() -> Command {
    // Prefer the binary's real path, which preserves the process name. That path no longer exists
    // if the binary was replaced on disk.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}
