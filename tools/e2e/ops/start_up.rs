//! File modes, and the messages of a start that lacks resources.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
};

use crate::support::server::{Server, refused};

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
fn small_memory_budget_suggests_fewer_cores() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_stria"));
    command.args(["serve", "--cores=128", "--memory=4G", "--data"]).arg(folder.path()).stdout(Stdio::null());
    let output = refused(&mut command);
    assert!(output.contains("enough for 126 cores, not 128"), "{output}");
}
