//! The harness's topologies are what the tests that run in them assume.

use stria_api::cluster::ClusterStatus;
use stria_harness::{
    server::{Server, Topology, admin},
    *,
};

#[test]
fn drives_code_the_first_object_and_hosts_replicate_it() {
    for (topology, drives, fragments, maintenance) in
        [(Topology::Drives, 4, 4, 412), (Topology::Hosts, 3, 0, 200)]
    {
        let folder = tempfile::tempdir().expect("a directory");
        let server = Server::start_in(topology, folder.path(), &[]);
        put("/first", "").send_to(server.ports.s3).expect(200);
        put("/first/key", body(128 << 10, 1)).send_to(server.ports.s3).expect(200);
        wait_for(&format!("{drives} drives with {fragments} fragments"), || {
            let status: ClusterStatus =
                serde_json::from_slice(&admin(server.ports, "/cluster/status").body).ok()?;
            (status.count_drives(|drive| drive.is_up) == drives && status.erasure.fragments == fragments)
                .then_some(())
        });
        // Only a cluster of hosts keeps serving without one of them.
        get("/minio/health/cluster?maintenance=true").send_to(server.ports.s3).expect(maintenance);
    }
}
