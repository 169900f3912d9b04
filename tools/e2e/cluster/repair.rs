//! A cluster repairs corrupt bodies, index rows and WAL frames from the other replicas.

use std::path::Path;

use stria_harness::{
    drives::DriveServer,
    hosts::{Hosts, ask},
    server::{Server, Setup, Topology, admin, stria_command},
    volumes::{flip_at, places},
    *,
};

/// The name and size of each object. The size is also the seed of the content.
const OBJECTS: [(&str, usize); 4] =
    [("small", 2_000), ("large", 500_000), ("loses-its-row", 3_000), ("sound", 900)];

/// Returns the sum of a metric over a host's cores.
pub fn metric(host: &Server, name: &str) -> f64 {
    let text = admin(host.ports, "/metrics").expect(200).text();
    let values =
        text.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')));
    values.map(|line| line.rsplit(' ').next().and_then(|it| it.parse::<f64>().ok()).expect("a number")).sum()
}

/// Flips a bit in every copy of `bytes` on a drive's volumes.
fn corrupt(data: &Path, bytes: &[u8]) {
    places(data, bytes).into_iter().for_each(|(volume, at)| flip_at(&volume, at + 5));
}

fn fsck(data: &Path, flags: &[&str]) -> (bool, String) {
    let mut command = stria_command();
    let out = command.arg("fsck").args(flags).arg("--data").arg(data).output().expect("it runs");
    (out.status.success(), String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned())
}

/// Reads an object, retrying while its PG has no primary.
fn read(host: &Server, name: &str) -> Response {
    let target = format!("/healed/{name}");
    wait_for("a primary", || Some(get(&target).send_to(host.ports.s3)).filter(|it| it.status != 503))
}

fn read_all(host: &Server) {
    for (name, bytes) in OBJECTS {
        read(host, name).expect(200).expect_body(&body(bytes, bytes as u64));
    }
}

#[test]
fn corrupt_bodies_rows_and_wal_are_repaired_from_other_replicas() {
    let hosts = Hosts::new();
    let start = |id: usize| {
        let mut flags = hosts.flags(id);
        flags[4] = "--pg-count=8".to_owned();
        Server::start_with(&hosts.folder.path().join(id.to_string()), &flags.each_ref().map(String::as_str))
    };
    let [one, two, three] = hosts.start_three_with(start);
    put("/healed", "").send_to(one.ports.s3).expect(200);
    for (name, bytes) in OBJECTS {
        let put = put(&format!("/healed/{name}"), body(bytes, bytes as u64));
        put.with("x-stria-consistency", "all").send_to(one.ports.s3).expect(200);
    }

    // The key is in the index run and in the WAL, so the drive loses the row.
    let data = three.data().to_owned();
    three.stop();
    corrupt(&data, b"loses-its-row");
    for bytes in [2_000, 500_000] {
        corrupt(&data, &body(bytes, bytes as u64)[1_000..1_100]);
    }
    assert!(!fsck(&data, &[]).0);
    let three = start(3);
    [&three, &one, &two].into_iter().for_each(read_all);
    wait_for("the recovery of the lost row", || {
        let is_done = metric(&three, "stria_pgs_backfilling") == 0.0;
        (is_done && metric(&three, "stria_repair_damaged_pgs_total") > 0.0).then_some(())
    });
    let passes = metric(&three, "stria_scrub_deep_passes_total");
    wait_for("two scrubs that leave nothing to repair", || {
        assert_eq!(ask(&three, "POST", "/scrub/deep").0, 202);
        let is_done = metric(&three, "stria_scrub_deep_passes_total") >= passes + 4.0;
        (is_done && metric(&three, "stria_repair_bodies_total") > 0.0).then_some(())
    });
    wait_for("the last repair", || (metric(&three, "stria_corruptions") == 0.0).then_some(()));

    // Accepting the loss hides it from the drive, as a bug would. All hosts restart together, so
    // that the primaries stay where they are.
    let placement = "/cluster/placement?bucket=healed&key=loses-its-row";
    let primary = ask(&one, "GET", placement).1["primary"].as_u64().expect("a drive id");
    let data = hosts.folder.path().join(primary.to_string());
    stop_and_check([one, two, three]);
    corrupt(&data, b"loses-its-row");
    accept_loss_as_standalone(&data, hosts.folder.path());
    let all = hosts.start_three_with(start);
    let odd = &all[primary as usize - 1];
    wait_for("the resync", || {
        assert_eq!(ask(odd, "POST", "/scrub/shallow").0, 202);
        (metric(odd, "stria_anti_entropy_resyncs_total") > 0.0).then_some(())
    });
    all.iter().for_each(read_all);
    stop_and_check(all);
}

/// Accepts the loss of a row on a drive, whose identity and cluster map are in `away` meanwhile.
fn accept_loss_as_standalone(data: &Path, away: &Path) {
    let accept = || fsck(data, &["--repair", "--accept-loss", "all"]);
    std::fs::rename(data.join("node.json"), away.join("node.json")).expect("renamed");
    assert!(!accept().0, "a drive without node.json is not standalone");
    let mut replace = stria_command();
    let replaced =
        replace.args(["tools", "replace-volume", "0", "--data"]).arg(data).output().expect("it runs");
    assert!(String::from_utf8_lossy(&replaced.stderr).contains("node.json is missing"), "{replaced:?}");

    let meta = data.join("meta");
    std::fs::rename(&meta, away.join("meta")).expect("renamed");
    std::fs::create_dir(&meta).expect("created");
    std::fs::copy(away.join("meta/data.mdb"), meta.join("data.mdb")).expect("copied");
    stria_datadir::open_meta(&meta).expect("opens").leave_cluster().expect("written");
    let (is_clean, output) = accept();
    assert!(is_clean && output.contains("3 objects"), "{output}");
    std::fs::remove_dir_all(&meta).expect("removed");
    for name in ["node.json", "meta"] {
        std::fs::rename(away.join(name), data.join(name)).expect("renamed");
    }
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_damaged_store_is_mirrored_only_after_its_loss_is_accepted() {
    let mut server = DriveServer::new(2, &["--pg-count=8"]);
    let (data, with_drives) = (server.path(0), server.setup.clone());
    server.setup = Setup { topology: Topology::Drive, data: data.clone(), ..with_drives.clone() };
    server.restart();
    server.send(&put("/healed", "")).expect(200);
    for name in ["loses-its-row", "sound"] {
        server.send(&put(&format!("/healed/{name}"), name)).expect(200);
    }
    server.stop();
    corrupt(&data, b"loses-its-row");

    server.setup = with_drives;
    server.restart();
    wait_for("warning", || server.log().contains("the only replica of these").then_some(()));
    server.wait_for_status("missing replicas", |status| {
        status.voters.len() == 2 && status.replicas_missing > 0
    });
    // The finding is saved, and must not outlive the repair.
    server.run(&["scrub", "--shallow"]).expect("started");
    wait_for("finding", || server.log().contains("scrub: a block of an index").then_some(()));
    server.stop();
    let (is_clean, output) = fsck(&data, &["--repair", "--accept-loss", "all"]);
    assert!(is_clean && output.contains("is writable again"), "{output}");
    server.restart();
    server.wait_for_status("a mirror", |status| status.drives.len() == 2 && status.replicas_missing == 0);
    server.send(&get("/healed/sound")).expect(200).expect_body(b"sound");
    server.send(&put("/healed/loses-its-row", "again")).expect(200);
    server.stop();
    let (is_clean, output) = fsck(&data, &["--repair", "--accept-loss", "all"]);
    assert!(!is_clean && output.contains("must not rejoin"), "{output}");
}

/// Stops the hosts, and checks that each has all objects and no corruption.
fn stop_and_check(hosts: [Server; 3]) {
    std::thread::scope(|scope| {
        for host in hosts {
            scope.spawn(|| {
                let data = host.data().to_owned();
                host.stop();
                let (is_clean, output) = fsck(&data, &[]);
                assert!(is_clean && output.contains("4 objects"), "{output}");
            });
        }
    });
}
