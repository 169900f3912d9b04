//! The page `/metrics`: times of requests by operation and phase, bytes, the process, volumes and
//! buckets.

use std::{thread::sleep, time::Duration};

use stria_harness::{
    server::{Ports, Server, admin},
    *,
};
use stria_linux::phases::Phase;

/// The sum of all series whose line begins with `start`, a metric's name and perhaps some of its
/// labels.
fn sum(page: &str, start: &str) -> f64 {
    let is_meant =
        |line: &&str| line.strip_prefix(start).is_some_and(|rest| rest.starts_with([' ', '{', ',', '}']));
    let value = |line: &str| line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
    let found: Vec<f64> = page.lines().filter(is_meant).filter_map(value).collect();
    assert!(!found.is_empty(), "no {start} in {page}");
    found.iter().sum()
}

/// The page once `count` requests of this operation are over: a response arrives before its request
/// is counted.
fn page_after(ports: Ports, operation: &str, count: f64) -> String {
    let name = format!("stria_request_duration_seconds_count{{operation=\"{operation}\"");
    let page = wait_for("such request", || {
        let page = admin(ports, "/metrics").expect(200).text();
        (page.contains(&name) && sum(&page, &name) >= count).then_some(page)
    });
    assert!((sum(&page, &name) - count).abs() < 0.5, "more than {count}: {page}");
    page
}

#[test]
fn request_phases_add_up_to_the_total_duration() {
    const PAUSE: Duration = Duration::from_secs(1);
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/timed", "").send_to(port).expect(200);
    // The client pauses in the middle of the head, and in the middle of the body.
    let (head, whole) = put("/timed/slow", body(100_000, 1)).parts();
    let mut connection = Connection::open_to(port);
    connection.write(&head[..20]);
    connection.wait_until_read();
    sleep(PAUSE);
    connection.write(&head[20..]);
    connection.write(&whole[..50_000]);
    connection.wait_until_read();
    sleep(PAUSE);
    connection.write(&whole[50_000..]);
    connection.response("PUT").expect(200);
    let page = page_after(server.ports, "PutObject", 1.0);
    let phase = |name: &str| {
        sum(&page, &format!("stria_operation_phase_seconds_total{{operation=\"PutObject\",phase=\"{name}\""))
    };
    let pause = PAUSE.as_secs_f64();
    // A busy server may begin a phase late. That no pause counts twice follows from the sum below.
    assert!(phase("head") > pause / 2.0 && phase("body") > pause / 2.0, "{page}");
    for name in ["auth", "storage", "disk", "wal", "work"] {
        assert!(phase(name) > 0.0, "{name}");
    }
    let phases = Phase::ALL.map(Phase::name).map(phase).iter().sum::<f64>();
    let whole_s = sum(&page, "stria_request_duration_seconds_sum{operation=\"PutObject\"");
    assert!((phases - whole_s).abs() < 1e-6, "{phases} of {whole_s}");
    let bucket = |bound: &str| {
        sum(&page, &format!("stria_request_duration_seconds_bucket{{operation=\"PutObject\",le=\"{bound}\""))
    };
    assert_eq!((bucket("0.25"), bucket("60"), bucket("+Inf")), (0.0, 1.0, 1.0));
}

#[test]
fn bytes_and_disconnects_are_counted_by_operation() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/counted", "").send_to(port).expect(200);
    let sent = put("/counted/object", body(1_000_000, 1)).bytes();
    let mut connection = Connection::open_to(port);
    connection.write(&sent);
    connection.response("PUT").expect(200);
    let got = get("/counted/object").send_to(port).expect(200);
    let page = page_after(server.ports, "GetObject", 1.0);
    let of = |name: &str, operation: &str| sum(&page, &format!("{name}{{operation=\"{operation}\""));
    assert_eq!(of("stria_received_bytes_total", "PutObject"), sent.len() as f64);
    let head_bytes = of("stria_sent_bytes_total", "GetObject") - got.body.len() as f64;
    assert!((200.0..1000.0).contains(&head_bytes), "{head_bytes}");
    let first_byte = of("stria_request_first_byte_seconds_sum", "GetObject");
    assert!(first_byte > 0.0 && first_byte < of("stria_request_duration_seconds_sum", "GetObject"));
    let (head, whole) = put("/counted/left", body(200_000, 1)).parts();
    let mut connection = Connection::open_to(port);
    connection.write(&[head, whole[..1000].to_vec()].concat());
    drop(connection);
    let page = page_after(server.ports, "PutObject", 2.0);
    let gone = page.lines().filter(|line| line.contains("outcome=\"client_gone\"") && line.ends_with(" 1"));
    assert_eq!(gone.count(), 1, "{page}");
}

#[test]
fn uploads_and_noncurrent_versions_are_shown_and_old_uploads_need_attention() {
    let mut store = store::Store::new(server::topology(), &[]);
    let clock = faults::ShiftedClock::new(store.folder.path());
    store.setup.through = clock.wrapper().into();
    store.restart();
    let upload = |key: &str, bytes: usize| {
        let id = store.ok(post(&format!("{key}?uploads"), "")).element("UploadId").expect("an id");
        let part = store.ok(put(&format!("{key}?partNumber=1&uploadId={id}"), body(bytes, 1)));
        multipart::complete(key, &id, &[(1, part.must("etag"))])
    };
    store.ok(put("/docs", ""));
    store.ok(upload("/docs/a", 1));
    store.ok(store::enable_versioning("docs"));
    store.ok(upload("/docs/a", 20));
    store.ok(put("/docs/b", body(300, 1)));
    store.ok(delete("/docs/b"));
    let _incomplete = [upload("/docs/a", 4000), upload("/docs/c", 50_000)];
    let check = |store: &store::Store| {
        let listed = store.json(&format!("bucket list --admin-listen {}", store.setup.admin));
        let page = admin(store.ports, "/metrics").expect(200).text();
        for (name, value) in
            [("noncurrent_versions", 2), ("noncurrent_bytes", 301), ("uploads", 2), ("upload_bytes", 54_000)]
        {
            assert_eq!(listed[0][name].as_u64(), Some(value), "{name} in {listed}");
            assert_eq!(sum(&page, &format!("stria_bucket_{name}{{bucket=\"docs\"")) as u64, value, "{name}");
        }
    };
    check(&store);
    store.stop();
    store.restart();
    check(&store);
    let warns_after = |hours: i64| {
        clock.set(hours * 3600);
        let mut command = store.command(store::ROOT, &format!("status --admin-listen {}", store.setup.admin));
        let [_, variables @ ..] = clock.wrapper();
        command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
        let text = String::from_utf8(command.output().expect("it runs").stdout).expect("text");
        clock.set(0);
        assert!(text.contains("incomplete uploads: 2, "), "{text}");
        text.contains("warning: bucket docs has 2 incomplete uploads")
    };
    assert!(!warns_after(23) && warns_after(25));
    let rules = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><AbortIncompleteMultipartUpload>\
                 <DaysAfterInitiation>7</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule>\
                 </LifecycleConfiguration>";
    store.ok(store::document("/docs?lifecycle", rules));
    assert!(!warns_after(25));
}

#[test]
fn history_is_shown_only_where_there_is_some() {
    let store = store::Store::start(&[]);
    let at = format!("--admin-listen {}", store.setup.admin);
    for bucket in ["docs", "plain"] {
        store.ok(put(&format!("/{bucket}"), ""));
        store.ok(put(&format!("/{bucket}/a"), body(300, 1)));
    }
    assert!(!store.run(&format!("bucket list {at}")).contains("history"));
    store.json("snapshot create docs first");
    store.ok(delete("/docs/a"));
    store.ok(delete("/plain/a"));

    let listed = store.json(&format!("bucket list {at}"));
    let page = admin(store.ports, "/metrics").expect(200).text();
    for (name, value) in [("history_objects", 1), ("history_bytes", 300)] {
        assert_eq!([&listed[0][name], &listed[1][name]], [value, 0], "{name} in {listed}");
        assert_eq!(sum(&page, &format!("stria_bucket_{name}{{bucket=\"docs\"")), f64::from(value), "{name}");
    }
    assert_eq!(sum(&page, "stria_bucket_snapshots{bucket=\"docs\""), 1.0);
    assert!(sum(&page, "stria_bucket_newest_snapshot_timestamp_seconds{bucket=\"docs\"") > 1e9);
    let is_about_history = |line: &&str| line.contains("history") || line.contains("snapshot");
    assert!(!page.lines().filter(is_about_history).any(|line| line.contains("\"plain\"")), "{page}");
    assert!(store.run(&format!("status {at}")).contains("objects in history: 1, 300 B\n"));
}

#[test]
fn offline_tools_know_history_rows() {
    let mut store = store::Store::start_in(Topology::Drive, &[]);
    store.ok(put("/docs", ""));
    store.upload_in_parts(post("/docs/a?uploads", ""));
    store.json("snapshot create docs first");
    store.ok(delete("/docs/a"));
    store.stop();
    let data = store.folder.path().join("data").display().to_string();
    let checked = store.run(&format!("fsck {data}"));
    assert!(checked.contains("history         1 object\n"), "{checked}");
    let rows = store.run(&format!("tools inspect {data} key docs/a"));
    assert!(rows.contains("docs/a history of the object") && rows.contains("docs: part 1 of"), "{rows}");
}

#[test]
fn bucket_usage_is_current_after_changes_and_restarts() {
    let folder = tempfile::tempdir().expect("a directory");
    let used = |server: &Server, bucket: &str| {
        let page = admin(server.ports, "/metrics").expect(200).text();
        let of = |name: &str| sum(&page, &format!("{name}{{bucket=\"{bucket}\"")) as u64;
        (of("stria_bucket_objects"), of("stria_bucket_bytes"))
    };
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/plain", "").send_to(port).expect(200);
    put("/versions", "").send_to(port).expect(200);
    assert_eq!((used(&server, "plain"), used(&server, "versions")), ((0, 0), (0, 0)));
    for nth in 0..20 {
        put(&format!("/plain/{nth}"), body(1000, nth)).send_to(port).expect(200);
    }
    put("/plain/3", body(100_000, 1)).send_to(port).expect(200);
    delete("/plain/4").send_to(port).expect(204);
    assert_eq!(used(&server, "plain"), (19, 18_000 + 100_000));
    store::enable_versioning("versions").send_to(port).expect(200);
    put("/versions/a", body(500, 1)).send_to(port).expect(200);
    put("/versions/a", body(700, 1)).send_to(port).expect(200);
    put("/versions/b", body(50, 1)).send_to(port).expect(200);
    delete("/versions/b").send_to(port).expect(204);
    assert_eq!(used(&server, "versions"), (1, 1250), "a delete marker hides an object and frees nothing");
    server.signal("KILL");
    drop(server);
    // The log has it all after the first start, the runs of a checkpoint after the second one.
    for _ in 0..2 {
        let server = Server::start(folder.path());
        assert_eq!((used(&server, "plain"), used(&server, "versions")), ((19, 118_000), (1, 1250)));
        server.stop();
    }
}

#[test]
fn process_and_drive_metrics_are_served_with_the_token() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--metrics-token", "secret-token"]);
    let ask = |authorization: &str| {
        let mut connection = Connection::open_to(server.ports.admin);
        connection.write(format!("GET /metrics HTTP/1.1\r\nhost: x\r\n{authorization}\r\n").as_bytes());
        connection.response("GET")
    };
    for wrong in [
        "",
        "Authorization: secret-token\r\n",
        "Authorization: Bearer secret-tokem\r\n",
        "Authorization: Bearer\r\n",
    ] {
        assert_eq!(ask(wrong).expect(401).must("www-authenticate"), "Bearer");
    }
    admin(server.ports, "/health").expect(200);
    let page = ask("authorization: bearer secret-token\r\n").expect(200).text();
    let of = |name: &str| sum(&page, name);
    assert!(page.contains("stria_build_info{version=\""));
    assert!((10e6..2e9).contains(&of("process_resident_memory_bytes")));
    assert!(of("process_open_fds") > 5.0 && of("process_max_fds") >= of("process_open_fds"));
    assert!((of("process_start_time_seconds") - now() as f64).abs() < 120.0);
    assert!(of("process_cpu_seconds_total") > 0.0);
    assert!(of("stria_file_system_free_bytes") > 0.0);
    assert!(of("stria_file_system_bytes") >= of("stria_file_system_free_bytes"));
    let drive = server.data().display();
    assert_eq!(of(&format!("stria_drive_up{{drive=\"{drive}\"")), 1.0);
    assert!(of(&format!("stria_volume_free_bytes{{drive=\"{drive}\",core=\"1\",volume=\"1\"")) > 0.0);
}

#[test]
fn operator_gets_path_and_phase_timings() {
    let bucket = bucket("explained");
    let asked = |request: Request| request.with("x-stria-explain", "1").send();
    // A small body is stored in the log, a large one in extents.
    for bytes in [1_000, 50_000] {
        let response = asked(put(&format!("{bucket}/a"), body(bytes, 1))).expect(200);
        let phases: Vec<(&str, u64)> = response
            .must("x-stria-explained")
            .split(' ')
            .map(|phase| phase.split_once('=').expect("name and microseconds"))
            .map(|(name, us)| (name, us.parse().expect("a number")))
            .collect();
        assert_eq!(
            phases.iter().map(|(name, _)| *name).collect::<Vec<_>>(),
            [
                "head_us",
                "auth_us",
                "storage_us",
                "ring_us",
                "disk_us",
                "wal_us",
                "replication_us",
                "body_us",
                "work_us"
            ]
        );
        assert!(phases[5].1 > 0, "a durable write waits for the log: {phases:?}");
        assert_eq!(phases[4].1 > 0, bytes > 1_000, "only a large body is written separately: {phases:?}");
    }
    let response = asked(get(&format!("{bucket}/a"))).expect(200);
    let path: Vec<_> = response.must("x-stria-path").split([' ', '=']).collect();
    let ["core", _, "pg", pg, "owner_core", owner, "owner_volumes", volumes, "body_volumes", body_volumes] =
        path[..]
    else {
        panic!("{path:?}");
    };
    assert_eq!(stria_base::PgId(pg.parse().expect("a number")).owner(2).0.to_string(), owner);
    assert_eq!((volumes, body_volumes), (owner, owner));
    assert!(asked(get(&format!("{bucket}/none"))).expect(404).header("x-stria-explained").is_some());
    assert!(get(&format!("{bucket}/a")).expect(200).header("x-stria-explained").is_none());
}

#[test]
fn other_callers_get_no_phase_timings() {
    const ALICE: &str =
        "[[identity]]\nname = \"alice\"\naccess_key = \"AKALICE\"\nsecret_key = \"alice-secret\"\n";
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::configured(folder.path(), ALICE, &["--bucket-defaults", "classic"]);
    let port = server.ports.s3;
    put("/lists", "").send_to(port).expect(200);
    put("/lists/private", "a").send_to(port).expect(200);
    put("/lists/public", "a").with("x-amz-acl", "public-read").send_to(port).expect(200);
    let has_timings = |request: Request, status: u16| {
        let response = request.with("x-stria-explain", "1").send_to(port).expect(status);
        response.header("x-stria-explained").or(response.header("x-stria-path")).is_some()
    };
    let by_alice = |target: &str| get(target).by("AKALICE", "alice-secret");
    assert!(has_timings(get("/lists/public"), 200));
    assert!(!has_timings(by_alice("/lists/public"), 200));
    // The list of the object refuses her, so the object was looked up before.
    assert!(!has_timings(by_alice("/lists/private"), 403));
    assert!(!has_timings(get("/lists/public").by("AKUNKNOWN", "wrong"), 403));
    let mut connection = Connection::open_to(port);
    connection.write(&get("/lists/public").unsigned("x-stria-explain", "1").unsigned_parts().0);
    assert!(connection.response("GET").expect(200).header("x-stria-explained").is_none());
}

#[test]
fn volume_io_is_counted_across_cores() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let (port, object) = (server.ports.s3, body(3 << 20, 1));
    let bytes = |page: &str, kind: &str| -> f64 {
        let drive = server.data().display();
        let series = |volume| {
            format!("stria_volume_io_bytes_total{{drive=\"{drive}\",volume=\"{volume}\",kind=\"{kind}\"")
        };
        (0..2).map(|volume| sum(page, &series(volume))).sum()
    };
    put("/counted", "").send_to(port).expect(200);
    let before = page_after(server.ports, "CreateBucket", 1.0);
    // Each request has its own connection, which either core may accept.
    for nth in 0..8 {
        put(&format!("/counted/{nth}"), object.clone()).send_to(port).expect(200);
        get(&format!("/counted/{nth}")).send_to(port).expect(200);
    }
    let after = page_after(server.ports, "GetObject", 8.0);
    for kind in ["read", "write"] {
        assert!(bytes(&after, kind) - bytes(&before, kind) >= 8.0 * object.len() as f64, "{kind}: {after}");
    }
    assert!(sum(&after, "stria_volume_io_seconds_total") > sum(&before, "stria_volume_io_seconds_total"));
    assert!(sum(&after, "stria_reactor_operations_in_flight") >= 2.0, "each core waits for connections");
    wait_for("empty queues", || {
        let page = admin(server.ports, "/metrics").text();
        (sum(&page, "stria_volume_queue_depth") + sum(&page, "stria_ring_messages") == 0.0).then_some(())
    });
}
