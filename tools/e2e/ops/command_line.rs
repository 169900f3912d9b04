//! Every command finds the server and the credentials in the same way, and follows the same
//! conventions.

use serde_json::Value;
use stria_harness::{
    server::{ACCESS_KEY, SECRET_KEY, Topology, metric, stria_command},
    store::{ROOT, Store},
    tls::FIXTURES,
    webhook::Webhook,
    *,
};

const MINIO_ROOT: [(&str, &str); 2] = [("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)];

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
    let mut command = stria_command();
    command.args(["user", "add", name, "--admin-listen", &store.setup.admin.to_string()]).envs(MINIO_ROOT);
    assert!(command.output().expect("it runs").status.success());
    store
}

#[test]
fn commands_of_both_ports_reach_the_same_store() {
    let file = |suffix| format!("{FIXTURES}/public-name.{suffix}");
    let first =
        named_store("first", Topology::Drive, &["--tls-cert", &file("pem"), "--tls-key", &file("key")]);
    let second = named_store("second", Topology::Drives, &[]);
    let root = MINIO_ROOT;
    let user = [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
    let (data, drive) = (first.setup.data.display().to_string(), second.setup.drive(1).display().to_string());
    let (url, admin) = (second.url(), second.setup.admin.to_string());

    // As under `docker exec`. The certificate is neither trusted here nor valid for 127.0.0.1.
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
fn the_variables_of_a_container_suffice_for_every_command() {
    let store = Store::start_in(Topology::Drives, &["--create-bucket=docs"]);
    let backup = format!("backup add {}", store.folder.path().join("backups").display());
    for line in ["user add ann", "remote list", &backup, "ledger list", "tier list", "role list"] {
        let mut command = stria_command();
        command.args(line.split(' ')).envs(MINIO_ROOT).env("STRIA_DRIVE", store.setup.drive(0));
        let output = command.output().expect("it runs");
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn explicit_credentials_decide_although_the_client_is_local() {
    let store = Store::start_in(Topology::Drive, &[]);
    let ann = store.new_key("user add ann");
    for words in ["status", "bucket list"] {
        let line = format!("{words} --data {}", store.setup.data.display());
        store.try_run(ann, &line).expect("variables without a URL may be meant for other tools");
        store.run(&format!("{line} --access-key {ACCESS_KEY} --secret-key {SECRET_KEY}"));
        for (key, secret) in [(ann.0, ann.1), (ACCESS_KEY, "not-the-secret")] {
            let error = store.try_run(ROOT, &format!("{line} --access-key {key} --secret-key {secret}"));
            assert!(error.expect_err(words).contains("stria:ViewCluster"), "{words} by {key}");
        }
        assert!(store.try_run(ann, words).expect_err(words).contains("stria:ViewCluster"), "{words}");
        let incomplete = stria_command().args(line.split(' ')).args(["--access-key", ann.0]).output();
        assert!(String::from_utf8_lossy(&incomplete.expect("it runs").stderr).contains("has no secret key"));
    }
}

#[test]
fn stored_root_credentials_are_used_only_if_the_server_uses_them() {
    let store = Store::start_in(Topology::Drive, &[]);
    let data = store.setup.data.display();
    let refusal =
        || store.try_run(ROOT, &format!("credentials --data {data}")).expect_err("options set them");
    let missing = refusal();
    assert!(missing.contains("MINIO_ROOT_USER") && !missing.contains("--data"), "{missing}");

    let file = store.setup.data.join("credentials.json");
    let write = |access_key: &str, secret_key: &str| {
        let record = serde_json::json!({ "access_key": access_key, "secret_key": secret_key });
        std::fs::write(&file, record.to_string()).expect("written");
    };
    write("earlier", "secret-of-an-earlier-start");
    assert!(refusal().contains("does not use the root credentials in credentials.json"));
    store.run(&format!("user list --data {data}"));
    write(ACCESS_KEY, SECRET_KEY);
    assert_eq!(store.json(&format!("credentials --data {data}"))["secret_key"], SECRET_KEY);
}

#[test]
fn health_asks_the_store_that_the_aws_variables_name() {
    let (local, mut named) = (Store::start_in(Topology::Drive, &[]), Store::start_in(Topology::Drive, &[]));
    let mut health = stria_command();
    health.arg("health").env("STRIA_DATA", &local.setup.data).env("AWS_ENDPOINT_URL", named.url());
    health.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    assert!(health.output().expect("it runs").status.success());
    named.kill();
    assert!(!health.output().expect("it runs").status.success());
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
    assert_eq!(store.json("tools info")["server"]["usage"]["buckets"][0]["objects"], 1);
    assert!(
        store
            .json("tools options")
            .as_array()
            .expect("a list")
            .iter()
            .any(|it| it["variable"] == "STRIA_DATA")
    );
    let root = format!("--root-access-key {ACCESS_KEY} --root-secret-key {SECRET_KEY}");
    assert_eq!(store.json(&format!("credentials {root}"))["secret_key"], SECRET_KEY);
    store.run("ledger add log");
    assert_eq!(store.json("ledger remove log --yes")["removed"], "log");

    store.stop();
    let offline = |line: &str| store.json(&format!("{line} --data {data}"));
    assert_eq!(offline("tools info")["drives"][0]["store"]["buckets"][0], "docs");
    assert_eq!(offline("fsck")["drives"][0]["objects"], 1);
    assert_eq!(offline("tools rebuild-index --dry-run")["is_dry_run"], true);
    assert_eq!(offline("tools replace-volume 0")["is_readable"], true);

    let drives = Store::start_in(Topology::Drives, &[]);
    assert!(drives.json("cluster pause")["message"].as_str().is_some_and(|it| it.contains("paused")));
}

#[test]
fn nothing_is_destroyed_without_confirmation() {
    let store = Store::start(&["--create-bucket=docs"]);
    let repository = store.folder.path().join("backups").display().to_string();
    store.run(&format!("backup add {repository}"));
    store.run("bucket changes enable docs");
    store.run("user add ann --can read:docs");
    let prune = format!("backup prune {repository} --keep 1");
    for line in [&prune, "bucket changes disable docs", "policy detach can --user ann"] {
        assert!(store.try_run(ROOT, line).expect_err(line).contains("pass --yes"), "{line}");
    }
    store.run("bucket changes follow docs --once");
    store.run("policy show can --user ann");
    store.run("policy detach can --user ann --yes");
}

#[test]
fn granted_permissions_are_shown_with_their_holder() {
    let store = Store::start(&[]);
    store.run("group add writers --can all:notes");
    store.run("user add ann --can read:docs,write:docs/in --group writers");
    let shown = store.run("user show ann");
    assert!(shown.contains("read:docs,write:docs/in") && shown.contains("all:notes"), "{shown}");
    assert!(store.run("group show writers").contains("all:notes"));
    let error = store.try_run(ROOT, "policy show can").expect_err("it needs a holder");
    assert!(error.contains("stria policy show can --user NAME") && !error.contains("policy add"), "{error}");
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
}
