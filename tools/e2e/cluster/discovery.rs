//! Peer discovery without a list of addresses. Each node has its own loopback address, and all use
//! the same port.

use std::{
    io,
    net::{Shutdown, TcpListener, TcpStream},
    path::Path,
    thread,
    time::Duration,
};

use crate::{
    cluster::replication::{SECRET, node},
    support::{
        client::*,
        server::{Ports, Server, setup},
    },
};

/// The options of a node that takes links on `127.0.0.last:port`.
fn flags(id: usize, (last, port): (usize, u16), seeds: &str) -> [String; 5] {
    [
        format!("--node-id={id}"),
        format!("--node-listen=127.0.0.{last}:{port}"),
        format!("--seeds={seeds}"),
        format!("--cluster-secret={SECRET}"),
        "--pg-count=64".to_owned(),
    ]
}

/// Starts four nodes with these seeds, by `start`: they have to form one cluster, into which a node
/// returns.
fn form_a_cluster(seeds: &str, start: impl Fn(&Path, &[&str]) -> Server + Sync) {
    let (folder, port) = (tempfile::tempdir().expect("a directory"), Ports::free().s3);
    let start = |id: usize| {
        // The fourth node meets the others before they have a cluster.
        thread::sleep(Duration::from_secs(if id == 3 { 2 } else { 0 }));
        let flags = flags(id, (id, port), seeds);
        start(&folder.path().join(id.to_string()), &flags.each_ref().map(String::as_str))
    };
    // The fourth node is none of those that found the cluster, and waits for them.
    let [one, two, three, four] = thread::scope(|scope| {
        let start = &start;
        let starting = [4, 3, 2, 1].map(|id| scope.spawn(move || start(id)));
        let mut started = starting.map(|started| started.join().expect("a node"));
        started.reverse();
        started
    });
    put("/discovered", "").send_to(one.ports.s3).expect(200);
    put("/discovered/all", "by all").send_to(four.ports.s3).expect(200);
    assert_eq!(get("/discovered/all").send_to(two.ports.s3).expect(200).text(), "by all");
    drop(four);
    three.stop();
    let three = start(3);
    wait_for("its return", || (node(3, &one)["is_up"] == true).then_some(()));
    assert_eq!(get("/discovered/all").send_to(three.ports.s3).expect(200).text(), "by all");
}

#[test]
fn nodes_find_each_other_by_broadcast() {
    form_a_cluster("broadcast:3", Server::start_with);
}

/// Nodes with mounts of their own, in which files of the test stand for DNS: it has the name `all`.
struct FakeDns {
    folder: tempfile::TempDir,
    port: u16,
}

impl FakeDns {
    fn new() -> Self {
        crate::support::server::require_mount_namespace();
        Self { folder: tempfile::tempdir().expect("a directory"), port: Ports::free().s3 }
    }

    /// Makes the name resolve to the addresses `127.0.0.N` for all nodes that use the hosts file
    /// `view`.
    fn show(&self, view: &str, addresses: &[usize]) {
        let lines: String = addresses.iter().map(|last| format!("127.0.0.{last} all\n")).collect();
        std::fs::write(self.folder.path().join(view), lines + "::1 all\n").expect("written");
    }

    fn start_with(&self, view: &str, data: &Path, flags: &[&str]) -> Server {
        let mount = r#"mount --bind "$0" /etc/hosts && RESOLV_MULTI=on exec "$@""#;
        let hosts = self.folder.path().join(view);
        Server::start_through(
            &["unshare", "--mount", "sh", "-c", mount, hosts.to_str().expect("UTF-8")],
            data,
            flags,
        )
    }

    /// Starts nodes at the same time, each by its number, address and view, and waits until they
    /// serve. `meanwhile` is called when they have looked for each other for some seconds.
    fn start<const N: usize>(
        &self,
        nodes: [(usize, usize, &str); N],
        meanwhile: impl FnOnce(),
    ) -> [Server; N] {
        let start = |(id, last, view): (usize, usize, &str)| {
            let flags = flags(id, (last, self.port), "dns:3:all");
            self.start_with(
                view,
                &self.folder.path().join(id.to_string()),
                &flags.each_ref().map(String::as_str),
            )
        };
        thread::scope(|scope| {
            let starting = nodes.map(|node| scope.spawn(move || start(node)));
            thread::sleep(Duration::from_secs(4));
            meanwhile();
            starting.map(|started| started.join().expect("a node"))
        })
    }
}

/// The name does not have the address of the fourth node.
#[test]
#[ignore = "needs a mount namespace (root)"]
fn nodes_find_each_other_by_dns() {
    let names = FakeDns::new();
    names.show("dns", &[1, 2, 3]);
    form_a_cluster("dns:3:all", |data, flags| names.start_with("dns", data, flags));
}

/// Passes connections on for as long as the tests run.
fn relay(from: (&str, u16), to: (String, u16)) {
    let listener = TcpListener::bind(from).expect("a free port");
    let pass = |mut from: TcpStream, mut to: TcpStream| {
        thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)))
    };
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&to) else { continue };
            pass(near.try_clone().expect("a descriptor"), far.try_clone().expect("a descriptor"));
            pass(far, near);
        }
    });
}

#[test]
#[ignore = "needs a mount namespace (root)"]
fn relay_address_from_dns_stays_out_of_the_cluster_map() {
    let names = FakeDns::new();
    for id in 1..=3 {
        relay((&format!("127.0.0.1{id}"), names.port), (format!("127.0.0.{id}"), names.port));
    }
    names.show("dns", &[11, 12, 13]);
    let nodes = names.start([1, 2, 3].map(|id| (id, id, "dns")), || names.show("dns", &[1, 2, 3]));
    for id in 1..=3 {
        assert_eq!(node(id, &nodes[0])["address"], format!("127.0.0.{id}:{}", names.port));
    }
}

#[test]
#[ignore = "needs a mount namespace (root)"]
fn readdressed_nodes_keep_discovering_after_meeting_in_pairs() {
    let names = FakeDns::new();
    names.show("dns", &[1, 2, 3, 4]);
    drop(names.start([1, 2, 3, 4].map(|id| (id, id, "dns")), || {}));
    names.show("left", &[11, 12]);
    names.show("right", &[13, 14]);
    let moved = [(1, 11, "left"), (2, 12, "left"), (3, 13, "right"), (4, 14, "right")];
    let nodes = names.start(moved, || names.show("left", &[11, 12, 13, 14]));
    put("/moved", "").send_to(nodes[3].ports.s3).expect(200);
}

#[test]
fn node_joins_after_its_wrong_secret_is_corrected() {
    let (folder, port) = (tempfile::tempdir().expect("a directory"), Ports::free().s3);
    let data = |id: usize| folder.path().join(id.to_string());
    let mut wrong = flags(3, (3, port), "broadcast:3");
    wrong[3].push('0');
    let waiting = stria_harness::Server::spawn(&setup(&data(3)).with_flags(&wrong)).expect("a node");
    wait_for("its keys", || data(3).join("encryption.keys").exists().then_some(()));
    drop(waiting);
    let start = |id| {
        Server::start_with(&data(id), &flags(id, (id, port), "broadcast:3").each_ref().map(String::as_str))
    };
    let nodes = thread::scope(|scope| {
        [1, 2, 3].map(|id| scope.spawn(move || start(id))).map(|started| started.join().expect("a node"))
    });
    put("/corrected", "").send_to(nodes[2].ports.s3).expect(200);
}
