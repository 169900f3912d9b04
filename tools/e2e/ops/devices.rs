//! `--device`, `stria tools devices` and `stria bench drive`, as far as they work without an NVMe
//! drive. `cargo xtask nvme` tests the back ends themselves.

use std::{fs::File, io::ErrorKind, os::unix::fs::OpenOptionsExt, process::Command};

use serde_json::Value;
use stria_harness::{
    get, must, put,
    server::{Server, refused_with, stria_command},
};

/// Runs `stria`, and returns its exit code, standard output and standard error.
fn stria(args: &[&str]) -> (i32, String, String) {
    let output = stria_command().args(args).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    (output.status.code().expect("an exit code"), text(output.stdout), text(output.stderr))
}

#[test]
fn unusable_nvme_devices_are_refused_with_one_hint() {
    let without_controller = match stria_nvme::spdk::check_installed() {
        Ok(()) => "no NVMe controller has this PCI address",
        Err(_) => "hint: install SPDK",
    };
    for (device, reason) in [
        ("/dev/null", "not an NVMe namespace"),
        ("spdk:trtype:TCP traddr:127.0.0.1", "subnqn is missing"),
        ("spdk:ffff:ff:1f.7", without_controller),
    ] {
        let data = tempfile::tempdir().expect("a directory");
        let message = refused_with(data.path(), &["--device".to_owned(), device.to_owned()]);
        assert!(message.contains(device) && message.contains(reason), "{message}");
        assert_eq!(message.matches("hint:").count(), 1, "{message}");
        assert!(!data.path().join("store.json").exists());
    }
}

#[test]
fn devices_lists_a_back_end_for_every_drive() {
    let (code, output, errors) = stria(&["tools", "devices", "--json"]);
    assert_eq!(code, 0, "{errors}");
    for drive in serde_json::from_str::<Vec<Value>>(&output).expect("JSON") {
        assert!(drive["backends"][0]["device"].is_string(), "{drive}");
    }
    let (code, _, errors) = stria(&["tools", "devices", "/no/such/drive"]);
    assert!(code == 1 && errors.contains("is not a drive"), "{errors}");
}

#[test]
fn bench_drive_uses_a_temporary_file_and_never_an_existing_one() {
    let home = tempfile::tempdir().expect("a directory");
    let bench = |target: &std::path::Path, pattern| {
        let flags =
            ["--size", "8M", "--cores", "2", "--duration", "1", "--warmup", "0", "--json", "--pattern"];
        stria(&[&["bench", "drive", target.to_str().expect("UTF-8")], &flags[..], &[pattern]].concat())
    };
    for pattern in ["randread", "write"] {
        let (code, output, errors) = bench(home.path(), pattern);
        assert_eq!(code, 0, "{errors}");
        let total = &serde_json::from_str::<Value>(&output).expect("JSON")["total"];
        assert!(total["latency"]["samples"].as_u64() >= Some(1), "{total}");
        assert_eq!(total["bytes"].as_u64(), total["count"].as_u64().map(|count| count * 4096));
        assert_eq!(std::fs::read_dir(home.path()).expect("readable").count(), 0);
    }
    let file = home.path().join("file");
    std::fs::write(&file, "kept").expect("written");
    let (code, _, errors) = bench(&file, "write");
    assert!(code == 2 && errors.contains("is not a device"), "{errors}");
    assert_eq!(std::fs::read(&file).expect("readable"), b"kept");
}

/// A server claimed a device only while it checked that it was empty, so `mkfs` formatted it.
#[test]
#[ignore = "needs loop devices (root)"]
fn a_server_holds_its_device_exclusively() {
    let folder = must(tempfile::tempdir());
    let image = folder.path().join("image");
    must(must(File::create(&image)).set_len(320 << 20));
    let attached = must(Command::new("losetup").args(["--find", "--show"]).arg(&image).output());
    let device = str::from_utf8(&attached.stdout).unwrap().trim();
    // The kernel postpones the detachment until this file is closed.
    let _attachment = must(File::open(device));
    assert!(must(Command::new("losetup").args(["--detach", device]).status()).success());
    let claim = || File::options().read(true).custom_flags(libc::O_EXCL).open(device);

    let data = folder.path().join("data");
    // The device fits only one volume, so automatic cores are reduced to one.
    let flags = ["--device", device, "--create-bucket=docs", "--cores=0", "--memory=2G"];
    let server = Server::start_with(&data, &flags);
    put("/docs/k", "text").send_to(server.ports.s3).expect(200);
    assert_eq!(claim().unwrap_err().kind(), ErrorKind::ResourceBusy);
    drop(server);
    let server = Server::start_on_cores(&data, "1");
    assert_eq!(claim().unwrap_err().kind(), ErrorKind::ResourceBusy);
    get("/docs/k").send_to(server.ports.s3).expect_body(b"text");
    server.stop();
    let _claim = must(claim());
    assert!(refused_with(&data, &["--cores=1".to_owned()]).contains("is in use"));
}
