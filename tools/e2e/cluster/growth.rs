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

fn is_settled(status: &ClusterStatus, drives: usize) -> bool {
    let pending = (status.replicas_missing, status.pgs_misplaced, status.pgs_moving);
    status.count_drives(|drive| drive.is_up) == drives && pending == (0, 0, 0)
}

fn join(first: &DriveServer, id: u16) -> DriveServer {
    let output = first.run(&["cluster", "token"]).expect("a token");
    assert!(output.contains(&format!("--drive /mnt/d4 --node-id {id} ")), "{output}");
    let token = output.lines().next().expect("a line");
    DriveServer::start(2, &[&format!("--cluster-token={token}"), &format!("--node-id={id}"), "--pg-count=8"])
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
    // The first drive restarts as a member, although its sibling already belongs to a cluster.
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
#[ignore = "slow: drains a drive"]
fn a_removed_drive_is_forgotten() {
    let mut server = DriveServer::start(3, &["--pg-count=8", "--location=host=alpha"]);
    change_drive(&server, "add", 3);
    server.wait_for_status("four drives", |status| is_settled(status, 4));
    server.run(&["drive", "remove", &format!("alpha:{}", server.path(3).display())]).expect("accepted");
    server.wait_for_drive(3, DriveCondition::Removed);
    server.stop();
    fs::remove_dir_all(server.path(3)).expect("unplugged");
    server.restart();
    wait_for("no drive that is down", || server.drives_down().is_empty().then_some(()));
}

#[test]
#[ignore = "slow: waits for a drive that cannot start"]
fn an_added_drive_that_cannot_start_is_reported_and_can_be_removed() {
    let folder = Scratch::new().expect("a folder");
    let keys = folder.path().join("keys");
    let mut server = DriveServer::start(1, &["--pg-count=8"]);
    server.stop();
    fs::rename(server.path(0).join("encryption.keys"), &keys).expect("moved");
    server.setup.flags.push(format!("--encryption-keys={}", keys.display()));
    server.restart();

    // Each drive reads the keys before it joins.
    let intact = fs::read(&keys).expect("read");
    fs::write(&keys, "not a key").expect("written");
    let path = server.path(1).display().to_string();
    let refusal = server.run(&["drive", "add", &path]).expect_err("it cannot start");
    assert!(refusal.contains("was formatted, but cannot start"), "{refusal}");
    assert!(refusal.contains("stria drive remove --id 257"), "{refusal}");
    let removed = server.run(&["drive", "remove", &path]).expect("removed");
    assert!(removed.contains("had never joined"), "{removed}");

    fs::write(&keys, intact).expect("written");
    server.stop();
    server.restart();
    wait_for("no drive that is down", || server.drives_down().is_empty().then_some(()));
    change_drive(&server, "add", 2);
    let status = server.wait_for_status("a mirror", |status| is_settled(status, 2));
    assert!(status.drive(257).is_none() && status.drive(513).is_some());
}

/// Without an entry for the removed drive, the host would take it for a new one and format it.
#[test]
#[ignore = "slow: drains a drive"]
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
    server.wait_for_drive(0, DriveCondition::Removed);
    let listed = server.run(&["drive", "list"]).expect("listed");
    assert!(listed.contains("out of the server's options") && !listed.contains("drive replace"), "{listed}");

    server.stop();
    fs::create_dir_all(server.path(0)).expect("created");
    fs::write(server.path(0).join("drive.json"), "unreadable").expect("written");
    server.restart();
    server.wait_for_drive(0, DriveCondition::Removed);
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
    assert!(drive.available_bytes > Some(0) && !drive.host.is_empty(), "{drive:?}");
    let refusal = server.run(&["drive", "add", "/mnt/other"]).expect_err("refused");
    assert!(refusal.contains(&format!("--drive {}", server.setup.data.display())), "{refusal}");
    let refusal = server.run(&["cluster", "status"]).expect_err("refused");
    assert!(refusal.contains("`stria status` shows its state"), "{refusal}");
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
            let drive = hosts::drive_status(257, &second);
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
    let mut member = DriveServer::new(1, &["--node-id=2", "--pg-count=8"]);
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

    // With no drive mounted, the host served an empty store of its own.
    member.stop();
    std::fs::remove_dir_all(&added).expect("removed");
    let refusal = refused(&member.setup);
    assert!(refusal.contains("all drives of host 2 are empty"), "{refusal}");
}

fn upload_in_two_parts(server: &DriveServer, target: &str, data: &[u8]) {
    let created = server.send(&post(&format!("{target}?uploads"), "")).expect(200);
    let id = created.element("UploadId").expect("an upload id");
    let upload = |number: u32, part: &[u8]| {
        let request = put(&format!("{target}?partNumber={number}&uploadId={id}"), part);
        server.send(&request.payload(Payload::Unsigned)).expect(200).must("etag").to_owned()
    };
    let first = upload(1, &data[..multipart::PART_BYTES]);
    let second = upload(2, &data[multipart::PART_BYTES..]);
    server.send(&multipart::complete(target, &id, &[(1, &first), (2, &second)])).expect(200);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn versions_locks_keys_parts_and_users_outlive_the_drive_from_which_the_host_grew() {
    const ENCRYPTION: &str = "x-amz-server-side-encryption";
    let mut server = DriveServer::start(1, &["--pg-count=8"]);
    server.send(&put("/kept", "").with("x-amz-bucket-object-lock-enabled", "true")).expect(200);
    let write = |request: Request| server.send(&request).expect(200).must("x-amz-version-id").to_owned();
    let versions = [0, 1, 8].map(|key| (key, write(put("/kept/versioned", content(key)))));
    server.send(&delete("/kept/versioned")).expect(204);
    let held = write(put("/kept/locked", "held").with("x-amz-object-lock-legal-hold", "ON"));
    write(put(ENCRYPTED, content(2)).with(ENCRYPTION, "AES256"));
    let large = body(multipart::PART_BYTES + 77, 1);
    upload_in_two_parts(&server, "/kept/parts", &large);
    let user = server.run(&["user", "add", "ann", "--can", "read:kept", "--json"]).expect("a user");
    let user: serde_json::Value = serde_json::from_str(&user).expect("JSON");
    let field = |name: &str| -> &'static str { user[name].as_str().expect("a text").to_owned().leak() };
    let as_user = |request: Request| request.by(field("access_key"), field("secret_key"));

    let expect_everything = |server: &DriveServer| {
        for (key, id) in &versions {
            server
                .send(&get(&format!("/kept/versioned?versionId={id}")))
                .expect(200)
                .expect_body(&content(*key));
        }
        server.send(&get("/kept/versioned")).expect_error(404, "NoSuchKey");
        server.send(&delete(&format!("/kept/locked?versionId={held}"))).expect(403);
        let decrypted = server.send(&get(ENCRYPTED)).expect(200).expect_body(&content(2));
        assert_eq!(decrypted.must(ENCRYPTION), "AES256");
        server.send(&get("/kept/parts")).expect(200).expect_body(&large);
        server
            .send(&get("/kept/parts?partNumber=2"))
            .expect(206)
            .expect_body(&large[multipart::PART_BYTES..]);
        server.send(&as_user(get("/kept/locked"))).expect(200).expect_body(b"held");
        server.send(&as_user(put("/kept/denied", ""))).expect_error(403, "AccessDenied");
    };
    (1..4).for_each(|nth| change_drive(&server, "add", nth));
    server.wait_for_status("four drives", |status| is_settled(status, 4) && status.voters.len() == 3);
    server.destroy(&[0]);
    expect_everything(&server);

    // After a restart, no key or user can come from memory.
    server.stop();
    server.restart();
    assert_eq!(server.drives_down(), [server.path(0)]);
    expect_everything(&server);
}
