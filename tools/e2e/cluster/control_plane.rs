//! One host with corrupt metadata, stale settings, a wrong clock or a full disk must not harm the
//! rest.

use std::{fs, os::unix::fs::FileExt, path::Path, thread};

use stria_harness::{
    faults::ShiftedClock,
    hosts::{Hosts, ask, cluster, drive_status},
    iam::iam,
    server::{Server, admin, metric, refused_with, stria_command},
    *,
};

const KEYS: u32 = 24;
const DAY_S: i64 = 86_400;

/// Sends a request until the response is not 503, as a client would during a failover.
fn available(request: &Request, server: &Server) -> Response {
    wait_for("available server", || {
        Some(request.send_to(server.ports.s3)).filter(|response| response.status != 503)
    })
}

fn put_keys(bucket: &str, server: &Server) {
    for key in 0..KEYS {
        available(&put(&format!("/{bucket}/{key}"), "kept"), server).expect(200);
    }
}

fn expect_keys(bucket: &str, server: &Server) {
    for key in 0..KEYS {
        available(&get(&format!("/{bucket}/{key}")), server).expect(200).expect_body(b"kept");
    }
}

/// Flips the bit in each stored record of the bucket `photos` that changes its id from 0 to 1.
fn corrupt_bucket_id(data: &Path) {
    const RECORD: &[u8] = br#""name":"photos","id":0"#;
    let path = data.join("meta/data.mdb");
    let (bytes, file) = (fs::read(&path).expect("readable"), fs::File::options().write(true).open(&path));
    let found = bytes.windows(RECORD.len()).enumerate().filter(|(_, window)| *window == RECORD);
    let flip = |(at, _)| file.as_ref().expect("writable").write_all_at(b"1", (at + RECORD.len() - 1) as u64);
    assert!(found.map(flip).inspect(|written| assert!(written.is_ok())).count() > 0);
}

fn stria(words: &[&str], data: &Path) -> (Option<i32>, String) {
    let ended = stria_command().args(words).arg("--data").arg(data).output();
    let ended = ended.expect("it runs");
    (ended.status.code(), String::from_utf8([ended.stdout, ended.stderr].concat()).expect("text"))
}

fn start_scrub(server: &Server) {
    post("/scrub/shallow", "").for_admin().send_to(server.ports.admin).expect(202);
}

fn wait_for_primaries(id: usize, asked: &Server) {
    wait_for("primaries", || (drive_status(id, asked)["primary_pgs"].as_u64() >= Some(10)).then_some(()));
}

/// The id of the Raft leader, if `server` knows one.
fn leader_of(server: &Server) -> Option<u64> {
    ask(server, "GET", "/cluster/leader").1["drive_id"].as_u64()
}

fn wait_for_leader(server: &Server) -> usize {
    wait_for("a leader", || leader_of(server)) as usize
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_host_with_corrupt_metadata_recovers_it_from_the_others() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    for bucket in ["/photos", "/other"] {
        put(bucket, "").send_to(one.ports.s3).expect(200);
    }
    put_keys("photos", &one);
    let data = one.data().to_owned();
    one.stop();
    corrupt_bucket_id(&data);
    let (code, output) = stria(&["fsck"], &data);
    assert!(code == Some(3) && output.contains("checksum mismatch in table buckets"), "{output}");
    let one = hosts.start(1);
    wait_for_primaries(1, &two);
    expect_keys("photos", &one);

    // A scrub finds corruption while the host runs.
    corrupt_bucket_id(three.data());
    start_scrub(&three);
    wait_for("restart", || {
        (drive_status(3, &two)["incarnation"] == 2 && drive_status(3, &two)["is_up"] == true).then_some(())
    });
    assert!(three.data().join("meta/data.mdb.corrupt").exists());
    let repairs = |server: &Server| metric(server.setup(), "stria_metadata_repairs_total", "");
    assert_eq!([&one, &two].map(repairs), [1, 0]);

    // The two recovered hosts are a quorum.
    wait_for("backfill", || cluster(&one, &["status"]).contains("all replicas complete").then_some(()));
    drop(two);
    expect_keys("photos", &three);
    available(&put("/later", ""), &three).expect(200);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_host_whose_state_differs_from_the_majority_recovers() {
    let hosts = Hosts::new();
    let mut servers = Vec::from(hosts.start_three());
    // The change also advances the epoch, which a new leader would take for another history.
    let follower = wait_for_leader(&servers[0]) % 3 + 1;
    let one = servers.remove(follower - 1);
    put("/photos", "").send_to(one.ports.s3).expect(200);
    put_keys("photos", &one);
    let data = one.data().to_owned();
    one.stop();
    // The change has valid checksums, as after an error in memory.
    let mut meta = stria_datadir::open_meta(&data.join("meta")).expect("opens");
    let id = meta.snapshot().buckets["photos"].bucket_id();
    let value = Some("<TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet>".to_owned());
    let tag = stria_meta::Command::SetConfig {
        author: None,
        expected: None,
        bucket: "photos".into(),
        id,
        config: "tagging".into(),
        value,
    };
    meta.apply(&tag).expect("durable").expect("accepted");
    drop(meta);
    let one = hosts.start(follower);
    wait_for("recovery", || data.join("meta/data.mdb.corrupt").exists().then_some(()));
    wait_for_primaries(follower, &servers[0]);
    available(&get("/photos?tagging"), &one).expect_error(404, "NoSuchTagSet");
    expect_keys("photos", &one);
}

#[test]
#[ignore = "slow: a further fault of a cluster"]
fn a_host_with_an_old_copy_of_its_metadata_or_none_recovers() {
    let hosts = Hosts::new();
    let [one, two, _three] = hosts.start_three();
    let (meta, old) = (one.data().join("meta"), hosts.folder.path().join("old"));
    one.stop();
    fs::copy(meta.join("data.mdb"), &old).expect("copied");
    let one = hosts.start(1);
    available(&put("/photos", ""), &two).expect(200);
    one.stop();
    fs::copy(&old, meta.join("data.mdb")).expect("restored");
    hosts.start(1).stop();
    assert!(meta.join("data.mdb.corrupt").exists(), "the host voted with the old copy");
    fs::remove_dir_all(&meta).expect("removed");
    available(&head("/photos"), &hosts.start(1)).expect(200);
}

#[test]
fn a_standalone_server_keeps_objects_that_its_metadata_does_not_know() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let (file, old, new) = (data.join("meta/data.mdb"), folder.path().join("old"), folder.path().join("new"));
    Server::start(&data).stop();
    fs::copy(&file, &old).expect("copied");
    let server = Server::start(&data);
    put("/photos", "").send_to(server.ports.s3).expect(200);
    put_keys("photos", &server);
    server.stop();
    fs::copy(&file, &new).expect("copied");
    corrupt_bucket_id(&data);
    let output = refused_with(&data, &[]);
    assert!(output.contains("the metadata store is corrupt") && output.contains("hint:"), "{output}");

    let other = folder.path().join("other");
    Server::start(&other).stop();
    fs::copy(other.join("meta/data.mdb"), &file).expect("copied");
    assert!(refused_with(&data, &[]).contains("belongs to another data directory"));

    fs::copy(&old, &file).expect("restored");
    let server = Server::start(&data);
    put("/unrelated", "").send_to(server.ports.s3).expect(200);
    get("/unrelated/0").send_to(server.ports.s3).expect_error(404, "NoSuchKey");
    server.stop();
    fs::copy(&new, &file).expect("restored");
    expect_keys("photos", &Server::start(&data));
}

#[test]
#[ignore = "slow: real timeouts"]
fn a_paused_host_serves_no_request_with_old_settings() {
    let hosts = Hosts::new();
    let servers = hosts.start_three();
    let leader = wait_for_leader(&servers[0]);
    let (leader, paused) = (&servers[leader - 1], &servers[leader % 3]);
    for bucket in ["/guarded", "/deleted"] {
        put(bucket, "").send_to(leader.ports.s3).expect(200);
    }
    let deny = r#"{"Statement":[{"Effect":"Deny","Principal":"*","Action":"s3:PutObject","Resource":"arn:aws:s3:::guarded/*"}]}"#;
    let while_paused = |change: Request, request: Request| {
        available(&head("/guarded"), paused).expect(200);
        let mut connection = Connection::open_to(paused.ports.s3);
        paused.signal("STOP");
        available(&change, leader).expect(204);
        connection.write(&request.bytes());
        paused.signal("CONT");
        connection.response("PUT").status
    };
    let status = while_paused(put("/guarded?policy", deny), put("/guarded/key", "denied"));
    assert!([403, 503].contains(&status), "{status}");
    if while_paused(delete("/deleted"), put("/deleted", "")) == 200 {
        available(&head("/deleted"), leader).expect(200);
    }
}

#[test]
#[ignore = "slow: a further fault of a cluster"]
fn a_repeated_change_is_acknowledged_only_when_it_holds_on_every_host() {
    let hosts = Hosts::new();
    let servers = hosts.start_three();
    let leader = wait_for_leader(&servers[0]);
    let (leader, paused) = (&servers[leader - 1], &servers[leader % 3]);
    let tags = "<Tagging><TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet></Tagging>";
    put("/tagged", "").send_to(leader.ports.s3).expect(200);
    put("/tagged?tagging", tags).send_to(leader.ports.s3).expect(204);
    let [mut first, mut reader] = [leader, paused].map(|server| Connection::open_to(server.ports.s3));
    paused.signal("STOP");
    first.write(&delete("/tagged?tagging").bytes());
    wait_for("the commit", || (get("/tagged?tagging").send_to(leader.ports.s3).status == 404).then_some(()));
    // The first request still waits for the paused host. This one finds nothing left to do.
    delete("/tagged?tagging").send_to(leader.ports.s3).expect(204);
    reader.write(&get("/tagged?tagging").bytes());
    paused.signal("CONT");
    assert_ne!(reader.response("GET").status, 200);
}

#[test]
#[ignore = "slow: load"]
fn large_changes_do_not_fill_the_raft_log() {
    let hosts = Hosts::new();
    let data = hosts.folder.path().join("1");
    Server::start_with(&data, &["--pg-count=64"]).stop();
    let flags = hosts.flags(1);
    let flags = Vec::from_iter(flags.iter().map(String::as_str).chain(["--bootstrap=true"]));
    expect_bounded_raft_logs(&[Server::start_with(&data, &flags)]);
}

#[test]
#[ignore = "nightly: replicates 64 MiB through unoptimized Raft"]
fn large_changes_do_not_fill_the_raft_logs_of_followers() {
    let hosts = Hosts::new();
    expect_bounded_raft_logs(&hosts.start_three());
}

fn expect_bounded_raft_logs(servers: &[Server]) {
    put("/photos", "").send_to(servers[0].ports.s3).expect(200);
    let rule = |nth| {
        let prefix = format!("{nth}{}", "p".repeat(700));
        format!(
            "<Rule><Filter><Prefix>{prefix}</Prefix></Filter><Status>Disabled</Status><Expiration><Days>1</Days></Expiration></Rule>"
        )
    };
    let rules = format!(
        "<LifecycleConfiguration>{}</LifecycleConfiguration>",
        (0..1_000).map(rule).collect::<String>()
    );
    for _ in 0..80 {
        available(&put("/photos?lifecycle", rules.as_str()), &servers[0]).expect(200);
    }
    for server in servers {
        let mib = fs::metadata(server.data().join("meta/data.mdb")).expect("it exists").len() >> 20;
        assert!(mib < 40, "{mib} MiB after 64 MiB of changes");
    }
}

#[test]
fn single_host_cluster_repairs_its_metadata_from_memory() {
    let hosts = Hosts::new();
    let data = hosts.folder.path().join("1");
    let alone = Server::start_with(&data, &["--pg-count=64"]);
    put("/photos", "").send_to(alone.ports.s3).expect(200);
    put_keys("photos", &alone);
    alone.stop();
    let flags = [hosts.flags(1).to_vec(), vec!["--bootstrap=true".to_owned()]].concat();
    let (flags, log) = (Vec::from_iter(flags.iter().map(String::as_str)), hosts.folder.path().join("log"));
    let server = Server::start_logged_with(&data, &log, &flags);
    corrupt_bucket_id(&data);
    start_scrub(&server);
    wait_for("repair", || fs::read_to_string(&log).expect("a log").contains("from memory").then_some(()));
    assert_eq!(metric(server.setup(), "stria_metadata_repairs_total", ""), 1);
    server.stop();
    expect_keys("photos", &Server::start_with(&data, &flags));
}

#[test]
fn a_name_that_cannot_be_stored_stops_no_host() {
    let hosts = Hosts::new();
    let servers = hosts.start_three();
    let path = format!("/cluster/locks/x?account={}&owner=o", "a".repeat(600));
    assert_eq!(ask(&servers[0], "POST", &path).0, 400);
    for (nth, server) in servers.iter().enumerate() {
        put(&format!("/bucket-{nth}"), "").send_to(server.ports.s3).expect(200);
    }
}

/// Stores objects under 30 days of default retention, and returns the paths of their versions.
fn put_locked_versions(server: &Server) -> Vec<String> {
    let put_version = |key| {
        let path = format!("/locked/{key}");
        format!(
            "{path}?versionId={}",
            available(&put(&path, "kept"), server).expect(200).must("x-amz-version-id")
        )
    };
    (0..KEYS).map(put_version).collect()
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_wrong_clock_on_one_host_expires_nothing_and_releases_no_lock() {
    let hosts = Hosts::new();
    let clock = ShiftedClock::new(hosts.folder.path());
    let [one, _two, three] =
        hosts.start_three_with(|id| if id == 3 { clock.start(&hosts, 3) } else { hosts.start(id) });
    let expiry = "<LifecycleConfiguration><Rule><Filter/><Status>Enabled</Status><Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>";
    let retention = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    for request in [
        put("/expiring", ""),
        put("/expiring?lifecycle", expiry),
        put("/locked", "").with("x-amz-bucket-object-lock-enabled", "true"),
        put("/locked?object-lock", retention),
    ] {
        request.send_to(one.ports.s3).expect(200);
    }
    let health = |server: &Server| get("/-/health").send_to(server.ports.s3).text();
    let expect_locked = |versions: &[String]| {
        versions.iter().for_each(|version| drop(available(&delete(version), &one).expect(403)));
    };

    // Objects written while the clock is behind must not look old once it is correct again.
    clock.set(-40 * DAY_S);
    put_keys("expiring", &three);
    let versions = put_locked_versions(&three);
    assert_eq!(health(&three), "wrong clock\n");
    clock.set(0);
    expect_locked(&versions);
    wait_for("right clock", || (drive_status(3, &one)["has_wrong_clock"] == false).then_some(()));
    wait_for_primaries(3, &one);

    clock.set(40 * DAY_S);
    expect_locked(&versions);
    wait_for("other primaries", || (drive_status(3, &one)["primary_pgs"] == 0).then_some(()));
    assert_eq!((&*health(&one), &*health(&three)), ("ok\n", "wrong clock\n"));
    let output = cluster(&one, &["status"]);
    assert!(output.contains("WRONG CLOCK") && output.contains("the clock on the host of drive "), "{output}");
    assert!(output.contains("(id 3) is 345"), "{output}");
    let is_flagged = |line: &str| {
        line.starts_with("stria_cluster_drive_clock_wrong{drive_id=\"3\",") && line.ends_with("} 1")
    };
    assert!(admin(one.ports, "/metrics").text().lines().any(is_flagged));

    drop(three);
    let three = clock.start(&hosts, 3);
    assert_eq!(admin(three.ports, "/health").status, 503);
    expect_locked(&versions);
    expect_keys("expiring", &three);
}

#[test]
#[ignore = "needs a mount namespace (root)"]
fn a_full_file_system_gives_507_and_stops_no_host() {
    stria_harness::server::require_mount_namespace();
    let hosts = Hosts::new();
    let meta = hosts.folder.path().join("3/meta");
    fs::create_dir_all(&meta).and_then(|()| fs::write(meta.with_file_name("lock"), "")).expect("created");
    let mount = r#"mount -t tmpfs -o size=24m tmpfs "$0" && exec "$@""#;
    let through = ["unshare", "--mount", "sh", "-c", mount, meta.to_str().expect("UTF-8")];
    let [one, _two, three] =
        hosts.start_three_with(|id| if id == 3 { hosts.start_through(&through, 3) } else { hosts.start(id) });
    put("/photos", "").send_to(one.ports.s3).expect(200);
    put("/empty", "").send_to(one.ports.s3).expect(200);
    put_keys("photos", &one);
    let filler =
        Path::new("/proc").join(three.pid().to_string()).join(format!("root{}/filler", meta.display()));
    assert!(fs::write(&filler, vec![1; 24 << 20]).is_err());

    let origin = format!("<AllowedOrigin>{}</AllowedOrigin>", "o".repeat(200)).repeat(200);
    let cors = format!(
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>{origin}</CORSRule></CORSConfiguration>"
    );
    let status = || put("/photos?cors", cors.as_str()).send_to(one.ports.s3).status;
    assert_eq!((0..200).map(|_| status()).find(|status| *status != 200), Some(507));
    for server in [&one, &three] {
        put("/more", "").send_to(server.ports.s3).expect_error(507, "InsufficientStorage");
        iam("Action=CreateUser&UserName=ann").send_to(server.ports.s3).expect(507);
    }
    assert!(cluster(&one, &["status"]).contains("FULL"));
    expect_keys("photos", &three);
    delete("/empty").send_to(three.ports.s3).expect(204);
    fs::remove_file(&filler).expect("removed");
    wait_for("space", || (put("/more", "").send_to(one.ports.s3).status == 200).then_some(()));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn changes_continue_while_the_leader_restarts() {
    let hosts = Hosts::new();
    let mut servers = Vec::from(hosts.start_three());
    let id = wait_for_leader(&servers[0]);
    let leader = servers.remove(id - 1);
    thread::scope(|scope| {
        let restart = scope.spawn(|| {
            leader.stop();
            (Vec::from_iter(servers.iter().map(leader_of)), hosts.start(id))
        });
        for nth in (0..10_000).take_while(|_| !restart.is_finished()) {
            put(&format!("/bucket-{nth}"), "").send_to(servers[0].ports.s3).expect(200);
        }
        let (leaders, _restarted) = restart.join().expect("restarted");
        // The election may still be running, or one host may not know its result yet. Without a
        // transfer it would not have begun.
        assert!(leaders.iter().any(|leader| *leader != Some(id as u64)), "{leaders:?}");
    });
}

#[test]
#[ignore = "slow: much load"]
fn the_status_warns_before_the_metadata_has_filled_its_memory() {
    // Each of the eight copies may have 6 MiB.
    let server = drives::DriveServer::start(8, &["--pg-count=8", "--memory=256M"]);
    let rule = |nth| {
        let prefix = format!("{nth}{}", "p".repeat(900));
        format!(
            "<Rule><Filter><Prefix>{prefix}</Prefix></Filter><Status>Disabled</Status><Expiration><Days>1</Days></Expiration></Rule>"
        )
    };
    let rules = |count| {
        format!(
            "<LifecycleConfiguration>{}</LifecycleConfiguration>",
            (0..count).map(rule).collect::<String>()
        )
    };
    let warns = || server.run(&["status"]).is_err_and(|output| output.contains("raise --memory"));
    assert!(!warns());
    let mut names = (0..200).map(|nth| format!("/bucket-{nth}"));
    let mut create = || {
        let name = names.next().expect("the limit is reached");
        let response = server.send(&put(&name, ""));
        (name, response)
    };
    for count in [800, 80, 8] {
        while let (name, Response { status: 200, .. }) = create()
            && server.send(&put(&format!("{name}?lifecycle"), rules(count))).status == 200
        {}
        assert!(warns());
    }
    let refusal = std::iter::repeat_with(create).find(|(_, response)| response.status != 200);
    refusal.expect("it repeats").1.expect_error(507, "InsufficientStorage");
    server.send(&delete("/bucket-0")).expect(204);
    server.send(&put("/bucket-0", "")).expect(200);
}
