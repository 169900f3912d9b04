//! File modes, and the messages of a start that lacks resources.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use stria_harness::{
    body, get, put,
    server::{Server, Setup, Topology, refused, setup, setup_in},
    tls::FIXTURES,
};

#[test]
fn the_data_directory_is_private_whatever_the_umask() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    Server::start_through(&["sh", "-c", "umask 0; exec \"$0\" \"$@\""], &data, &[]).stop();
    let mut paths = vec![data];
    while let Some(path) = paths.pop() {
        assert_eq!(fs::metadata(&path).expect("it exists").permissions().mode() & 0o077, 0, "{path:?}");
        paths.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.expect("listed").path()));
    }
}

#[test]
fn a_readable_configuration_file_is_reported_if_it_has_secrets() {
    let folder = tempfile::tempdir().expect("a directory");
    let [file, data, log] = ["stria.toml", "data", "log"].map(|name| folder.path().join(name));
    for (text, is_reported) in [("region = \"here\"", false), ("metrics-token = \"secret-token\"", true)] {
        fs::write(&file, text).expect("written");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("set");
        Server::start_logged_with(&data, &log, &["--config", file.to_str().expect("UTF-8")]).stop();
        assert_eq!(
            fs::read_to_string(&log)
                .expect("a log")
                .contains("stria.toml contains secrets but is accessible to other users (mode 0644)"),
            is_reported
        );
    }
}

#[test]
fn a_host_reports_its_configuration_file_once_and_the_scheme_of_its_admin_port() {
    let folder = tempfile::tempdir().expect("a directory");
    let [file, data, log] = ["stria.toml", "data", "log"].map(|name| folder.path().join(name));
    fs::write(&file, "metrics-token = 'secret-token'").expect("written");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("set");
    let [certificate, key] = ["pem", "key"].map(|suffix| format!("{FIXTURES}/first.{suffix}"));
    let drives = setup_in(Topology::Drives, &data)
        .with_flags(&["--config", file.to_str().expect("UTF-8")])
        .with_flags(&["--admin-tls=true", "--tls-cert", &certificate, "--tls-key", &key]);
    let mut server =
        stria_harness::Server::spawn(&Setup { log: Some(log.clone()), ..drives }).expect("it starts");
    server.wait_for_banner().expect("it serves");
    let log = fs::read_to_string(&log).expect("a log");
    assert_eq!(log.matches("stria.toml contains secrets").count(), 1, "{log}");
    assert!(log.contains("admin       https://"), "{log}");
}

#[test]
fn small_memory_budget_suggests_fewer_cores() {
    let folder = tempfile::tempdir().expect("a directory");
    let output = refused(&setup(folder.path()).with_flags(&["--cores=128", "--memory=4G"]));
    assert!(output.contains("enough for 126 cores, not 128"), "{output}");
}

/// Describes a server with 24 cores and a hard limit of open files.
fn many_cores(data: &Path, file_limit: u32) -> Setup {
    let through =
        ["sh", "-c", &format!("ulimit -n {file_limit}; exec \"$0\" \"$@\"")].map(str::to_owned).into();
    Setup { through, cores: Some(24), memory_mib: Some(24 * 128), ..setup(data) }
}

/// With a descriptor per core and volume, these cores would need more than 600.
#[test]
fn many_cores_serve_within_a_low_open_file_limit() {
    // The build directory is on a real drive. A tmpfs may lack direct I/O, which sharing needs.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let object =
        |nth: u64| (format!("/wide/{nth}"), body(if nth.is_multiple_of(2) { 500 } else { 200_000 }, nth));
    let server = Server::launch(&many_cores(folder.path(), 256));
    put("/wide", "").send_to(server.ports.s3).expect(200);
    for (key, bytes) in (0..48).map(object) {
        put(&key, bytes).send_to(server.ports.s3).expect(200);
    }
    drop(server);
    let server = Server::launch(&many_cores(folder.path(), 256));
    for (key, bytes) in (0..48).map(object) {
        get(&key).send_to(server.ports.s3).expect(200).expect_body(&bytes);
    }
}

#[test]
fn too_low_an_open_file_limit_is_reported_before_anything_is_written() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let output = refused(&many_cores(&data, 100));
    assert!(output.contains("24 cores need at least") && output.contains("ulimit -n"), "{output}");
    assert!(!output.contains("replace-volume") && !data.exists(), "{output}");
}
