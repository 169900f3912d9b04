//! The hosts of a cluster under test: formed together, killed and started again one by one.
//!
//! Invariant: a host that ends by itself, or does not serve within two minutes after its start,
//! is an error. One thread.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;
use stria_api::{
    client::{self, ApiClient},
    cluster::{ClusterStatus, ObjectPlacement},
};
use stria_base::{Credentials, Secret};

use crate::{CLUSTER_SECRET, Server, Setup, cluster_flags, free_address};

/// Default number of data cores per host.
const CORES: u16 = 2;
/// Longest time from the start of a host until it serves, while most of the others live.
const START_MAX: Duration = Duration::from_secs(120);
/// Longest time until a host has left that others replace.
const LEAVE_MAX: Duration = Duration::from_secs(3_600);
const POLL: Duration = Duration::from_millis(20);

/// Where a host is reached.
pub struct HostAddress {
    /// Address of the S3 port.
    pub listen: SocketAddr,
    /// Address of the admin port.
    pub admin: SocketAddr,
    /// Address of the peer port.
    pub links: SocketAddr,
    /// The value for [`Setup::through`].
    pub through: Vec<String>,
}

impl HostAddress {
    /// Returns free addresses on the loopback interface for `count` hosts.
    pub fn on_loopback(count: u8) -> io::Result<Vec<Self>> {
        let host = |_| {
            Ok(Self {
                listen: free_address()?,
                admin: free_address()?,
                links: free_address()?,
                through: Vec::new(),
            })
        };
        (0..count).map(host).collect()
    }
}

struct Host {
    setup: Setup,
    log: PathBuf,
    server: Option<Server>,
}

/// The hosts of a cluster; host `n` has the id `n + 1`.
pub struct Cluster {
    hosts: Vec<Host>,
    base_flags: Vec<String>,
    cores: u16,
    /// The most memory that any host has taken, as the kernel counts it, KiB.
    peak_kib: u64,
}

impl Cluster {
    /// Prepares hosts at these addresses. Each is set up like `base`, and also gets `member_flags`
    /// while it is in the cluster. Their data and logs are in the data directory of `base`.
    pub fn new(base: Setup, member_flags: &[String], places: Vec<HostAddress>) -> Self {
        let peers: Vec<SocketAddr> = places.iter().map(|place| place.links).collect();
        let mut hosts = Vec::new();
        for (HostAddress { listen, admin, through, .. }, id) in places.into_iter().zip(1..) {
            let data = base.data.join(format!("host-{id}"));
            let log = data.with_extension("log");
            let setup = Setup { listen, admin, through, data, ..base.clone() }
                .with_flags(&cluster_flags(id, &peers, CLUSTER_SECRET))
                .with_flags(member_flags);
            hosts.push(Host { setup, log, server: None });
        }
        Self { hosts, base_flags: base.flags, cores: CORES, peak_kib: 0 }
    }

    /// Prepares the hosts of `setup`, which may have several drives each.
    pub fn of(setup: &Setup) -> Self {
        let host = |(host, id): (Setup, u8)| Host {
            setup: host,
            log: setup.data.join(format!("host-{id}.log")),
            server: None,
        };
        let hosts = setup.hosts().into_iter().zip(1..).map(host).collect();
        Self { hosts, base_flags: setup.flags.clone(), cores: CORES, peak_kib: 0 }
    }

    /// Sets the number of data cores per host.
    #[must_use]
    pub fn with_cores(self, cores: u16) -> Self {
        Self { cores, ..self }
    }

    /// The hosts that run.
    pub fn servers(&self) -> impl Iterator<Item = &Server> {
        self.hosts.iter().filter_map(|host| host.server.as_ref())
    }

    /// Gives an order about the drive with this id, as operators do:
    /// `stria cluster ORDER ID` at the first host.
    ///
    /// # Errors
    /// When it is refused.
    pub fn order(&self, order: &str, drive: u8) -> io::Result<()> {
        self.command(0, &[order, &drive.to_string()]).map(drop)
    }

    /// Runs `stria cluster WORDS` with the binary of one host, and returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn command(&self, nth: usize, words: &[&str]) -> io::Result<String> {
        self.hosts[nth].setup.run(&[&["cluster"], words].concat())
    }

    /// Stops a host in order if it runs, starts it with `binary`, and waits until it serves.
    ///
    /// # Errors
    /// When it does not stop or start.
    pub fn restart_with(&mut self, nth: usize, binary: &Path) -> io::Result<()> {
        self.peak_kib = self.peak_kib();
        self.hosts[nth].server.take().map_or(Ok(()), Server::stop)?;
        self.hosts[nth].setup.binary = binary.into();
        self.start(nth)?;
        self.wait(nth)
    }

    /// Sets or removes an environment variable for the next start of a host.
    pub fn set_env(&mut self, nth: usize, name: &str, value: Option<&str>) {
        let env = &mut self.hosts[nth].setup.env;
        env.remove(name);
        env.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }

    /// Sets the data directory of the first host.
    pub fn move_first(&mut self, data: PathBuf) {
        self.hosts[0].setup.data = data;
    }

    /// The number of hosts, dead ones too.
    #[must_use]
    pub fn count(&self) -> usize {
        self.hosts.len()
    }

    /// Where clients reach the hosts.
    #[must_use]
    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.hosts.iter().map(|host| host.setup.listen).collect()
    }

    /// Where clients reach the hosts that run.
    #[must_use]
    pub fn live_hosts(&self) -> Vec<SocketAddr> {
        self.hosts.iter().filter(|host| host.server.is_some()).map(|host| host.setup.listen).collect()
    }

    /// How a host would be started as a server on its own.
    #[must_use]
    pub fn alone(&self, nth: usize) -> Setup {
        Setup { flags: self.base_flags.clone(), ..self.hosts[nth].setup.clone() }
    }

    /// Makes the first host bootstrap the cluster from its existing store.
    pub fn found_by_first(&mut self) {
        self.hosts[0].setup.flags.extend(["--bootstrap", "true"].map(str::to_owned));
    }

    /// Waits until a host ends that leaves the cluster.
    ///
    /// # Errors
    /// When it does not.
    pub fn wait_for_end(&mut self, nth: usize) -> io::Result<()> {
        let begun = Instant::now();
        while self.hosts[nth].server.as_mut().is_some_and(Server::is_alive) {
            ensure(begun.elapsed() < LEAVE_MAX, || format!("host {} stays", nth + 1))?;
            thread::sleep(POLL);
        }
        self.hosts[nth].server = None;
        Ok(())
    }

    /// Returns the cluster status as reported by one host.
    ///
    /// # Errors
    /// When the host does not respond.
    pub fn status(&self, nth: usize) -> io::Result<ClusterStatus> {
        let (_, body) = ask(&self.hosts[nth].setup, "GET", "/cluster/status")?;
        Ok(serde_json::from_str(&body)?)
    }

    /// Waits until the given number of drives are not the primary of any PG.
    pub fn wait_for_replicas(&self, count: usize) -> io::Result<()> {
        let begun = Instant::now();
        while self.status(0)?.count_drives(|drive| drive.primary_pgs == 0) < count {
            ensure(begun.elapsed() < START_MAX, || "drives stay primaries".to_owned())?;
            thread::sleep(10 * POLL);
        }
        Ok(())
    }

    /// Starts all hosts, and returns how long it took until each of them served.
    ///
    /// # Errors
    /// When one does not start.
    pub fn form(&mut self) -> io::Result<Duration> {
        let begun = Instant::now();
        (0..self.count()).try_for_each(|nth| self.start(nth))?;
        (0..self.count()).try_for_each(|nth| self.wait(nth))?;
        Ok(begun.elapsed())
    }

    /// Starts a host that is dead, and does not wait until it serves.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn start(&mut self, nth: usize) -> io::Result<()> {
        let host = &mut self.hosts[nth];
        assert!(host.server.is_none(), "host {} runs", nth + 1);
        let setup = Setup { cores: Some(self.cores), log: Some(host.log.clone()), ..host.setup.clone() };
        host.server = Some(Server::spawn(&setup)?);
        Ok(())
    }

    /// Waits until a host serves that was started.
    ///
    /// # Errors
    /// When it ends instead, warns of lost data or takes longer than two minutes.
    pub fn wait(&mut self, nth: usize) -> io::Result<()> {
        let (begun, host) = (Instant::now(), &mut self.hosts[nth]);
        let server = host.server.as_mut().expect("started");
        while client::call(host.setup.listen, "GET", "/-/health").is_err() {
            ensure(server.is_alive(), || format!("host {} ended at its start", nth + 1))?;
            ensure(begun.elapsed() < START_MAX, || format!("host {} does not serve", nth + 1))?;
            thread::sleep(POLL);
        }
        server.wait_for_banner()?;
        let warnings = server.warnings();
        ensure(warnings.is_empty(), || format!("host {}: {warnings:?}", nth + 1))
    }

    /// Kills a host with SIGKILL.
    ///
    /// # Errors
    /// When it had ended by itself.
    pub fn kill(&mut self, nth: usize) -> io::Result<()> {
        self.peak_kib = self.peak_kib();
        let server = self.hosts[nth].server.take().expect("it runs");
        server.kill().map_err(|error| io::Error::other(format!("host {}: {error}", nth + 1)))
    }

    /// Stops all hosts in order.
    ///
    /// # Errors
    /// When one had ended by itself, or does not end with success.
    pub fn stop(&mut self) -> io::Result<()> {
        self.peak_kib = self.peak_kib();
        let stopped = |host: &mut Host| host.server.take().map_or(Ok(()), Server::stop);
        self.hosts.iter_mut().try_for_each(stopped)
    }

    /// The most memory that any host has taken so far, KiB.
    #[must_use]
    pub fn peak_kib(&self) -> u64 {
        self.servers().map(|server| server.status_kib("VmHWM")).fold(self.peak_kib, u64::max)
    }

    /// Returns the error lines in the hosts' logs. Each one needs investigation.
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        let texts = self.hosts.iter().filter_map(|host| std::fs::read_to_string(&host.log).ok());
        let errors = |text: String| {
            let lines = text.lines().filter(|line| line.contains(" ERROR "));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        texts.flat_map(errors).collect()
    }

    /// Saves the admin pages of all hosts in `home`, to record their state before they are stopped.
    pub fn keep_pages(&self, home: &Path) {
        for (host, id) in self.hosts.iter().zip(1..) {
            for (path, name) in
                [("/cluster/status", "status"), ("/metrics", "metrics"), ("/health", "health")]
            {
                let page =
                    ask(&host.setup, "GET", path).map_or_else(|error| error.to_string(), |(_, body)| body);
                let _ = std::fs::write(home.join(format!("host-{id}-{name}.txt")), page);
            }
        }
    }

    /// Returns the Raft leader, as reported by the first host that responds.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        self.find_host("/cluster/status", |status: ClusterStatus| status.leader)
    }

    /// Returns the primary of a key, as reported by the first host that responds.
    #[must_use]
    pub fn primary_of(&self, bucket: &str, key: &str) -> Option<usize> {
        let page = format!("/cluster/placement?bucket={bucket}&key={key}");
        self.find_host(&page, |placement: ObjectPlacement| Some(placement.primary))
    }

    /// Requests `page` from each running host until `select` finds a drive id in it. Returns the
    /// index of that drive's host.
    fn find_host<T: DeserializeOwned>(&self, page: &str, select: fn(T) -> Option<u16>) -> Option<usize> {
        let alive = self.hosts.iter().filter(|host| host.server.is_some());
        let get = |host: &Host| ask(&host.setup, "GET", page).ok();
        let id = alive.filter_map(get).find_map(|(_, body)| select(serde_json::from_str(&body).ok()?))?;
        usize::from(id).checked_sub(1)
    }
}

/// Sends a request to a host's admin port as root. Returns the status and the body.
pub(crate) fn ask(host: &Setup, method: &'static str, path: &str) -> io::Result<(u16, String)> {
    let root =
        Credentials { access_key: host.access_key.clone(), secret_key: Secret(host.secret_key.clone()) };
    ApiClient::unsigned(host.admin).request_signed(method, path, &root).map_err(io::Error::other)
}

fn ensure(holds: bool, problem: impl FnOnce() -> String) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(problem())) }
}
