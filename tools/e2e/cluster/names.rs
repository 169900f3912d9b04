//! Operators see the host and the drives of a server by name and path.

use std::fs;

use serde_json::Value;
use stria_api::{client, cluster::DriveRole, drives::DriveCondition};
use stria_harness::{Scratch, isolated_command};
use stria_harness::{drives::DriveServer, server::signal, *};

/// Starts a server on the host `alpha`, and returns it with the paths of its drives.
fn start() -> (DriveServer, [String; 3]) {
    let server = DriveServer::start(3, &["--pg-count=8", "--location=host=alpha"]);
    server.send(&put("/named", "")).expect(200);
    server.send(&put("/named/key", body(5_000, 1))).expect(200);
    let paths = [0, 1, 2].map(|nth| server.path(nth).display().to_string());
    (server, paths)
}

/// Runs a command without the server's options. Returns its exit code and its output.
fn run_alone(server: &DriveServer, words: &[&str]) -> (Option<i32>, String) {
    let ended = isolated_command(&server.setup.binary).args(words).output().expect("it runs");
    (ended.status.code(), String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned())
}

#[track_caller]
fn expect_line(text: &str, parts: &[&str]) {
    assert!(text.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?} in\n{text}");
}

#[test]
fn commands_and_metrics_name_every_drive() {
    let (server, paths) = start();
    let run = |words: &[&str]| server.run(words).expect("it succeeds");
    let metrics = client::call(server.admin(), "GET", "/metrics").expect("a page");
    let explained = server.send(&get("/named/key").with("x-stria-explain", "1")).expect(200);
    let (status, pg, scrub) = (run(&["cluster", "status"]), run(&["cluster", "pg", "0"]), run(&["scrub"]));
    // Each drive reports its space with a heartbeat.
    let read_info = || run_alone(&server, &["tools", "info", "--data", &paths[0]]).1;
    let has_space = |info: &String| info.matches("% full").count() >= paths.len();
    let info = stria_harness::wait_for("the space of all drives", || Some(read_info()).filter(has_space));
    let top: Value = serde_json::from_str(&run(&["top", "--json"])).expect("JSON");
    for (nth, path) in paths.iter().enumerate() {
        let id = 1 + 256 * nth;
        expect_line(&status, &[path, &format!(" {id}  up")]);
        expect_line(&pg, &["alpha  ", path]);
        expect_line(&scrub, &[path, "last deep"]);
        expect_line(&info, &[&format!("{path}: up, id {id}"), "% full"]);
        expect_line(explained.must("x-stria-path"), &[&format!("alpha:{path}")]);
        let labels = format!("drive_id=\"{id}\",host=\"alpha\",drive=\"{path}\"");
        expect_line(&metrics, &[&format!("stria_cluster_drive_up{{{labels}}} 1")]);
        let writes = format!("stria_drive_io_duration_seconds_count{{drive=\"{path}\",kind=\"write\"}} ");
        assert!(metrics.lines().filter_map(|line| line.strip_prefix(&writes)).any(|count| count != "0"));
        assert_eq!(top["drives"][nth]["drive"], **path);
        assert!(top["drives"][nth]["free_bytes"].as_u64() > Some(0), "{top}");
    }
}

#[test]
fn commands_accept_the_name_of_a_drive_instead_of_its_id() {
    let (server, paths) = start();
    let wait_for_state = |state| {
        server
            .wait_for_status("the new state", |status| status.drive(257).is_some_and(|it| it.state == state));
    };
    let [first, second, third] =
        [0, 1, 2].map(|nth| format!("drive alpha:{} (id {})", paths[nth], 1 + 256 * nth));
    let drained = server.run(&["cluster", "drain", &format!("alpha:{}", paths[1])]).expect("accepted");
    expect_line(&drained, &[&format!("draining {second}")]);
    expect_line(&drained, &["Do NOT stop"]);
    expect_line(&drained, &[&format!("repeat the command for {first}, {third}")]);
    wait_for_state(DriveRole::Drained);
    let refused = server.run(&["cluster", "ok-to-stop", "1"]).expect_err("it is the only server");
    expect_line(&refused, &[&first, &second, &third, "cannot be stopped"]);
    server.run(&["cluster", "activate", &paths[1]]).expect("accepted");
    wait_for_state(DriveRole::Active);
    let refusal = |verb: &str, host: &str| {
        server.run(&["drive", verb, &format!("{host}:{}", paths[1])]).expect_err("refused")
    };
    expect_line(&refusal("add", "alpha"), &["already a drive of the cluster (id 257)"]);
    expect_line(&refusal("replace", "beta"), &["does not belong to this host, which is alpha"]);
    expect_line(&refusal("remove", "beta"), &["no host or drive is named"]);
    let refusal = |name| server.run(&["cluster", "remove-node", name]).expect_err("refused");
    expect_line(&refusal("alpha"), &[&format!("could mean {first} or {second} or {third}")]);
    expect_line(&refusal("/nowhere"), &["no host or drive is named"]);
}

#[test]
fn the_log_names_the_drive_that_an_event_is_about() {
    let (server, paths) = start();
    let drive = format!("drive={}", paths[1]);
    let wait_for_line = |message: &str| {
        let is_meant = |line: &str| line.contains(message) && line.contains(&drive);
        wait_for(message, || server.log().lines().any(is_meant).then_some(()));
    };
    signal(server.wait_for_drive(1, DriveCondition::Up).pid.expect("a process"), "KILL");
    wait_for_line("drive is down drive_id=257 host=alpha");
    wait_for_line("drive is in service again");
}

#[test]
fn one_drive_is_copied_and_all_are_checked() {
    let (mut server, paths) = start();
    let folder = Scratch::new().expect("a folder");
    let copy = folder.path().join("copy").display().to_string();
    server.stop();
    let (code, output) = run_alone(&server, &["tools", "copy", &copy, "--data", &paths[1]]);
    assert_eq!(code, Some(0), "{output}");
    let (code, output) = run_alone(&server, &["fsck", &paths[0], &paths[2], &copy]);
    assert_eq!(code, Some(0), "{output}");
    expect_line(&output, &[&copy, "clean"]);

    fs::remove_dir_all(&paths[0]).expect("removed");
    let drives = paths.each_ref().map(|path| format!("--drive={path}"));
    let (code, output) = run_alone(&server, &["fsck", &drives[0], &drives[1], &drives[2]]);
    assert_eq!(code, Some(1), "{output}");
    for (path, result) in paths.iter().zip(["NOT CHECKED", "clean", "clean"]) {
        expect_line(&output, &[path, result]);
    }
    let (_, info) = run_alone(&server, &["tools", "info", &drives[0], &drives[1], &drives[2]]);
    assert_eq!((info.matches("not mounted").count(), info.matches("8 PGs").count()), (1, 2), "{info}");
}
