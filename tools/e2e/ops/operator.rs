//! Operator workflows: commands that find the server of a data directory, progress reports during
//! shutdown, and errors about immutable options.

use std::{
    fs,
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use stria_harness::{
    server::{Server, admin, refused_with, stria_command},
    *,
};

/// Runs `stria` with these arguments. Returns its exit code and what it printed.
fn stria(args: &[&str]) -> (i32, String) {
    let out = stria_command().args(args).output().expect("it runs");
    let output = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.code().expect("an exit code"), output)
}

fn wait_for(log: &Path, words: &str) {
    let begun = Instant::now();
    loop {
        let output = fs::read_to_string(log).expect("the log");
        if output.contains(words) {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(90), "no '{words}' in: {output}");
        sleep(Duration::from_millis(20));
    }
}

/// Number of requests that the server works on, on all its cores.
fn in_flight(server: &Server) -> usize {
    let metrics = admin(server.ports, "/metrics").expect(200).text();
    let of_core = |line: &str| {
        let (name, count) = line.rsplit_once(' ')?;
        name.starts_with("stria_requests_in_flight{").then(|| count.parse::<usize>().expect("a number"))
    };
    metrics.lines().filter_map(of_core).sum()
}

/// Sends a request without the second half of its body, and waits until the server works on it.
/// Returns the connection and the missing half.
pub fn half_sent(server: &Server, request: &Request) -> (Connection, Vec<u8>) {
    let ((head, body), mut connection) = (request.parts(), Connection::open_to(server.ports.s3));
    let (first, rest) = body.split_at(body.len() / 2);
    connection.write(&head);
    connection.write(first);
    while in_flight(server) != 1 {
        sleep(Duration::from_millis(20));
    }
    (connection, rest.to_vec())
}

#[test]
fn shutdown_reports_progress_and_fails_health_checks() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("log");
    let mut server = Server::start_logged(&folder.path().join("data"), &log);
    wait_for(&log, concat!("stria ", env!("CARGO_PKG_VERSION"), " is serving S3"));
    put("/kept", "").send_to(server.ports.s3).expect(200);
    let (mut slow, rest) = half_sent(&server, &put("/kept/slow", body(200_000, 1)));
    server.signal("INT");
    wait_for(&log, "stopping: 1 request in flight; press Ctrl-C again to stop immediately");
    assert!(admin(server.ports, "/health").expect(503).text().contains("\"status\":\"stopping\""));
    let mut check = Connection::open_to(server.ports.s3);
    check.write(b"GET /-/health HTTP/1.1\r\nhost: x\r\n\r\n");
    assert_eq!(check.response("GET").expect(503).text(), "stopping\n");
    get("/kept/slow").send_to(server.ports.s3).expect_error(503, "ServiceUnavailable");
    slow.write(&rest);
    slow.response("PUT").expect(200);
    assert!(server.wait().success());
}

#[test]
fn second_signal_stops_immediately_without_data_loss() {
    let folder = tempfile::tempdir().expect("a directory");
    let (data, log) = (folder.path().join("data"), folder.path().join("log"));
    let mut server = Server::start_logged_with(&data, &log, &["--shutdown-timeout", "1h"]);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    for nth in 0..50 {
        put(&format!("/kept/{nth}"), body(40_000, nth)).send_to(server.ports.s3).expect(200);
    }
    let _slow = half_sent(&server, &put("/kept/slow", body(200_000, 1)));
    server.signal("TERM");
    wait_for(&log, "stopping: 1 request in flight");
    server.signal("TERM");
    assert!(server.wait().success());
    wait_for(&log, "stopping now");
    let server = Server::start(&data);
    for nth in 0..50 {
        get(&format!("/kept/{nth}")).send_to(server.ports.s3).expect(200).expect_body(&body(40_000, nth));
    }
    get("/kept/slow").send_to(server.ports.s3).expect(404);
}

const COPIED_BYTES: usize = 64 << 20;

/// Starts this many copies of one object, every other one as a part of an upload, and waits until
/// the server works on `served_min` of them: of many copies of one client it refuses some. Returns
/// the targets and connections of the copies, and the id of the upload.
fn copies_in_flight(server: &Server, count: usize, served_min: usize) -> (Vec<(String, Connection)>, String) {
    let port = server.ports.s3;
    let upload = post("/kept/whole?uploads", "").send_to(port).expect(200);
    let id = upload.element("UploadId").expect("an id");
    let copy = |nth: usize| {
        let target = match nth % 2 {
            0 => format!("/kept/copy{nth}"),
            _ => format!("/kept/whole?partNumber={nth}&uploadId={id}"),
        };
        let mut connection = Connection::open_to(port);
        connection.write(&put(&target, "").with("x-amz-copy-source", "/kept/from").bytes());
        (target, connection)
    };
    let copies = (0..count).map(copy).collect();
    stria_harness::wait_for("copies", || (in_flight(server) >= served_min).then_some(()));
    (copies, id)
}

#[test]
#[ignore = "slow: load"]
fn shutdown_waits_for_copies() {
    use stria_harness::multipart::complete;
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Server::start_with(folder.path(), &["--shutdown-timeout", "10m"]);
    let data = body(COPIED_BYTES, 1);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    put("/kept/from", data.clone()).send_to(server.ports.s3).expect(200);
    let (copies, id) = copies_in_flight(&server, 4, 4);
    server.signal("TERM");
    let response = |(target, mut copy): (String, Connection)| (target, copy.response("PUT").expect(200));
    let responses: Vec<_> = copies.into_iter().map(response).collect();
    assert!(server.wait().success());
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let etag = |nth: usize| responses[nth].1.element("ETag").expect("an ETag").replace("&quot;", "\"");
    complete("/kept/whole", &id, &[(1, &etag(1)), (3, &etag(3))]).send_to(port).expect(200);
    get("/kept/whole").send_to(port).expect(200).expect_body(&[&*data, &*data].concat());
    for nth in [0, 2] {
        get(&responses[nth].0).send_to(port).expect(200).expect_body(&data);
    }
}

#[test]
fn shutdown_aborts_copies_after_the_timeout() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = body(COPIED_BYTES, 1);
    let mut server = Server::start_with(folder.path(), &["--shutdown-timeout", "0s"]);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    put("/kept/from", data.clone()).send_to(server.ports.s3).expect(200);
    let (mut copies, _) = copies_in_flight(&server, 24, 12);
    server.signal("TERM");
    assert!(server.wait().success());
    assert!(copies.iter_mut().any(|(_, copy)| copy.try_response("PUT").is_none()), "the stop waited for all");
    let server = Server::start(folder.path());
    get("/kept/from").send_to(server.ports.s3).expect(200).expect_body(&data);
}

/// Regression: the server died with its terminal.
#[test]
#[ignore = "needs the program script"]
fn closing_the_terminal_shuts_down_gracefully() {
    let folder = tempfile::tempdir().expect("a directory");
    // The process is `script`, which closes the server's terminal when it is killed.
    let terminal = r#"exec script --quiet --command "exec $(printf "'%s' " "$@")" /dev/null"#;
    let mut server = Server::start_through(&["sh", "-c", terminal, "sh"], folder.path(), &[]);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    let (mut slow, rest) = half_sent(&server, &put("/kept/slow", body(200_000, 1)));
    server.signal("KILL");
    server.wait();
    let is_stopping = || admin(server.ports, "/health").text().contains("\"status\":\"stopping\"");
    stria_harness::wait_for("stop", || is_stopping().then_some(()));
    slow.write(&rest);
    slow.response("PUT").expect(200);
    let has_ended = || TcpStream::connect(("127.0.0.1", server.ports.admin)).is_err();
    stria_harness::wait_for("end", || has_ended().then_some(()));
}

#[test]
fn commands_find_the_server_of_their_data_directory() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let data = folder.path().to_str().expect("UTF-8");
    // Regression: the options of the command were shown as those of the server.
    let (_, output) = stria(&["tools", "info", "--data", data, "--cores", "1"]);
    let port = format!("127.0.0.1:{}", server.ports.admin);
    assert!(output.contains(&port) && output.contains("state           ok"), "{output}");
    assert!(output.contains("cores           2\n"), "{output}");
    let (code, output) = stria(&["scrub", "--shallow", "--data", data]);
    assert!(code == 0 && output.contains(": last deep ") && !output.contains('{'), "{output}");
    let (code, output) = stria(&["scrub", "--json", "--data", data]);
    assert!(code == 0 && output.contains("\"shards\": ["), "{output}");
    let other = Server::start(&folder.path().join("other"));
    let other = format!("127.0.0.1:{}", other.ports.admin);
    let (code, output) = stria(&["scrub", "--data", data, "--admin-listen", &other]);
    assert!(code == 1 && output.contains("another server"), "{output}");
    let metrics = admin(server.ports, "/metrics").expect(200).text();
    let free =
        metrics.lines().filter_map(|line| line.strip_prefix("stria_volume_free_bytes{")?.rsplit(' ').next());
    let free: Vec<f64> = free.map(|bytes| bytes.parse().expect("a number")).collect();
    assert!(
        free.len() == 2 && free.iter().all(|bytes| *bytes > 1e8),
        "an empty server has free space: {free:?}"
    );
}

#[test]
fn bodies_of_up_to_32_kib_after_encryption_are_stored_in_the_log() {
    const INLINE_BYTES_MAX: usize = 32 << 10;
    const TAG_BYTES: usize = 16;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/sized", "").send_to(port).expect(200);
    for (key, bytes) in [("largest", INLINE_BYTES_MAX), ("larger", INLINE_BYTES_MAX + 1)] {
        put(&format!("/sized/plain-{key}"), body(bytes, 1)).send_to(port).expect(200);
        let encrypted = put(&format!("/sized/encrypted-{key}"), body(bytes - TAG_BYTES, 1));
        encrypted.with("x-amz-server-side-encryption", "AES256").send_to(port).expect(200);
    }
    server.stop();
    let data = folder.path().to_str().expect("UTF-8");
    for form in ["plain", "encrypted"] {
        for (key, kind) in [("largest", "in the log"), ("larger", "extent")] {
            let object = format!("sized/{form}-{key}");
            let (code, output) = stria(&["tools", "inspect", data, "key", &object, "--json"]);
            assert!(code == 0 && output.contains(&format!(r#""kind": "{kind}""#)), "{output}");
        }
    }
}

#[test]
fn inspect_shows_parts_and_reports_missing_objects() {
    use stria_harness::multipart::{PART_BYTES, complete};
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/looked", "").send_to(port).expect(200);
    let id = post("/looked/at?uploads", "").send_to(port).expect(200).element("UploadId").expect("an id");
    let send = |number: u32, bytes: usize| {
        let target = format!("/looked/at?partNumber={number}&uploadId={id}");
        put(&target, body(bytes, 1)).send_to(port).expect(200).must("etag").to_owned()
    };
    let etags = [send(1, PART_BYTES), send(2, 100)];
    complete("/looked/at", &id, &[(1, &etags[0]), (2, &etags[1])]).send_to(port).expect(200);
    server.stop();
    let data = folder.path().to_str().expect("UTF-8");
    let (code, output) = stria(&["tools", "inspect", data, "key", "looked/at"]);
    assert!(code == 0 && output.contains("in its parts") && !output.contains("no body"), "{output}");
    assert!(output.contains("part 1 of upload") && output.contains("part 2 of upload"), "{output}");
    let (code, output) = stria(&["tools", "inspect", data, "key", "looked/for"]);
    assert!(code == 1 && output.contains("has no object for of bucket looked"), "{output}");
    let text = folder.path().join("text");
    fs::write(&text, vec![b'x'; 5 << 20]).expect("written");
    for nothing in [text.to_str().expect("UTF-8"), "/nowhere"] {
        let (code, output) = stria(&["tools", "inspect", nothing]);
        assert!(code == 1 && output.contains("is not a store"), "{output}");
    }
}

#[test]
fn start_reports_immutable_options_and_missing_files() {
    let folder = tempfile::tempdir().expect("a directory");
    let (data, log) = (folder.path().join("data"), folder.path().join("log"));
    let refused =
        |flags: &[&str]| refused_with(&data, &flags.iter().map(|&f| f.to_owned()).collect::<Vec<_>>());
    Server::start_with(&data, &["--pg-count", "64"]).stop();
    assert!(
        refused(&["--pg-count", "128"])
            .contains("pg-count is fixed when a store is created, and this one was created with 64")
    );
    Server::start_with(&data, &["--pg-count", "64"]).stop();
    let keys = data.join("encryption.keys");
    fs::set_permissions(&keys, fs::Permissions::from_mode(0o644)).expect("changed");
    Server::start_logged(&data, &log).stop();
    wait_for(&log, "chmod 600");
    fs::rename(&keys, folder.path().join("away")).expect("moved");
    let output = refused(&[]);
    assert!(
        output.contains("encryption.keys is missing") && output.contains("restore it from a backup"),
        "{output}"
    );
    let output = refused(&["--tls-cert", "/nowhere", "--tls-key", "/nowhere"]);
    assert!(output.contains("cannot read /nowhere"), "{output}");
}

/// Regression: every start took another segment for the log, so 25 small objects occupied hundreds
/// of megabytes after five starts.
#[test]
fn restarts_use_no_space() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().to_str().expect("UTF-8");
    for life in 0..4 {
        let server = Server::start(folder.path());
        put("/tiny", "").send_to(server.ports.s3).expect(200);
        for nth in 0..20 {
            put(&format!("/tiny/{life}-{nth}"), body(100, nth)).send_to(server.ports.s3).expect(200);
        }
        server.stop();
        let (code, output) = stria(&["tools", "inspect", data, "map", "--json"]);
        assert!(code == 0 && output.matches("\"use\": \"log\"").count() == 2, "one for each shard: {output}");
    }
}
