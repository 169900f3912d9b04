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
