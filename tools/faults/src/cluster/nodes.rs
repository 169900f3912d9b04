//! The nodes of a cluster under test: formed together, killed and started again one by one.
//!
//! Invariant: a node that ends by itself, or does not serve within [`START_MAX`] after its start,
//! is an error. One thread.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;
use stria_api::cluster::{ClusterStatus, ObjectPlacement};
use stria_harness::{CLUSTER_SECRET, cluster_flags, free_address};

use crate::{
    client::Client,
    faults::ensure,
    limits::BUDGET,
    options::Options,
    server::{Server, Setup, spawn, warnings},
    worker::BUCKET,
};

/// Default number of data cores per node.
const CORES: u16 = 2;
/// Longest time from the start of a node until it serves, while most of the others live.
const START_MAX: Duration = Duration::from_secs(120);
/// Longest time until a node has left that others replace.
const LEAVE_MAX: Duration = Duration::from_secs(3_600);
const POLL: Duration = Duration::from_millis(20);

/// Where a node is reached.
pub struct NodeAddress {
    /// Address of the S3 port.
    pub listen: SocketAddr,
    /// Address of the admin port.
    pub admin: SocketAddr,
    /// Address for the links of other nodes.
    pub links: SocketAddr,
    /// The value for [`Setup::through`].
    pub through: Vec<String>,
}

impl NodeAddress {
    /// Returns free addresses on the loopback interface for `count` nodes.
    pub fn on_loopback(count: u8) -> io::Result<Vec<Self>> {
        let node = |_| {
            Ok(Self {
                listen: free_address()?,
                admin: free_address()?,
                links: free_address()?,
                through: Vec::new(),
            })
        };
        (0..count).map(node).collect()
    }
}

struct Node {
    setup: Setup,
    log: PathBuf,
    server: Option<Server>,
}

/// The nodes of a cluster; node `n` has the number `n + 1`.
pub struct Nodes {
    nodes: Vec<Node>,
    cores: u16,
    /// The most memory that any node has taken, as the kernel counts it, KiB.
    peak_kib: u64,
}

impl Nodes {
    /// Prepares nodes at these addresses, with their data and logs in `home`.
    pub fn new(options: &Options, home: &Path, places: Vec<NodeAddress>) -> io::Result<Self> {
        let peers: Vec<SocketAddr> = places.iter().map(|place| place.links).collect();
        let mut nodes = Vec::new();
        for (NodeAddress { listen, admin, through, .. }, id) in places.into_iter().zip(1..) {
            let data = home.join(format!("node-{id}"));
            let mut setup = Setup { listen, admin, through, ..Setup::new(&options.binary, &data)? }
                .with_flags(&["--memory", BUDGET])
                .with_flags(&cluster_flags(id, &peers, CLUSTER_SECRET));
            setup.flags.extend(options.rebalance_rate.iter().map(|rate| format!("--rebalance-rate={rate}")));
            nodes.push(Node { setup, log: data.with_extension("log"), server: None });
        }
        Ok(Self { nodes, cores: CORES, peak_kib: 0 })
    }

    /// Sets the number of data cores per node.
    #[must_use]
    pub fn with_cores(self, cores: u16) -> Self {
        Self { cores, ..self }
    }

    /// The nodes that run.
    pub fn servers(&self) -> impl Iterator<Item = &Server> {
        self.nodes.iter().filter_map(|node| node.server.as_ref())
    }

    /// Gives an order about the node with this number, as operators do:
    /// `stria cluster ORDER NUMBER` at the first node.
    ///
    /// # Errors
    /// When it is refused.
    pub fn order(&self, order: &str, node: u8) -> io::Result<()> {
        self.command(0, &[order, &node.to_string()]).map(drop)
    }

    /// Runs `stria cluster WORDS` with the binary of one node, and returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn command(&self, nth: usize, words: &[&str]) -> io::Result<String> {
        self.nodes[nth].setup.run(&[&["cluster"], words].concat())
    }

    /// Stops a node in order if it runs, starts it with `binary`, and waits until it serves.
    ///
    /// # Errors
    /// When it does not stop or start.
    pub fn restart_with(&mut self, nth: usize, binary: &Path) -> io::Result<()> {
        self.peak_kib = self.peak_kib();
        self.nodes[nth].server.take().map_or(Ok(()), Server::stop)?;
        self.nodes[nth].setup.binary = binary.into();
        self.start(nth)?;
        self.wait(nth)
    }

    /// Sets or removes an environment variable for the next start of a node.
    pub fn set_env(&mut self, nth: usize, name: &str, value: Option<&str>) {
        let env = &mut self.nodes[nth].setup.env;
        env.remove(name);
        env.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }

    /// Sets the data directory of the first node.
    pub fn move_first(&mut self, data: PathBuf) {
        self.nodes[0].setup.data = data;
    }

    /// The number of nodes, dead ones too.
    #[must_use]
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Where clients reach the nodes.
    #[must_use]
    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.setup.listen).collect()
    }

    /// Where clients reach the nodes that run.
    #[must_use]
    pub fn live_nodes(&self) -> Vec<SocketAddr> {
        self.nodes.iter().filter(|node| node.server.is_some()).map(|node| node.setup.listen).collect()
    }

    /// How a node would be started as a server on its own.
    #[must_use]
    pub fn alone(&self, nth: usize) -> Setup {
        let flags = ["--memory", BUDGET].map(str::to_owned).to_vec();
        Setup { flags, ..self.nodes[nth].setup.clone() }
    }

    /// Makes the first node bootstrap the cluster from its existing store.
    pub fn found_by_first(&mut self) {
        self.nodes[0].setup.flags.extend(["--bootstrap", "true"].map(str::to_owned));
    }

    /// Waits until a node ends that leaves the cluster.
    ///
    /// # Errors
    /// When it does not.
    pub fn wait_for_end(&mut self, nth: usize) -> io::Result<()> {
        let begun = Instant::now();
        while self.nodes[nth].server.as_mut().is_some_and(Server::is_alive) {
            ensure(begun.elapsed() < LEAVE_MAX, || format!("node {} stays", nth + 1))?;
            thread::sleep(POLL);
        }
        self.nodes[nth].server = None;
        Ok(())
    }

    /// Returns the cluster status as reported by one node.
    ///
    /// # Errors
    /// When the node does not respond.
    pub fn status(&self, nth: usize) -> io::Result<ClusterStatus> {
        let response =
            Client::of_admin(self.nodes[nth].setup.admin).request("GET", "/cluster/status", b"")?;
        Ok(serde_json::from_slice(&response.body)?)
    }

    /// Waits until the given number of nodes are not the primary of any PG.
    pub fn wait_for_replicas(&self, count: usize) -> io::Result<()> {
        let begun = Instant::now();
        while self.status(0)?.count_nodes(|node| node.primary_pgs == 0) < count {
            ensure(begun.elapsed() < START_MAX, || "nodes stay primaries".to_owned())?;
            thread::sleep(10 * POLL);
        }
        Ok(())
    }

    /// Starts all nodes, and returns how long it took until each of them served.
    ///
    /// # Errors
    /// When one does not start.
    pub fn form(&mut self) -> io::Result<Duration> {
        let begun = Instant::now();
        (0..self.count()).try_for_each(|nth| self.start(nth))?;
        (0..self.count()).try_for_each(|nth| self.wait(nth))?;
        Ok(begun.elapsed())
    }

    /// Starts a node that is dead, and does not wait until it serves.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn start(&mut self, nth: usize) -> io::Result<()> {
        let node = &mut self.nodes[nth];
        assert!(node.server.is_none(), "node {} runs", nth + 1);
        node.server = Some(spawn(&node.setup, self.cores, &node.log)?);
        Ok(())
    }

    /// Waits until a node serves that was started.
    ///
    /// # Errors
    /// When it ends instead, warns of lost data or takes longer than [`START_MAX`].
    pub fn wait(&mut self, nth: usize) -> io::Result<()> {
        let (begun, node) = (Instant::now(), &mut self.nodes[nth]);
        let server = node.server.as_mut().expect("started");
        let mut client = Client::new(node.setup.listen);
        while !client.request("GET", "/-/health", b"").is_ok_and(|response| response.is_success()) {
            ensure(server.is_alive(), || format!("node {} ended at its start", nth + 1))?;
            ensure(begun.elapsed() < START_MAX, || format!("node {} does not serve", nth + 1))?;
            thread::sleep(POLL);
        }
        server.wait_for_banner()?;
        let warnings = warnings(&server.log());
        ensure(warnings.is_empty(), || format!("node {}: {warnings:?}", nth + 1))
    }

    /// Kills a node with SIGKILL.
    ///
    /// # Errors
    /// When it had ended by itself.
    pub fn kill(&mut self, nth: usize) -> io::Result<()> {
        self.peak_kib = self.peak_kib();
        let server = self.nodes[nth].server.take().expect("it runs");
        server.kill().map_err(|error| io::Error::other(format!("node {}: {error}", nth + 1)))
    }

    /// Stops all nodes in order.
    ///
    /// # Errors
    /// When one had ended by itself, or does not end with success.
    pub fn stop(&mut self) -> io::Result<()> {
        self.peak_kib = self.peak_kib();
        let stopped = |node: &mut Node| node.server.take().map_or(Ok(()), Server::stop);
        self.nodes.iter_mut().try_for_each(stopped)
    }

    /// The most memory that any node has taken so far, KiB.
    #[must_use]
    pub fn peak_kib(&self) -> u64 {
        self.servers().map(|server| server.status_kib("VmHWM")).fold(self.peak_kib, u64::max)
    }

    /// Returns the error lines in the nodes' logs. Each one needs investigation.
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        let texts = self.nodes.iter().filter_map(|node| std::fs::read_to_string(&node.log).ok());
        let errors = |text: String| {
            let lines = text.lines().filter(|line| line.contains(" ERROR "));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        texts.flat_map(errors).collect()
    }

    /// Saves the admin pages of all nodes in `home`, to record their state before they are stopped.
    pub fn keep_pages(&self, home: &Path) {
        for (node, id) in self.nodes.iter().zip(1..) {
            for (path, name) in
                [("/cluster/status", "status"), ("/metrics", "metrics"), ("/health", "health")]
            {
                let response = Client::of_admin(node.setup.admin).request("GET", path, b"");
                let page =
                    response.map_or_else(|error| error.to_string().into_bytes(), |response| response.body);
                let _ = std::fs::write(home.join(format!("node-{id}-{name}.txt")), page);
            }
        }
    }

    /// Returns the Raft leader, as reported by the first node that responds.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        self.find_node("/cluster/status", |status: ClusterStatus| status.leader)
    }

    /// Returns the primary of a key of [`BUCKET`], as reported by the first node that responds.
    #[must_use]
    pub fn primary_of(&self, key: &str) -> Option<usize> {
        let page = format!("/cluster/placement?bucket={BUCKET}&key={key}");
        self.find_node(&page, |placement: ObjectPlacement| Some(placement.primary))
    }

    /// Requests `page` from each running node until `select` finds a node id in it. Returns that
    /// node's index.
    fn find_node<T: DeserializeOwned>(&self, page: &str, select: fn(T) -> Option<u16>) -> Option<usize> {
        let alive = self.nodes.iter().filter(|node| node.server.is_some());
        let get = |node: &Node| Client::of_admin(node.setup.admin).request("GET", page, b"").ok();
        let id = alive
            .filter_map(get)
            .find_map(|response| select(serde_json::from_slice(&response.body).ok()?))?;
        usize::from(id).checked_sub(1)
    }
}
