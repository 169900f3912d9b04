//! HTTP/1.1 as clients speak it: keep-alive, pipelining, 100-continue, early responses, virtual
//! hosts (B-09 and B-10 in docs/reference/features.md).

use stria_harness::{server::DOMAIN, *};

#[test]
fn a_connection_carries_many_requests() {
    let target = bucket("keep-alive") + "/key";
    let mut connection = Connection::open();
    for i in 0..200usize {
        let data = body(i * 331, i as u64);
        connection.write(&put(&target, data.clone()).bytes());
        connection.response("PUT").expect(200);
        connection.write(&get(&target).bytes());
        connection.response("GET").expect(200).expect_body(&data);
    }
}

#[test]
fn errors_do_not_end_a_connection_whose_body_was_read() {
    let bucket = bucket("error-goes-on");
    let mut connection = Connection::open();
    for _ in 0..5 {
        connection.write(&get(&format!("{bucket}/missing")).bytes());
        connection.response("GET").expect_error(404, "NoSuchKey");
        connection.write(&put("/no-such-bucket/key", body(1000, 1)).bytes());
        connection.response("PUT").expect_error(404, "NoSuchBucket");
    }
}

#[test]
fn pipelined_requests_get_responses_in_order() {
    let bucket = bucket("pipelined");
    let mut all = Vec::new();
    for i in 0..20usize {
        // The keys belong to both shards, and the first bodies are the largest, so that later
        // requests could be finished earlier.
        all.extend(put(&format!("{bucket}/{i}"), body((20 - i) * 10_000, i as u64)).bytes());
    }
    for i in 0..20 {
        all.extend(get(&format!("{bucket}/{i}")).bytes());
    }
    let mut connection = Connection::open();
    connection.write(&all);
    for _ in 0..20 {
        connection.response("PUT").expect(200);
    }
    for i in 0..20usize {
        connection.response("GET").expect(200).expect_body(&body((20 - i) * 10_000, i as u64));
    }
}

#[test]
fn fragmented_request_head_is_parsed() {
    let target = bucket("in-pieces") + "/key";
    for payload in [Payload::Sha256, Payload::Chunks] {
        let data = body(70_000, 1);
        let bytes = put(&target, data.clone()).payload(payload).bytes();
        let mut connection = Connection::open();
        for byte in &bytes[..700] {
            connection.write(&[*byte]);
        }
        for piece in bytes[700..].chunks(1013) {
            connection.write(piece);
        }
        connection.response("PUT").expect(200);
        get(&target).expect(200).expect_body(&data);
    }
}

#[test]
fn continue_comes_before_the_body() {
    let target = bucket("continue") + "/key";
    for size in [10, 0, 500_000] {
        let data = body(size, 1);
        let (head, body) = put(&target, data.clone()).unsigned("expect", "100-continue").parts();
        let mut connection = Connection::open();
        connection.write(&head);
        assert_eq!(connection.response("PUT").status, 100);
        connection.write(&body);
        connection.response("PUT").expect(200);
        connection.write(&get(&target).bytes());
        connection.response("GET").expect(200).expect_body(&data);
    }
}

#[test]
fn rejection_replaces_100_continue() {
    let (head, _) = put("/no-such-bucket/key", body(500_000, 1)).unsigned("expect", "100-continue").parts();
    let mut connection = Connection::open();
    connection.write(&head);
    connection.response("PUT").expect_error(404, "NoSuchBucket");
    assert!(connection.is_closed(), "the server cannot know whether the body will follow");
}

#[test]
fn client_that_skips_100_continue_still_gets_the_error() {
    // The client sends 20 MiB before it reads anything. If the server closed the connection at
    // once, the connection would be reset and the response lost.
    for _ in 0..5 {
        let request = put("/no-such-bucket/key", body(20 << 20, 1)).payload(Payload::Unsigned);
        let mut connection = Connection::open();
        connection.write_all(&request.bytes());
        let response = connection.response("PUT").expect_error(404, "NoSuchBucket");
        assert_eq!(response.must("connection"), "close");
    }
}

#[test]
fn connection_closes_on_request() {
    let target = bucket("close") + "/key";
    let mut connection = Connection::open();
    connection.write(&put(&target, "x").unsigned("connection", "close").bytes());
    assert_eq!(connection.response("PUT").expect(200).must("connection"), "close");
    assert!(connection.is_closed());
}

#[test]
fn a_slow_reader_gets_everything() {
    let (target, data) = (bucket("slow-reader") + "/key", body(8 << 20, 1));
    put(&target, data.clone()).payload(Payload::Unsigned).expect(200);
    // The readers hold buffers, so they must not count as the same client as the other tests.
    let connect = |_| Connection::open_from([127, 0, 0, 78].into(), stria_harness::server::shared());
    let mut connections: Vec<Connection> = (0..8).map(connect).collect();
    connections.iter_mut().for_each(|connection| connection.write(&get(&target).bytes()));
    connections.iter().for_each(Connection::wait_for_response);
    put(&target, "replaced while they read").expect(200);
    for mut connection in connections {
        connection.response("GET").expect(200).expect_body(&data);
    }
}

#[test]
fn an_overwritten_object_is_read_atomically() {
    let target = bucket("torn") + "/key";
    put(&target, body(600_000, 0)).expect(200);
    let writer = {
        let target = target.clone();
        std::thread::spawn(move || {
            for seed in 1..20 {
                put(&target, body(600_000, seed)).expect(200);
            }
        })
    };
    let all: Vec<Vec<u8>> = (0..20).map(|seed| body(600_000, seed)).collect();
    while !writer.is_finished() {
        let got = get(&target).expect(200);
        assert!(all.contains(&got.body), "one of the bodies, whole");
        assert_eq!(got.must("etag"), format!("\"{}\"", md5_hex(&got.body)));
    }
    writer.join().expect("the writer");
}

#[test]
fn virtual_host_style_works() {
    let bucket = bucket("vhost");
    let host = format!("vhost.{DOMAIN}");
    put("/abc/key", "x").with("host", &host).expect(200);
    get(&format!("{bucket}/abc/key")).expect(200).expect_body(b"x");
    get("/abc/key").with("host", &format!("{host}:9000")).expect(200).expect_body(b"x");
    let listed = get("/?list-type=2").with("host", &host).expect(200);
    assert_eq!(elements(&listed.text(), "Key"), ["abc/key"]);
    get("/abc/key").with("host", DOMAIN).expect_error(404, "NoSuchBucket");
}

#[test]
fn a_thousand_connections_upload_at_once_and_stay_open() {
    let folder = tempfile::tempdir().expect("a directory");
    // With the smallest budget, one client's share has room for fewer requests.
    let server = server::Server::start_in(server::topology(), folder.path(), &["--memory=1G"]);
    put("/many", "").send_to(server.ports.s3).expect(200);
    let target = |nth: usize| format!("/many/{nth}");
    let mut uploads = Vec::new();
    for nth in 0..1_000 {
        let (head, body) = put(&target(nth), nth.to_string()).unsigned("expect", "100-continue").parts();
        let mut connection = Connection::open_to(server.ports.s3);
        connection.write(&head);
        assert_eq!(connection.response("PUT").status, 100);
        uploads.push((connection, body));
    }
    for (connection, body) in &mut uploads {
        connection.write(body);
    }
    for (nth, (connection, _)) in uploads.iter_mut().enumerate() {
        connection.response("PUT").expect(200);
        connection.write(&get(&target(nth)).bytes());
    }
    for (nth, (connection, _)) in uploads.iter_mut().enumerate() {
        connection.response("GET").expect(200).expect_body(nth.to_string().as_bytes());
    }
}

/// Load balancers have no credentials: without these paths they took the server for down.
#[test]
fn health_checks_need_no_authentication() {
    for path in ["/-/health", "/minio/health/live", "/minio/health/ready"] {
        for method in ["GET", "HEAD"] {
            let response = request(method, path).send_anonymously_to(stria_harness::server::shared());
            assert_eq!(response.status, 200, "{method} {path}");
        }
    }
    put("/minio", "").expect_error(400, "InvalidBucketName");
    let key = put("/-/health", "x").send();
    assert_eq!(key.status, 400, "no bucket has that name");
}
