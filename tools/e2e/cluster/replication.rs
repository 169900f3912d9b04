//! Replication and failover in a three-host cluster.

use std::{process::Command, thread};

use stria_harness::{
    hosts::{Hosts, ask, cluster, drive_status},
    multipart::complete,
    server::{Server, refused_with, stria_command},
    *,
};

/// Whether drive `id` is up, and how many PGs it is primary of, as `asked` sees it.
fn state_of(id: usize, asked: &Server) -> (bool, u64) {
    let drive = drive_status(id, asked);
    (drive["is_up"] == true, drive["primary_pgs"].as_u64().expect("a number"))
}

/// The primary of a key of the bucket `made-0`, as `asked` sees it.
fn primary_of(key: u32, asked: &Server) -> u64 {
    let place = |query: &str| ask(asked, "GET", &format!("/cluster/placement?{query}"));
    assert_eq!((place("bucket=made-0").0, place("bucket=none&key=k").0), (400, 404));
    place(&format!("bucket=made-0&key={key}")).1["primary"].as_u64().expect("a number")
}

/// Begins an upload of two parts, each through another host. Returns its id.
fn begin_upload(target: &str, hosts: [&Server; 2]) -> String {
    let begun = post(&format!("{target}?uploads"), "").send_to(hosts[0].ports.s3).expect(200);
    let id = begun.element("UploadId").expect("an id");
    for (number, host) in (1..).zip(hosts) {
        let part = put(&format!("{target}?partNumber={number}&uploadId={id}"), body(40_000, number));
        part.send_to(host.ports.s3).expect(200);
    }
    id
}

/// Lists the parts of [`begin_upload`], and completes the upload with the second.
fn finish_upload(target: &str, id: &str, host: &Server) {
    let listed = get(&format!("{target}?uploadId={id}")).send_to(host.ports.s3).expect(200).text();
    assert_eq!(elements(&listed, "PartNumber"), ["1", "2"]);
    let content = body(40_000, 2);
    let etag = format!("\"{}\"", md5_hex(&content));
    complete(target, id, &[(2, &etag)]).send_to(host.ports.s3).expect(200);
    get(target).send_to(host.ports.s3).expect(200).expect_body(&content);
}

#[test]
fn any_two_of_three_hosts_keep_serving() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    for (nth, host) in [&one, &two, &three].into_iter().enumerate() {
        put(&format!("/made-{nth}"), "").send_to(host.ports.s3).expect(200);
        for other in [&one, &two, &three] {
            head(&format!("/made-{nth}")).send_to(other.ports.s3).expect(200);
        }
    }
    let large = "A large body is stored otherwise than a small one. ".repeat(40_000);
    put("/made-0/small", "some bytes").send_to(two.ports.s3).expect(200);
    put("/made-0/large", large.as_str()).send_to(two.ports.s3).expect(200);
    assert!(matches!(state_of(2, &one), (true, 10..)));
    let of_two =
        (0..100).find(|key| primary_of(*key, &one) == 2).expect("each drive is the primary of some keys");
    let upload = begin_upload(&format!("/made-0/{of_two}"), [&one, &two]);
    two.signal("KILL");
    drop(two);
    for host in [&one, &three] {
        assert_eq!(get("/made-0/small").send_to(host.ports.s3).expect(200).text(), "some bytes");
        assert_eq!(get("/made-0/large").send_to(host.ports.s3).expect(200).text(), large);
    }
    for key in 0..20 {
        put(&format!("/made-0/{key}"), "written without the second host").send_to(one.ports.s3).expect(200);
    }
    put("/without-two", "").send_to(three.ports.s3).expect(200);
    head("/without-two").send_to(one.ports.s3).expect(200);
    wait_for("other primaries", || (state_of(2, &one) == (false, 0)).then_some(()));
    assert_ne!(primary_of(of_two, &one), 2);
    finish_upload(&format!("/made-0/{of_two}"), &upload, &three);
    let output = cluster(&one, &["status"]);
    assert!(output.contains("2 of 3 drives are up") && output.contains("DOWN"), "{output}");

    let two = hosts.start(2);
    wait_for("the third", || head("/without-two").send_to(two.ports.s3).status.eq(&200).then_some(()));
    wait_for("its return", || state_of(2, &one).0.then_some(()));
    assert_eq!(get("/made-0/large").send_to(two.ports.s3).expect(200).text(), large);

    // A host that loses its drive stops, and the others keep serving.
    std::fs::remove_file(three.data().join("volumes/0000")).expect("removed");
    wait_for("the end of the third", || (!state_of(3, &one).0).then_some(()));
    for key in 0..20 {
        put(&format!("/made-0/{key}"), "written without the third host").send_to(two.ports.s3).expect(200);
    }
    // The drive must not rejoin without the data that it acknowledged.
    assert!(refused_with(three.data(), &hosts.flags(3)).contains("volumes/0000"));
    let replaced = stria_command()
        .args(["tools", "replace-volume", "0", "--accept-loss", "--data"])
        .arg(three.data())
        .output();
    let output = String::from_utf8(replaced.expect("it runs").stderr).expect("text");
    assert!(output.contains("must not rejoin without data that it has acknowledged"), "{output}");

    // Another host takes its place.
    let output = cluster(&one, &["remove-node", "3"]);
    assert!(output.contains("removing drive ") && output.contains("(id 3) once"), "{output}");
    wait_for("the need for another", || {
        cluster(&one, &["status"]).contains(") cannot finish leaving").then_some(())
    });
    let four = hosts.start(4);
    put("/made-0/later", "written while the fourth host backfills").send_to(four.ports.s3).expect(200);
    wait_for("the end of the replacement", || drive_status(3, &one).is_null().then_some(()));
    wait_for("host 2 to see the new replicas", || (drive_status(4, &two)["pgs"] == 64).then_some(()));
    one.signal("KILL");
    drop(one);
    for (key, text) in
        [("small", "some bytes"), ("large", &large), ("later", "written while the fourth host backfills")]
    {
        assert_eq!(get(&format!("/made-0/{key}")).send_to(four.ports.s3).expect(200).text(), text);
    }
    put("/without-one", "").send_to(four.ports.s3).expect(200);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn graceful_shutdown_hands_over_and_partitioned_host_reports_it() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    put("/bucket", "").send_to(one.ports.s3).expect(200);
    assert!(matches!(state_of(2, &one), (true, 10..)));
    two.stop();
    assert_eq!(state_of(2, &one), (false, 0), "others took over before it ended");
    put("/bucket/key", "some bytes").send_once_to(one.ports.s3).expect(200);

    three.signal("STOP");
    let health = || get("/-/health").send_to(one.ports.s3);
    wait_for("the cut", || (health().text() == "partitioned\n").then_some(()));
    assert_eq!(health().status, 503);
    // A partitioned host may have missed changes, such as the revocation of an access key.
    let refused = get("/").send_once_to(one.ports.s3).expect(503).text();
    assert!(refused.contains("too few drives for a quorum"), "{refused}");
    three.signal("CONT");
    wait_for("the end of the cut", || (health().status == 200).then_some(()));
    assert_eq!(get("/bucket/key").send_to(one.ports.s3).expect(200).text(), "some bytes");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn one_of_two_hosts_keeps_serving_with_a_witness() {
    let hosts = Hosts::new();
    let start = |id: usize, more: &str| {
        let flags = [hosts.flags(id).to_vec(), vec![more.to_owned()]].concat();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Server::start_with(&hosts.folder.path().join(id.to_string()), &flags)
    };
    let [one, two, witness] = thread::scope(|scope| {
        let start = &start;
        let starting = [(1, "--witness=false"), (2, "--witness=false"), (3, "--witness=true")];
        starting
            .map(|(id, more)| scope.spawn(move || start(id, more)))
            .map(|started| started.join().expect("a host"))
    });
    put("/pair", "").send_to(witness.ports.s3).expect(200);
    put("/pair/both", "at two hosts").send_to(witness.ports.s3).expect(200);
    assert_eq!([1, 2, 3].map(|id| drive_status(id, &one)["pgs"].as_u64()), [Some(64), Some(64), Some(0)]);
    one.signal("KILL");
    drop(one);
    assert_eq!(get("/pair/both").send_once_to(two.ports.s3).expect(200).text(), "at two hosts");
    put("/pair/alone", "at one host").send_once_to(witness.ports.s3).expect(200);
    let one = start(1, "--witness=false");
    wait_for("both copies", || (drive_status(1, &two)["pgs"] == 64).then_some(()));
    two.signal("KILL");
    drop(two);
    assert_eq!(get("/pair/alone").send_once_to(one.ports.s3).expect(200).text(), "at one host");
}

#[test]
#[ignore = "slow: backfills two hosts"]
fn a_store_with_objects_becomes_a_cluster() {
    let hosts = Hosts::new();
    let data = hosts.folder.path().join("1");
    let alone = Server::start_with(&data, &["--pg-count=64"]);
    put("/before", "").send_to(alone.ports.s3).expect(200);
    for key in 0..40 {
        put(&format!("/before/{key}"), "x".repeat(key * 3_000)).send_to(alone.ports.s3).expect(200);
    }
    alone.stop();
    assert!(refused_with(&data, &hosts.flags(1)).contains("--bootstrap"));
    let bootstrap = [hosts.flags(1).to_vec(), vec!["--bootstrap=true".to_owned()]].concat();
    let bootstrap: Vec<&str> =
        bootstrap.iter().map(String::as_str).filter(|flag| !flag.contains("pg-count")).collect();
    let one = Server::start_with(&data, &bootstrap);
    put("/before/0", "written alone").send_to(one.ports.s3).expect(200);
    let (two, three) = (hosts.start(2), hosts.start(3));
    put("/before/1", "written while others backfill").send_to(three.ports.s3).expect(200);
    put("/after", "").send_to(two.ports.s3).expect(200);
    wait_for("all copies", || {
        (drive_status(2, &one)["pgs"] == 64 && drive_status(3, &one)["pgs"] == 64).then_some(())
    });
    one.signal("KILL");
    drop(one);
    assert_eq!(get("/before/0").send_to(two.ports.s3).expect(200).text(), "written alone");
    assert_eq!(get("/before/1").send_to(two.ports.s3).expect(200).text(), "written while others backfill");
    for key in 2..40 {
        let found = get(&format!("/before/{key}")).send_to(three.ports.s3).expect(200).text();
        assert_eq!(found.len(), key * 3_000);
    }
    head("/after").send_to(three.ports.s3).expect(200);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn locks_survive_the_failure_of_a_holder_or_host() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    let (status, first) = ask(&one, "POST", "/cluster/locks/job?owner=a&lease=3600");
    assert_eq!((status, &first["holds"]), (200, &true.into()));
    let (status, second) = ask(&two, "POST", "/cluster/locks/job?owner=b&lease=3600");
    assert_eq!((status, &second["ahead"]), (202, &0.into()));
    let (leader, others) = match ask(&one, "GET", "/cluster/leader").1["drive_id"].as_u64() {
        Some(1) => (one, [two, three]),
        Some(2) => (two, [one, three]),
        _ => (three, [one, two]),
    };
    // The holder shortens its lease and never renews it, and the leader that would expire it dies.
    // The status is 404 if the lease has expired before the response.
    let shortened = ask(&leader, "POST", "/cluster/locks/job?owner=a&lease=2");
    assert!(matches!(shortened.0, 200 | 404), "{shortened:?}");
    leader.signal("KILL");
    let path = format!("/cluster/locks/job/{}?wait=30", second["ticket"]);
    let held =
        wait_for("its turn", || Some(ask(&others[0], "PUT", &path)).filter(|(status, _)| *status == 200));
    assert!(held.1["fence"].as_u64() > first["fence"].as_u64(), "{held:?}");
    wait_for("the other host", || cluster(&others[1], &["locks"]).contains("job").then_some(()));
    let released = ask(&others[1], "DELETE", &format!("/cluster/locks/job/{}", second["ticket"]));
    assert_eq!(released.0, 200);
    wait_for("the release", || {
        (ask(&others[0], "GET", "/cluster/locks").1 == serde_json::json!([])).then_some(())
    });
    assert!(cluster(&others[0], &["pause"]).contains("until `stria cluster resume`"));
    assert!(cluster(&others[1], &["status"]).contains("PAUSED"));
}

/// A copy that replaced its drive would lack the writes that the drive has acknowledged since.
#[test]
#[ignore = "slow: faults of a cluster"]
fn copy_of_a_drive_cannot_rejoin_but_serves_standalone() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    put("/copied", "").send_to(one.ports.s3).expect(200);
    put("/copied/before", "in the copy").send_to(two.ports.s3).expect(200);
    let folder = |name: &str| hosts.folder.path().join(name);
    let copy = |to: &str| {
        let copied = Command::new("cp").arg("-a").args([three.data(), &folder(to)]).status();
        assert!(copied.expect("it runs").success());
    };
    copy("while-it-ran");
    three.stop();
    let saved =
        stria_command().args(["tools", "copy"]).arg(folder("backup")).arg("--data").arg(folder("3")).output();
    assert!(saved.as_ref().expect("it runs").status.success(), "{saved:?}");
    let start_again = || hosts.start(3);
    let three = start_again();
    wait_for("its return", || state_of(3, &one).0.then_some(()));
    three.stop();
    let stopped = folder("3");
    let copied = Command::new("cp").arg("-a").args([&stopped, &folder("stopped")]).status();
    assert!(copied.expect("it runs").success());
    drop(start_again());
    assert!(refused_with(&folder("while-it-ran"), &hosts.flags(3)).contains("is a copy of drive 3"));
    assert!(refused_with(&folder("stopped"), &hosts.flags(3)).contains("later restart of this drive"));

    let alone = Server::start(&folder("backup"));
    assert_eq!(get("/copied/before").send_to(alone.ports.s3).expect(200).text(), "in the copy");
    put("/copied/alone", "on its own").send_to(alone.ports.s3).expect(200);
    alone.stop();
    // It can found another cluster.
    let others = Hosts::new();
    let bootstrap = [others.flags(1).to_vec(), vec!["--bootstrap=true".to_owned()]].concat();
    let bootstrap: Vec<&str> = bootstrap.iter().map(String::as_str).collect();
    let alone = Server::start_with(&folder("backup"), &bootstrap);
    put("/copied/bootstrapped", "in another cluster").send_to(alone.ports.s3).expect(200);
    assert_eq!(get("/copied/alone").send_to(alone.ports.s3).expect(200).text(), "on its own");
    drop((one, two));
}

#[test]
fn store_cannot_switch_between_cluster_and_standalone() {
    let (hosts, folder) = (Hosts::new(), tempfile::tempdir().expect("a directory"));
    let data = folder.path().join("alone");
    let flags = hosts.flags(1);
    Server::start_with(&data, &[flags[4].as_str()]).stop();
    assert!(refused_with(&data, &flags).contains("belongs to a standalone server"));
    let bootstrap = Vec::from_iter(flags.iter().map(String::as_str).chain(["--bootstrap=true"]));
    Server::start_with(&data, &bootstrap).stop();
    assert!(refused_with(&data, &[]).contains("--seeds"));
    assert!(refused_with(&data, &hosts.flags(2)).contains("--node-id 1"));

    std::fs::remove_file(data.join("node.json")).expect("removed");
    let refusal = refused_with(&data, &[]);
    assert!(refusal.contains("node.json is missing"), "{refusal}");
    let backup = folder.path().join("backup");
    let saved = stria_command().args(["tools", "copy"]).arg(&backup).arg("--data").arg(&data).output();
    assert!(saved.expect("it runs").status.success());
    Server::start(&backup).stop();
}
