//! `stria cluster recover`, after drives were lost together with a quorum.

use std::path::Path;

use stria_api::{client, cluster::ObjectPlacement};
use stria_harness::{
    cluster::{Cluster, HostAddress},
    drives::DriveServer,
    faults::ShiftedClock,
    hosts::{Hosts, cluster, drive_status},
    server::{Ports, refused_with, stria_command},
    *,
};

const KEYS: u64 = 32;

fn acting_set(server: &DriveServer, key: u64) -> Vec<u16> {
    let page = client::call(server.admin(), "GET", &format!("/cluster/placement?bucket=kept&key={key}"));
    serde_json::from_str::<ObjectPlacement>(&page.expect("a page")).expect("JSON").acting
}

#[test]
fn objects_with_a_surviving_replica_are_readable_after_recovery() {
    let mut server = DriveServer::start(5, &["--pg-count=16", "--bucket-pgs=16"]);
    server.send(&put("/kept", "")).expect(200);
    for key in 0..KEYS {
        server.send(&put(&format!("/kept/{key}"), body(100, key))).expect(200);
    }
    server.wait_for_status("settled replicas", |status| {
        status.drives.iter().all(|drive| drive.lag_records == Some(0))
    });
    let expect_objects = |server: &DriveServer, survives: &dyn Fn(u64) -> bool| {
        for key in 0..KEYS {
            let response = server.send(&get(&format!("/kept/{key}")));
            if survives(key) {
                response.expect(200).expect_body(&body(100, key));
            } else {
                assert!(response.status == 404 || response.body == body(100, key));
            }
        }
    };

    // Two of five voters are lost, and with them most replicas of some PGs. Those re-form.
    server.destroy(&[0, 1]);
    let recovered = server.run(&["cluster", "recover", "--lost=1,257", "--accept-loss"]).expect("recovered");
    assert!(recovered.contains("every PG continues without them"), "{recovered}");
    server.wait_for_status("three voters", |status| status.voters.len() == 3 && status.pgs_frozen == 0);
    expect_objects(&server, &|_| true);

    // Two of the three remaining voters are lost.
    let on_last_drive: Vec<bool> = (0..KEYS).map(|key| acting_set(&server, key).contains(&1025)).collect();
    server.destroy(&[2, 3]);
    server.stop();
    let drives = server.setup.drive_flags();
    let recover = |flags: &[&str]| {
        server.run(
            &[&["cluster", "recover"], flags, &Vec::from_iter(drives.iter().map(String::as_str))].concat(),
        )
    };
    let plan = recover(&[]).expect("a plan");
    assert!(plan.contains("--lost 513,769 --accept-loss"), "{plan}");
    assert!(plan.contains("already lacked fragments") || plan.contains("has parity"), "{plan}");
    assert!(
        recover(&["--lost=513", "--accept-loss"]).expect_err("refused").contains("(id 769) does not respond")
    );
    recover(&["--lost=513,769", "--accept-loss"]).expect("recovered");
    server.restart();
    expect_objects(&server, &|key| on_last_drive[key as usize]);
    server.send(&put("/kept/new", "written afterwards")).expect(200);
    server.wait_for_status("frozen PGs", |status| status.pgs_frozen > 0);
    server.run(&["cluster", "recover", "--resume"]).expect("resumed");
    server.wait_for_status("no frozen PG", |status| status.pgs_frozen == 0);
}

/// Returns both outputs of `stria cluster recover`, which changes nothing without `--accept-loss`.
fn plan(data: &Path, flags: &[String]) -> String {
    let mut recover = stria_command();
    let ended = recover.args(["cluster", "recover", "--data"]).arg(data).args(flags).output();
    let ended = ended.expect("it runs");
    String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned()
}

#[test]
fn a_drive_that_the_options_omit_is_not_taken_for_lost() {
    let mut server = DriveServer::start(3, &["--pg-count=8"]);
    server.stop();
    let refusal = plan(&server.setup.drive(0), &[]);
    assert!(refusal.contains("(id 257) belongs to this host, but no option names it"), "{refusal}");

    // The number of options is right, but two of them are misspelled.
    let drives = [server.setup.drive(0), server.setup.data.join("x1"), server.setup.data.join("x2")];
    let mut recover = stria_command();
    recover.args(["cluster", "recover"]).args(drives.map(|path| format!("--drive={}", path.display())));
    let refusal = String::from_utf8_lossy(&must(recover.output()).stderr).into_owned();
    assert!(refusal.contains("(id 257) belongs to this host, but no option names it"), "{refusal}");
}

#[test]
#[ignore = "slow: a cluster"]
fn a_survivor_at_a_new_address_is_not_taken_for_lost() {
    let mut hosts = Hosts::new();
    let servers = hosts.start_three();
    put("/kept", "").send_to(servers[0].ports.s3).expect(200);
    let [first, _, third] = servers.each_ref().map(|server| server.data().to_owned());
    drop(servers);
    hosts.links[2] = Ports::free().s3;
    let ports = Ports::free();
    let mut serve = stria_command();
    serve.args(["serve", "--data"]).arg(third).args(hosts.flags(3));
    serve.args([
        format!("--listen=127.0.0.1:{}", ports.s3),
        format!("--admin-listen=127.0.0.1:{}", ports.admin),
    ]);
    let _moved = must(Process::spawn(&mut serve, None));
    let flags = [&hosts.flags(1)[..], &["--lost=2,3".to_owned()]].concat();
    wait_for("the moved host", || plan(&first, &flags).contains("(id 3) is running").then_some(()));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn survivors_follow_a_reset_of_the_voters_and_lost_hosts_cannot_return() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    put("/kept", "").send_to(one.ports.s3).expect(200);
    put("/kept/key", "settled").send_to(one.ports.s3).expect(200);
    put("/-/ledger/log", "").send_to(one.ports.s3).expect(200);
    put("/-/ledger/log/key", "settled").send_to(one.ports.s3).expect(200);
    let four = hosts.start(4);
    wait_for("the fourth host", || (drive_status(4, &one)["is_up"] == true).then_some(()));
    // A change that the fourth drive has applied is in the first drive's log too.
    assert!(cluster(&one, &["pause"]).contains("paused"));
    let (data, lost_data) = (one.data().to_owned(), two.data().to_owned());
    drop((two, three, one));

    let mut recover = stria_command();
    recover
        .args(["cluster", "recover", "--lost=2,3", "--accept-loss", "--data"])
        .arg(&data)
        .args(hosts.flags(1));
    let ended = recover.output().expect("it runs");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    let _one = hosts.start(1);
    let read = || Some(get("/kept/key").send_to(four.ports.s3)).filter(|response| response.status != 503);
    wait_for("recovery", read).expect(200).expect_body(b"settled");
    let sign = || Some(get("/-/ledger/log/checkpoint").send_to(four.ports.s3).expect(503).text());
    wait_for("a frozen ledger", || sign().filter(|error| error.contains("LedgerFrozen")));
    let output = refused_with(&lost_data, &hosts.flags(2));
    assert!(output.contains("recovered without this drive") || output.contains("was removed"), "{output}");
}

fn hosts_with_two_drives(folder: &Path, count: u8) -> Cluster {
    let setup = Setup { drive_count: 2, ..server::setup_in(Topology::Drives, folder) };
    let mut hosts = Cluster::new(setup, &["--pg-count=8".to_owned()], must(HostAddress::on_loopback(count)));
    must(hosts.form());
    hosts
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn two_of_four_hosts_restart_if_they_have_most_voters() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut hosts = hosts_with_two_drives(folder.path(), 4);
    let has_two_voters = |voters: &[u16], nth: usize| {
        voters.iter().filter(|id| usize::from(**id % 256) == nth + 1).count() == 2
    };
    let survivors = wait_for("seven voters", || {
        let voters = hosts.status(0).ok().filter(|status| status.voters.len() == 7)?.voters;
        Some(Vec::from_iter((0..4).filter(|nth| has_two_voters(&voters, *nth)).take(2)))
    });
    assert_eq!(survivors.len(), 2);
    // The survivors must know of the last change of the voters.
    wait_for("a change", || hosts.command(0, &["pause"]).ok());
    (0..4).for_each(|nth| must(hosts.kill(nth)));
    survivors.iter().for_each(|nth| must(hosts.start(*nth)));
    wait_for("a plan", || hosts.command(survivors[0], &["recover"]).ok());

    // If their clocks disagree, neither knows which is right, so they must not write.
    let clock = ShiftedClock::new(folder.path());
    clock.set(60);
    for variable in &clock.wrapper()[1..] {
        let (name, value) = variable.split_once('=').expect("a variable");
        hosts.set_env(survivors[1], name, Some(value));
    }
    survivors.iter().for_each(|nth| must(hosts.kill(*nth)));
    survivors.iter().for_each(|nth| must(hosts.start(*nth)));
    for nth in &survivors {
        wait_for("reads", || hosts.command(*nth, &["read-only", "on"]).ok());
    }
    wait_for("a plan", || hosts.command(survivors[0], &["recover"]).ok());
    must(hosts.command(survivors[0], &["read-only", "off"]));
    let refusal = || put("/refused", "").send_once_to(hosts.endpoints()[survivors[0]].port()).expect(503);
    wait_for("a refusal that names the cause", || refusal().text().contains("clocks").then_some(()));
    let health = get("/-/health").send_once_to(hosts.endpoints()[survivors[0]].port());
    health.expect(503).expect_body(b"wrong clock\n");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn a_sole_survivor_with_most_voters_gives_up_the_other_host_after_a_restart() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut hosts = hosts_with_two_drives(folder.path(), 2);
    let voters = wait_for("three voters", || hosts.status(0).ok().filter(|it| it.voters.len() == 3)).voters;
    let survivor = usize::from(voters.iter().filter(|id| **id % 256 == 2).count() == 2);
    let port = hosts.endpoints()[survivor].port();
    put("/kept", "").send_to(port).expect(200);
    put("/kept/key", "settled").send_to(port).expect(200);
    (0..2).for_each(|nth| must(hosts.kill(nth)));

    must(hosts.start(survivor));
    wait_for("reads", || hosts.command(survivor, &["read-only", "on"]).ok());
    let lost = format!("--lost={},{}", 2 - survivor, 258 - survivor);
    wait_for("the recovery", || hosts.command(survivor, &["recover", &lost, "--accept-loss"]).ok());
    must(hosts.command(survivor, &["read-only", "off"]));
    wait_for("a write", || (put("/kept/new", "x").send_once_to(port).status == 200).then_some(()));
    get("/kept/key").send_to(port).expect(200).expect_body(b"settled");
}
