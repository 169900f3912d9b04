//! HTTPS: the same responses under TLS, certificates that change while the server runs, and the
//! error that a client of plain HTTP gets.

use std::{path::Path, time::Duration};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use stria_harness::{
    iam::{document, statement},
    server::{self, Server, Topology, topology},
    tls::{FIXTURES, connect},
    *,
};
use tempfile::TempDir;

/// Puts a certificate and its key where the server looks.
fn install(folder: &Path, name: &str) {
    for (from, to) in [("pem", "cert.pem"), ("key", "key.pem")] {
        std::fs::copy(format!("{FIXTURES}/{name}.{from}"), folder.join(to)).expect("copied");
    }
}

fn flags(folder: &Path) -> [String; 4] {
    let path = |name: &str| folder.join(name).display().to_string();
    ["--tls-cert".into(), path("cert.pem"), "--tls-key".into(), path("key.pem")]
}

/// A server with the first certificate, and the folder that holds it and the data.
fn start() -> (TempDir, Server) {
    start_in(topology())
}

fn start_in(topology: Topology) -> (TempDir, Server) {
    let folder = tempfile::tempdir().expect("a directory");
    install(folder.path(), "first");
    let flags = flags(folder.path());
    let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    flags.extend(["--ssec-over-http", "false"]);
    let server = Server::start_in(topology, &folder.path().join("data"), &flags);
    (folder, server)
}

fn ask(connection: &mut Connection, request: &Request) -> Response {
    connection.write(&request.bytes());
    connection.response(request.method)
}

#[test]
fn responses_are_the_same_under_tls() {
    let (_folder, server) = start();
    let mut connection = connect(server.ports.s3);
    ask(&mut connection, &put("/secret", "")).expect(200);
    for bytes in [0, 1, 4096, 16_384, 40_000, 300_000, 3 << 20] {
        let sent = body(bytes, 1);
        ask(&mut connection, &put("/secret/k", sent.clone())).expect(200);
        ask(&mut connection, &get("/secret/k")).expect(200).expect_body(&sent);
        if bytes > 20 {
            let range = get("/secret/k").with("range", "bytes=7-19");
            ask(&mut connection, &range).expect(206).expect_body(&sent[7..20]);
        }
    }
    // Both requests are sent before the first response is read.
    let (one, two) = (head("/secret/k"), get("/secret?list-type=2"));
    connection.write(&[one.bytes(), two.bytes()].concat());
    connection.response("HEAD").expect(200);
    assert_eq!(elements(&connection.response("GET").expect(200).text(), "Key"), ["k"]);
    // SSE-C keys are accepted, because TLS protects them.
    let keyed = put("/secret/own", "text")
        .with("x-amz-server-side-encryption-customer-algorithm", "AES256")
        .with("x-amz-server-side-encryption-customer-key", "MzJieXRlc2xvbmdzZWNyZXRrZXltdXN0cHJvdmlkZWQ=")
        .with("x-amz-server-side-encryption-customer-key-md5", "7PpPLAK26ONlVUGOWlusfg==");
    ask(&mut connection, &keyed).expect(200);
    // The server ends TLS with `close_notify` before it closes the connection; without it, the next
    // line panics.
    ask(&mut connection, &get("/secret/k").unsigned("connection", "close")).expect(200);
    assert!(connection.is_closed());
    server.stop();
}

#[test]
fn encrypted_copies_for_stalled_readers_count_against_the_budget() {
    // With several drives, the budget is too large for these readers to exhaust it.
    let (_folder, server) = start_in(Topology::Drive);
    ask(&mut connect(server.ports.s3), &put("/hot", "")).expect(200);
    ask(&mut connect(server.ports.s3), &put("/hot/k", body(1 << 20, 1))).expect(200);
    // Once every core has cached the body, its readers hold no I/O buffer.
    for _ in 0..32 {
        ask(&mut connect(server.ports.s3), &get("/hot/k")).expect(200);
    }
    let stall = |_| {
        let mut connection = connect(server.ports.s3);
        // The responses exceed the buffers of the sockets.
        connection.write(&get("/hot/k").bytes().repeat(8));
        connection
    };
    let _stalled = Vec::from_iter((0..200).map(stall));
    wait_for("eviction", || {
        // The client has used up its share until then.
        let is_served = ask(&mut connect(server.ports.s3), &head("/hot/k")).status == 200;
        let evicted = server::metric(server.running.setup(), "stria_connections_evicted_total", "");
        (is_served && evicted > 0).then_some(())
    });
}

#[test]
fn policies_see_the_tls_version() {
    let (_folder, server) = start();
    let mut connection = connect(server.ports.s3);
    ask(&mut connection, &put("/docs", "")).expect(200);
    for (least, status) in [("1.3", 404), ("1.4", 403)] {
        let mut deny = statement("Deny", "s3:GetObject", "arn:aws:s3:::docs/*");
        deny["Principal"] = "*".into();
        deny["Condition"] = serde_json::json!({ "NumericLessThan": { "s3:TlsVersion": least } });
        ask(&mut connection, &put("/docs?policy", document(deny))).expect(204);
        ask(&mut connection, &get("/docs/k")).expect(status);
    }
}

#[test]
fn plain_http_on_the_tls_port_gets_an_error() {
    let (_folder, server) = start();
    let refused = get("/").send_to(server.ports.s3).expect_error(400, "InvalidRequest");
    assert!(refused.text().contains("https://"), "{}", refused.text());
    server.stop();
}

/// Bytes that a client sends after it has ended TLS belong to no request, and must not keep a core
/// busy. The TLS library takes 4 KiB at once, so the test sends more.
#[test]
fn bytes_after_close_notify_are_handled() {
    let (_folder, server) = start();
    let mut connection = connect(server.ports.s3);
    ask(&mut connection, &get("/")).expect(200);
    connection.send_close_notify_and(&[0; 8 << 10]);
    assert!(connection.is_closed());
    server.stop();
}

#[test]
fn certificate_reloads_without_a_restart() {
    let (folder, server) = start();
    let shown = || {
        let mut connection = connect(server.ports.s3);
        ask(&mut connection, &get("/")).expect(200);
        connection.tls().peer_certificates().expect("one")[0].clone().into_owned()
    };
    let file =
        |name: &str| CertificateDer::from_pem_file(format!("{FIXTURES}/{name}.pem")).expect("a certificate");
    assert_eq!(shown(), file("first"));
    install(folder.path(), "second");
    let deadline = std::time::Instant::now() + Duration::from_secs(90);
    while shown() != file("second") {
        assert!(std::time::Instant::now() < deadline, "the old certificate is still shown");
        std::thread::sleep(Duration::from_millis(200));
    }
    server.stop();
}

#[test]
fn invalid_tls_configuration_fails_the_start() {
    let folder = tempfile::tempdir().expect("a directory");
    install(folder.path(), "first");
    let data = folder.path().join("data");
    let refused = |flags: &[String]| server::refused(&server::setup_in(topology(), &data).with_flags(flags));
    std::fs::copy(format!("{FIXTURES}/second.key"), folder.path().join("key.pem")).expect("copied");
    let output = refused(&flags(folder.path()));
    assert!(output.contains("with its key") && output.contains("--tls-key"), "{output}");
    std::fs::write(folder.path().join("key.pem"), "nothing").expect("written");
    let output = refused(&flags(folder.path()));
    assert!(output.contains("is not a private key"), "{output}");
    let output = refused(&flags(folder.path())[..2]);
    assert!(output.contains("only one of tls-cert and tls-key is set"), "{output}");
}
