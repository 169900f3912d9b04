//! The exit status of this program, and executing it again.

use std::{os::unix::process::CommandExt, process::Command};

/// The exit status for errors that a restart cannot fix (`EX_CONFIG` in sysexits.h). Neither
/// systemd nor the drive supervisor restarts on it; see cluster/stria.service.
pub const EXIT_CONFIG: u8 = 78;

/// Returns a command that runs this program with the arguments of this process.
pub(crate) fn own_command() -> Command {
    // Prefer the binary's real path, which preserves the process name. That path no longer exists
    // if the binary was replaced on disk.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    command
}
