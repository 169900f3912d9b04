//! A child process with its log: a server, or a program that a test runs next to one.

use std::{
    fs::{self, File},
    io,
    net::{SocketAddr, TcpStream},
    os::unix::fs::FileExt,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use crate::cleanup::{Watchdog, temporary_path};

/// The default for [`Process::timeout`].
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// A child process. It is killed when it is dropped or when this program ends. If it is dropped
/// during a panic, its log is printed.
pub struct Process {
    /// The longest time that any method waits.
    pub timeout: Duration,
    child: Child,
    /// `None` once the child is reaped, because its id may then be reused.
    watchdog: Option<Watchdog>,
    log: File,
    /// The offset in `log` at which the output of this process begins.
    log_start: u64,
}

impl Process {
    /// Starts `command`, and appends both its outputs to the file `log` or to an unnamed one.
    pub fn spawn(command: &mut Command, log: Option<&Path>) -> io::Result<Self> {
        let path = log.map_or_else(temporary_path, Path::to_owned);
        let file = File::options().read(true).append(true).create(true).open(&path)?;
        if log.is_none() {
            fs::remove_file(&path)?;
        }
        let log_start = file.metadata()?.len();
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
        let child = command.spawn().map_err(|error| {
            io::Error::new(error.kind(), format!("cannot run {}: {error}", command.get_program().display()))
        })?;
        let mut process = Self { timeout: TIMEOUT, child, watchdog: None, log: file, log_start };
        process.watchdog = Some(Watchdog::arm(r#"kill -s KILL "$1""#, process.pid().to_string())?);
        Ok(process)
    }

    /// The id of the process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns everything that the process has printed.
    pub fn log(&self) -> String {
        let end = self.log.metadata().map_or(0, |metadata| metadata.len());
        let mut bytes = vec![0; end.saturating_sub(self.log_start) as usize];
        let length = self.log.read_at(&mut bytes, self.log_start).unwrap_or(0);
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok()??;
        self.watchdog = None;
        Some(status)
    }

    /// Fails, with the log, if the process has ended.
    pub fn ensure_running(&mut self) -> io::Result<()> {
        self.status().map_or(Ok(()), |status| Err(self.error(&format!("ended unexpectedly ({status})"))))
    }

    /// Waits until `condition` holds. Fails if the process ends before.
    pub fn wait_until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) -> io::Result<()> {
        self.poll(what, |process| match condition(process) {
            true => Some(Ok(())),
            false => process.ensure_running().err().map(Err),
        })?
    }

    /// Waits until `address` accepts connections.
    pub fn wait_for_port(&mut self, address: SocketAddr) -> io::Result<()> {
        self.wait_until("open port", |_| TcpStream::connect(address).is_ok())
    }

    /// Waits until the process has ended.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        self.poll("exit", Self::status)
    }

    /// Stops the process with SIGTERM. Fails unless it was running and exits with success.
    pub fn stop(&mut self) -> io::Result<()> {
        self.ensure_running()?;
        signal(self.pid(), "TERM")?;
        let status = self.wait()?;
        if status.success() { Ok(()) } else { Err(self.error(&format!("did not stop cleanly ({status})"))) }
    }

    fn poll<T>(&mut self, what: &str, mut found: impl FnMut(&mut Self) -> Option<T>) -> io::Result<T> {
        let begun = Instant::now();
        loop {
            if let Some(found) = found(self) {
                return Ok(found);
            }
            if begun.elapsed() > self.timeout {
                return Err(self.error(&format!("timed out: no {what} within {:?}", self.timeout)));
            }
            // Short waits end promptly, and long ones cost little.
            std::thread::sleep(Duration::from_millis(1) + begun.elapsed() / 100);
        }
    }

    fn error(&self, problem: &str) -> io::Error {
        io::Error::other(format!("process {} {problem}; its log:\n{}", self.pid(), self.log()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("log of process {}:\n{}", self.pid(), self.log());
        }
    }
}

/// Returns a command of the `stria` program at `binary` that cannot reach a developer's own store.
/// It inherits no endpoint or credentials, and runs in the program's folder, because the checkout
/// may have a `stria-data`. Paths in its arguments must be absolute.
pub fn isolated_command(binary: &Path) -> Command {
    let binary = std::path::absolute(binary).expect("the working directory exists");
    let mut command = Command::new(&binary);
    command.current_dir(binary.parent().expect("a file in a folder"));
    let is_setting =
        |name: &str| ["AWS_", "MINIO_", "STRIA_", "RUST_LOG"].iter().any(|prefix| name.starts_with(prefix));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_setting)) {
        command.env_remove(name);
    }
    // No test server has a public certificate, and decoding the system's roots is costly.
    command.env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR");
    command
}

/// Sends a signal such as `TERM`. Uses the shell's built-in, because minimal systems lack `kill`.
pub fn signal(pid: u32, name: &str) -> io::Result<()> {
    let ended = Command::new("sh").args(["-c", &format!("kill -s {name} {pid}")]).output()?;
    if ended.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("cannot send {name} to {pid}")))
    }
}
