//! The addresses that a host binds, prints and hands to others.

use std::{path::Path, process::Command};

use stria_harness::{drives::DriveServer, *};

/// Starts a host whose only network has `address`, and no gateway. Its sockets do not include IPv4
/// by default.
fn start_isolated(address: &str) -> DriveServer {
    let network = format!(
        "ip link set lo up; ip link add one type veth peer name two; ip address add {address} dev one
         ip link set one up; ip link set two up; echo 1 > /proc/sys/net/ipv6/bindv6only; exec \"$@\""
    );
    let mut server = DriveServer::new(1, &["--pg-count=8", "--cores=1", "--node-listen=:7000"]);
    server.setup.through = ["unshare", "--net", "sh", "-ec", &network, "sh"].map(str::to_owned).into();
    server.setup.listen = "[::]:9000".parse().expect("an address");
    server.restart();
    server
}

/// Runs a program in the network of `server`, and returns its output.
fn run_beside(server: &DriveServer, words: &[&str]) -> String {
    let mut command = Command::new("nsenter");
    command.args(["--net", "--target", &server.running().pid().to_string()]).args(words);
    command.env("STRIA_ADMIN_LISTEN", server.admin().to_string());
    command.env("STRIA_ROOT_ACCESS_KEY", &server.setup.access_key);
    command.env("STRIA_ROOT_SECRET_KEY", &server.setup.secret_key);
    let output = must(command.output());
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs network namespaces (root), iproute2 and curl"]
fn a_host_without_a_gateway_serves_and_advertises_either_family() {
    for (address, host) in [("10.9.8.7/24", "10.9.8.7"), ("fd00:9::7/64 nodad", "[fd00:9::7]")] {
        let server = start_isolated(address);
        assert!(server.log().contains(&format!("endpoint    http://{host}:9000")), "{}", server.log());
        for client in ["127.0.0.1", "[::1]"] {
            run_beside(
                &server,
                &["curl", "-gsS", "--noproxy", "*", &format!("http://{client}:9000/-/health")],
            );
        }
        let token = run_beside(&server, &[server.setup.binary.to_str().expect("UTF-8"), "cluster", "token"]);
        assert!(
            token.contains(&format!("reach {host}:7000")) && token.contains("--node-listen :7000"),
            "{token}"
        );
    }
}

#[test]
#[ignore = "needs network namespaces (root), iproute2 and nftables"]
fn the_firewall_rules_admit_each_port_only_for_its_users() {
    let mut server = DriveServer::new(1, &["--pg-count=8", "--cores=1", "--node-listen=:7000"]);
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/how-to/firewall.nft");
    let network = format!("ip link set lo up; nft -f '{rules}'; exec \"$@\"");
    server.setup.through = ["unshare", "--net", "sh", "-ec", &network, "sh"].map(str::to_owned).into();
    server.setup.listen = "0.0.0.0:9000".parse().expect("an address");
    server.setup.admin = "0.0.0.0:8080".parse().expect("an address");
    server.restart();
    let pid = server.running().pid();
    let machines = [
        ("10.0.5.5", "9000\n"),
        ("10.0.9.5", "8080\n9000\n"),
        ("10.0.1.12", "7000\n9000\n"),
        ("10.1.0.5", ""),
    ];
    for (nth, (address, open_ports)) in machines.into_iter().enumerate() {
        let probe = format!(
            "ip link add out type veth peer name in{nth} netns {pid}
             ip address add {address} peer 10.0.1.11 dev out; ip link set out up
             nsenter --net --target {pid} sh -ec \
                 'ip address add 10.0.1.11 peer {address} dev in{nth}; ip link set in{nth} up'
             for port in 7000 8080 9000; do
                 (timeout 5 bash -c \"exec 3<>/dev/tcp/10.0.1.11/$port\" && echo $port) &
             done | sort"
        );
        let output = must(Command::new("unshare").args(["--net", "sh", "-ec", &probe]).output());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(String::from_utf8_lossy(&output.stdout), open_ports, "from {address}");
    }
}

/// A command for a stopped copy changed the original, which has the same credentials.
#[test]
#[ignore = "needs network namespaces (root) and iproute2"]
fn a_command_for_a_stopped_drive_does_not_reach_the_server_at_the_default_port() {
    let mut server = DriveServer::new(1, &["--pg-count=8", "--cores=1"]);
    let network = "ip link set lo up; exec \"$@\"";
    server.setup.through = ["unshare", "--net", "sh", "-ec", network, "sh"].map(str::to_owned).into();
    server.setup.admin = "127.0.0.1:8080".parse().expect("an address");
    server.restart();
    let list_drives = |drive: &Path| {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &server.running().pid().to_string()]).arg(&server.setup.binary);
        must(command.args(["drive", "list", "--drive"]).arg(drive).output())
    };
    assert!(list_drives(&server.path(0)).status.success());
    let refusal = String::from_utf8_lossy(&list_drives(&server.path(1)).stderr).into_owned();
    assert!(refusal.contains("127.0.0.1:8080 has other drives"), "{refusal}");

    // In a namespace of its own, the command gets no list of drives.
    let mut command = Command::new("unshare");
    command.arg("--net").arg(&server.setup.binary).args(["drive", "list", "--drive"]).arg(server.path(1));
    let refusal = String::from_utf8_lossy(&must(command.output()).stderr).into_owned();
    assert!(refusal.contains("does not list its drives") && refusal.contains("--admin-listen"), "{refusal}");
}
