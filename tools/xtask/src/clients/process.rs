//! A process that serves the clients: a server, a node of a cluster, or the proxy in front of them.
//!
//! Invariant: none outlives its `Process`. Errors are messages for the user.

use std::{
    fs::File,
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use crate::run::{command, output};

/// A server zero-fills its volumes at the first start.
const START_SECONDS_MAX: u64 = 120;
const STOP_SECONDS_MAX: u64 = 40;
const POLL: Duration = Duration::from_millis(50);

/// A process, and the file with what it prints.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a process, and does not wait until it serves.
    pub fn spawn(start: &mut Command, log: PathBuf) -> Result<Self, String> {
        let file = File::create(&log).map_err(|error| format!("{}: {error}", log.display()))?;
        let errors = file.try_clone().map_err(|error| error.to_string())?;
        let child = start.stdin(Stdio::null()).stdout(file).stderr(errors).spawn();
        let child = child.map_err(|error| format!("{}: {error}", start.get_program().display()))?;
        Ok(Self { child, log })
    }

    /// Waits until the process has printed `words` and listens on `port`.
    pub fn wait_ready(&mut self, words: &str, port: u16) -> Result<(), String> {
        let deadline = Instant::now() + Duration::from_secs(START_SECONDS_MAX);
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(format!("it ended at its start ({status}):\n{}", self.log()));
            }
            if self.log().contains(words) && TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return Ok(());
            }
            sleep(POLL);
        }
        Err(format!("it was not ready within {START_SECONDS_MAX} s:\n{}", self.log()))
    }

    /// Returns the output of the process so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Stops the process with SIGTERM, as an operator does. It must end in time and have logged no
    /// error.
    pub fn stop(mut self) -> Result<(), String> {
        if let Ok(Some(status)) = self.child.try_wait() {
            return Err(format!("it ended while clients ran ({status}):\n{}", self.log()));
        }
        let _ = output(&mut command("kill", &["-TERM", &self.child.id().to_string()]));
        let deadline = Instant::now() + Duration::from_secs(STOP_SECONDS_MAX);
        let status = loop {
            match self.child.try_wait() {
                Ok(Some(status)) => break status,
                _ if Instant::now() >= deadline => {
                    return Err(format!("it did not end within {STOP_SECONDS_MAX} s of SIGTERM"));
                }
                _ => sleep(POLL),
            }
        };
        let log = self.log();
        if !status.success() || log.lines().any(|line| line.contains(" ERROR ")) {
            return Err(format!("it ended with {status} and logged:\n{log}"));
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error says that it has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
