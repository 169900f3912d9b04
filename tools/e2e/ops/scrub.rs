//! Scrubbing: bits flipped under a running server are found, repaired where another copy exists,
//! reported where none does, and never served.

use std::time::{Duration, Instant};

use stria_harness::{
    server::{Server, stria_command},
    volumes::{flip_at, places, volumes},
    *,
};

const FAST: [&str; 6] = ["--scrub-period", "1s", "--scrub-shallow-period", "1s", "--scrub-share", "100"];
const FOUND_SECONDS_MAX: u64 = 120;

fn stria(args: &[&str]) -> String {
    let out = stria_command().args(args).output().expect("runs");
    String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr)
}

/// Waits until the page `/scrub` of the admin port satisfies `wanted`, and returns the page.
#[track_caller]
fn wait_for(server: &Server, wanted: impl Fn(&str) -> bool) -> String {
    let deadline = Instant::now() + Duration::from_secs(FOUND_SECONDS_MAX);
    loop {
        let output = get("/scrub").for_admin().send_to(server.ports.admin).expect(200).text();
        if wanted(&output) {
            return output;
        }
        assert!(Instant::now() < deadline, "not within {FOUND_SECONDS_MAX} s: {output}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn has(output: &str, kind: &str, repaired: bool) -> bool {
    let page: serde_json::Value = serde_json::from_str(output).expect("JSON");
    let damage = page["corruptions"].as_array().expect("a list");
    damage.iter().any(|one| one["kind"] == kind && one["repaired"] == repaired)
}

#[test]
fn corrupt_bodies_are_reported_and_never_served() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &FAST);
    let port = server.ports.s3;
    put("/scrubbed", "").send_to(port).expect(200);
    for (name, bytes) in [("small", 2_000), ("large", 500_000), ("sound", 70_000)] {
        put(&format!("/scrubbed/{name}"), body(bytes, bytes as u64)).send_to(port).expect(200);
    }
    for bytes in [2_000, 500_000] {
        let (volume, at) = places(folder.path(), &body(bytes, bytes as u64)[1_000..1_100]).swap_remove(0);
        flip_at(&volume, at + 50);
    }
    let two = |output: &str| output.matches("\"kind\":\"body\"").count() == 2;
    wait_for(&server, two);
    for (name, bytes) in [("small", 2_000), ("large", 500_000)] {
        // The cache may still have the body, which was verified when it was read; reading it from
        // the volume fails.
        let response = get(&format!("/scrubbed/{name}")).send_to(port);
        assert!(response.status == 500 || response.body == body(bytes, bytes as u64), "{name}");
    }
    get("/scrubbed/sound").send_to(port).expect(200).expect_body(&body(70_000, 70_000));
    let admin = format!("127.0.0.1:{}", server.ports.admin);
    let data = folder.path().to_str().expect("UTF-8");
    let output = stria(&["tools", "info", "--data", data, "--admin-listen", &admin]);
    assert!(output.contains("object data is corrupt") && output.contains("placement group"), "{output}");
    let scrub_status =
        || stria_command().args(["scrub", "--data", data]).output().expect("runs").status.code();
    assert_eq!(scrub_status(), Some(3));
    let health = get("/health").send_to(server.ports.admin).expect(200).text();
    assert!(health.contains(r#""status":"degraded""#) && health.contains(r#"unrepaired":2"#), "{health}");
    let metrics = get("/metrics").send_to(server.ports.admin).expect(200).text();
    let found: f64 = metrics
        .lines()
        .filter(|line| line.starts_with("stria_corruptions_found_total") && line.contains("kind=\"body\""))
        .map(|line| line.rsplit(' ').next().and_then(|n| n.parse::<f64>().ok()).expect("a number"))
        .sum();
    assert_eq!(found, 2.0);
    // When the corrupt objects are deleted, their corruption is not reported any more.
    for name in ["small", "large"] {
        delete(&format!("/scrubbed/{name}")).send_to(port).expect(204);
    }
    wait_for(&server, |output| output.contains("\"corruptions\":[]"));
    assert_eq!(scrub_status(), Some(0));
}

/// A standalone server responded with 500, and reported no problem until a deep scrub came by.
#[test]
fn a_read_of_a_corrupt_body_is_reported_without_a_scrub() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/read", "").send_to(port).expect(200);
    let sizes = [2_000, 500_000];
    for bytes in sizes {
        put(&format!("/read/{bytes}"), body(bytes, bytes as u64)).send_to(port).expect(200);
    }
    // The restart empties the cache, and drops the sample of writes that are read back.
    server.stop();
    let server = Server::start(folder.path());
    post("/scrub/pause", "").for_admin().send_to(server.ports.admin).expect(202);
    for bytes in sizes {
        let (volume, at) = places(folder.path(), &body(bytes, bytes as u64)[1_000..1_100]).swap_remove(0);
        flip_at(&volume, at + 50);
        get(&format!("/read/{bytes}")).send_to(server.ports.s3).expect(500);
    }
    wait_for(&server, |output| output.matches("\"kind\":\"body\"").count() == 2);
    let status = stria(&["status", "--data", folder.path().to_str().expect("UTF-8")]);
    assert!(status.contains("has found corruption"), "{status}");
}

#[test]
fn redundant_structures_and_runs_are_repaired() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/repaired", "").send_to(server.ports.s3).expect(200);
    for i in 0..50 {
        put(&format!("/repaired/key-{i}"), body(100, i)).send_to(server.ports.s3).expect(200);
    }
    server.stop();
    let server = Server::start(folder.path());
    let admin = format!("127.0.0.1:{}", server.ports.admin);
    let volume = volumes(folder.path()).swap_remove(0);
    for at in [4096 + 40, (4 << 20) - 100, (1 << 20) + 30] {
        flip_at(&volume, at);
    }
    for (volume, at) in places(folder.path(), b"STRIAMAN").into_iter().step_by(2) {
        flip_at(&volume, at + 70);
    }
    let (run, at) = places(folder.path(), b"STRIARUN").swap_remove(0);
    flip_at(&run, at + 70);
    let output = stria(&["scrub", "--shallow", "--admin-listen", &admin]);
    assert!(output.contains("started"), "{output}");
    for kind in ["superblock", "map", "manifest", "run"] {
        wait_for(&server, |output| has(output, kind, true));
    }
    // The checkpoint that replaces the corrupt run may still be being written.
    std::thread::sleep(Duration::from_secs(2));
    stria(&["scrub", "--shallow", "--admin-listen", &admin]);
    wait_for(&server, |output| output.contains("\"corruptions\":[]"));
    server.stop();
    let output = stria(&["fsck", "--data", folder.path().to_str().expect("UTF-8")]);
    assert!(output.contains("corruption      none"), "{output}");
}

#[test]
fn lost_write_is_detected_within_a_minute() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--scrub-readback", "1"]);
    let port = server.ports.s3;
    put("/fresh", "").send_to(port).expect(200);
    // On a busy machine, the server may read the write back before the bit is flipped; then the
    // next write is tried.
    for i in 0..10 {
        put(&format!("/fresh/key-{i}"), body(3_000, i)).send_to(port).expect(200);
        let (volume, at) = places(folder.path(), &body(3_000, i)[100..200]).swap_remove(0);
        flip_at(&volume, at);
        let deadline = Instant::now() + Duration::from_secs(15);
        let output =
            wait_for(&server, |output| has(output, "fresh-write", false) || Instant::now() > deadline);
        if has(&output, "fresh-write", false) {
            return;
        }
    }
    panic!("ten lost writes, and none was found");
}

#[test]
fn only_trusted_requests_start_a_scrub() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    post("/scrub/deep", "").send_anonymously_to(server.ports.admin).expect(403);
    get("/scrub/deep").send_to(server.ports.admin).expect(405);
    post("/scrub/deep", "").for_admin().send_to(server.ports.admin).expect(202);
}

#[test]
fn a_deep_scrub_is_paused_and_resumed() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let admin = format!("--admin-listen=127.0.0.1:{}", server.ports.admin);
    post("/scrub/pause", "").send_anonymously_to(server.ports.admin).expect(403);
    let output = stria(&["scrub", "--pause", &admin]);
    assert!(output.contains("deep scrub PAUSED"), "{output}");
    let jobs = get("/jobs").for_admin().send_to(server.ports.admin).expect(200).text();
    assert!(jobs.contains(r#""state":"paused""#), "{jobs}");
    let output = stria(&["scrub", "--resume", &admin]);
    assert!(output.contains("deep scrub resumed") && !output.contains("PAUSED"), "{output}");
}
