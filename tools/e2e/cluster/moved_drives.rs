//! Drives that are attached to another machine than their own.

use stria_harness::{drives::DriveServer, server::refused, *};

/// Follows docs/how-to/move-drives.md for the second of two hosts, which both get new addresses.
#[test]
#[ignore = "slow: a further fault of a cluster"]
fn the_drives_of_a_dead_host_are_served_at_a_new_address() {
    let secret = format!("--cluster-secret={}", hosts::SECRET);
    let new_addresses = || [(); 2].map(|()| must(free_address()));
    let mut hosts = [1, 2]
        .map(|id| DriveServer::new(2, &["--pg-count=8", "--cores=1", &secret, &format!("--node-id={id}")]));
    let listen =
        |host: &mut DriveServer, own: std::net::SocketAddr, seeds: Option<[std::net::SocketAddr; 2]>| {
            host.setup.env.insert("STRIA_NODE_LISTEN".to_owned(), own.to_string());
            host.setup.env.remove("STRIA_SEEDS");
            host.setup.env.extend(seeds.map(|[one, two]| ("STRIA_SEEDS".to_owned(), format!("{one},{two}"))));
        };
    let start = |hosts: &mut [DriveServer; 2], addresses: [std::net::SocketAddr; 2]| {
        for (host, own) in hosts.iter_mut().zip(addresses) {
            listen(host, own, Some(addresses));
            host.spawn();
        }
        for host in hosts {
            host.wait_for_status("all drives", |status| status.count_drives(|drive| drive.is_up) == 4);
            wait_for("a banner", || host.log().contains("ready after").then_some(()));
        }
    };
    let old = new_addresses();
    start(&mut hosts, old);
    hosts[0].send(&put("/moved", "")).expect(200);
    hosts[0].send(&put("/moved/key", "kept")).expect(200);
    hosts.iter_mut().for_each(DriveServer::stop);

    let misplaced = format!("--drive={}", hosts[1].path(0).display());
    let message = refused(&hosts[0].setup.clone().with_flags(&[misplaced]));
    assert!(message.contains("drive 2 of host 2 of this cluster"), "{message}");
    assert!(message.contains("return it to its host") && message.contains("move-drives.md"), "{message}");

    let new = new_addresses();
    listen(&mut hosts[0], new[0], None);
    hosts[0].spawn();
    let awaited = format!("{} (id 2) at {}", hosts[1].path(0).display(), old[1]);
    let status =
        wait_for("the awaited drives", || hosts[0].run(&["status"]).err().filter(|it| it.contains(&awaited)));
    assert!(status.contains("--seeds") && status.contains("storage: unknown"), "{status}");
    hosts[0].stop();

    start(&mut hosts, new);
    hosts[1].send(&get("/moved/key")).expect(200).expect_body(b"kept");
}
