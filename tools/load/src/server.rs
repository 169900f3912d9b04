//! A server under test: started with its command line, as a user starts it, and killed or stopped.
//!
//! Invariant: no process outlives its `Server`. Any thread, one owner.

use std::{
    io::{self, BufRead, BufReader},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use stria_bench::{
    Measurement, Plan,
    s3::{self, Operation, S3Workload},
};

use crate::client::{ACCESS_KEY, Client, SECRET_KEY, bench_target};

/// How a server is started.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The `stria` program.
    pub binary: PathBuf,
    /// The data directory; unused if `flags` has `--drive=DIR`.
    pub data: PathBuf,
    /// Address of the S3 port.
    pub listen: SocketAddr,
    /// Address of the admin port, which has health and metrics.
    pub admin: SocketAddr,
    /// Further flags on the server's command line.
    pub flags: Vec<String>,
    /// A command that becomes the server after it has prepared its process, such as `taskset`; none
    /// when empty.
    pub through: Vec<String>,
}

/// A running server.
pub struct Server {
    child: Child,
    lines: BufReader<ChildStdout>,
    started: Instant,
}

/// The server's start-up banner, parsed.
#[derive(Clone, Debug, Default)]
pub struct Banner {
    /// Log read at start, bytes (rounded as printed).
    pub log_bytes: f64,
    /// How long reading the log took, milliseconds.
    pub replay_ms: f64,
    /// Time from the start of the process to the last line of the banner.
    pub ready: Duration,
    /// The warnings among the printed lines.
    pub warnings: Vec<String>,
}

/// Ports of an address of this machine that were free a moment ago.
///
/// # Errors
/// When there are none.
pub fn free_ports<const COUNT: usize>(ip: Ipv4Addr) -> io::Result<[SocketAddr; COUNT]> {
    let mut ports = [SocketAddr::from((ip, 0)); COUNT];
    // All are held until the last one is found, so that no two are the same.
    let mut held = Vec::with_capacity(COUNT);
    for port in &mut ports {
        let listener = TcpListener::bind(*port)?;
        *port = listener.local_addr()?;
        held.push(listener);
    }
    Ok(ports)
}

impl Setup {
    /// Prepares to start a program with a data directory, on free ports.
    ///
    /// # Errors
    /// When no port is free.
    pub fn new(binary: &Path, data: &Path) -> io::Result<Self> {
        let [listen, admin] = free_ports(Ipv4Addr::LOCALHOST)?;
        let (binary, data) = (binary.to_path_buf(), data.to_path_buf());
        Ok(Self { binary, data, listen, admin, flags: Vec::new(), through: Vec::new() })
    }

    /// Starts the server and does not wait until it serves.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn spawn(&self, cores: u16, log: &Path) -> io::Result<Server> {
        let started = Instant::now();
        let mut command = match self.through.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&self.binary);
                command
            }
            None => Command::new(&self.binary),
        };
        let stderr = std::fs::OpenOptions::new().create(true).append(true).open(log)?;
        command.arg("serve");
        if !self.flags.iter().any(|flag| flag.starts_with("--drive=")) {
            command.arg("--data").arg(&self.data);
        }
        command.args(["--listen", &self.listen.to_string(), "--admin-listen", &self.admin.to_string()]);
        command.args(["--cores", &cores.to_string()]).args(&self.flags);
        command.env("STRIA_ROOT_ACCESS_KEY", ACCESS_KEY).env("STRIA_ROOT_SECRET_KEY", SECRET_KEY);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr).spawn()?;
        let lines = BufReader::new(child.stdout.take().expect("piped above"));
        Ok(Server { child, lines, started })
    }

    /// Starts the server and waits until it serves.
    ///
    /// # Errors
    /// When the server ends before it serves; the file `log` says why.
    pub fn start(&self, cores: u16, log: &Path) -> io::Result<(Server, Banner)> {
        let mut server = self.spawn(cores, log)?;
        let banner = server.wait_until_ready()?;
        Ok((server, banner))
    }
}

/// Writes objects of one size with the load generator.
///
/// # Errors
/// When a request fails.
pub fn fill(address: SocketAddr, objects: u64, object_bytes: u64) -> io::Result<()> {
    let workload = S3Workload::new(Operation::Put, object_bytes, Some(objects), 16);
    s3::fill(&bench_target(address), &workload).map_err(io::Error::other)
}

/// Runs `workload` on the objects of [`fill`], and measures the CPU time of the `watched` servers.
///
/// # Errors
/// When a request fails.
pub fn measure(
    address: SocketAddr,
    workload: S3Workload,
    duration: Duration,
    watched: &[&Server],
) -> io::Result<Measurement> {
    let plan = Plan {
        duration,
        server_pids: watched.iter().map(|server| server.pid()).collect(),
        ..Plan::default()
    };
    let workload = S3Workload { reuses_objects: true, ..workload };
    let measurement = s3::run(&bench_target(address), &workload, &plan).map_err(io::Error::other)?;
    match measurement.errors.keys().next() {
        Some(error) => Err(io::Error::other(error.clone())),
        None => Ok(measurement),
    }
}

/// The `/metrics` page of the admin port.
pub struct Metrics(String);

impl Metrics {
    /// Reads the page as it is now.
    ///
    /// # Errors
    /// When the admin port does not respond.
    pub fn read(setup: &Setup) -> io::Result<Self> {
        let page = Client::new(setup.admin).request("GET", "/metrics", b"")?.body;
        Ok(Self(String::from_utf8_lossy(&page).into_owned()))
    }

    /// Returns a metric, summed over the cores.
    #[must_use]
    pub fn sum(&self, name: &str) -> f64 {
        let of = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let value = |line: &str| line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
        self.0.lines().filter(of).filter_map(value).sum()
    }
}

/// Parses the bytes and milliseconds of a text such as `8 log frames (97.5 MiB) in 12 ms`.
fn recovered(text: &str) -> (f64, f64) {
    let words: Vec<&str> = text.split([' ', '(', ')', ',']).filter(|word| !word.is_empty()).collect();
    let number = |i: usize| words.get(i).and_then(|word| word.parse::<f64>().ok()).unwrap_or(0.0);
    let size = words.iter().position(|word| *word == "frames").map_or(0, |i| i + 1);
    let unit = match words.get(size + 1).copied() {
        Some("KiB") => 1024.0,
        Some("MiB") => 1048576.0,
        Some("GiB") => 1073741824.0,
        _ => 1.0,
    };
    let ms = words.iter().position(|word| *word == "in").map_or(0.0, |i| number(i + 1));
    (number(size) * unit, ms)
}

impl Server {
    /// Waits until the server serves, and returns what it has printed by then.
    ///
    /// # Errors
    /// When the server ends before.
    pub fn wait_until_ready(&mut self) -> io::Result<Banner> {
        let mut banner = Banner::default();
        loop {
            let mut line = String::new();
            if self.lines.read_line(&mut line)? == 0 {
                let status = self.child.wait()?;
                return Err(io::Error::other(format!("the server ended at start: {status}")));
            }
            if let Some(rest) = line.trim().strip_prefix("recovered") {
                (banner.log_bytes, banner.replay_ms) = recovered(rest);
            }
            if line.contains("WARNING") {
                banner.warnings.push(line.trim().to_owned());
            }
            if line.contains("ready after") {
                banner.ready = self.started.elapsed();
                return Ok(banner);
            }
        }
    }

    /// The id of the server's process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether the server still runs.
    pub fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Kills the server with SIGKILL. Unlike in a power cut, data that the kernel holds survives.
    ///
    /// # Errors
    /// When the server had already ended by itself, which means that it crashed.
    pub fn kill(mut self) -> io::Result<()> {
        if let Some(status) = self.child.try_wait()? {
            return Err(io::Error::other(format!("the server had ended by itself: {status}")));
        }
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Stops the server in order, with SIGTERM.
    ///
    /// # Errors
    /// When the server does not exit with success.
    pub fn stop(mut self) -> io::Result<()> {
        Command::new("kill").args(["-TERM", &self.pid().to_string()]).status()?;
        let status = self.child.wait()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("the stop failed: {status}"))) }
    }

    /// A line of /proc/PID/status, in KiB: `VmRSS`, `VmHWM`.
    #[must_use]
    pub fn status_kib(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.and_then(|value| value.split_whitespace().next()?.parse().ok()).unwrap_or(0)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn replay_size_and_time_are_parsed_from_the_banner() {
        let line = "   3 index rows from checkpoints, 8 log frames (1.5 KiB) in 12 ms";
        assert_eq!(super::recovered(line), (1536.0, 12.0));
    }
}
