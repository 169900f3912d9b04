//! More keys than the index has memory for: objects are found, listed, overwritten and deleted as
//! in any other store.

use std::{fs, path::Path, process::Command};

use stria_harness::{
    drives::DriveServer,
    server::{Server, refused, setup},
    *,
};

/// Rows of so many keys take several times the memory the index gets.
const KEYS: usize = 7_000;
const FLAGS: [&str; 2] = ["--index-memory", "1M"];

fn name(nth: usize) -> String {
    // The keys are long and have little in common, so that a few thousand of them are too many for
    // the index.
    format!("folder-{:02}/{nth:06}-{}", nth % 16, md5_hex(&nth.to_le_bytes()).repeat(4))
}

fn requests(port: u16, requests: impl Iterator<Item = Request>, method: &str, status: u16) -> Vec<Response> {
    let mut connection = Connection::open_to(port);
    let one = |request: Request| {
        connection.write(&request.bytes());
        connection.response(method).expect(status)
    };
    requests.map(one).collect()
}

fn listed(port: u16) -> Vec<String> {
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = get(&format!("/many?list-type=2&start-after={}", after.replace('/', "%2F")));
        let page = page.send_to(port).expect(200);
        found.extend(elements(&page.text(), "Key"));
        if page.element("IsTruncated").as_deref() == Some("false") {
            return found;
        }
        after = found.last().cloned().unwrap_or_default();
    }
}

fn metric(server: &Server, name: &str) -> f64 {
    let text = get("/metrics").send_to(server.ports.admin).text();
    let of = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{'));
    let value = |line: &str| line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
    text.lines().filter(of).filter_map(value).sum()
}

fn check(server: &Server, gone: usize) {
    let port = server.ports.s3;
    let there = |nth: &usize| *nth >= gone;
    let mut wanted: Vec<String> = (0..KEYS).filter(there).map(name).collect();
    wanted.sort();
    assert_eq!(listed(port), wanted);
    let probe = (0..KEYS).step_by(7);
    let found = requests(
        port,
        probe.clone().filter(there).map(|nth| get(&format!("/many/{}", name(nth)))),
        "GET",
        200,
    );
    for (nth, response) in probe.clone().filter(there).zip(found) {
        response.expect_body(format!("body {nth}").as_bytes());
    }
    let missing = probe.map(|nth| get(&format!("/many/{}x", name(nth))));
    requests(port, missing, "GET", 404);
}

/// Returns a CPU on which this process may run.
fn first_cpu() -> String {
    let status = fs::read_to_string("/proc/self/status").expect("a status");
    let cpus = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("a list");
    cpus.trim().split([',', '-']).next().expect("a CPU").to_owned()
}

/// Checks that a stopped store with two shards keeps them, because its index exceeds its budget.
fn expect_no_migration(data: &Path) {
    let record = || fs::read(data.join("store.json")).expect("a store");
    let before = record();
    for flag in ["--cores=1", "--cores=3"] {
        let output = refused(&setup(data).with_flags(&FLAGS).with_flags(&[flag]));
        assert!(output.contains("hint: set --cores 2"), "{output}");
    }
    assert_eq!(record(), before);

    let flags = [&FLAGS[..], &["--cores=0"]].concat();
    let server = Server::start_through(&["taskset", "-c", &first_cpu()], data, &flags);
    let log = server.running.log();
    assert!(log.contains("keeping the number of shards"), "{log}");
    server.stop();
    assert!(String::from_utf8_lossy(&record()).contains("settled_cores"), "no migration has begun");
}

#[test]
#[ignore = "slow: load"]
fn index_serves_more_keys_than_fit_in_memory() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &FLAGS);
    let port = server.ports.s3;
    put("/many", "").send_to(port).expect(200);
    let puts = (0..KEYS).map(|nth| put(&format!("/many/{}", name(nth)), format!("body {nth}")));
    requests(port, puts, "PUT", 200);
    check(&server, 0);
    let (all, in_memory) = (metric(&server, "stria_rows"), metric(&server, "stria_rows_in_memory"));
    assert_eq!(all as usize, KEYS);
    assert!(in_memory * 1.5 < all, "{in_memory} of {all} rows in memory");
    assert!(metric(&server, "stria_index_bytes") < (1 << 20) as f64);
    // Conditions and deletions also find objects whose rows are not in memory but only in runs.
    put(&format!("/many/{}", name(70)), "x").with("if-none-match", "*").send_to(port).expect(412);
    requests(port, (0..100).map(|nth| delete(&format!("/many/{}", name(nth)))), "DELETE", 204);
    check(&server, 100);
    server.stop();
    expect_no_migration(folder.path());
    let mut server = Server::start_with(folder.path(), &FLAGS);
    check(&server, 100);
    assert!(metric(&server, "stria_pgs_paged") > 0.0, "a start keeps to the budget");
    let port = server.ports.s3;
    requests(port, (100..200).map(|nth| delete(&format!("/many/{}", name(nth)))), "DELETE", 204);
    server.signal("KILL");
    server.wait();
    check(&Server::start_with(folder.path(), &FLAGS), 200);
    // A server with enough memory holds all rows in memory again, and may have more cores.
    let server = Server::start_on_cores(folder.path(), "3");
    assert!(folder.path().join("volumes/0002").exists());
    check(&server, 200);
    assert_eq!(metric(&server, "stria_pgs_paged") as usize, 0);
}

/// Lookups and listings failed with 500, and nothing was reported until the next scrub.
#[test]
#[ignore = "slow: load"]
fn a_lookup_or_listing_in_a_corrupt_run_is_reported() {
    read_corrupt_run(false);
    read_corrupt_run(true);
}

fn read_corrupt_run(is_listing: bool) {
    let folder = tempfile::tempdir().expect("a directory");
    let start = || {
        Server::start_with(
            folder.path(),
            &[FLAGS[0], FLAGS[1], "--bucket-pgs=1", "--pg-count=8", "--cores=1"],
        )
    };
    let server = start();
    let port = server.ports.s3;
    put("/many", "").send_to(port).expect(200);
    // Longer keys fill the index sooner.
    let targets = || (0..KEYS / 4).map(|nth| format!("/many/{}", name(nth).repeat(6)));
    for target in targets() {
        // A write gets 503 while the index waits for a checkpoint.
        wait_for("a write", || (put(&target, "").send_to(port).status == 200).then_some(()));
    }
    // The restart drops the sample of writes that are read back, which would find the damage.
    server.stop();
    let server = start();
    let port = server.ports.s3;
    post("/scrub/pause", "").for_admin().send_to(server.ports.admin).expect(202);
    // This caches the first blocks. A long scan reads the later ones several at a time.
    let list = || get("/many?list-type=2&max-keys=200").send_to(port).status;
    assert_eq!(list(), 200);
    for volume in volumes::volumes(folder.path()) {
        // The superblocks stay, so that only a read can notice.
        let mut punch = Command::new("fallocate");
        punch.args(["--punch-hole", "--offset=4M", "--length=1T"]).arg(volume);
        assert!(punch.status().expect("it runs").success());
    }
    match is_listing {
        true => assert_eq!(list(), 500),
        false => assert!(targets().any(|target| head(&target).send_to(port).status == 500)),
    }
    let findings = || get("/scrub").for_admin().send_to(server.ports.admin).text();
    wait_for("a finding", || findings().contains(r#""kind":"run""#).then_some(()));
}

/// Each of three drives has all rows, in two shards. They exceed only its share of the memory.
#[test]
#[ignore = "slow: load"]
fn drives_keep_their_shards_if_the_index_exceeds_their_share_of_the_memory() {
    let target = |nth: usize| format!("/many/{}", md5_hex(&nth.to_le_bytes()).repeat(30));
    let flags = |cores: &str| ["--pg-count=8", "--index-memory=2M", cores].map(str::to_owned).to_vec();
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    server.send(&put("/many", "")).expect(200);
    for nth in 0..900 {
        server.send(&put(&target(nth), "body")).expect(200);
    }
    server.stop();

    server.setup.flags = flags("--cores=1");
    let output = refused(&server.setup);
    assert!(output.contains("hint: set --cores 2"), "{output}");

    // One CPU would give each drive fewer shards, and seven cores would give it more.
    server.setup.through = vec!["taskset".to_owned(), "-c".to_owned(), first_cpu()];
    server.setup.memory_mib = Some(512);
    for cores in ["--cores=0", "--cores=7"] {
        server.setup.flags = flags(cores);
        server.restart();
        wait_for("the warning", || server.log().contains("keeping the number of shards").then_some(()));
        server.send(&get(&target(0))).expect(200).expect_body(b"body");
        server.stop();
        for drive in server.setup.drives() {
            let record = fs::read_to_string(drive.join("store.json")).expect("a store");
            assert!(record.contains(r#""settled_cores": 2"#), "{record}");
        }
    }
}
