//! A network of namespaces, one for each host, whose packets can be dropped or delayed.
//!
//! ```text
//! clients ── bridge ──┬── host 1   10.77.0.1
//!  10.77.0.254        ├── host 2   10.77.0.2     a cut drops what the bridge forwards from one host to another
//!                     └── host 3   10.77.0.3
//! ```
//!
//! Invariant: nothing of it is in the namespace of the machine, and nothing is left when the value
//! is dropped. Needs root, `ip`, `nft` and `nsenter`.

use std::{
    fs::File,
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsFd,
    process::{Command, Stdio},
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use stria_harness::{cluster::HostAddress, relay::Relay, skip};

/// The address of the clients.
pub const CLIENTS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

/// Packets from the first host to the second one, both by their numbers from 0.
pub type Way = (usize, usize);

/// The namespaces of a cluster.
pub struct Network {
    /// Names of the namespaces: of the clients and their bridge, then of each host.
    names: Vec<String>,
}

fn address(nth: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, nth as u8 + 1)
}

impl Network {
    /// Creates the namespaces and moves this thread into the clients' namespace, which its later
    /// threads and processes inherit. Reports the test as skipped when namespaces cannot be
    /// created.
    #[must_use]
    pub fn unless_refused(hosts: u8) -> Option<Self> {
        let skip = |why: &io::Error| {
            skip::report(
                "cluster partitions and latency",
                format!("this machine makes no network namespaces ({why})"),
            )
        };
        Self::new(hosts).inspect_err(skip).ok()
    }

    fn new(hosts: u8) -> io::Result<Self> {
        // The process id in the name shows whether a leftover namespace is still in use.
        let names = (0..=hosts).map(|nth| format!("stria-faults-{}-{nth}", std::process::id())).collect();
        // Made first, so that a failure in between leaves nothing behind.
        let network = Self { names };
        for name in &network.names {
            run("ip", &format!("netns add {name}"))?;
        }
        let clients = File::open(format!("/run/netns/{}", network.names[0]))?;
        move_into_link_name_space(clients.as_fd(), Some(LinkNameSpaceType::Network))?;
        run("ip", "link add name bridge type bridge")?;
        run("ip", &format!("address add {CLIENTS}/24 dev bridge"))?;
        run("ip", "link set lo up")?;
        run("ip", "link set bridge up")?;
        for (nth, name) in network.names[1..].iter().enumerate() {
            run("ip", &format!("link add host{nth} type veth peer name bridge netns {name}"))?;
            run("ip", &format!("link set host{nth} master bridge up"))?;
            run("ip", &format!("-netns {name} address add {}/24 dev bridge", address(nth)))?;
            run("ip", &format!("-netns {name} link set bridge up"))?;
            run("ip", &format!("-netns {name} link set lo up"))?;
        }
        network.cut(&[])?;
        Ok(network)
    }

    /// The places of the hosts.
    #[must_use]
    pub fn places(&self) -> Vec<HostAddress> {
        let place = |(nth, name): (usize, &String)| {
            let port = |port| SocketAddr::from((address(nth), port));
            let through = vec!["nsenter".to_owned(), format!("--net=/run/netns/{name}")];
            HostAddress { listen: port(9000), admin: port(8080), links: port(7000), through }
        };
        self.names[1..].iter().enumerate().map(place).collect()
    }

    /// Leads all links that hosts open from now on through a relay. Clients reach the hosts without
    /// it.
    ///
    /// # Errors
    /// When the rules are refused.
    pub fn lead_through(&self, relay: &Relay) -> io::Result<()> {
        let mut rules =
            "add table ip far ; add chain ip far output { type nat hook output priority 0 ; }".to_owned();
        for HostAddress { links, .. } in self.places() {
            let (ip, port, instead) = (links.ip(), links.port(), relay.open(CLIENTS, links)?);
            rules += &format!(" ; add rule ip far output ip daddr {ip} tcp dport {port} dnat to {instead}");
        }
        self.names[1..]
            .iter()
            .try_for_each(|name| run("nsenter", &format!("--net=/run/netns/{name} nft {rules}")))
    }

    /// Drops all packets that go these ways from now on, and no others.
    ///
    /// # Errors
    /// When the rules are refused.
    pub fn cut(&self, ways: &[Way]) -> io::Result<()> {
        let drop = |(from, to): &Way| {
            format!(
                "add rule bridge cuts forward ip saddr {} ip daddr {} drop\n",
                address(*from),
                address(*to)
            )
        };
        let rules: String = ways.iter().map(drop).collect();
        // One transaction: no packet passes between the old rules and the new ones.
        let all = format!(
            "add table bridge cuts\ndelete table bridge cuts\nadd table bridge cuts\n\
             add chain bridge cuts forward {{ type filter hook forward priority 0; }}\n{rules}"
        );
        let mut nft = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn()?;
        nft.stdin.take().expect("piped above").write_all(all.as_bytes())?;
        let status = nft.wait()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("nft: {status}"))) }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = Command::new("ip").args(["netns", "delete", name]).stderr(Stdio::null()).status();
        }
    }
}

fn run(program: &str, words: &str) -> io::Result<()> {
    let output = Command::new(program).args(words.split(' ')).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("{program} {words}: {stderr}")))
    }
}
