//! Links that pass heartbeats, but no data. A relay in front of each peer port breaks the data
//! connections to its host, as a firewall would.

use std::{
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use serde_json::json;
use stria_harness::{
    hosts::{Hosts, cluster, drive_status},
    relay::Relay,
    server::{Server, admin},
    *,
};
use stria_peer::{CONTROL_CHANNEL, JOIN_CHANNEL};
use stria_rpc::frame::{PREAMBLE_BYTES, parse_preamble};

/// Enough keys to have a primary on every host.
const KEYS: usize = 32;
/// Twice the time for which a host stays excluded after the last failed probe.
const OBSERVATION_SECONDS: usize = 20;

fn is_data_connection(preamble: &[u8; PREAMBLE_BYTES]) -> bool {
    parse_preamble(preamble).is_some_and(|core| ![CONTROL_CHANNEL, JOIN_CHANNEL].contains(&core))
}

/// Starts three hosts that know each other only by their relays, and writes all keys.
fn start_behind_relays(hosts: &Hosts, has_witness: bool) -> ([Server; 3], [Relay; 3]) {
    let relays: [Relay; 3] = Default::default();
    let seeds = [0, 1, 2].map(|nth| {
        let peer_port = SocketAddr::from((Ipv4Addr::LOCALHOST, hosts.links[nth]));
        must(relays[nth].open_selective(peer_port, is_data_connection)).to_string()
    });
    let servers = hosts.start_three_with(|id| {
        let mut flags = Vec::from(hosts.flags(id));
        flags.retain(|flag| !flag.starts_with("--seeds="));
        flags.push(format!("--seeds={}", seeds.join(",")));
        flags.push(format!("--witness={}", has_witness && id == 3));
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        Server::start_with(&hosts.folder.path().join(id.to_string()), &flags)
    });
    for (id, seed) in (1..).zip(&seeds) {
        assert_eq!(drive_status(id, &servers[0])["address"], *seed);
    }
    put("/docs", "").send_to(servers[0].ports.s3).expect(200);
    write_all_keys(&servers[0], "before");
    (servers, relays)
}

fn send_until_ok(server: &Server, request: &Request) -> Response {
    wait_for("service", || Some(request.clone().send_to(server.ports.s3)).filter(|it| it.status == 200))
}

fn write_all_keys(server: &Server, body: &'static str) {
    for key in 0..KEYS {
        send_until_ok(server, &put(&format!("/docs/{key}"), body));
    }
}

fn read_all_keys(server: &Server, body: &str) {
    for key in 0..KEYS {
        assert_eq!(send_until_ok(server, &get(&format!("/docs/{key}"))).text(), body);
    }
}

/// Returns the ids of the hosts that a load balancer would not use.
fn unhealthy(servers: &[Server]) -> Vec<usize> {
    let fails = |id: &usize| get("/-/health").send_to(servers[id - 1].ports.s3).status != 200;
    (1..=servers.len()).filter(fails).collect()
}

/// Waits until a host says that it is excluded, and no other is unhealthy. Returns its id.
fn wait_for_exclusion(servers: &[Server]) -> usize {
    wait_for("an exclusion", || {
        let [id] = unhealthy(servers)[..] else { return None };
        (get("/-/health").send_to(servers[id - 1].ports.s3).text() == "excluded\n").then_some(id)
    })
}

fn assert_stays_excluded(servers: &[Server], id: usize) {
    for _ in 0..OBSERVATION_SECONDS {
        assert_eq!(unhealthy(servers), [id]);
        thread::sleep(Duration::from_secs(1));
    }
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_host_that_accepts_no_data_connections_is_excluded_until_it_does() {
    let hosts = Hosts::new();
    let (servers, relays) = start_behind_relays(&hosts, false);
    let [one, two, three] = &servers;
    // Among equally connected hosts, the one with the highest id would be chosen.
    relays[0].cut(true);
    wait_for("both links", || (drive_status(1, two)["broken_links"] == json!([2, 3])).then_some(()));
    assert_eq!(wait_for_exclusion(&servers), 1);
    assert!(admin(one.ports, "/health").expect(503).text().contains(r#""status":"excluded""#));
    get("/minio/health/ready").send_to(one.ports.s3).expect(503);
    get("/minio/health/live").send_to(one.ports.s3).expect(200);
    write_all_keys(two, "during");
    read_all_keys(three, "during");
    let status = cluster(two, &["status"]);
    assert!(status.contains("is excluded because of a broken link to"), "{status}");
    wait_for("the log line", || two.running.log().contains("host is excluded").then_some(()));
    assert_stays_excluded(&servers, 1);

    relays[0].cut(false);
    wait_for("the return", || unhealthy(&servers).is_empty().then_some(()));
    read_all_keys(one, "during");
}

/// A witness stores nothing, so the two cuts break only the link between hosts 1 and 2.
#[test]
#[ignore = "slow: faults of a cluster"]
fn one_end_of_a_broken_link_is_excluded_and_the_other_serves_all_keys() {
    let hosts = Hosts::new();
    let (servers, relays) = start_behind_relays(&hosts, true);
    relays[..2].iter().for_each(|relay| relay.cut(true));
    let excluded = wait_for_exclusion(&servers);
    assert!(excluded < 3, "the witness is no end of the link");
    write_all_keys(&servers[2 - excluded], "during");
    assert_stays_excluded(&servers, excluded);

    relays[..2].iter().for_each(|relay| relay.cut(false));
    wait_for("the return", || unhealthy(&servers).is_empty().then_some(()));
    read_all_keys(&servers[excluded - 1], "during");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn an_end_that_the_cluster_cannot_spare_is_excluded_but_stays_up() {
    let hosts = Hosts::new();
    let (servers, relays) = start_behind_relays(&hosts, false);
    let [one, two, three] = servers;
    let servers = [one, two];
    drop(three);
    wait_for("the failure", || (drive_status(3, &servers[0])["is_up"] == false).then_some(()));
    write_all_keys(&servers[0], "degraded");
    relays[..2].iter().for_each(|relay| relay.cut(true));
    let excluded = wait_for_exclusion(&servers);
    assert_stays_excluded(&servers, excluded);
    assert_eq!(drive_status(excluded, &servers[2 - excluded])["is_up"], true);

    relays[..2].iter().for_each(|relay| relay.cut(false));
    wait_for("the return", || unhealthy(&servers).is_empty().then_some(()));
    read_all_keys(&servers[excluded - 1], "degraded");
}
