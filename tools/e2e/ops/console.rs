//! The server's part of the web console: both APIs through the admin port, and the load history.

use std::{net::IpAddr, time::Duration};

use stria_api::{
    client::ApiClient,
    history::{HistoryPoint, LoadHistory},
    routes::GetHistory,
};
use stria_harness::{Setup, Topology};
use stria_harness::{
    server::{Server, metric, must, setup_in},
    tls, *,
};

const S3: &str = "/console/s3";
const ADMIN: &str = "/console/admin";
const SIGNED_HOST: &str = "console.invalid";

/// Signs a request as the console does, and returns it as a proxy passes it on below `base`.
fn below(base: &str, request: Request) -> Vec<u8> {
    let (head, body) = request.with("host", SIGNED_HOST).parts();
    let head = String::from_utf8(head).expect("text").replacen(" /", &format!(" {base}/"), 1);
    [head.replace(SIGNED_HOST, "proxy.example").into_bytes(), body].concat()
}

fn send_on(mut connection: Connection, base: &str, request: Request) -> Response {
    let method = request.method;
    connection.write_all(&below(base, request));
    connection.response(method)
}

fn send(server: &Server, base: &str, request: Request) -> Response {
    send_on(Connection::open_to(server.ports.admin), base, request)
}

fn link(target: &str) -> Request {
    get(&format!("{S3}{}?{}", target, get(target).with("host", SIGNED_HOST).presigned().query))
}

fn objects_pass_through_the_admin_port(topology: Topology) {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology, folder.path(), &["--console-url=https://proxy.example/stria"]);
    let content = body(9 << 20, 1);
    send(&server, S3, put("/docs", "")).expect(200);
    send(&server, "/stria/console/s3", put("/docs/a%20b", content.clone())).expect(200);
    get("/docs/a%20b").send_to(server.ports.s3).expect_body(&content);
    link("/docs/a%20b").send_anonymously_to(server.ports.admin).expect(200).expect_body(&content);
    assert_eq!(send(&server, S3, head("/docs/a%20b")).must("content-length"), content.len().to_string());
    send(&server, S3, put("/absent/a", content)).expect_error(404, "NoSuchBucket");
    send(&server, S3, get("/docs/a%20b").by("e2e-root", "wrong")).expect_error(403, "SignatureDoesNotMatch");
    send(&server, "/stria/console/admin", get("/scrub").for_admin()).expect(200);
    for path in ["/", "/stria", "/stria/", "/stria/console"] {
        let response = get(path).send_anonymously_to(server.ports.admin).expect(307);
        assert_eq!(response.must("location"), "/stria/console/");
    }
    server.stop();
}

#[test]
fn objects_pass_through_the_admin_port_of_one_drive() {
    objects_pass_through_the_admin_port(Topology::Drive);
}

#[test]
fn objects_pass_through_the_admin_port_of_several_drives() {
    objects_pass_through_the_admin_port(Topology::Drives);
}

#[test]
#[ignore = "slow: starts three hosts"]
fn objects_pass_through_the_admin_port_of_three_hosts() {
    objects_pass_through_the_admin_port(Topology::Hosts);
}

fn policy(effect: &str, condition: &str) -> Request {
    let statement = format!(
        r#"{{"Effect":"{effect}","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::docs/*"{condition}}}"#
    );
    put("/docs?policy", format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#))
}

#[test]
fn policies_see_the_address_of_the_client() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--trusted-proxies=127.0.0.9"]);
    let condition = r#","Condition":{"NotIpAddress":{"aws:SourceIp":["127.0.0.7","192.0.2.1"]}}"#;
    for request in [put("/docs", ""), put("/docs/a", "a"), policy("Deny", condition)] {
        assert!(send(&server, S3, request).status < 300);
    }
    let status = |last: u8, forwarded_for: &str| {
        let connection = Connection::open_from(IpAddr::from([127, 0, 0, last]), server.ports.admin);
        send_on(connection, S3, get("/docs/a").unsigned("x-forwarded-for", forwarded_for)).status
    };
    assert_eq!([status(7, "192.0.2.2"), status(8, "192.0.2.1")], [200, 403], "from clients");
    assert_eq!([status(9, "192.0.2.1"), status(9, "192.0.2.2")], [200, 403], "from a trusted proxy");
}

#[test]
fn the_audit_log_has_the_client_of_a_trusted_proxy() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let flags = ["--trusted-proxies=127.0.0.9", "--audit-log", log.to_str().expect("UTF-8")];
    let server = Server::start_with(&folder.path().join("data"), &flags);
    for (last, path, client) in [(9, "/usage", "192.0.2.1"), (8, "/scrub", "127.0.0.8")] {
        let connection = Connection::open_from(IpAddr::from([127, 0, 0, last]), server.ports.admin);
        let request = get(path).by("unknown", "wrong").for_admin().unsigned("x-forwarded-for", "192.0.2.1");
        send_on(connection, ADMIN, request).expect(403);
        let record = wait_for("record", || {
            let text = std::fs::read_to_string(&log).ok()?;
            text.split_inclusive('\n')
                .find(|line| line.contains(path) && line.ends_with('\n'))
                .map(str::to_owned)
        });
        assert!(record.contains(client), "{record}");
    }
}

#[test]
fn policies_see_the_transport_of_the_client() {
    let deny_plain = || policy("Deny", r#","Condition":{"Bool":{"aws:SecureTransport":"false"}}"#);
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    for request in [put("/docs", ""), put("/docs/a", "a"), deny_plain()] {
        assert!(send(&server, S3, request).status < 300);
    }
    send(&server, S3, get("/docs/a").unsigned("x-forwarded-proto", "https")).expect(403);

    let file = |suffix| format!("{}/first.{suffix}", tls::FIXTURES);
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--tls-cert", &file("pem"), "--tls-key", &file("key")]);
    for request in [put("/docs", ""), put("/docs/a", "a"), deny_plain(), get("/docs/a")] {
        assert!(send_on(tls::connect(server.ports.admin), S3, request).status < 300);
    }
    send(&server, S3, get("/docs").unsigned("x-forwarded-proto", "https")).expect(426);
}

#[test]
fn the_path_of_the_console_serves_no_data_without_a_signature() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    for request in
        [put("/docs", ""), put("/docs/a", "a"), delete("/docs?publicAccessBlock"), policy("Allow", "")]
    {
        assert!(request.send_to(server.ports.s3).status < 300);
    }
    let status = |target: String| get(&target).send_anonymously_to(server.ports.admin).status;
    get("/docs/a").send_anonymously_to(server.ports.s3).expect(200);
    assert_eq!(status(format!("{S3}/docs/a")), 403);
    assert_eq!(status(format!("{S3}/docs/a?X-Amz-Algorithm=&X-Amz-Signature=")), 400);
    for path in ["/-/v1/hello", "/-/v1/~68ello", "/-/health", "/minio/health/live", "/minio/health/cluster"] {
        assert_eq!(status(format!("{S3}{path}?X-Amz-Algorithm=&X-Amz-Signature=")), 403, "{path}");
        send(&server, S3, get(path).by("unknown", "wrong")).expect(403);
    }
    assert_eq!(status("/metrics".into()), 200);
    assert_eq!([status(format!("{ADMIN}/metrics")), status(format!("{ADMIN}/health"))], [403, 403]);
    send(&server, ADMIN, get("/health").for_admin()).expect(200);
    drop(server);

    let server = Server::start_with(folder.path(), &["--console=false"]);
    send(&server, S3, get("/docs/a")).expect(404);
    get("/history").for_admin().send_to(server.ports.admin).expect(404);
}

#[test]
fn links_show_only_passive_types_and_always_in_a_sandbox() {
    const BINARY: &str = "application/octet-stream";
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/docs", "").send_to(server.ports.s3).expect(200);
    for (stored, served, disposition) in [
        ("image/png", "image/png", "inline"),
        ("Text/Plain; charset=utf-8", "Text/Plain; charset=utf-8", "inline"),
        ("image/svg+xml", "image/svg+xml", "attachment"),
        ("video/mp4", "video/mp4", "attachment"),
        ("text/html", BINARY, "attachment"),
        ("text/plain;, text/html", BINARY, "attachment"),
        ("image/x+xml", BINARY, "attachment"),
        ("text/javascript", BINARY, "attachment"),
        ("text/css", BINARY, "attachment"),
    ] {
        let upload = put("/docs/a", "a").with("content-type", stored).with("content-disposition", "inline");
        upload.send_to(server.ports.s3).expect(200);
        let response = link("/docs/a").send_anonymously_to(server.ports.admin).expect(200);
        let headers = ["content-type", "content-disposition", "x-content-type-options", "cache-control"];
        assert_eq!(headers.map(|name| response.must(name)), [served, disposition, "nosniff", "no-store"]);
        assert!(response.must("content-security-policy").starts_with("sandbox;"));
        assert_eq!(send(&server, S3, head("/docs/a")).must("content-type"), stored);
    }
}

#[test]
fn stalled_transfers_are_bounded_and_block_no_other_client() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/docs", "").send_to(server.ports.s3).expect(200);
    put("/docs/large", body(32 << 20, 2)).send_to(server.ports.s3).expect(200);
    let upload = below(S3, put("/docs/never", body(1 << 20, 3)));
    let download = below(S3, get("/docs/large"));
    let connections = || metric(server.setup(), "stria_connections", "");
    let stall = |nth: usize| {
        let mut connection = Connection::open_from(IpAddr::from([127, 0, 0, 7]), server.ports.admin);
        connection.write(if nth.is_multiple_of(2) { &upload[..4096] } else { &download });
        connection
    };
    let stalled = Vec::from_iter((0..100).map(stall));
    get("/health").send_to(server.ports.admin).expect(200);
    send(&server, S3, put("/other", "")).expect(200);
    wait_for("limit on the transfers", || {
        // The port applies its limits when it accepts a connection.
        get("/health").send_to(server.ports.admin).expect(200);
        (1..=64).contains(&connections()).then_some(())
    });
    drop(stalled);
    wait_for("end of the transfers", || (connections() == 0).then_some(()));
    head("/docs/never").send_to(server.ports.s3).expect(404);
}

#[test]
fn a_transfer_survives_the_stalled_requests_of_other_clients() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--trusted-proxies=127.0.0.9"]);
    let content = body(32 << 20, 2);
    put("/docs", "").send_to(server.ports.s3).expect(200);
    put("/docs/large", content.clone()).send_to(server.ports.s3).expect(200);
    let forward = |bytes: &[u8]| {
        let mut connection = Connection::open_from(IpAddr::from([127, 0, 0, 9]), server.ports.admin);
        connection.write(bytes);
        connection
    };
    let mut download = forward(&below(S3, get("/docs/large").unsigned("x-forwarded-for", "192.0.2.1")));
    download.wait_for_response();
    let sign_in = format!(
        "POST {S3}/ HTTP/1.1\r\nHost: proxy.example\r\nX-Forwarded-For: 192.0.2.2\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: 100\r\n\r\n"
    );
    let _stalled = Vec::from_iter((0..100).map(|_| forward(sign_in.as_bytes())));
    let from = |last: u8| Connection::open_from(IpAddr::from([127, 0, 1, last]), server.ports.admin);
    let _idle = Vec::from_iter((1..=200).map(from));
    // The port accepts connections in order, so it has counted all others before this one.
    get("/health").send_to(server.ports.admin).expect(200);
    download.response("GET").expect(200).expect_body(&content);
}

/// Waits until the history of `host` satisfies `condition`.
fn history_with(host: &Setup, what: &str, condition: impl Fn(&LoadHistory) -> bool) -> LoadHistory {
    wait_for(what, || {
        std::thread::sleep(Duration::from_millis(300));
        ApiClient::unsigned(host.admin).call::<GetHistory>(&[]).ok().filter(&condition)
    })
}

/// Returns the bytes received and written during the whole history.
fn bytes_of(history: &LoadHistory) -> (f64, f64) {
    let loads = history.points.iter().filter_map(|point| point.load.as_ref());
    let seconds = history.interval_seconds as f64;
    loads.fold((0.0, 0.0), |(received, written), load| {
        (received + load.received_bytes_per_s * seconds, written + load.written_bytes_per_s * seconds)
    })
}

fn newest(history: &LoadHistory) -> &HistoryPoint {
    history.points.last().expect("an hour of points")
}

#[test]
#[ignore = "slow: waits for several samples"]
fn the_history_of_several_drives_covers_an_hour_and_tells_idle_from_unknown() {
    const BYTES: usize = 16 << 20;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(Topology::Drives, folder.path(), &[]);
    put("/docs", "").send_to(server.ports.s3).expect(200);
    put("/docs/a", body(BYTES, 4)).send_to(server.ports.s3).expect(200);
    let history = history_with(server.setup(), "idle interval after the upload", |history| {
        let (received, written) = bytes_of(history);
        let is_idle = newest(history).load.as_ref().is_some_and(|load| load.requests_per_s == 0.0);
        // With parity, all drives together write more than the client has sent.
        received > BYTES as f64 / 4.0 && written > received && is_idle
    });
    assert!(bytes_of(&history).0 < 1.1 * BYTES as f64, "the upload counts once");
    let oldest = &history.points[0];
    assert_eq!(newest(&history).time_ms - oldest.time_ms, 3_600_000);
    assert!(oldest.load.is_none() && oldest.missing_hosts == [history.hosts[0].id]);
    assert!(history.hosts.len() == 1 && newest(&history).missing_hosts.is_empty());
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn the_history_includes_other_hosts_and_keeps_the_past_of_one_that_is_down() {
    const BYTES: usize = 4 << 20;
    let folder = tempfile::tempdir().expect("a directory");
    let hosts = setup_in(Topology::Hosts, folder.path()).hosts();
    let mut running = Vec::from_iter(hosts.iter().map(|host| must(stria_harness::Server::spawn(host))));
    running.iter_mut().for_each(|host| must(host.wait_for_banner()));
    let (observer, port) = (&hosts[1], hosts[0].listen.port());
    wait_for("bucket", || matches!(put("/docs", "").send_to(port).status, 200 | 409).then_some(()));
    wait_for("upload", || (put("/docs/a", body(BYTES, 5)).send_to(port).status == 200).then_some(()));
    let has_upload = |history: &LoadHistory| bytes_of(history).0 > BYTES as f64 / 4.0;
    let history = history_with(observer, "upload to another host", |history| {
        has_upload(history) && newest(history).missing_hosts.is_empty()
    });
    assert_eq!(Vec::from_iter(history.hosts.iter().map(|host| host.id)), [1, 2, 3]);

    must(running[0].signal("KILL"));
    let history = history_with(observer, "missing host", |history| newest(history).missing_hosts == [1]);
    assert!(has_upload(&history) && newest(&history).load.is_some());
}
