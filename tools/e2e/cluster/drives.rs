//! A server with several drives.

use std::{fs, path::Path, process::Command};

use stria_api::{client, drives::DriveCondition, routes::GetHealth};
use stria_harness::{
    drives::DriveServer,
    server::{metric, signal, stria_command},
    *,
};

const KEYS: u64 = 12;
/// An object of this size does not fit into the buffers of a socket, so its GET stays in flight.
const LARGE_BYTES: usize = 24 << 20;
const EPOLL: &str = "--io-backend=epoll";

fn content(key: u64) -> Vec<u8> {
    body(if key.is_multiple_of(4) { 200_000 } else { 100 }, key)
}

/// Starts a server, and writes the objects that [`expect_objects`] reads.
pub(super) fn start_with_objects(drives: usize, flags: &[&str]) -> DriveServer {
    let server = DriveServer::start(drives, &[&["--pg-count=8"], flags].concat());
    wait_for_redundancy(&server);
    server.send(&put("/kept", "")).expect(200);
    write_objects(&server);
    server
}

pub(super) fn write_objects(server: &DriveServer) {
    for key in 0..KEYS {
        server.send(&put(&format!("/kept/{key}"), content(key))).expect(200);
    }
}

/// Waits until all drives are up and in sync, and returns the drive of the Raft leader.
pub(super) fn wait_for_redundancy(server: &DriveServer) -> usize {
    let status = server.wait_for_status("full redundancy", |status| {
        status.count_drives(|drive| drive.is_up) == server.setup.drive_count
            && status.voters.len() >= 3
            && status.leader.is_some()
            && status.pgs_degraded + status.replicas_missing + status.erasure.degraded_bytes == 0
    });
    usize::from(status.leader.expect("checked above") / 256)
}

/// Waits until the drive runs with another metadata process than `old_pid`.
fn wait_for_restart(server: &DriveServer, nth: usize, old_pid: u32) {
    wait_for("restart of the drive", || (server.metadata_pid(nth) != old_pid).then_some(()));
}

pub(super) fn crash_and_restart(server: &DriveServer, nth: usize) {
    let pid = server.metadata_pid(nth);
    signal(pid, "KILL");
    wait_for_restart(server, nth, pid);
}

/// Sends a request until it gets a response other than 503. The connection must stay open.
fn send_on(connection: &mut Connection, request: &Request) -> Response {
    wait_for("response", || {
        connection.write_all(&request.bytes());
        Some(connection.response(request.method)).filter(|response| response.status != 503)
    })
}

pub(super) fn expect_objects(server: &DriveServer) {
    for key in 0..KEYS {
        server.send(&get(&format!("/kept/{key}"))).expect(200).expect_body(&content(key));
    }
}

#[test]
fn a_destroyed_drive_is_replaced_while_the_server_keeps_serving() {
    let mut server = start_with_objects(3, &[]);
    assert_eq!(server.log().matches("is serving S3").count(), 1);
    let metrics = client::call(server.admin(), "GET", "/metrics").expect("a page");
    assert_eq!(metrics.matches("# TYPE stria_memory_budget_bytes ").count(), 1);
    let [first, second] = [0, 1].map(|nth| server.path(nth).display().to_string());

    server.destroy(&[0]);
    expect_objects(&server);
    let refusal = |words: &[&str], wanted: &str| {
        wait_for(wanted, || server.run(words).expect_err("refused").contains(wanted).then_some(()));
    };
    refusal(&["drive", "remove", &second], "no quorum without drive ");
    refusal(&["drive", "remove", &second], &format!("{second} (id 257)"));
    refusal(&["drive", "add", &first], "stria drive replace");
    wait_for("replacement", || server.run(&["drive", "replace", &first]).ok());
    assert_eq!(server.wait_for_drive(0, DriveCondition::Up).drive_id, Some(769));
    server.wait_for_status("full redundancy", |status| {
        status.drive(1).is_none() && status.replicas_missing == 0
    });

    let logged = server.log().len();
    server.stop();
    assert!(!server.log()[logged..].contains("ERROR"));
    // The server starts without a drive whose secret is damaged, so the new drive is needed.
    fs::write(server.path(1).join("cluster.secret"), "0".repeat(64)).expect("written");
    server.restart();
    assert!(server.log().contains("its cluster.secret differs"));
    expect_objects(&server);
}

/// Stops each of four drives, beginning with the Raft leader's, during a GET of a large object.
fn check_connections_survive(flags: &[&str], ec_threshold: &str) {
    let server = start_with_objects(4, flags);
    server.run(&["cluster", "set", "ec-threshold", ec_threshold]).expect("set");
    let (large, leader) = (body(LARGE_BYTES, 1), wait_for_redundancy(&server));
    server.send(&put("/kept/large", large.clone()).payload(Payload::Unsigned)).expect(200);
    let mut kept_alive = Connection::open_to(server.ports.s3);
    for nth in (leader..leader + 4).map(|nth| nth % 4) {
        wait_for_redundancy(&server);
        let (pid, mut download) = (server.metadata_pid(nth), Connection::open_to(server.ports.s3));
        download.write_all(&get("/kept/large").bytes());
        download.wait_for_response();

        // Without its directory, the drive stays stopped until the download is complete.
        let (path, elsewhere) = (server.path(nth), server.path(nth).with_extension("moved"));
        fs::rename(&path, &elsewhere).expect("moved");
        signal(pid, "KILL");
        server.wait_for_drive(nth, DriveCondition::Failed);
        download.response("GET").expect(200).expect_body(&large);
        for key in 0..KEYS {
            let target = format!("/kept/{key}");
            send_on(&mut kept_alive, &get(&target)).expect(200).expect_body(&content(key));
            send_on(&mut kept_alive, &put(&format!("{target}-{nth}"), "new")).expect(200);
        }
        fs::rename(&elsewhere, &path).expect("moved back");
        wait_for_restart(&server, nth, pid);
    }
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn connections_and_coded_downloads_survive_the_stop_of_each_drive() {
    check_connections_survive(&[], "1M");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn connections_and_replicated_downloads_survive_the_stop_of_each_drive() {
    check_connections_survive(&[EPOLL], "1G");
}

/// Counts the resources that a drive must release when it stops.
fn resources(server: &DriveServer) -> [(&'static str, usize); 4] {
    let list = |folder| fs::read_dir(format!("/proc/{}/{folder}", server.running().pid())).expect("procfs");
    // The kernel and tokio start and end their workers on demand.
    let is_permanent = |name: &String| !name.starts_with("iou-") && !name.starts_with("tokio-");
    let threads = list("task").flatten().filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    [
        ("descriptors", list("fd").count()),
        ("threads", threads.filter(is_permanent).count()),
        ("child processes", server.running().child_pids().len()),
        ("pages of I/O buffers", metric(&server.setup, "stria_buffers_used_bytes", "") as usize / 4096),
    ]
}

fn check_restarts_leak_nothing(flags: &[&str]) {
    const DRIVES: usize = 4;
    /// Each round doubles the delay of a restart.
    const ROUNDS: usize = 2;
    let server = start_with_objects(DRIVES, flags);
    let restart_each_drive = || {
        for nth in 0..DRIVES {
            crash_and_restart(&server, nth);
            write_objects(&server);
            wait_for_redundancy(&server);
        }
    };
    restart_each_drive();
    let before = resources(&server);
    (0..ROUNDS).for_each(|_| restart_each_drive());
    for (nth, (name, before)) in before.into_iter().enumerate() {
        // The counts vary a little, but a leak adds at least one for each restart.
        let is_released = || (resources(&server)[nth].1 < before + ROUNDS * DRIVES / 2).then_some(());
        wait_for(&format!("return from {} to {before} {name}", resources(&server)[nth].1), is_released);
    }
    expect_objects(&server);
}

#[test]
#[ignore = "slow: load"]
fn restarts_of_drives_leak_nothing() {
    check_restarts_leak_nothing(&[]);
}

#[test]
#[ignore = "slow: load"]
fn restarts_of_drives_leak_nothing_with_epoll() {
    check_restarts_leak_nothing(&[EPOLL]);
}

/// Hangs the metadata of a drive, and starts a change that waits for it. Returns the id of the
/// metadata process, and the connection of the change.
fn hang(server: &DriveServer, nth: usize) -> (u32, Connection) {
    let (pid, mut change) = (server.metadata_pid(nth), Connection::open_to(server.ports.s3));
    signal(pid, "STOP");
    change.write_all(&put(&format!("/while-{pid}-hangs"), "").bytes());
    (pid, change)
}

#[test]
#[ignore = "slow: real timeouts"]
fn a_hung_drive_is_restarted() {
    let server = start_with_objects(3, &[]);
    let leader = wait_for_redundancy(&server);
    let (pid, mut change) = hang(&server, leader);
    expect_objects(&server);
    wait_for_restart(&server, leader, pid);
    change.response("PUT");
    wait_for_redundancy(&server);
    server.send(&put("/afterwards", "")).expect(200);
}

#[test]
#[ignore = "slow: real timeouts"]
fn a_hung_drive_that_a_quorum_needs_resumes() {
    let server = start_with_objects(3, &[]);
    // The drive notices the removal although its files stay open.
    fs::remove_dir_all(server.path(0)).expect("removed");
    server.wait_for_drive(0, DriveCondition::Failed);
    write_objects(&server);
    assert!(!server.path(0).exists(), "a missing drive is never created");

    let (pid, _change) = hang(&server, 1);
    wait_for("warning", || server.log().contains("but a quorum needs it").then_some(()));
    server.wait_for_drive(1, DriveCondition::Failed);
    signal(pid, "CONT");
    server.send(&put("/afterwards", "")).expect(200);
    expect_objects(&server);
    assert_eq!(server.metadata_pid(1), pid);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_drive_that_has_caused_two_panics_is_left_out_until_a_quorum_needs_it() {
    let mut server = start_with_objects(3, &[]);
    server.stop();
    fs::write(server.path(0).join("panics"), format!("{}\n", now()).repeat(2)).expect("written");
    server.restart();
    let problem = server.wait_for_drive(0, DriveCondition::Failed).problem.expect("a reason");
    assert!(problem.contains("panic repeatedly"), "{problem}");
    expect_objects(&server);

    server.destroy(&[1]);
    server.wait_for_drive(0, DriveCondition::Up);
    expect_objects(&server);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn panics_on_several_drives_exclude_none() {
    let mut server = start_with_objects(4, &[]);
    server.stop();
    for nth in [0, 1] {
        fs::write(server.path(nth).join("panics"), format!("{}\n", now()).repeat(2)).expect("written");
    }
    server.restart();
    wait_for_redundancy(&server);
    assert_eq!(server.log().matches("another drive has them too").count(), 2);
}

#[test]
#[ignore = "slow: real timeouts"]
fn shutdown_completes_although_a_drive_hangs() {
    let mut server = start_with_objects(3, &[]);
    let _hung = hang(&server, wait_for_redundancy(&server));
    server.stop();
    server.restart();
    expect_objects(&server);
}

#[test]
fn an_added_drive_gets_its_index_memory_from_the_others() {
    let server = start_with_objects(3, &["--index-memory=24M"]);
    let budget = || metric(&server.setup, "stria_index_budget_bytes", "");
    let before = budget();
    assert!(before > 0);
    server.run(&["drive", "add", &server.path(3).display().to_string()]).expect("added");
    server.wait_for_drive(3, DriveCondition::Up);
    assert_eq!(budget(), before);
}

/// Creates a file whose readers block, as on a hung drive.
fn create_fifo(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().expect("mkfifo runs").success());
}

#[test]
#[ignore = "slow: real timeouts"]
fn a_drive_that_hangs_while_it_starts_is_left_out_until_it_responds() {
    let mut server = start_with_objects(3, &[]);
    server.stop();
    let (file, saved) = (server.path(0).join("owners.json"), server.path(0).with_extension("saved"));
    fs::rename(&file, &saved).expect("moved");
    create_fifo(&file);
    server.restart();
    let problem = server.wait_for_drive(0, DriveCondition::Failed).problem;
    assert_eq!(problem.as_deref(), Some("it does not respond"));
    expect_objects(&server);

    let writer = fs::File::options().write(true).open(&file).expect("the server is reading");
    fs::rename(&saved, &file).expect("moved back");
    drop(writer);
    server.wait_for_drive(0, DriveCondition::Up);
}

#[test]
#[ignore = "slow: real timeouts"]
fn a_new_drive_that_hangs_does_not_block_later_commands() {
    let server = start_with_objects(3, &[]);
    let add = |nth| server.run(&["drive", "add", &server.path(nth).display().to_string()]);
    fs::create_dir(server.path(3)).expect("created");
    create_fifo(&server.path(3).join("lock"));
    for expected in ["is added only if", "still being formatted"] {
        let refusal = add(3).expect_err("it hangs");
        assert!(refusal.contains(expected), "{refusal}");
    }
    add(4).expect("added");
    // The hung drive may yet store the id 769.
    assert_eq!(server.wait_for_drive(4, DriveCondition::Up).drive_id, Some(1025));
}

/// Regression: an epoch record that arrived while the log wrote its last marker was never written,
/// and the shutdown waited for it. About one start in four met that race.
#[test]
#[ignore = "slow: a further fault of a cluster"]
fn a_server_stops_while_its_pgs_are_still_peering() {
    for _ in 0..6 {
        DriveServer::start(3, &["--pg-count=8"]).stop();
    }
}

#[test]
fn a_drive_that_the_options_omit_is_reported_as_down() {
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    wait_for_redundancy(&server);
    server.stop();
    server.setup.drive_count = 2;
    server.restart();
    let path = server.path(2).display().to_string();
    assert!(server.log().contains(&format!("WARNING     {path} is not in use")), "{}", server.log());
    assert_eq!(server.wait_for_drive(2, DriveCondition::Missing).drive_id, Some(513));
    assert_eq!(server.drives_down(), [server.path(2)]);
}

#[test]
fn a_start_with_fewer_drives_adds_no_shards() {
    let mut server = DriveServer::start(4, &["--pg-count=8"]);
    wait_for_redundancy(&server);
    server.stop();
    server.setup.drive_count = 3;
    server.restart();
    server.wait_for_drive(0, DriveCondition::Up);
    let volumes = server.path(0).join("volumes");
    assert!(volumes.join("0000").exists() && !volumes.join("0001").exists());
}

#[test]
fn the_removal_of_a_missing_drive_says_how_its_end_shows() {
    let mut server = DriveServer::start(4, &["--pg-count=8"]);
    wait_for_redundancy(&server);
    server.stop();
    server.setup.drive_count = 3;
    server.restart();
    let message = wait_for("the removal", || server.run(&["drive", "remove", "--id=769"]).ok());
    assert!(message.contains("`stria cluster status` no longer lists it"), "{message}");
}

#[test]
fn a_drive_that_is_not_mounted_is_reported_once() {
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    wait_for_redundancy(&server);
    server.stop();
    fs::rename(server.path(1), server.path(1).with_extension("moved")).expect("moved");
    server.restart();
    assert_eq!(server.wait_for_drive(1, DriveCondition::Empty).drive_id, Some(257));
    let status = server.run(&["status"]).expect_err("it needs attention");
    assert!(status.contains("mount it") && !status.contains("drive remove"), "{status}");
}

#[test]
fn no_pg_is_available_while_no_drive_runs() {
    let server = DriveServer::start(3, &["--pg-count=8"]);
    server.destroy(&[0, 1, 2]);
    let admin = client::ApiClient::unsigned(server.admin());
    wait_for("the count", || {
        admin.call::<GetHealth>(&[]).ok()?.details.filter(|details| details.pgs_unavailable == 8)
    });
}

#[test]
fn drive_commands_find_the_server_of_a_directory() {
    let server = DriveServer::start(2, &["--pg-count=8"]);
    let output =
        stria_command().args(["drive", "list", "--data"]).arg(server.path(0)).output().expect("runs");
    let listed = String::from_utf8_lossy(&output.stdout);
    assert!(listed.contains(&server.path(1).display().to_string()), "{output:?}");
}
