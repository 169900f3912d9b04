//! A running server in any topology.

use std::{
    fs,
    io::{self, Read, Write},
    net::SocketAddr,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{self, UnixStream},
    },
    process::ExitStatus,
    time::Duration,
};

use crate::{Process, Setup, cleanup::Watchdog, signal};

/// Part of the banner's last line. A server that has printed it handles requests and signals.
const READY: &str = "ready after";

/// A running server: one process per host. It is killed when dropped.
pub struct Server {
    setup: Setup,
    hosts: Vec<Process>,
    _data_watchdog: Option<Watchdog>,
}

impl Server {
    /// Starts all hosts, and does not wait until they serve.
    pub fn spawn(setup: &Setup) -> io::Result<Self> {
        let watchdog = setup.is_temporary.then(|| Watchdog::removing(&setup.data)).transpose()?;
        let mut hosts = Vec::new();
        for host in setup.hosts() {
            let mut process = Process::spawn(&mut host.command(), host.log.as_deref())?;
            process.timeout = setup.timeout;
            hosts.push(process);
        }
        Ok(Self { setup: setup.clone(), hosts, _data_watchdog: watchdog })
    }

    /// The setup from which the server was started.
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Waits until every host has printed its banner.
    pub fn wait_for_banner(&mut self) -> io::Result<()> {
        self.hosts
            .iter_mut()
            .try_for_each(|host| host.wait_until("banner", |host| host.log().contains(READY)))
    }

    /// Waits until every host is healthy and sees all drives up, with complete replicas.
    pub(crate) fn wait_for_redundancy(&mut self) -> io::Result<()> {
        let drives_up = format!(r#""drives_up":{},"#, self.setup.drives().len());
        let is_complete = |page: String| page.contains(&drives_up) && page.contains(r#""pgs_degraded":0,"#);
        for (host, setup) in self.hosts.iter_mut().zip(self.setup.hosts()) {
            host.wait_until("passed health check", |_| get(setup.admin, "/health").is_some())?;
            host.wait_until("full redundancy", |_| {
                get(setup.admin, "/cluster/health").is_some_and(is_complete)
            })?;
        }
        Ok(())
    }

    pub(crate) fn enable_erasure_coding(&mut self) -> io::Result<()> {
        // The S3 port may have a certificate that the command does not trust.
        let admin = format!("--admin-listen={}", self.setup.admin);
        self.setup.run(&["cluster", "set", "ec-threshold", "128K", &admin])?;
        let has_profile = |page: String| page.contains(r#""erasure_profile":""#);
        let admin = self.setup.admin;
        self.hosts[0]
            .wait_until("erasure profile", |_| get(admin, "/cluster/settings").is_some_and(has_profile))
    }

    /// The process id of the first host.
    pub fn pid(&self) -> u32 {
        self.hosts[0].pid()
    }

    /// Returns the ids of the hosts' child processes, including those that are not yet reaped. A
    /// host with several drives has a metadata process for each.
    pub fn child_pids(&self) -> Vec<u32> {
        let is_host = |parent| self.hosts.iter().any(|host| u64::from(host.pid()) == parent);
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(|pid| status_field(*pid, "PPid").is_some_and(is_host)).collect()
    }

    /// Returns a memory size such as `VmRSS` or `VmHWM`, summed over the hosts.
    pub fn status_kib(&self, name: &str) -> u64 {
        self.hosts.iter().filter_map(|host| status_field(host.pid(), name)).sum()
    }

    /// Returns the warnings in the hosts' banners.
    pub fn warnings(&self) -> Vec<String> {
        self.log()
            .lines()
            .filter(|line| line.contains("WARNING"))
            .map(|line| line.trim().to_owned())
            .collect()
    }

    /// Returns everything that the hosts have printed since their start.
    pub fn log(&self) -> String {
        self.hosts.iter().map(Process::log).collect()
    }

    /// Whether all hosts still run.
    pub fn is_alive(&mut self) -> bool {
        self.hosts.iter_mut().all(|host| host.status().is_none())
    }

    /// Sends a signal such as `TERM` to every host.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        self.hosts.iter().try_for_each(|host| signal(host.pid(), name))
    }

    /// Waits until all hosts have ended. Returns the status of one that failed, if any did.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        let statuses = self.hosts.iter_mut().map(Process::wait).collect::<io::Result<Vec<_>>>()?;
        Ok(statuses.into_iter().find(|status| !status.success()).unwrap_or_default())
    }

    /// Stops the hosts with SIGTERM. Fails unless all were running and exit with success.
    pub fn stop(mut self) -> io::Result<()> {
        self.shut_down()
    }

    /// Like [`Server::stop`], but the log stays readable.
    pub fn shut_down(&mut self) -> io::Result<()> {
        self.hosts.iter_mut().try_for_each(Process::stop)
    }

    /// Kills the server with SIGKILL. Fails if a host had ended by itself.
    pub fn kill(mut self) -> io::Result<()> {
        self.hosts.iter_mut().try_for_each(Process::ensure_running)
    }
}

/// Returns a numeric field of /proc/PID/status.
pub fn status_field(pid: u32, name: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Returns the response to a GET, without spaces, if its status is 200.
fn get(address: SocketAddr, path: &str) -> Option<String> {
    // The admin port trusts its local socket.
    let socket = net::SocketAddr::from_abstract_name(format!("stria-admin-{address}")).ok()?;
    let mut stream = UnixStream::connect_addr(&socket).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.starts_with("HTTP/1.1 200").then(|| response.replace(' ', ""))
}
