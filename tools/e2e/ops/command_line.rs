//! Every command finds the server and the credentials in the same way, and follows the same
//! conventions.

use serde_json::Value;

use crate::{
    s3::tls::FIXTURES,
    services::{
        store::{ROOT, Store},
        webhook::Webhook,
    },
    support::{
        client::*,
        server::{ACCESS_KEY, SECRET_KEY, Topology, metric, stria_command},
    },
};

/// Runs a command of each port with these flags and variables, and returns the names of the buckets
/// that the first shows.
fn buckets_found(flags: &[&str], variables: &[(&str, &str)]) -> Vec<String> {
    let run = |words: [&str; 2]| {
        let mut command = stria_command();
        let output = command.args(words).args(flags).arg("--json").envs(variables.iter().copied()).output();
        let output = output.expect("it runs");
        assert!(output.status.success(), "{words:?} {flags:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<Value>(&output.stdout).expect("JSON")
    };
    let names = |list: Value| -> Vec<String> {
        list.as_array()
            .expect("a list")
            .iter()
            .map(|it| it["name"].as_str().expect("a name").to_owned())
            .collect()
    };
    let buckets = names(run(["bucket", "list"]));
    assert_eq!(names(run(["user", "list"])), buckets, "each store has a user that is named like its bucket");
    buckets
}

fn named_store(name: &str, topology: Topology, flags: &[&str]) -> Store {
    let store = Store::start_in(topology, &[&["--create-bucket", name], flags].concat());
    store.run(&format!("user add {name}"));
    store
}

#[test]
fn commands_of_both_ports_reach_the_same_store() {
    let file = |suffix| format!("{FIXTURES}/first.{suffix}");
    let first =
        named_store("first", Topology::Drive, &["--tls-cert", &file("pem"), "--tls-key", &file("key")]);
    let second = named_store("second", Topology::Drives, &[]);
    let root = [("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)];
    let user = [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
    let (data, drive) = (first.setup.data.display().to_string(), second.setup.drive(1).display().to_string());
    let (url, admin) = (second.url(), second.setup.admin.to_string());

    // As under `docker exec`. The certificate's issuer is not trusted here.
    assert_eq!(buckets_found(&[], &[root[0], root[1], ("STRIA_DATA", &data)]), ["first"]);
    let of_both = [user[0], user[1], ("STRIA_DATA", &data), ("AWS_ENDPOINT_URL", &url)];
    assert_eq!(buckets_found(&[], &of_both), ["second"]);
    assert_eq!(buckets_found(&[], &[root[0], root[1], ("AWS_ENDPOINT_URL", &url)]), ["second"]);
    let stranger = Webhook::start();
    let refused =
        stria_command().args(["user", "list"]).envs(root).env("AWS_ENDPOINT_URL", &stranger.url).output();
    assert!(String::from_utf8_lossy(&refused.expect("it runs").stderr).contains("no credentials for"));
    assert_eq!(buckets_found(&["--data", &data], &of_both), ["first"]);
    assert_eq!(buckets_found(&["--data", &drive], &root), ["second"]);
    assert_eq!(buckets_found(&["--admin-listen", &admin], &root), ["second"]);
    assert_eq!(
        buckets_found(&["--endpoint", &url, "--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY], &[]),
        ["second"]
    );
}

#[test]
fn every_report_counts_each_object_of_the_store_once() {
    for topology in [Topology::Drive, Topology::Drives, Topology::Hosts] {
        let store = Store::start_in(topology, &["--create-bucket=docs"]);
        (0..40).for_each(|key| drop(store.ok(put(&format!("/docs/{key}"), body(1000, key)))));
        let status = store.command(ROOT, "status --json").output().expect("it runs");
        let status: Value = serde_json::from_slice(&status.stdout).expect("JSON");
        assert_eq!([&status["objects"], &status["stored_bytes"]], [40, 40_000], "{status}");
        let hosts = store.setup.hosts().len() as u64;
        assert_eq!(metric(&store.setup, "stria_bucket_objects", ""), 40 * hosts);
        let info: Value = serde_json::from_slice(&store.ok(get("/minio/admin/v3/info")).body).expect("JSON");
        assert_eq!([&info["objects"]["count"], &info["usage"]["size"]], [40, 40_000], "{info}");
        assert_eq!(info["backend"]["standardSCParity"] == 0, topology == Topology::Drive, "{info}");
    }
}

#[test]
fn commands_of_running_and_stopped_stores_print_json() {
    let mut store = Store::start_in(Topology::Drive, &["--create-bucket=docs"]);
    store.ok(put("/docs/key", "text"));
    let data = store.setup.data.display().to_string();
    assert_eq!(store.json("health")["status"], "ok");
    assert_eq!(store.json("info")["server"]["usage"]["buckets"][0]["objects"], 1);
    assert!(
        store.json("options").as_array().expect("a list").iter().any(|it| it["variable"] == "STRIA_DATA")
    );
    let root = format!("--root-access-key {ACCESS_KEY} --root-secret-key {SECRET_KEY}");
    assert_eq!(store.json(&format!("credentials {root}"))["secret_key"], SECRET_KEY);
    store.run("ledger add log");
    assert_eq!(store.json("ledger remove log --yes")["removed"], "log");

    store.stop();
    let offline = |line: &str| store.json(&format!("{line} --data {data}"));
    assert_eq!(offline("info")["drives"][0]["store"]["buckets"][0], "docs");
    assert_eq!(offline("fsck")["drives"][0]["objects"], 1);
    assert_eq!(offline("rebuild-index --dry-run")["is_dry_run"], true);
    assert_eq!(offline("replace-volume 0")["is_readable"], true);

    let drives = Store::start_in(Topology::Drives, &[]);
    assert!(drives.json("cluster pause")["message"].as_str().is_some_and(|it| it.contains("paused")));
}

#[test]
fn nothing_is_destroyed_without_confirmation() {
    let store = Store::start(&["--create-bucket=docs"]);
    let repository = store.folder.path().join("backups").display().to_string();
    store.run(&format!("backup add {repository}"));
    store.run("changes enable docs");
    store.run("user add ann --can read:docs");
    let prune = format!("backup prune {repository} --keep 1");
    for line in [&prune, "changes disable docs", "policy detach can --user ann"] {
        assert!(store.try_run(ROOT, line).expect_err(line).contains("pass --yes"), "{line}");
    }
    store.run("changes follow docs --once");
    store.run("policy show can --user ann");
    store.run("policy detach can --user ann --yes");
}

#[test]
fn all_commands_name_another_store_in_the_same_way() {
    let (store, other) = (Store::start(&[]), Store::start(&["--create-bucket=far"]));
    let url = format!("s3+{}", other.url());
    let flags = format!("--remote-access-key {ACCESS_KEY} --remote-secret-key {SECRET_KEY}");
    let variables = [("REMOTE_ACCESS_KEY", ACCESS_KEY), ("REMOTE_SECRET_KEY", SECRET_KEY)];
    let succeeds = |line: &str, variables: &[(&str, &str)]| {
        store.command(ROOT, line).envs(variables.iter().copied()).output().expect("it runs").status.success()
    };
    for line in [format!("migrate far --from {url}"), format!("backup add {url}/far")] {
        assert!(store.try_run(ROOT, &line).expect_err(&line).contains("REMOTE_ACCESS_KEY"), "{line}");
        store.run(&format!("{line} {flags}"));
        assert!(succeeds(&line, &variables), "{line}");
    }
    assert!(succeeds(&format!("remote add far {url}"), &variables));
    store.run("remote test far");

    // The former variables of a command take precedence.
    let former = [("BACKUP_ACCESS_KEY_ID", ACCESS_KEY), ("BACKUP_SECRET_ACCESS_KEY", SECRET_KEY)];
    let list = format!("backup list {}/far", other.url());
    assert!(succeeds(&list, &[former[0], former[1], ("REMOTE_ACCESS_KEY", "wrong")]));
}
