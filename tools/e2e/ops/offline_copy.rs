//! `stria tools copy`: the copy of a stopped store is complete, and no server starts on a copy that
//! was interrupted.

use std::{
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Stdio},
};

use stria_harness::{
    server::{Server, refused, setup, stria_command},
    *,
};

const LARGE: usize = 40;
const SMALL: usize = 60;
const LARGE_BYTES: usize = 400_000;

fn stria(args: &[&str], data: &Path) -> Command {
    let mut command = stria_command();
    command.args(args).arg("--data").arg(data);
    command
}

/// Runs a command; returns its exit code and what it printed.
fn run(command: &mut Command) -> (i32, String) {
    let out = command.output().expect("it runs");
    let output = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.code().expect("an exit code"), output)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Writes every object, with the number of the round in its body and in its metadata.
fn write_all(port: u16, round: u64) {
    for nth in 0..LARGE + SMALL {
        let bytes = if nth < LARGE { LARGE_BYTES } else { 3_000 };
        let object = put(&format!("/kept/{nth}"), body(bytes, round * 1_000 + nth as u64));
        object.with("x-amz-meta-round", &round.to_string()).send_to(port).expect(200);
    }
}

/// Checks that every object exists, is intact, and was written in this round or a later one.
fn read_all(port: u16, round_min: u64) {
    for nth in 0..LARGE + SMALL {
        let response = get(&format!("/kept/{nth}")).send_to(port).expect(200);
        let round: u64 =
            response.header("x-amz-meta-round").expect("written with it").parse().expect("a number");
        assert!(round >= round_min, "object {nth} of round {round}");
        let bytes = if nth < LARGE { LARGE_BYTES } else { 3_000 };
        response.expect_body(&body(bytes, round * 1_000 + nth as u64));
    }
}

#[test]
fn only_a_stopped_store_is_copied_and_its_copy_is_sparse_and_writable() {
    let folder = tempfile::tempdir().expect("a directory");
    let copy = folder.path().join("copy");
    let server = Server::start(&folder.path().join("data"));
    let port = server.ports.s3;
    put("/kept", "").send_to(port).expect(200);
    write_all(port, 1);
    write_all(port, 2);
    let mut command = stria(&["tools", "copy", text(&copy), "--json"], server.data());
    let (code, output) = run(&mut command);
    assert!(code == 1 && output.contains("stria backup add") && !copy.exists(), "{output}");
    server.stop();
    let (code, output) = run(&mut command);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("\"has_encryption_keys\": true"), "{output}");
    assert!(output.contains("\"has_credentials\": false"), "root's come from the environment: {output}");
    let (code, output) = run(&mut stria(&["fsck"], &copy));
    assert_eq!(code, 0, "{output}");
    let has_holes = || {
        let volumes =
            stria_harness::volumes::volumes(&copy).into_iter().map(|path| path.metadata().expect("a volume"));
        volumes.filter(|volume| volume.blocks() * 512 < volume.len()).count() > 0
    };
    assert!(has_holes(), "free space is not copied");
    let copied = Server::start(&copy);
    assert!(!has_holes(), "a store that is served has its space");
    read_all(copied.ports.s3, 2);
    put("/kept/more", "still writable").send_to(copied.ports.s3).expect(200);
    copied.stop();
}

#[test]
fn a_crashed_store_is_copied_and_nothing_is_overwritten() {
    let folder = tempfile::tempdir().expect("a directory");
    let (data, copy) = (folder.path().join("data"), folder.path().join("copy"));
    let (code, output) = run(&mut stria(&["tools", "copy", text(&copy)], &data));
    assert!(code == 1 && output.contains("holds no store") && !copy.exists(), "{output}");
    let server = Server::start(&data);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    write_all(server.ports.s3, 1);
    // The server is killed instead of stopped, so that the copy has a log to replay.
    drop(server);
    let (code, output) = run(&mut stria(&["tools", "copy", text(&copy)], &data));
    assert!(code == 0 && output.contains("stria serve --data"), "{output}");
    assert!(output.contains("not included    the server's options and root's credentials"), "{output}");
    let (code, output) = run(&mut stria(&["tools", "copy", text(&copy)], &data));
    assert!(code == 1 && output.contains("is not empty"), "{output}");
    let server = Server::start(&copy);
    read_all(server.ports.s3, 1);
    server.stop();
}

#[test]
fn an_interrupted_copy_is_rejected_as_a_store() {
    let folder = tempfile::tempdir().expect("a directory");
    let (data, copy) = (folder.path().join("data"), folder.path().join("copy"));
    let server = Server::start(&data);
    put("/kept", "").send_to(server.ports.s3).expect(200);
    write_all(server.ports.s3, 1);
    server.stop();
    let mut slow = stria(&["tools", "copy", text(&copy), "--rate", "1K"], &data);
    let mut slow = slow.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    wait_for("the first volume", || copy.join("volumes/0000").exists().then_some(()));
    slow.kill().expect("killed");
    slow.wait().expect("ended");
    let output = refused(&setup(&copy));
    assert!(output.contains("is an incomplete copy"), "{output}");
    let server = Server::start(&data);
    read_all(server.ports.s3, 1);
    write_all(server.ports.s3, 2);
    read_all(server.ports.s3, 2);
    server.stop();
}
