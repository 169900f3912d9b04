//! Edge cases of HTTP and of the admin port: `Connection: close`, timeouts for slow clients, and
//! health checks with a hung core.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    time::{Duration, Instant},
};

use stria_harness::{
    faults::HungCore,
    server::{self, Server, Setup, Topology, admin, setup_in, topology},
    *,
};

/// Size in bytes of a body that is too large for the server to read it only to keep the connection:
/// it closes the connection instead.
const UNREAD_BYTES: usize = 200_000;

#[test]
fn response_announces_connection_close() {
    let bucket = bucket("says-close");
    put(&format!("{bucket}/key"), "x").expect(200);
    // These requests succeed, but the server has no use for their body and does not read it.
    for (method, status) in [("GET", 200), ("DELETE", 204)] {
        let mut request = request(method, &format!("{bucket}/key")).payload(Payload::Unsigned);
        request.body = body(UNREAD_BYTES, 1);
        let mut connection = Connection::open();
        connection.write(&request.bytes());
        let response = connection.response(method).expect(status);
        assert_eq!(response.must("connection"), "close", "{method}");
        assert!(connection.is_closed(), "{method}");
    }
    // A small body is read and discarded, and the connection stays open.
    put(&format!("{bucket}/key"), "x").expect(200);
    let mut small = get(&format!("{bucket}/key")).payload(Payload::Unsigned);
    small.body = body(1000, 1);
    let mut connection = Connection::open();
    for _ in 0..3 {
        connection.write(&small.bytes());
        assert_eq!(connection.response("GET").expect(200).header("connection"), None);
    }
}

#[test]
fn slow_heads_and_bodies_time_out() {
    let target = bucket("trickle") + "/key";
    let (head, _) = put(&target, body(100_000, 1)).payload(Payload::Unsigned).parts();
    let (mut slow_head, mut slow_body) = (Connection::open(), Connection::open());
    let started = Instant::now();
    slow_head.write(&head[..40]);
    slow_body.write(&head);
    while started.elapsed() < Duration::from_secs(12) {
        slow_head.write(b"a");
        slow_body.write(b"x");
        std::thread::sleep(Duration::from_millis(250));
    }
    for (connection, what) in [(&mut slow_head, "head"), (&mut slow_body, "body")] {
        let response = connection.response("PUT").expect_error(400, "RequestTimeout");
        assert_eq!(response.must("connection"), "close", "{what}");
        assert!(connection.is_closed(), "{what}");
    }
    get(&target).expect_error(404, "NoSuchKey");
}

#[test]
fn pipelined_requests_after_an_error_are_served_or_dropped() {
    let bucket = bucket("behind-errors");
    put(&format!("{bucket}/key"), "here").expect(200);
    // The server reads the body of a request that fails, so the requests that follow on the
    // connection are answered.
    let good = get(&format!("{bucket}/key")).bytes();
    let mut all = Vec::new();
    for _ in 0..5 {
        all.extend(get(&format!("{bucket}/missing")).bytes());
        all.extend(put("/no-such-bucket/key", body(1000, 1)).bytes());
        all.extend(&good);
    }
    let mut connection = Connection::open();
    connection.write(&all);
    for _ in 0..5 {
        connection.response("GET").expect_error(404, "NoSuchKey");
        connection.response("PUT").expect_error(404, "NoSuchBucket");
        connection.response("GET").expect(200).expect_body(b"here");
    }
    // When an error closes the connection, nothing that follows is taken for a request: neither the
    // rest of a body nor what follows a malformed head.
    let mut large = put("/no-such-bucket/key", body(UNREAD_BYTES, 1)).bytes();
    large.extend(&good);
    for (bytes, status) in [(large, 404), ([b"GET / HTTP/1.1\r\nbad\r\n\r\n", &good[..]].concat(), 400)] {
        let mut connection = Connection::open();
        connection.write(&[&good[..], &bytes].concat());
        connection.response("GET").expect(200);
        let response = connection.response("PUT");
        assert_eq!((response.status, response.must("connection")), (status, "close"));
        assert!(connection.is_closed(), "a request after a closing error was served");
    }
}

#[test]
#[ignore = "needs python3 and ptrace"]
fn health_reports_a_hung_core() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(Topology::Drive, folder.path(), &[]);
    let ask = || admin(server.ports, "/health");
    let well = ask().expect(200).text();
    assert!(well.contains("\"status\":\"ok\"") && well.contains("\"cores_not_responding\":[]"), "{well}");
    let hung = HungCore::core(&server, 1).expect("this test needs python3 and permission to use ptrace");
    for _ in 0..3 {
        let sick = ask().expect(503).text();
        assert!(
            sick.contains("\"status\":\"failing\"") && sick.contains("\"cores_not_responding\":[1]"),
            "{sick}"
        );
    }
    // Many health checks must not fill the inbox of the hung core: each of them is answered in
    // time, and the core recovers.
    std::thread::scope(|scope| (0..20).for_each(|_| drop(scope.spawn(|| ask().expect(503)))));
    drop(hung);
    wait_for("recovery of the core", || (ask().status == 200).then_some(()));
}

#[test]
fn events_are_counted_by_kind() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), folder.path(), &[]);
    let port = server.ports.s3;
    put("/events", "").send_to(port).expect(200);
    // Creating the bucket again succeeds, but is no event.
    put("/events", "").send_to(port).expect(200);
    for i in 0..6 {
        put(&format!("/events/{i}"), "x").send_to(port).expect(200);
    }
    put("/events/refused", "x").with("if-match", "\"none\"").send_to(port).expect(404);
    for i in 0..6 {
        delete(&format!("/events/{i}")).send_to(port).expect(204);
    }
    delete("/events/never-there").send_to(port).expect(204);
    delete("/events").send_to(port).expect(204);
    let kinds = ["object_created", "object_deleted", "bucket_created", "bucket_deleted"];
    assert_eq!(events(&server, kinds), [6, 6, 1, 1]);
}

#[test]
fn configured_region_is_reported() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), folder.path(), &["--region", "eu-west-1"]);
    let port = server.ports.s3;
    let location = |bucket: &str| {
        let text = get(&format!("/{bucket}?location")).send_to(port).expect(200).text();
        let end = text.split_once("</LocationConstraint>").expect("a location").0;
        end.rsplit('>').next().unwrap_or_default().to_owned()
    };
    put("/here", "").send_to(port).expect(200);
    assert_eq!(location("here"), "eu-west-1");
    put("/here", "").send_to(port).expect_error(409, "BucketAlreadyOwnedByYou");
    let constraint = |region: &str| {
        format!(
            "<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint></CreateBucketConfiguration>"
        )
    };
    put("/there", constraint("eu-central-1")).send_to(port).expect(200);
    assert_eq!(location("there"), "eu-central-1", "any is taken and given back");
    assert_eq!(head("/there").send_to(port).expect(200).must("x-amz-bucket-region"), "eu-central-1");
}

/// How many events of each kind the server has counted.
fn events<const N: usize>(server: &Server, kinds: [&str; N]) -> [u64; N] {
    kinds.map(|kind| server::metric(server.setup(), "stria_events_total", &format!("kind=\"{kind}\"")))
}

#[test]
fn acl_change_emits_an_event() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), folder.path(), &["--bucket-defaults", "classic"]);
    let port = server.ports.s3;
    put("/events", "").send_to(port).expect(200);
    put("/events/k", "x").send_to(port).expect(200);
    for acl in ["public-read", "public-read", "private"] {
        put("/events/k?acl", "").with("x-amz-acl", acl).send_to(port).expect(200);
    }
    assert_eq!(events(&server, ["object_acl_put"]), [2], "the second time nothing changed");
    put("/events/k?tagging", "<Tagging><TagSet/></Tagging>").send_to(port).expect(200);
    assert_eq!(events(&server, ["object_acl_put", "object_tagged", "object_created"]), [2, 1, 1]);
}

#[test]
fn port_conflict_names_the_owning_process() {
    let (folder, other) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let server = Server::start_in(topology(), folder.path(), &[]);
    let output = server::refused(&Setup { data: other.path().into(), ..server.setup().clone() });
    assert!(output.contains(&format!("pid {}, stria", server.pid())), "{output}");
}

#[test]
fn killed_server_restarts_immediately() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Server::start_in(topology(), folder.path(), &[]);
    for round in 0..3 {
        put("/again", "").send_to(server.ports.s3).expect(200);
        // The server is killed with I/O in flight, so that the kernel takes a while to remove its
        // io_uring instance.
        let mut busy = Connection::open_to(server.ports.s3);
        busy.write(&put("/again/key", body(4 << 20, round)).payload(Payload::Unsigned).bytes());
        let ports = server.ports;
        server.signal("KILL");
        server.wait();
        server = Server::launch(server.setup());
        // Use the admin port: the killed server's io_uring instance may still accept connections on
        // the S3 port without ever serving them.
        admin(ports, "/health").expect(200);
    }
}

#[test]
fn signal_right_after_the_banner_is_handled_with_stdout_unread() {
    let folder = tempfile::tempdir().expect("a directory");
    for _ in 0..5 {
        let mut start = setup_in(Topology::Drive, folder.path()).command();
        let mut child = start.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the server");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        for line in lines {
            if line.expect("text").contains("ready after") {
                server::signal(child.id(), "TERM");
                break;
            }
        }
        assert!(child.wait().expect("a child").success(), "a graceful shutdown");
    }
}
