//! A store grows from one data directory to several drives and hosts, while a client uses it.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use stria_api::{cluster::ClusterStatus, drives::DriveCondition};
use stria_harness::{
    drives::DriveServer,
    hosts::Hosts,
    server::{Setup, Topology, refused},
    *,
};

use super::drives::crash_and_restart;

/// The client's pause between two objects, which keeps its load low.
const PAUSE: Duration = Duration::from_millis(100);
const ENCRYPTED: &str = "/kept/encrypted";

/// Some objects are inline, some are replicated, and some are large enough for erasure coding.
fn content(key: u64) -> Vec<u8> {
    let bytes = match key % 32 {
        0 => 1_100_000,
        1..8 => 40_000,
        _ => 100,
    };
    body(bytes, key)
}

/// Sends a request until it gets a response other than 503, also across a restart.
fn send(port: u16, request: &Request) -> Response {
    wait_for("response", || {
        let mut connection = Connection::try_open_to(port)?;
        connection.write(&request.bytes());
        connection.try_response(request.method).filter(|response| response.status != 503)
    })
}

fn expect_object(port: u16, key: u64) {
    send(port, &get(&format!("/kept/{key}"))).expect(200).expect_body(&content(key));
}

/// The state of a client that writes the keys 0, 1, ..., and reads an older one after each.
#[derive(Default)]
struct Load {
    acknowledged: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    fn run(&self, port: u16) {
        for key in (0..).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            send(port, &put(&format!("/kept/{key}"), content(key))).expect(200);
            self.acknowledged.store(key + 1, Ordering::Relaxed);
            expect_object(port, key / 2);
            thread::sleep(PAUSE);
        }
    }

    fn wait_for_writes(&self) {
        let wanted = self.acknowledged.load(Ordering::Relaxed) + 8;
        wait_for("writes", || (self.acknowledged.load(Ordering::Relaxed) >= wanted).then_some(()));
    }
}

fn is_settled(status: &ClusterStatus, hosts: usize) -> bool {
    let pending = (status.replicas_missing, status.pgs_misplaced, status.pgs_moving);
    status.count_drives(|host| host.is_up) == hosts && pending == (0, 0, 0)
}

fn join(first: &DriveServer, id: u16) -> DriveServer {
    let output = first.run(&["cluster", "token"]).expect("a token");
    assert!(output.contains(&format!("--drive /mnt/d4 --node-id {id} ")), "{output}");
    let token = output.lines().next().expect("a line");
    DriveServer::start(2, &[&format!("--cluster-token={token}"), &format!("--node-id={id}")])
}

#[test]
#[ignore = "slow: load"]
fn growth_to_two_drives_four_drives_and_three_hosts_loses_nothing() {
    let mut server = DriveServer::new(2, &["--pg-count=8"]);
    let (port, with_drives) = (server.ports.s3, server.setup.clone());
    let with_data = Setup { topology: Topology::Drive, data: server.path(0), ..with_drives.clone() };
    server.setup = with_data.clone();
    server.restart();
    send(port, &put("/kept", "")).expect(200);
    send(port, &put(ENCRYPTED, "secret").with("x-amz-server-side-encryption", "AES256")).expect(200);
    let load = Arc::new(Load::default());
    let client = thread::spawn({
        let load = load.clone();
        move || load.run(port)
    });
    load.wait_for_writes();

    server.stop();
    server.setup = with_drives;
    server.restart();
    server.wait_for_status("mirror", |status| is_settled(status, 2) && status.voters.len() == 2);
    load.wait_for_writes();
    // The first node restarts as a member, although its sibling already belongs to a cluster.
    for _ in 0..3 {
        crash_and_restart(&server, 0);
    }
    load.wait_for_writes();

    for nth in [2, 3] {
        server.run(&["drive", "add", &server.path(nth).display().to_string()]).expect("added");
    }
    server
        .wait_for_status("new coded objects", |status| is_settled(status, 4) && status.erasure.fragments > 0);
    // Without this command, the older objects are converted only after ten minutes.
    server.run(&["bucket", "reencode", "kept"]).expect("re-encoded");
    server.wait_for_status("converted objects", |status| status.erasure.converted_bytes > 0);

    let others = [2, 3].map(|id| join(&server, id));
    server.wait_for_status("three hosts", |status| is_settled(status, 8));
    load.wait_for_writes();
    load.is_over.store(true, Ordering::Relaxed);
    client.join().expect("the client has read what it wrote");

    for key in 0..load.acknowledged.load(Ordering::Relaxed) {
        expect_object(others[0].ports.s3, key);
    }
    others[1].send(&get(ENCRYPTED)).expect(200).expect_body(b"secret");
    server.stop();
    assert!(refused(&with_data).contains("pass it with --drive"));
}

fn change_drive(server: &DriveServer, verb: &str, nth: usize) {
    server.run(&["drive", verb, &server.path(nth).display().to_string()]).expect("accepted");
}

#[test]
fn one_drive_grows_to_four_without_a_restart_and_the_host_remembers_them() {
    let mut server = DriveServer::start(1, &["--pg-count=8"]);
    let port = server.ports.s3;
    send(port, &put("/kept", "")).expect(200);
    let load = Arc::new(Load::default());
    let client = thread::spawn({
        let load = load.clone();
        move || load.run(port)
    });
    for nth in 1..4 {
        load.wait_for_writes();
        change_drive(&server, "add", nth);
    }
    server.wait_for_status("four drives", |status| is_settled(status, 4) && status.voters.len() == 3);
    load.is_over.store(true, Ordering::Relaxed);
    client.join().expect("the client has read what it wrote");

    // The options still name only the first drive.
    server.stop();
    server.restart();
    server.wait_for_status("remembered drives", |status| is_settled(status, 4));

    server.stop();
    fs::remove_dir_all(server.path(0)).expect("removed");
    server.restart();
    assert_eq!(server.drives_down(), [server.path(0)]);
    (0..load.acknowledged.load(Ordering::Relaxed)).for_each(|key| expect_object(port, key));
}

#[test]
fn a_removed_drive_is_forgotten() {
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    change_drive(&server, "add", 3);
    server.wait_for_status("four drives", |status| is_settled(status, 4));
    change_drive(&server, "remove", 3);
    server.wait_for_drive(3, DriveCondition::Removed);
    server.stop();
    fs::remove_dir_all(server.path(3)).expect("unplugged");
    server.restart();
    wait_for("no drive that is down", || server.drives_down().is_empty().then_some(()));
}

/// Without an entry for the removed drive, the host would take it for a new one and format it.
#[test]
fn a_host_finds_its_store_after_the_only_named_drive_was_removed_and_erased() {
    let mut server = DriveServer::start(1, &["--pg-count=8"]);
    server.send(&put("/kept", "")).expect(200);
    (1..4).for_each(|nth| change_drive(&server, "add", nth));
    server.wait_for_status("four drives", |status| is_settled(status, 4));
    change_drive(&server, "remove", 0);
    wait_for("the mark", || server.path(0).join("removed").exists().then_some(()));
    // An addition stores the list on every drive.
    change_drive(&server, "add", 4);
    server.stop();
    fs::remove_dir_all(server.path(0)).expect("erased");
    server.restart();
    server.send(&get("/kept")).expect(200);
}

#[test]
fn a_standalone_server_lists_its_drive_and_explains_how_to_add_one() {
    let mut server = DriveServer::new(1, &[]);
    server.setup = Setup { topology: Topology::Drive, data: server.path(0), ..server.setup.clone() };
    server.restart();
    let listed = server.run(&["drive", "list", "--json"]).expect("listed");
    let listed: Vec<stria_api::drives::LocalDriveStatus> = serde_json::from_str(&listed).expect("JSON");
    let [drive] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!((drive.path.as_ref(), drive.state), (Some(&server.setup.data), DriveCondition::Up));
    assert!(drive.available_bytes > Some(0), "{drive:?}");
    let refusal = server.run(&["drive", "add", "/mnt/other"]).expect_err("refused");
    assert!(refusal.contains(&format!("--drive {}", server.setup.data.display())), "{refusal}");
}

#[test]
fn a_member_with_a_data_directory_gets_a_second_drive_and_keeps_its_options() {
    let hosts = Hosts::new();
    let start = |id: usize| {
        let flags = hosts.flags(id);
        let flags = flags.iter().map(String::as_str).chain(["--allow-shared-drives=true"]);
        server::Server::start_with(&hosts.folder.path().join(id.to_string()), &Vec::from_iter(flags))
    };
    let [first, second, _third] = hosts.start_three_with(start);
    let added = hosts.folder.path().join("added");
    let (status, message) = hosts::ask(&first, "POST", &format!("/drives/add?drives={}", added.display()));
    assert_eq!(status, 202, "{message}");
    let wait_for_start = |incarnation: u64| {
        wait_for("the added drive", || {
            let drive = hosts::host(257, &second);
            (drive["is_up"] == true && drive["incarnation"].as_u64() >= Some(incarnation)).then_some(())
        });
    };
    wait_for_start(1);
    drop(first);
    let _first = start(1);
    wait_for_start(2);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_member_that_joined_with_a_token_outlives_its_data_directory() {
    let first = DriveServer::start(3, &["--pg-count=8"]);
    first.send(&put("/kept", "")).expect(200);
    let output = first.run(&["cluster", "token"]).expect("a token");
    let token = format!("--cluster-token={}", output.lines().next().expect("a line"));
    let mut member = DriveServer::new(1, &["--node-id=2"]);
    let data = member.path(0);
    let added = member.path(1);
    let with_drive = member.setup.clone();
    let with_data = Setup { topology: Topology::Drive, data: data.clone(), ..with_drive.clone() }
        .with_env("STRIA_ALLOW_SHARED_DRIVES", "true")
        .with_env("STRIA_NODE_LISTEN", &with_drive.peer_address(0).to_string());
    member.setup = with_data.clone().with_flags(&[token]);
    member.restart();
    member.run(&["drive", "add", &added.display().to_string()]).expect("added");
    first.wait_for_status("five drives", |status| is_settled(status, 5));

    member.destroy(&[0]);
    let listed =
        server::stria_command().args(["drive", "list", "--data"]).arg(&data).output().expect("it runs");
    assert!(String::from_utf8_lossy(&listed.stdout).contains(&added.display().to_string()), "{listed:?}");

    member.stop();
    let refusal = refused(&with_data);
    assert!(refusal.contains(&format!("`--drive {}`", data.display())), "{refusal}");
    member.setup = with_drive;
    member.restart();
    member.send(&get("/kept")).expect(200);
}
