//! Durability receipts in write responses, and waiting on the admin port until a write is durable.

use stria_harness::{
    server::{Server, Topology, topology},
    *,
};

fn wait(server: &Server, query: &str) -> Response {
    get(&format!("/wait{query}")).for_admin().send_to(server.ports.admin)
}

/// Bytes that are in the logs of all shards and not flushed yet.
fn unflushed_bytes(server: &Server) -> u64 {
    let page = get("/metrics").send_to(server.ports.admin).expect(200).text();
    let lines = page.lines().filter(|line| line.starts_with("stria_log_unflushed_bytes"));
    lines.map(|line| line.rsplit(' ').next().expect("a value").parse::<u64>().expect("whole bytes")).sum()
}

#[test]
fn write_response_reports_durability() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), folder.path(), &[]);
    let port = server.ports.s3;
    assert!(put("/kept", "").send_to(port).expect(200).header("x-stria-lsn").is_none(), "of a bucket");
    let is_replicated = topology() != Topology::Drive;
    let durable = if is_replicated { "quorum" } else { "local" };
    for key in 0..8 {
        let response = put(&format!("/kept/{key}"), "x").send_to(port).expect(200);
        assert_eq!(response.must("x-stria-durable"), durable);
        if is_replicated {
            assert_eq!(response.header("x-stria-lsn"), None, "there is no flush to wait for");
        } else {
            wait(&server, &format!("?lsn={}", response.must("x-stria-lsn"))).expect(200);
        }
        assert!(get(&format!("/kept/{key}")).send_to(port).expect(200).header("x-stria-durable").is_none());
    }
    put("/kept/0", "x").with("if-none-match", "*").send_to(port).expect_error(412, "PreconditionFailed");
    assert_eq!(delete("/kept/0").send_to(port).expect(204).must("x-stria-durable"), durable);
    server.stop();
}

#[test]
fn threshold_and_periodic_syncs_flush_without_a_request() {
    for mode in ["--sync=threshold", "--sync=periodic"] {
        let folder = tempfile::tempdir().expect("a directory");
        let server = Server::start_in(Topology::Drive, folder.path(), &[mode, "--sync-bytes=16K"]);
        put("/kept", "").send_to(server.ports.s3).expect(200);
        put("/kept/key", body(32 << 10, 1)).send_to(server.ports.s3).expect(200);
        wait_for("a flush", || (unflushed_bytes(&server) < 32 << 10).then_some(()));
    }
}

#[test]
fn client_can_wait_for_a_receipt() {
    let folder = tempfile::tempdir().expect("a directory");
    // Only a server with one drive may acknowledge a write before it is durable.
    let server = Server::start_in(Topology::Drive, folder.path(), &["--sync", "none"]);
    let port = server.ports.s3;
    put("/kept", "").send_to(port).expect(200);
    let small = put("/kept/small", "x").send_to(port).expect(200);
    let large = put("/kept/large", body(3 << 20, 1)).send_to(port).expect(200);
    assert!(unflushed_bytes(&server) > 0, "no flush was requested yet");
    for response in [&small, &large] {
        assert_eq!(response.must("x-stria-durable"), "none");
        assert_eq!(
            wait(&server, &format!("?lsn={}", response.must("x-stria-lsn"))).expect(200).text(),
            "durable\n"
        );
    }
    assert_eq!(unflushed_bytes(&server), 0);
    wait(&server, "").expect(400);
    wait(&server, "?lsn=1-2").expect(400);
    // The server refuses tokens of a shard that does not exist, of a frame that was never written,
    // and of an earlier process.
    let life = small.must("x-stria-lsn").split('-').next().expect("a part").to_owned();
    wait(&server, &format!("?lsn={life}-99.1")).expect(400);
    wait(&server, &format!("?lsn={life}-0.{}", u64::MAX)).expect(400);
    let token = small.must("x-stria-lsn").to_owned();
    server.stop();
    let server = Server::start_in(Topology::Drive, folder.path(), &[]);
    wait(&server, &format!("?lsn={token}")).expect(410);
    server.stop();
}
