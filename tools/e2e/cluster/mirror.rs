//! A server with two drives loses one of them.

use std::{fs, process::Command};

use stria_api::{client, drives::DriveCondition};
use stria_harness::Server;
use stria_harness::{
    drives::DriveServer,
    server::{must, stria_command},
    *,
};

const KEYS: u64 = 12;

fn content(key: u64) -> Vec<u8> {
    body(if key.is_multiple_of(4) { 200_000 } else { 100 }, key)
}

fn start_mirror() -> DriveServer {
    let server = DriveServer::start(2, &["--pg-count=8"]);
    server.send(&put("/kept", "")).expect(200);
    for key in 0..KEYS {
        server.send(&put(&format!("/kept/{key}"), content(key))).expect(200);
    }
    server
}

fn expect_objects(server: &DriveServer) {
    for key in 0..KEYS {
        server.send(&get(&format!("/kept/{key}"))).expect(200).expect_body(&content(key));
    }
}

fn change(server: &DriveServer, verb: &str, nth: usize) -> Result<String, String> {
    server.run(&["drive", verb, &server.path(nth).display().to_string()])
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn either_drive_of_a_running_mirror_is_replaced_with_one_command() {
    let server = start_mirror();
    let status = server.run(&["cluster", "status"]).expect("a status");
    assert!(status.contains("storage: 2 replicas"), "{status}");
    let refusal = change(&server, "remove", 0).expect_err("both drives work");
    assert!(refusal.contains("restart the server without it"), "{refusal}");
    for (lost, survivor) in [(0, 1), (1, 0)] {
        server.destroy(&[lost]);
        server.wait_for_drive(lost, DriveCondition::Failed);
        server.wait_for_drive(survivor, DriveCondition::Unavailable);
        assert_eq!(server.drives_down(), [server.path(lost)]);
        put("/kept/refused", "").send_once_to(server.ports.s3).expect(503);
        expect_objects(&server);
        server.wait_for_status("unavailable PGs", |status| status.pgs_unavailable > 0);
        for command in [&["bucket", "list"][..], &["status"]] {
            let totals = server.run(command).expect_err("it reports a problem");
            assert!(totals.contains("may be too low"), "{totals}");
        }
        let refusal = change(&server, "remove", survivor).expect_err("it is the last drive");
        assert!(refusal.contains("no other drive works"), "{refusal}");

        change(&server, "replace", lost).expect("replaced");
        expect_objects(&server);
        server.send(&put(&format!("/made-{lost}"), "")).expect(200);
        server.wait_for_status("a new mirror", |status| {
            status.voters.len() == 2 && status.drives.len() == 2 && status.replicas_missing == 0
        });
    }
    server.send(&head("/made-0")).expect(200);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_mirror_starts_on_one_drive_on_command_and_does_not_readmit_the_other() {
    let mut server = start_mirror();
    server.stop();
    let unplugged = server.path(0).with_extension("unplugged");
    fs::rename(server.path(0), &unplugged).expect("renamed");

    let alone = must(Server::spawn(&server.setup));
    wait_for("admin port", || client::call(server.admin(), "GET", "/drives").ok());
    wait_for("drive list", || {
        let listed = stria_command().args(["drive", "list", "--data"]).arg(server.path(1)).output();
        listed.expect("it runs").status.success().then_some(())
    });
    let mut stranger = server.setup.clone();
    stranger.secret_key += "-wrong";
    // `--node` is an alias of `--id`.
    let refusal = stranger.run(&["drive", "remove", "--node=1"]).expect_err("it is not root");
    assert!(refusal.to_string().contains("not signed"), "{refusal}");
    assert!(change(&server, "remove", 0).expect("removed").contains("WITHOUT REDUNDANCY"));
    expect_objects(&server);
    server.send(&put("/kept/later", "new")).expect(200);
    must(alone.kill());

    fs::rename(&unplugged, server.path(0)).expect("renamed");
    server.restart();
    server.wait_for_drive(0, DriveCondition::Removed);
    server.send(&get("/kept/later")).expect(200).expect_body(b"new");
    let refusal = change(&server, "add", 0).expect_err("it is not empty");
    assert!(refusal.contains("holds the data of drive 1") && refusal.contains("with --drive"), "{refusal}");

    wait_for("marker", || server.path(0).join("removed").exists().then_some(()));
    server.stop();
    fs::rename(server.path(1), &unplugged).expect("renamed");
    let _stale = must(Server::spawn(&server.setup));
    wait_for("admin port", || client::call(server.admin(), "GET", "/drives").ok());
    let refusal = change(&server, "remove", 1).expect_err("it would lose the later write");
    assert!(refusal.contains("was given up earlier"), "{refusal}");
}

/// A loop device on a sparse file beside the drives of a server.
struct ScratchDevice(String);

impl ScratchDevice {
    fn attach(server: &DriveServer, bytes: u64, flags: &[&str]) -> Self {
        let image = server.path(0).with_extension(format!("{bytes}.img"));
        fs::File::create(&image).expect("created").set_len(bytes).expect("resized");
        let attached =
            must(Command::new("losetup").args(["--find", "--show"]).args(flags).arg(&image).output());
        assert!(attached.status.success(), "{attached:?}");
        Self(String::from_utf8_lossy(&attached.stdout).trim().to_owned())
    }

    fn replace_first_drive(&self, server: &DriveServer) -> Result<String, String> {
        server.run(&["drive", "replace", &format!("{}={}", server.path(0).display(), self.0)])
    }
}

impl Drop for ScratchDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

fn start_broken_mirror() -> DriveServer {
    let server = start_mirror();
    server.destroy(&[0]);
    server.wait_for_drive(0, DriveCondition::Failed);
    server.wait_for_drive(1, DriveCondition::Unavailable);
    server
}

#[test]
#[ignore = "needs loop devices (root)"]
fn a_mirror_gives_up_no_drive_for_an_unusable_device() {
    let server = start_broken_mirror();
    let small = ScratchDevice::attach(&server, 32 << 20, &[]);
    let refusal = small.replace_first_drive(&server).expect_err("too small");
    assert!(refusal.contains("each shard needs at least"), "{refusal}");
    let read_only = ScratchDevice::attach(&server, 8 << 30, &["--read-only"]);
    let refusal = read_only.replace_first_drive(&server).expect_err("read-only");
    assert!(refusal.contains("can read and write"), "{refusal}");
    assert!(!server.log().contains("gave up a drive"));
}

#[test]
#[ignore = "needs loop devices (root)"]
fn a_raw_drive_is_not_replaced_by_its_directory() {
    let server = start_broken_mirror();
    let device = ScratchDevice::attach(&server, 8 << 30, &[]);
    let replaced = device.replace_first_drive(&server).expect("replaced");
    assert!(replaced.contains("before its next start"), "{replaced}");
    let refusal = change(&server, "replace", 0).expect_err("its device is in use");
    assert!(refusal.contains("is up") || refusal.contains("in use"), "{refusal}");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_refused_removal_does_not_restart_the_survivor() {
    let server = start_broken_mirror();
    let pid = server.wait_for_drive(1, DriveCondition::Unavailable).pid;
    let refusal = server.run(&["drive", "remove", "--id=999"]).expect_err("no such drive");
    assert!(refusal.contains("the other drive of the mirror is"), "{refusal}");
    assert_eq!(server.wait_for_drive(1, DriveCondition::Unavailable).pid, pid);
}
