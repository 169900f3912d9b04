//! Hostile clients occupy buffers and connections: they do not read responses, send bodies byte by
//! byte, or stay idle. Other clients are served nevertheless.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, TcpStream},
    thread::sleep,
    time::Duration,
};

use stria_harness::{
    deadline::within,
    faults::FlushGate,
    iam::{Key, do_all, iam, key_in},
    server::{Server, admin, setup},
    *,
};
use stria_s3::checksum::{Algorithm, Hasher};
use tempfile::TempDir;

/// A test fails when a well-behaved client waits longer than this for a response. It is shorter
/// than the timeouts after which the server would drop the hostile clients anyway.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

fn start(flags: &[&str]) -> (TempDir, Server) {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(&folder.path().join("data"), flags);
    put("/hub", "").send_to(server.ports.s3).expect(200);
    (folder, server)
}

/// Opens `count` connections that send `bytes` and never read a response.
fn stalled_readers(server: &Server, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let connect = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", server.ports.s3)).expect("the server listens");
        stream.write_all(bytes).expect("it fits into the socket");
        stream
    };
    (0..count).map(connect).collect()
}

/// Sends a request from an address that no hostile client uses; the test fails if the response
/// takes longer than [`RESPONSE_TIMEOUT`].
#[track_caller]
fn send_as_neighbour(server: &Server, request: &Request) -> Response {
    within(RESPONSE_TIMEOUT, server, || from(2, server, request))
}

/// Sends a request from 127.0.0.`last`.
#[track_caller]
fn from(last: u8, server: &Server, request: &Request) -> Response {
    let mut connection = Connection::open_from(IpAddr::from(Ipv4Addr::new(127, 0, 0, last)), server.ports.s3);
    connection.write(&request.bytes());
    connection.response(request.method)
}

/// The address of one of many clients.
fn address(nth: u16) -> IpAddr {
    Ipv4Addr::new(127, 0, 1 + (nth / 200) as u8, 1 + (nth % 200) as u8).into()
}

fn metric(server: &Server, name: &str) -> f64 {
    let page = admin(server.ports, "/metrics").text();
    let lines = page.lines().filter(|line| line.starts_with(name) && !line.starts_with('#'));
    lines.map(|line| line.rsplit(' ').next().expect("a value").parse::<f64>().expect("a number")).sum()
}

fn rss_mib(server: &Server) -> u64 {
    server.running.status_kib("VmRSS") >> 10
}

#[test]
fn unread_responses_pin_no_receive_buffer() {
    let (_folder, server) = start(&[]);
    put("/hub/pic", body(1 << 20, 1)).send_to(server.ports.s3).expect(200);
    let _held = stalled_readers(&server, 400, &get("/hub/pic").bytes().repeat(14));
    sleep(Duration::from_millis(500));
    for _ in 0..8 {
        send_as_neighbour(&server, &head("/hub/pic")).expect(200);
    }
}

#[test]
fn stalled_readers_hold_little_kernel_memory() {
    const READERS: usize = 20;
    let (_folder, server) = start(&[]);
    put("/hub/big", body(16 << 20, 1)).payload(Payload::Unsigned).send_to(server.ports.s3).expect(200);
    let _held = stalled_readers(&server, READERS, &get("/hub/big").bytes());
    let send_queues = || {
        let (table, port) =
            (std::fs::read_to_string("/proc/net/tcp").unwrap(), format!(":{:04X}", server.ports.s3));
        let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        let own = rows.filter(|fields| fields[1].ends_with(&port));
        Vec::from_iter(
            own.map(|fields| u64::from_str_radix(&fields[4][..8], 16).unwrap()).filter(|bytes| *bytes > 0),
        )
    };
    wait_for("full sockets", || (send_queues().len() >= READERS / 2).then_some(()));
    sleep(Duration::from_millis(300));
    assert!(send_queues().iter().all(|bytes| *bytes < 512 << 10), "{:?}", send_queues());
}

#[test]
fn stalled_readers_leave_buffers_to_others() {
    let (_folder, server) = start(&[]);
    put("/hub/big", body(16 << 20, 1)).payload(Payload::Unsigned).send_to(server.ports.s3).expect(200);
    let _held = stalled_readers(&server, 300, &get("/hub/big").bytes());
    sleep(Duration::from_millis(500));
    for seed in 0..8 {
        let data = body(100_000, seed);
        send_as_neighbour(&server, &put("/hub/small", data.clone())).expect(200);
        send_as_neighbour(&server, &get("/hub/small")).expect(200).expect_body(&data);
        send_as_neighbour(&server, &get("/hub/big")).expect(200);
    }
}

/// Regression: the server closed connections only of the client that held the most buffers, so 300
/// clients with one connection each kept all buffers.
#[test]
fn slow_readers_from_many_addresses_leave_buffers_to_others() {
    let (_folder, server) = start(&[]);
    put("/hub/big", body(16 << 20, 1)).payload(Payload::Unsigned).send_to(server.ports.s3).expect(200);
    let ask = get("/hub/big").bytes();
    let reader = |nth: u16| {
        let mut connection = Connection::open_from(address(nth), server.ports.s3);
        connection.write(&ask);
        connection
    };
    let _held: Vec<Connection> = (0..400).map(reader).collect();
    sleep(Duration::from_millis(500));
    for seed in 0..4 {
        let data = body(100_000, seed);
        send_as_neighbour(&server, &put("/hub/small", data.clone())).expect(200);
        send_as_neighbour(&server, &get("/hub/big")).expect(200);
    }
}

/// Regression: copies took buffers without a share, and kept them while they waited for more.
#[test]
fn copies_leave_buffers_to_others() {
    let (_folder, server) = start(&[]);
    put("/hub/big", body(48 << 20, 1)).payload(Payload::Unsigned).send_to(server.ports.s3).expect(200);
    let copy =
        |nth: usize| put(&format!("/hub/copy-{nth}"), "").with("x-amz-copy-source", "/hub/big").bytes();
    let _copies: Vec<TcpStream> = (0..150).flat_map(|nth| stalled_readers(&server, 1, &copy(nth))).collect();
    for seed in 0..4 {
        let data = body(100_000, seed);
        send_as_neighbour(&server, &put("/hub/small", data.clone())).expect(200);
        send_as_neighbour(&server, &get("/hub/small")).expect(200).expect_body(&data);
    }
}

/// Regression: a request of 350 bytes made the server hold a 6 MB response until the client read
/// it.
#[test]
#[ignore = "slow: load"]
fn unread_listings_stay_within_the_budget() {
    let (_folder, server) = start(&[]);
    let mut connection = Connection::open_from(Ipv4Addr::LOCALHOST.into(), server.ports.s3);
    for nth in 0..300 {
        let key = format!("{}{nth:04}", "%22".repeat(1_000));
        connection.write(&put(&format!("/hub/{key}"), "").bytes());
        connection.response("PUT").expect(200);
    }
    // Socket buffers can take a response or two off the server.
    let _held = stalled_readers(&server, 300, &get("/hub").bytes().repeat(6));
    // One response for each connection is 540 MB. The server cuts a connection once it has kept as
    // many of them as it may for two seconds.
    wait_for("eviction", || {
        let resident = rss_mib(&server);
        assert!(resident < 256, "{resident} MiB with a budget of 256");
        (metric(&server, "stria_connections_evicted_total") > 0.0).then_some(())
    });
    send_as_neighbour(&server, &get("/hub?max-keys=1")).expect(200);
}

#[test]
fn slow_writers_leave_buffers_and_space_to_others() {
    let (folder, server) = start(&[]);
    let (head, data) = put("/hub/slow", body(80 << 20, 1)).payload(Payload::Unsigned).parts();
    let _held = stalled_readers(&server, 300, &[&head, &data[..300_000]].concat());
    sleep(Duration::from_millis(500));
    for seed in 0..8 {
        let data = body(1 << 20, seed);
        send_as_neighbour(&server, &put("/hub/key", data.clone())).expect(200);
        send_as_neighbour(&server, &get("/hub/key")).expect(200).expect_body(&data);
    }
    let volumes = std::fs::read_dir(folder.path().join("data/volumes")).expect("volumes");
    let bytes: u64 = volumes.map(|file| file.expect("a file").metadata().expect("its size").len()).sum();
    assert!(bytes < 2 << 30, "{} MiB for writers that sent 90", bytes >> 20);
}

/// The rate limit of an access key delays the request inside the server. Afterwards the server
/// waits for the client again, which can then be evicted like any other.
#[test]
#[ignore = "slow: load"]
fn rate_limited_writers_leave_buffers_to_others() {
    let (_folder, server) = start(&[]);
    let port = server.ports.s3;
    let policy = "arn:aws:iam::aws:policy/readwrite";
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            &format!("Action=AttachUserPolicy&UserName=ann&PolicyArn={policy}"),
        ],
    );
    let ann = Key::of(port, "ann");
    do_all(port, &[&format!("Action=PutAccessKeyLimit&AccessKeyId={}&BytesPerSecond=1000000000", ann.0)]);
    let (head, data) =
        put("/hub/slow", body(80 << 20, 1)).payload(Payload::Unsigned).by(ann.0, ann.1).parts();
    let begun = [&head, &data[..300_000]].concat();
    let writer = |nth: u16| {
        let mut connection = Connection::open_from(address(nth), port);
        connection.write(&begun);
        connection
    };
    let _held: Vec<Connection> = (0..400).map(writer).collect();
    sleep(Duration::from_millis(500));
    for seed in 0..4 {
        send_as_neighbour(&server, &put("/hub/key", body(1 << 20, seed))).expect(200);
    }
}

#[test]
fn bodies_read_into_memory_count_against_the_budget() {
    let (_folder, server) = start(&[]);
    let before = rss_mib(&server);
    // Each sender sends all but the last byte of a body of 2 MB, which the server has to read into
    // memory.
    let request = post("/hub?delete", vec![b' '; 2_000_000]).with("content-md5", "x").bytes();
    let senders: Vec<_> = (0..100)
        .map(|_| {
            let (port, bytes) = (server.ports.s3, request[..request.len() - 1].to_vec());
            std::thread::spawn(move || {
                let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
                stream.set_write_timeout(Some(Duration::from_secs(1))).expect("a timeout");
                // An error is no fault: the server may stop reading.
                let _ = stream.write_all(&bytes);
                stream
            })
        })
        .collect();
    let _held: Vec<_> = senders.into_iter().map(|sender| sender.join().expect("a sender")).collect();
    let grown = rss_mib(&server).saturating_sub(before);
    assert!(grown < 64, "{grown} MiB for bodies of a budget of 256");
    send_as_neighbour(&server, &put("/hub/k", "x")).expect(200);
    let listed = "<Delete><Object><Key>k</Key></Object></Delete>";
    send_as_neighbour(
        &server,
        &post("/hub?delete", listed)
            .with("content-md5", &Hasher::of(Algorithm::Md5, listed.as_bytes()).to_base64()),
    )
    .expect(200);
}

/// Sends `request` without the end of its body on many connections, until one is refused. The first
/// bodies fill their pool. The other requests wait, and each holds about 45 KiB, for which a budget
/// of 256 MiB has no space.
fn wait_until_refused(server: &Server, request: Request) -> Vec<TcpStream> {
    let mut waiting = stalled_readers(server, 900, &request.with("content-md5", "x").bytes()[..16_000]);
    waiting.iter().for_each(|stream| stream.set_nonblocking(true).expect("a socket"));
    let mut response = [0; 1024];
    let mut is_refused = |stream: &mut TcpStream| {
        let bytes = stream.read(&mut response).unwrap_or(0);
        String::from_utf8_lossy(&response[..bytes]).contains("too many requests in progress")
    };
    wait_for("refusal", || waiting.iter_mut().any(&mut is_refused).then_some(()));
    waiting
}

#[test]
fn requests_that_wait_for_memory_count_against_the_budget() {
    for is_tenant in [false, true] {
        let (_folder, server) = start(&[]);
        let mut request = post("/hub?delete", vec![b' '; 200_000]);
        if is_tenant {
            let created = iam("Action=CreateAccount&AccountName=tenant").send_to(server.ports.s3);
            let Key(access_key, secret) = key_in(&created.expect(200));
            put("/own", "").by(access_key, secret).send_to(server.ports.s3).expect(200);
            request = post("/own?delete", vec![b' '; 200_000]).by(access_key, secret);
        }
        let _held = wait_until_refused(&server, request);
        send_as_neighbour(&server, &put("/hub/k", "x")).expect(200);
    }
}

#[test]
#[ignore = "slow: load"]
fn deletions_of_concurrent_batches_count_against_the_budget() {
    let (_folder, server) = start(&[]);
    store::enable_versioning("hub").send_to(server.ports.s3).expect(200);
    let entries: String = (0..1000).map(|key| format!("<Object><Key>{key}</Key></Object>")).collect();
    let batch = format!("<Delete><Quiet>true</Quiet>{entries}</Delete>");
    let digest = Hasher::of(Algorithm::Md5, batch.as_bytes()).to_base64();
    let request = post("/hub?delete", batch).with("content-md5", &digest);
    let before = rss_mib(&server);
    let mut connections = Vec::from_iter((0..20).map(|_| Connection::open_to(server.ports.s3)));
    let sent_at = std::time::Instant::now();
    connections.iter_mut().for_each(|connection| connection.write(&request.bytes()));
    let responses = connections.iter_mut().map(|connection| (connection.response("POST"), sent_at.elapsed()));
    for (mut response, waited) in Vec::from_iter(responses) {
        // The server refuses a batch only after 30 s of waiting for memory, as on a busy machine.
        if response.status == 503 && waited.as_secs() >= 30 {
            response.expect_error(503, "SlowDown");
            response = request.send_to(server.ports.s3);
        }
        assert!(!response.expect(200).text().contains("<Error>"));
    }
    let grown = (server.running.status_kib("VmHWM") >> 10).saturating_sub(before);
    assert!(grown < 64, "{grown} MiB for 20,000 deletions with a budget of 256");
}

#[test]
fn a_document_is_not_parsed_if_the_queue_of_changes_filled_while_it_arrived() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut setup = setup(&folder.path().join("data")).with_flags(&["--cores=1"]);
    let flushes = FlushGate::install(&mut setup, folder.path());
    let server = Server::launch(&setup);
    let port = server.ports.s3;
    put("/hub", "").send_to(port).expect(200);
    let malformed = put("/hub?tagging", "<Tagging");
    let finish = malformed.clone().begin_at(port);

    // No change can be committed, so the queue stays full.
    flushes.close();
    let tags = "<Tagging><TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet></Tagging>";
    let _queued = stalled_readers(&server, 50, &put("/hub?tagging", tags).bytes());
    wait_for("full queue", || (malformed.send_to(port).status == 503).then_some(()));
    finish().expect_error(503, "SlowDown");

    flushes.open();
    wait_for("room in the queue", || (malformed.send_to(port).status == 400).then_some(()));
}

#[test]
fn connection_limit_evicts_the_client_with_most_connections() {
    let (_folder, server) = start(&["--connections-max", "100"]);
    let accepted = || metric(&server, "stria_connections_accepted_total");
    let (before, held) = (accepted(), stalled_readers(&server, 150, b""));
    wait_for("all connections", || (accepted() >= before + 150.0).then_some(()));
    // Refusals count from here on only. While the 150 connections arrive all at once, the server
    // may have to refuse some, because it closes only connections on which it already waits for the
    // client.
    let refused = metric(&server, "stria_connections_refused_total");
    for _ in 0..20 {
        send_as_neighbour(&server, &put("/hub/k", "x")).expect(200);
    }
    assert_eq!(metric(&server, "stria_connections_refused_total"), refused);
    // The hostile client loses only the connections that others need, and keeps most of its 100.
    let mut is_open = 0;
    for mut stream in held {
        stream.set_read_timeout(Some(Duration::from_millis(1))).expect("a timeout");
        let silent = stream.read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        is_open += usize::from(silent);
    }
    assert!((50..=100).contains(&is_open), "{is_open} are left");
}

#[test]
#[ignore = "slow: real timeouts"]
fn body_that_slows_down_after_a_fast_start_times_out() {
    let (_folder, server) = start(&[]);
    let (head, data) = put("/hub/slow", body(1 << 20, 1)).payload(Payload::Unsigned).parts();
    let mut connection = Connection::open_to(server.ports.s3);
    // If the server demanded a kilobyte a second on average since the start, these 500 kB would be
    // enough for eight minutes.
    connection.write(&[&head, &data[..500_000]].concat());
    for byte in data[500_000..].iter().take(45) {
        sleep(Duration::from_millis(500));
        connection.write(&[*byte]);
    }
    connection.response("PUT").expect_error(400, "RequestTimeout");
}

#[test]
fn response_does_not_wait_for_a_missing_body() {
    let (_folder, server) = start(&[]);
    put("/hub/k", "x").send_to(server.ports.s3).expect(200);
    for (request, status) in
        [(get("/hub/k"), 200), (head("/hub/k"), 200), (delete("/hub/k"), 204), (get("/hub/k"), 404)]
    {
        let mut connection = Connection::open_to(server.ports.s3);
        connection.write(&request.clone().unsigned("content-length", "5").bytes());
        let response =
            within(RESPONSE_TIMEOUT, &server, || connection.response(request.method)).expect(status);
        assert_eq!(response.must("connection"), "close", "the start of the next request is unknown");
    }
    // A request that fails is answered before its body has come; then the body may follow, and the
    // next request.
    let (head, data) = put("/none/k", body(1000, 1)).parts();
    let mut connection = Connection::open_to(server.ports.s3);
    connection.write(&head);
    connection.response("PUT").expect_error(404, "NoSuchBucket");
    connection.write(&data);
    connection.write(&put("/hub/k", "y").bytes());
    connection.response("PUT").expect(200);
}

#[test]
fn an_empty_line_before_a_request_is_ignored() {
    let (_folder, server) = start(&[]);
    let mut connection = Connection::open_to(server.ports.s3);
    for pieces in [vec![&b"\r\n"[..]], vec![b"\r", b"\n"], vec![]] {
        for piece in pieces {
            connection.write(piece);
            sleep(Duration::from_millis(50));
        }
        connection.write(&put("/hub/k", "x").bytes());
        connection.response("PUT").expect(200);
    }
}

#[test]
fn admin_port_responds_despite_hostile_connections() {
    let (_folder, server) = start(&[]);
    let ask = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(200);
    let connect = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", server.ports.admin)).expect("the server listens");
        stream.set_write_timeout(Some(Duration::from_millis(100))).expect("a timeout");
        // The server accepts only some of the requests, because its responses are never read.
        let _ = stream.write_all(&ask);
        stream
    };
    let _held: Vec<TcpStream> = (0..80).map(connect).collect();
    for _ in 0..5 {
        within(RESPONSE_TIMEOUT, &server, || admin(server.ports, "/health")).expect(200);
    }
}

#[test]
fn admin_port_rejects_cross_site_requests() {
    let (_folder, server) = start(&[]);
    for (host, status) in [("rebound.evil.example", 421), ("127.0.0.1:8080", 200), ("localhost", 200)] {
        for path in ["/health", "/metrics"] {
            let mut connection = Connection::open_to(server.ports.admin);
            connection.write(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes());
            connection.response("GET").expect(status);
        }
    }
}

#[test]
fn trusted_proxy_supplies_the_client_address() {
    let only = |address: &str| {
        let condition = format!(r#""Condition": {{"IpAddress": {{"aws:SourceIp": "{address}"}}}}"#);
        format!(
            r#"{{"Version": "2012-10-17", "Statement": [{{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::hub/*", {condition}}}]}}"#
        )
    };
    let (_folder, server) = start(&["--trusted-proxies", "127.0.0.3,10.0.0.0/8"]);
    put("/hub/k", "x").send_to(server.ports.s3).expect(200);
    put("/hub?policy", only("192.0.2.7/32")).send_to(server.ports.s3).expect(204);
    let ask = |from: [u8; 4], before: &[u8], forwarded: &str| {
        let mut connection = Connection::open_from(from.into(), server.ports.s3);
        let head = format!("GET /hub/k HTTP/1.1\r\nhost: x\r\nx-forwarded-for: {forwarded}\r\n\r\n");
        connection.write(&[before, head.as_bytes()].concat());
        connection.response("GET").status
    };
    assert_eq!(ask([127, 0, 0, 3], b"", "192.0.2.7"), 200);
    assert_eq!(ask([127, 0, 0, 3], b"", "6.6.6.6, 192.0.2.7, 10.1.1.1"), 200);
    assert_eq!(ask([127, 0, 0, 3], b"", "192.0.2.7, 6.6.6.6"), 403, "the client wrote the first itself");
    assert_eq!(ask([127, 0, 0, 2], b"", "192.0.2.7"), 403, "the header is not trusted from this address");
    assert_eq!(ask([127, 0, 0, 3], b"PROXY TCP4 192.0.2.7 127.0.0.1 5 9000\r\n", "6.6.6.6"), 200);
    assert_eq!(ask([127, 0, 0, 2], b"PROXY TCP4 192.0.2.7 127.0.0.1 5 9000\r\n", "x"), 400);
    let second =
        [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[192, 0, 2, 7, 127, 0, 0, 1, 0, 5, 0, 9]].concat();
    assert_eq!(ask([127, 0, 0, 3], &second, "6.6.6.6"), 200);
}

/// Whether the server closes one of 400 rejected connections before an older one. It discards the
/// body of a rejected request for a limited time, so this means that it has given up early.
fn closes_rejected_connections_early(proxy_header: &str) -> bool {
    // Each attempt needs its own server, because the connections of the last one still linger.
    let (_folder, server) = start(&["--trusted-proxies", "127.0.0.1"]);
    let request = format!("{proxy_header}PUT /hub/k HTTP/1.1\r\nhost: x\r\ncontent-length: 9000000\r\n\r\n");
    let mut older = stalled_readers(&server, 1, request.as_bytes());
    sleep(Duration::from_secs(1));
    let mut newer = stalled_readers(&server, 400, request.as_bytes());
    let is_open = |stream: &mut TcpStream| stream.write_all(b"x").is_ok();
    let closed = wait_for("a closed connection", || {
        older.retain_mut(is_open);
        newer.iter_mut().map(is_open).collect::<Vec<_>>().iter().position(|is_open| !is_open)
    });
    let mut status = [0; 12];
    newer[closed].read_exact(&mut status).expect("the response precedes the reset");
    assert_eq!(&status, b"HTTP/1.1 403");
    !older.is_empty()
}

#[test]
fn rejected_connections_of_a_proxy_do_not_pile_up() {
    wait_for("early close", || closes_rejected_connections_early("").then_some(()));
}

#[test]
fn clients_behind_a_tcp_proxy_have_time_to_read_a_rejection() {
    let header = "PROXY TCP4 192.0.2.7 127.0.0.1 5 9\r\n";
    wait_for("close in order of age", || (!closes_rejected_connections_early(header)).then_some(()));
}
