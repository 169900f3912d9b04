//! Cleanup that also happens when no destructor runs: for a static, or after SIGKILL.

use std::{
    ffi::OsStr,
    fs::{self, DirBuilder},
    hash::{BuildHasher, RandomState},
    io,
    os::unix::{fs::DirBuilderExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// A shell that runs a script when this program ends, unless the watchdog is dropped before.
///
/// The shell reads from a pipe that only this program holds open. A parent-death signal would not
/// do, because it fires when the spawning thread ends.
pub(crate) struct Watchdog(Child);

impl Watchdog {
    /// Arms the watchdog. The script gets `argument` as `$1`.
    pub(crate) fn arm(script: &str, argument: impl AsRef<OsStr>) -> io::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("read -r line; {script}"), "watchdog"]).arg(argument);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // In a process group of its own, it survives Ctrl-C.
        shell.process_group(0).spawn().map(Self)
    }

    /// Arms a watchdog that removes a directory.
    pub(crate) fn removing(directory: &Path) -> io::Result<Self> {
        // The second pass removes what servers wrote while they were being killed.
        Self::arm(r#"rm -rf "$1"; sleep 1; rm -rf "$1""#, directory)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a random path in the system's temporary directory.
pub(crate) fn temporary_path() -> PathBuf {
    std::env::temp_dir().join(format!("stria-{:016x}", RandomState::new().hash_one(())))
}

/// A temporary directory. It is removed when it is dropped or when this program ends.
pub struct Scratch {
    path: PathBuf,
    _watchdog: Watchdog,
}

impl Scratch {
    /// Creates an empty directory.
    pub fn new() -> io::Result<Self> {
        let path = temporary_path();
        DirBuilder::new().mode(0o700).create(&path)?;
        let watchdog = Watchdog::removing(&path)?;
        Ok(Self { path, _watchdog: watchdog })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}
