//! The server log: levels per module, request ids, and its file.

use std::{
    fs::{self, OpenOptions},
    io::{BufRead, BufReader},
    path::Path,
    process::Command,
};

use serde_json::Value;
use stria_harness::{
    server::{self, Server, metric},
    *,
};

/// Enables only the event of a failed request.
const FAILURES: &str = "--log-level=off,stria_gateway::conn=debug";

/// Sends a request that fails, and returns its id.
fn fail(server: &Server) -> String {
    get("/missing/key").send_to(server.ports.s3).expect(404).must("x-amz-request-id").to_owned()
}

fn file_flag(path: &Path) -> String {
    format!("--log-file={}", path.display())
}

#[test]
fn rust_log_selects_modules() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let through = ["env", "RUST_LOG=off,stria_gateway::conn=debug"];
    let server = Server::start_through(&through, &folder.path().join("data"), &[&file_flag(&log)]);
    let id = fail(&server);
    server.stop();
    let text = fs::read_to_string(log).unwrap();
    assert!(text.contains(&id) && text.lines().all(|line| line.contains(" DEBUG request failed ")), "{text}");
}

#[test]
fn only_the_events_of_a_request_have_its_id() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let flags = ["--log-level=trace", "--log-format=json", "--cores=1"];
    let server = Server::start_logged_with(&folder.path().join("data"), &log, &flags);
    let ids = [fail(&server), fail(&server)];
    let text = wait_for("a later job on the same core", || {
        let text = fs::read_to_string(&log).unwrap();
        text.split_once(&ids[1])?.1.contains("background job has run").then_some(())?;
        text.ends_with('\n').then_some(text)
    });
    let events = Vec::from_iter(text.lines().map(|line| serde_json::from_str::<Value>(line).expect(line)));
    for id in ids {
        let of_request = Vec::from_iter(events.iter().filter(|event| event["request_id"] == *id));
        assert!(matches!(of_request[..], [event] if event["code"] == "NoSuchBucket"), "{id}: {text}");
    }
}

#[test]
fn the_log_file_is_rotated_and_reopened() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let read = |name: &str| fs::read_to_string(path(name)).unwrap_or_default();
    let flags = [&file_flag(&path("log")), "--log-level=debug", "--log-max-size=4K", "--log-keep=2"];
    let server = Server::start_logged_with(&path("data"), &path("output"), &flags);
    let ids = Vec::from_iter((0..150).map(|_| format!(" request_id={}\n", fail(&server))));
    let all = || ["log.2", "log.1", "log"].map(read).concat();
    wait_for("the last event", || all().contains(&ids[149]).then_some(()));
    assert!(!all().contains(&ids[0]) && !path("log.3").exists());
    assert!(["log.1", "log.2"].iter().all(|name| (1..=4096).contains(&read(name).len())));

    fs::rename(path("log"), path("moved")).unwrap();
    server.signal("HUP");
    wait_for("a new file", || path("log").exists().then_some(()));
    let id = fail(&server);
    server.stop();
    assert!(read("log").contains(&id), "{}", all());
    assert!(!read("output").contains("request failed"));
}

#[test]
fn a_hung_log_file_delays_no_request() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    assert!(Command::new("mkfifo").arg(&log).status().unwrap().success());
    let pipe = OpenOptions::new().read(true).write(true).open(&log).unwrap();
    let server = Server::start_with(&folder.path().join("data"), &[&file_flag(&log), FAILURES]);
    // These events exceed the 64 KiB of the pipe, which is not read yet.
    (0..700).for_each(|_| drop(fail(&server)));
    let last = fail(&server);
    let lines = BufReader::new(pipe).lines().map(Result::unwrap).take_while(|line| !line.contains(&last));
    assert!(lines.map(|line| line.len()).sum::<usize>() > 64 << 10);
}

#[test]
fn events_that_a_full_disk_refuses_are_counted_and_go_to_standard_error() {
    let folder = tempfile::tempdir().unwrap();
    let output = folder.path().join("output");
    let flags = ["--log-file=/dev/full", "--log-level=warn,stria_gateway::conn=debug"];
    let server = Server::start_logged_with(&folder.path().join("data"), &output, &flags);
    let id = fail(&server);
    let is_shown = |text: String| text.contains(&id) && text.contains("of the server log: No space left");
    wait_for("the event and the reason", || is_shown(fs::read_to_string(&output).unwrap()).then_some(()));
    assert!(metric(server.setup(), "stria_server_log_dropped_total", "") > 0);
}

#[test]
fn a_refused_start_is_explained_in_the_file_and_on_standard_error() {
    let folder = tempfile::tempdir().unwrap();
    let (data, log) = (folder.path().join("data"), folder.path().join("log"));
    let refusal = server::refused_with(&data, &[file_flag(&log.join("missing"))]);
    assert!(refusal.contains("hint: set --log-file"), "{refusal}");
    let _owner = Server::start(&data);
    let refusal = server::refused_with(&data, &[file_flag(&log)]);
    let reason = refusal.lines().find_map(|line| line.strip_prefix("error: ")).expect(&refusal);
    assert!(fs::read_to_string(log).unwrap().contains(&format!("ERROR {reason}")), "{refusal}");
}
