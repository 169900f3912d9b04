//! Starts with the variables, command lines and directories of MinIO's Compose files.

use std::fs;

use stria_harness::Process;

use crate::support::{
    client::*,
    server::{
        ACCESS_KEY, Ports, SECRET_KEY, Server, must, refused, setup, setup_in, stria_command, topology,
    },
};

#[test]
fn a_compose_service_starts_with_its_command_and_variables() {
    let (folder, ports) = (tempfile::tempdir().expect("a directory"), Ports::free());
    let (data, secret) = (folder.path().join("data"), folder.path().join("secret"));
    fs::create_dir(&data).expect("created");
    fs::write(data.join(".gitkeep"), "").expect("written");
    fs::write(&secret, format!("{SECRET_KEY}\n")).expect("written");
    let mut command = stria_command();
    command.args(["minio", "server"]).arg(&data).args(["--cores=1", "--pin=false", "--memory=256M"]);
    command.arg(format!("--address=127.0.0.1:{}", ports.s3));
    command.arg(format!("--console-address=127.0.0.1:{}", ports.admin));
    command.env("MINIO_ACCESS_KEY", ACCESS_KEY).env("MINIO_SECRET_KEY_FILE", &secret);
    command.env("MINIO_DEFAULT_BUCKETS", "uploads").env("MINIO_SCANNER_SPEED", "slow");
    command.env("STRIA_SERVICE_PORT", "9000");
    let mut server = must(Process::spawn(&mut command, None));
    must(server.wait_until("the banner", |server| server.log().contains("ready after")));
    put("/uploads/k", "body").send_to(ports.s3).expect(200);
    let log = server.log();
    assert!(log.contains("MINIO_SCANNER_SPEED has no effect") && !log.contains("STRIA_SERVICE"), "{log}");
}

#[test]
fn declared_buckets_are_public_or_encrypted_as_asked() {
    let folder = tempfile::tempdir().expect("a directory");
    let setup = setup_in(topology(), &folder.path().join("data"))
        .with_env("MINIO_DEFAULT_BUCKETS", "site:download,inbox:upload;open:public closed:none")
        .with_flags(&["--create-bucket=vault:encrypted:versioned"]);
    let server = Server::launch(&setup);
    let port = server.ports.s3;
    for (bucket, read, write) in
        [("site", 200, 403), ("inbox", 403, 200), ("open", 200, 200), ("closed", 403, 403)]
    {
        let key = format!("/{bucket}/k");
        put(&key, "body").send_to(port).expect(200);
        get(&key).send_anonymously_to(port).expect(read);
        get(&format!("/{bucket}")).send_anonymously_to(port).expect(read);
        put(&key, "other").send_anonymously_to(port).expect(write);
        get(&format!("/{bucket}?policy")).send_anonymously_to(port).expect(403);
    }
    let written = put("/vault/k", "body").send_to(port).expect(200);
    assert_eq!(written.header("x-amz-server-side-encryption"), Some("AES256"));
    assert!(written.header("x-amz-version-id").is_some());
    server.stop();

    let server = Server::launch(&setup.with_flags(&["--create-bucket=closed:encrypted"]));
    let log = server.running.log();
    assert!(log.contains("lacks a declared setting") && log.contains("closed"), "{log}");
    assert!(!log.contains("vault"), "{log}");
}

#[test]
fn a_variable_that_asks_for_encryption_stops_the_start() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let message = refused(&setup(&data).with_env("MINIO_KMS_AUTO_ENCRYPTION", "on"));
    assert!(message.contains("MINIO_KMS_AUTO_ENCRYPTION") && message.contains(":encrypted"), "{message}");
    assert!(!data.exists());
}

#[test]
fn a_directory_of_minio_is_refused_with_a_hint() {
    let folder = tempfile::tempdir().expect("a directory");
    fs::create_dir(folder.path().join(".minio.sys")).expect("created");
    let message = refused(&setup(folder.path()));
    assert!(message.contains("stria migrate"), "{message}");
    assert_eq!(fs::read_dir(folder.path()).expect("readable").count(), 1);
}

#[test]
fn a_url_is_never_taken_for_a_directory() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    Server::start(&data).stop();
    for words in [&["backup", "s3://backups/x"][..], &["serve", "--data", "s3://backups/x"]] {
        let mut command = stria_command();
        let output = must(command.current_dir(folder.path()).args(words).env("STRIA_DATA", &data).output());
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains("URL"), "{message}");
        assert!(!folder.path().join("s3:").exists());
    }
}
