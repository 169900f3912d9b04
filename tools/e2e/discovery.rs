//! Nodes that find each other without a list of their addresses. They lie on addresses of their own that only this machine has, as in a network of their
//! own, and share the number of a port.

use std::{path::Path, process::Command, thread, time::Duration};

use crate::{
    client::*,
    cluster::{SECRET, node},
    server::{Ports, Server},
};

/// Starts four nodes with these seeds, by `start`: they have to form one cluster, into which a node returns.
fn form_a_cluster(seeds: &str, start: impl Fn(&Path, &[&str]) -> Server + Sync) {
    let (folder, port) = (tempfile::tempdir().expect("a directory"), Ports::free().s3);
    let start = |id: usize| {
        // The fourth node meets the others before they have a cluster.
        thread::sleep(Duration::from_secs(if id == 3 { 2 } else { 0 }));
        let flags = [
            format!("--node-id={id}"),
            format!("--node-listen=127.0.0.{id}:{port}"),
            format!("--seeds={seeds}"),
            format!("--cluster-secret={SECRET}"),
            "--pg-count=64".to_owned(),
        ];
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
    put("/heard", "").send_to(one.ports.s3).expect(200);
    put("/heard/all", "by all").send_to(four.ports.s3).expect(200);
    assert_eq!(get("/heard/all").send_to(two.ports.s3).expect(200).text(), "by all");
    drop(four);
    three.stop();
    let three = start(3);
    wait_for("its return", || (node(3, &one)["is_up"] == true).then_some(()));
    assert_eq!(get("/heard/all").send_to(three.ports.s3).expect(200).text(), "by all");
}

#[test]
fn nodes_find_each_other_by_broadcast() {
    form_a_cluster("broadcast:3", Server::start_with);
}

/// Each node has mounts of its own, in which a file of the test stands for DNS. The name does not have the address of the fourth node.
#[test]
fn nodes_find_each_other_by_one_name() {
    let hosts = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&hosts, "127.0.0.1 all\n127.0.0.2 all\n127.0.0.3 all\n::1 all\n").expect("written");
    let mount = r#"mount --bind "$0" /etc/hosts && RESOLV_MULTI=on exec "$@""#;
    let through = ["unshare", "--mount", "sh", "-c", mount, hosts.path().to_str().expect("UTF-8")];
    if !Command::new(through[0]).args(&through[1..]).arg("true").status().is_ok_and(|ended| ended.success()) {
        return println!("SKIPPED: this user may not mount");
    }
    form_a_cluster("dns:3:all", |data, flags| Server::start_through(&through, data, flags));
}
