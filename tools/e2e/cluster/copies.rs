//! `stria serve --from-copies` and `stria cluster recover --from-copies`.

use std::{fs, ops::Range, path::Path, process::Command, thread, time::Duration};

use stria_api::drives::DriveCondition;
use stria_harness::{
    drives::DriveServer,
    hosts::Hosts,
    server::{self, refused, setup},
    *,
};

use super::rollback::copy_without_volumes;

const FLAG: [&str; 1] = ["--from-copies"];
const PLAN: [&str; 3] = ["cluster", "recover", "--from-copies"];
const CONFIRM: [&str; 4] = ["cluster", "recover", "--from-copies", "--accept-loss"];

/// Replaces the directory `to` with a copy of `from`.
fn copy(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    assert!(must(Command::new("cp").arg("-a").args([from, to]).status()).success());
}

/// Copies the directory of a running host as a snapshot of its file system would.
fn snapshot(host: &server::Server, to: &Path) {
    let pids = [vec![host.pid()], host.running.child_pids()].concat();
    pids.iter().for_each(|pid| server::signal(*pid, "STOP"));
    copy(host.data(), to);
    pids.iter().for_each(|pid| server::signal(*pid, "CONT"));
}

/// Sends a request until its response is not 503.
fn send(port: u16, request: &Request) -> Response {
    wait_for("a response", || Some(request.send_to(port)).filter(|response| response.status != 503))
}

/// Every fourth object is large enough to be erasure-coded.
fn content(key: u64) -> Vec<u8> {
    body(if key.is_multiple_of(4) { 200_000 } else { 100 }, key)
}

fn write(port: u16, keys: Range<u64>) {
    keys.for_each(|key| drop(send(port, &put(&format!("/kept/{key}"), content(key))).expect(200)));
}

fn expect_objects(port: u16, keys: Range<u64>) {
    keys.for_each(|key| {
        drop(send(port, &get(&format!("/kept/{key}"))).expect(200).expect_body(&content(key)))
    });
}

/// Starts a host with `--from-copies`, and returns once it waits.
fn spawn_waiting(setup: &Setup) -> Server {
    let mut host = must(Server::spawn(&setup.clone().with_flags(&FLAG)));
    wait_for("the wait for the recovery", || {
        assert!(host.is_alive(), "{}", host.log());
        host.log().contains("waiting for `stria cluster recover --from-copies`").then_some(())
    });
    host
}

/// Runs a command against the admin port alone, because the S3 port is still closed.
fn run(setup: &Setup, words: &[&str]) -> Result<String, String> {
    let admin = format!("--admin-listen={}", setup.admin);
    setup.run(&[words, &[&admin]].concat()).map_err(|error| error.to_string())
}

/// Starts hosts from copies and confirms the recovery. Returns them with the printed report.
pub fn recover(setups: &[Setup], flags: &[&str]) -> (Vec<Server>, String) {
    let mut hosts = Vec::from_iter(setups.iter().map(spawn_waiting));
    let report = run(&setups[0], &[&CONFIRM, flags].concat()).expect("recovered");
    hosts.iter_mut().for_each(|host| must(host.wait_for_banner()));
    (hosts, report)
}

fn host_setup(hosts: &Hosts, id: usize) -> Setup {
    let setup = setup(&hosts.folder.path().join(id.to_string())).with_flags(&hosts.flags(id));
    Setup { is_temporary: false, ..setup }
}

#[test]
fn a_standalone_copy_expires_nothing_until_it_is_resumed() {
    let folder = must(tempfile::tempdir());
    let copied = Setup { is_temporary: false, ..setup(&folder.path().join("copy")) };
    assert!(refused(&copied.clone().with_flags(&FLAG)).contains("no drive holds a store"));
    let original = server::Server::start(&folder.path().join("original"));
    assert!(original.running.log().contains("created a new, empty store"));
    send(original.ports.s3, &put("/kept", "")).expect(200);
    write(original.ports.s3, 0..2);
    snapshot(&original, &copied.data);
    assert!(run(original.setup(), &PLAN).expect_err("it serves").contains("start each with --from-copies"));

    let (hosts, _) = recover(std::slice::from_ref(&copied), &[]);
    assert!(!hosts[0].log().contains("created a new") && !hosts[0].log().contains("was copied"));
    let port = copied.listen.port();
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";
    send(port, &store::document("/kept?lifecycle", rule)).expect(200);
    assert!(
        copied.run(&["status"]).expect_err("it needs attention").to_string().contains("recover --resume")
    );
    // The job looks for new rules four times a second.
    thread::sleep(Duration::from_millis(750));
    expect_objects(port, 0..2);
    run(&copied, &["cluster", "recover", "--resume"]).expect("resumed");
    wait_for("the expiry", || (head("/kept/1").send_to(port).status == 404).then_some(()));
}

#[test]
fn older_metadata_damages_its_snapshots_and_releases_the_history_of_those_that_it_lacks() {
    let folder = must(tempfile::tempdir());
    let copied = Setup { is_temporary: false, ..setup(&folder.path().join("copy")) };
    let original = server::Server::start(&folder.path().join("original"));
    let port = original.ports.s3;
    send(port, &put("/kept", "")).expect(200);
    write(port, 0..1);
    send(port, &put("/-/v1/snapshots/kept/known", "")).expect(200);
    snapshot(&original, &folder.path().join("older"));
    write(port, 1..2);
    send(port, &put("/-/v1/snapshots/kept/lost", "")).expect(200);
    send(port, &delete("/kept/0")).expect(204);
    send(port, &delete("/kept/1")).expect(204);
    write(port, 2..3);
    snapshot(&original, &copied.data);
    copy(&folder.path().join("older/meta"), &copied.data.join("meta"));

    let _hosts = recover(std::slice::from_ref(&copied), &[]);
    let port = copied.listen.port();
    post("/-/v1/history/kept/purge?snapshots=true", "").send_to(port).expect(503);
    run(&copied, &["cluster", "recover", "--resume"]).expect("resumed");
    let history = || store::json_of(&send(port, &get("/-/v1/history/kept")).expect(200));
    wait_for("the collection", || (history()["usage"]["objects"] == 1).then_some(()));
    let doubt = copied.run(&["undo", "kept", "--snapshot=known"]).expect_err("key 2 is uncertain");
    assert!(doubt.to_string().contains("the snapshot is damaged"), "{doubt}");
    expect_objects(port, 0..1);
    expect_objects(port, 2..3);
}

/// All four were refused, and the only ways out gave up drives.
#[test]
#[ignore = "slow: several starts of a host with four drives"]
fn copies_of_crashed_drives_are_recovered_after_an_interruption_and_a_stale_one_stays_out() {
    let folder = must(tempfile::tempdir());
    let original = DriveServer::start(4, &[]);
    original.run(&["cluster", "set", "ec-threshold", "128K"]).expect("set");
    original.send(&put("/kept", "")).expect(200);
    write(original.ports.s3, 0..16);
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    original.send(&put("/kept?versioning", versioning)).expect(200);
    let encrypted = put("/kept/0", content(0)).with("x-amz-server-side-encryption", "AES256");
    original.send(&encrypted).expect(200);
    must(original.running().signal("KILL"));
    let mut copied = DriveServer::new(4, &[]);
    copied.setup.is_temporary = false;
    (0..4).for_each(|nth| copy(&original.path(nth), &copied.path(nth)));
    copy(&original.path(0), &folder.path().join("stale"));
    assert!(refused(&copied.setup).contains("start every host with --from-copies"));
    let drives = [copied.setup.drive_flags(), vec!["--allow-shared-drives=true".to_owned()]].concat();
    let offline = [&PLAN[..2], &Vec::from_iter(drives.iter().map(String::as_str))].concat();
    for words in [&offline[..], &PLAN] {
        let refusal = run(&copied.setup, words).expect_err("refused");
        assert!(refusal.contains("`stria serve --from-copies`"), "{refusal}");
    }

    // This drive cannot store its part, after others have stored theirs.
    let obstacle = copied.path(1).join("restore.json.new");
    must(fs::create_dir(&obstacle));
    let waiting = spawn_waiting(&copied.setup);
    let plan = run(&copied.setup, &PLAN).expect("a plan");
    assert!(plan.contains("nothing was changed") && !plan.contains("given up"), "{plan}");
    let intact = run(&copied.setup, &[&CONFIRM[..], &["--lost=257"]].concat()).expect_err("refused");
    assert!(intact.contains("(id 257) has a usable copy"), "{intact}");
    assert!(run(&copied.setup, &CONFIRM).expect_err("it fails").contains("was interrupted"));
    must(waiting.kill());
    must(fs::remove_dir(&obstacle));

    let (hosts, _) = recover(std::slice::from_ref(&copied.setup), &[]);
    expect_objects(copied.ports.s3, 0..16);
    send(copied.ports.s3, &get("/kept/0?versionId=null")).expect_body(&content(0));
    write(copied.ports.s3, 16..20);
    copied.wait_for_status("frozen PGs on four drives", |status| {
        status.pgs_frozen == 32 && status.voters.len() == 3
    });
    copied.run(&["cluster", "recover", "--resume"]).expect("resumed");
    copied.wait_for_status("no frozen PG", |status| status.pgs_frozen == 0);
    hosts.into_iter().for_each(|host| must(host.stop()));

    copy(&folder.path().join("stale"), &copied.path(0));
    copied.restart();
    let problem = copied.wait_for_drive(0, DriveCondition::Failed).problem.expect("a problem");
    assert!(problem.contains("not from the same recovery"), "{problem}");
    expect_objects(copied.ports.s3, 0..20);
}

#[test]
#[ignore = "slow: several starts of a host with four drives"]
fn a_missing_copy_is_given_up_only_on_request() {
    let mut server = DriveServer::start(4, &[]);
    server.setup.is_temporary = false;
    server.run(&["cluster", "set", "ec-threshold", "128K"]).expect("set");
    server.send(&put("/kept", "")).expect(200);
    write(server.ports.s3, 0..16);
    server.stop();
    must(fs::remove_dir_all(server.path(3)));
    must(fs::remove_dir_all(server.path(2).join("meta")));
    let waiting = spawn_waiting(&server.setup);
    let refusal = run(&server.setup, &CONFIRM).expect_err("refused");
    assert!(refusal.contains("no usable copy of") && refusal.contains("(id 769)"), "{refusal}");
    must(waiting.stop());

    let lost = format!("--lost={}", server.path(3).display());
    let (_hosts, report) = recover(std::slice::from_ref(&server.setup), &[&lost]);
    assert!(
        report.contains("the drives 769 are given up") && report.contains("no usable metadata"),
        "{report}"
    );
    server.wait_for_drive(2, DriveCondition::Up);
    expect_objects(server.ports.s3, 0..16);
}

/// The two old drives often formed a quorum before they had reached the third, and then served
/// their old objects.
#[test]
#[ignore = "slow: several starts of a host with three drives"]
fn old_copies_of_most_drives_do_not_outrun_a_current_drive_that_starts_with_them() {
    let old = must(tempfile::tempdir());
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    server.setup.is_temporary = false;
    server.send(&put("/kept", "")).expect(200);
    server.stop();
    (0..2).for_each(|nth| copy(&server.path(nth), &old.path().join(nth.to_string())));
    server.restart();
    write(server.ports.s3, 0..8);
    server.stop();
    for _ in 0..4 {
        (0..2).for_each(|nth| copy(&old.path().join(nth.to_string()), &server.path(nth)));
        let host = must(Server::spawn(&server.setup));
        wait_for("two refusals", || {
            assert!(!host.log().contains("Raft leader elected"), "{}", host.log());
            (host.log().matches("has seen a later restart").count() >= 2).then_some(())
        });
        must(host.kill());
    }
    let _hosts = recover(std::slice::from_ref(&server.setup), &[]);
    expect_objects(server.ports.s3, 0..8);
}

/// The second recovery forgot the lost drive, which then kept its host from starting.
#[test]
#[ignore = "slow: several starts of a host with two drives"]
fn a_lost_drive_that_returns_after_a_second_recovery_stays_out() {
    let folder = must(tempfile::tempdir());
    let mut server = DriveServer::start(2, &["--pg-count=8"]);
    server.setup.is_temporary = false;
    server.send(&put("/kept", "")).expect(200);
    write(server.ports.s3, 0..4);
    server.stop();
    copy(&server.path(1), &folder.path().join("lost"));
    must(fs::remove_dir_all(server.path(1)));
    for flags in [&["--lost=257"][..], &[]] {
        let (hosts, _) = recover(std::slice::from_ref(&server.setup), flags);
        hosts.into_iter().for_each(|host| must(host.stop()));
    }
    copy(&folder.path().join("lost"), &server.path(1));
    server.restart();
    assert!(server.log().contains("has given it up"), "{}", server.log());
    expect_objects(server.ports.s3, 0..4);
}

/// Such a cluster never elected a leader. A rehearsal that met its original would have stopped it.
#[test]
#[ignore = "slow: two clusters"]
fn staggered_snapshots_of_three_hosts_are_recovered_beside_their_original() {
    let (hosts, copies) = (Hosts::new(), Hosts::new());
    let originals = hosts.start_three();
    let port = originals[0].ports.s3;
    send(port, &put("/kept", "")).expect(200);
    for (nth, original) in (0..).zip(&originals) {
        write(port, 12 * nth..12 * (nth + 1));
        send(port, &put(&format!("/round-{nth}"), "")).expect(200);
        snapshot(original, &copies.folder.path().join((nth + 1).to_string()));
    }
    write(port, 36..40);

    // The copies also dial an original.
    let seeds = [&copies.links[..3], &hosts.links[..1]].concat();
    let seeds = Vec::from_iter(seeds.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    let setups = [1, 2, 3].map(|id| {
        let mut setup = host_setup(&copies, id);
        setup.flags.retain(|flag| !flag.starts_with("--seeds"));
        setup.with_flags(&[format!("--seeds={seeds}")])
    });
    let first = spawn_waiting(&setups[0]);
    let refusal = run(&setups[0], &CONFIRM).expect_err("two hosts are missing");
    assert!(refusal.contains("no usable copy") && refusal.contains("does not wait"), "{refusal}");
    drop(first);
    let (restored, report) = recover(&setups, &[]);
    assert!(report.contains("the copies differ in") && !report.contains("given up"), "{report}");
    wait_for("the refusal", || restored[0].log().contains("the peer has another restore id").then_some(()));
    assert!(!restored[0].log().contains("incompatible release"), "{}", restored[0].log());

    let restored_port = setups[0].listen.port();
    send(restored_port, &head("/round-2")).expect(200);
    expect_objects(restored_port, 0..36);
    send(restored_port, &get("/kept/36")).expect(404);
    write(restored_port, 50..54);
    write(port, 40..44);
    expect_objects(port, 0..44);
    send(port, &get("/kept/50")).expect(404);
    send(restored_port, &get("/kept/40")).expect(404);
    for original in &originals {
        assert!(!original.running.log().contains("rejected a peer"), "{}", original.running.log());
    }
    let fourth = copies.start(4);
    expect_objects(fourth.ports.s3, 50..54);
}

/// A new bucket showed the objects of a forgotten one, and repeated epochs made the server panic.
#[test]
#[ignore = "slow: several starts of a host with four drives"]
fn metadata_that_is_older_than_the_volumes_hides_the_buckets_that_it_does_not_know() {
    let old = must(tempfile::tempdir());
    let mut server = DriveServer::start(4, &["--pg-count=8"]);
    server.setup.is_temporary = false;
    server.send(&put("/kept", "")).expect(200);
    server.stop();
    copy_without_volumes(&server.setup.data, old.path());
    for round in 0..3 {
        server.restart();
        write(server.ports.s3, 8 * round..8 * (round + 1));
        server.stop();
    }
    server.restart();
    server.send(&put("/private", "")).expect(200);
    server.send(&put("/private/k", "secret")).expect(200);
    server.stop();
    copy_without_volumes(old.path(), &server.setup.data);
    assert!(refused(&server.setup).contains("start every host with --from-copies"));

    let (hosts, report) = recover(std::slice::from_ref(&server.setup), &[]);
    assert!(report.contains("OLDER than the volumes"), "{report}");
    expect_objects(server.ports.s3, 0..24);
    write(server.ports.s3, 24..32);
    hosts.into_iter().for_each(|host| must(host.stop()));
    server.restart();
    for bucket in ["public", "private"] {
        server.send(&put(&format!("/{bucket}"), "")).expect(200);
        server.send(&get(&format!("/{bucket}/k"))).expect_error(404, "NoSuchKey");
    }
    expect_objects(server.ports.s3, 0..32);
}

/// The late drive had other records under the same epochs, which could pass for the longest log.
#[test]
#[ignore = "slow: several starts of a cluster"]
fn a_drive_from_the_past_that_a_majority_has_forgotten_is_kept_out() {
    let hosts = Hosts::new();
    let path = |name: &str| hosts.folder.path().join(name);
    let start = |ids: &[usize]| {
        let mut started = Vec::from_iter(ids.iter().map(|id| must(Server::spawn(&host_setup(&hosts, *id)))));
        started.iter_mut().for_each(|host| must(host.wait_for_banner()));
        let port = started[0].setup().listen.port();
        (started, port)
    };
    let (mut all, port) = start(&[1, 2, 3]);
    send(port, &put("/kept", "")).expect(200);
    let third = all.pop().expect("three hosts");
    all.into_iter().for_each(|host| must(host.stop()));
    ["1", "2"].iter().for_each(|id| copy(&path(id), &path(&format!("old-{id}"))));
    let (majority, port) = start(&[1, 2]);
    (0..8).for_each(|key| drop(send(port, &put(&format!("/kept/{key}"), "forgotten")).expect(200)));
    send(third.setup().listen.port(), &get("/kept/0")).expect_body(b"forgotten");
    drop((third, majority));

    ["1", "2"].iter().for_each(|id| copy(&path(&format!("old-{id}")), &path(id)));
    let (majority, port) = start(&[1, 2]);
    write(port, 0..8);
    let late = must(Server::spawn(&host_setup(&hosts, 3)));
    wait_for("the rejection", || {
        let logs = majority.iter().chain([&late]).map(Server::log).collect::<String>();
        logs.contains("history in different ways").then_some(())
    });
    write(port, 8..12);
    expect_objects(port, 0..12);
    assert!(!late.log().contains("ready after"), "{}", late.log());
}
