//! Every command finds the server and the credentials in the same way.

use serde_json::Value;

use crate::{
    s3::tls::FIXTURES,
    services::{store::Store, webhook::Webhook},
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
        let status = store.command(crate::services::store::ROOT, "status --json").output().expect("it runs");
        let status: Value = serde_json::from_slice(&status.stdout).expect("JSON");
        assert_eq!([&status["objects"], &status["stored_bytes"]], [40, 40_000], "{status}");
        let hosts = store.setup.hosts().len() as u64;
        assert_eq!(metric(&store.setup, "stria_bucket_objects", ""), 40 * hosts);
        let info: Value = serde_json::from_slice(&store.ok(get("/minio/admin/v3/info")).body).expect("JSON");
        assert_eq!([&info["objects"]["count"], &info["usage"]["size"]], [40, 40_000], "{info}");
        assert_eq!(info["backend"]["standardSCParity"] == 0, topology == Topology::Drive, "{info}");
    }
}
