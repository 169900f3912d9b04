//! The cores of a host add up: they share one body cache, and divide the connections evenly.

use stria_harness::{
    server::{Server, Topology, metric},
    *,
};
use tempfile::TempDir;

const CORES: usize = 4;
const MIB: u64 = 1 << 20;

fn start(topology: Topology, flags: &[&str]) -> (TempDir, Server) {
    let folder = tempfile::tempdir().expect("a directory");
    let flags = [&["--cores", "4", "--memory=1G"], flags].concat();
    let server = Server::start_in(topology, &folder.path().join("data"), &flags);
    (folder, server)
}

fn ask(connection: &mut Connection, request: &Request) -> Response {
    connection.write(&request.bytes());
    connection.response(request.method)
}

#[test]
fn all_cores_send_one_cached_copy() {
    for topology in [Topology::Drive, Topology::Drives] {
        let (_folder, server) = start(topology, &[]);
        let total = |name| metric(server.setup(), name, "");
        let mut connections: Vec<_> = (0..2 * CORES).map(|_| Connection::open_to(server.ports.s3)).collect();
        let data = body(2 * MIB as usize, 1);
        ask(&mut connections[0], &put("/hot", "")).expect(200);
        ask(&mut connections[0], &put("/hot/k", data.clone())).expect(200);
        let misses_before = total("stria_cache_misses_total");
        for (reads, connection) in (1..).zip(&mut connections) {
            ask(connection, &get("/hot/k")).expect(200).expect_body(&data);
            assert_eq!(total("stria_cache_misses_total") - misses_before, 2 * u64::min(reads, 2));
        }
        assert_eq!(total("stria_cache_bytes") / MIB, 2);
    }
}

#[test]
fn the_cache_borrows_index_memory_until_rows_need_it() {
    let (_folder, server) = start(Topology::Drive, &[]);
    let limit = || metric(server.setup(), "stria_cache_limit_bytes", "");
    let when_empty = wait_for("borrowed memory", || Some(limit()).filter(|bytes| *bytes > 480 * MIB));
    put("/rows", "").send_to(server.ports.s3).expect(200);
    for key in 0..20 {
        let request = put(&format!("/rows/{key}"), "").with("x-amz-meta-text", &"x".repeat(1000));
        request.send_to(server.ports.s3).expect(200);
    }
    wait_for("lower limit", || (limit() <= when_empty - 20_000).then_some(()));
}

/// Waits until each core has `count` connections.
fn wait_for_balance(server: &Server, count: u64) {
    let of_core = |core| metric(server.setup(), "stria_connections", &format!("core=\"{core}\""));
    wait_for("even connections", || (0..CORES).all(|core| of_core(core) == count).then_some(()));
}

/// Returns the core that serves `connection`, as the server explains it.
fn core_of(connection: &mut Connection) -> String {
    let response = ask(connection, &get("/spread/k").with("x-stria-explain", "1")).expect(200);
    let path = response.header("x-stria-path").expect("an explanation");
    path.split(' ').find(|field| field.starts_with("core=")).expect("a core").to_owned()
}

fn connections_are_balanced(flags: &[&str], connect: fn(u16) -> Connection) {
    let (_folder, server) = start(Topology::Drive, flags);
    let mut connections: Vec<_> = (0..8 * CORES).map(|_| connect(server.ports.s3)).collect();
    ask(&mut connections[0], &put("/spread", "")).expect(200);
    ask(&mut connections[0], &put("/spread/k", "text")).expect(200);
    connections.iter_mut().for_each(|connection| drop(core_of(connection)));
    wait_for_balance(&server, 8);

    // Only the connections of one core stay open.
    let mut by_core: Vec<_> = connections.into_iter().map(|mut open| (core_of(&mut open), open)).collect();
    by_core.sort_by(|a, b| a.0.cmp(&b.0));
    let mut connections: Vec<_> = by_core.into_iter().take(8).map(|(_, open)| open).collect();
    wait_for_balance(&server, 2);
    wait_for("two connections served by each core", || {
        let mut cores: Vec<_> = connections.iter_mut().map(core_of).collect();
        cores.sort();
        cores.chunk_by(|a, b| a == b).all(|of_core| of_core.len() == 2).then_some(())
    });

    server.stop();
    assert!(connections.iter_mut().all(Connection::is_closed));
}

#[test]
fn connections_are_balanced_after_a_burst_and_after_uneven_closes() {
    connections_are_balanced(&["--io-backend", "epoll"], Connection::open_to);
    let certificate = format!("--tls-cert={}/first.pem", tls::FIXTURES);
    let key = format!("--tls-key={}/first.key", tls::FIXTURES);
    connections_are_balanced(&[&certificate, &key], tls::connect);
}

#[test]
fn the_banner_names_the_real_limit_of_a_budget_that_is_too_small() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Server::start_with(folder.path(), &["--cores=1", "--memory=256M"]);
    server.running.wait_for_banner().expect("it serves");
    let banner = server.running.log();
    assert!(banner.contains("the memory limits add up to 363 MiB, which exceeds the budget"), "{banner}");
}
