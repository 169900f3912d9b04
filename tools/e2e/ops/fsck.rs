//! `stria fsck` on an intact store, on one with a flipped bit, on a store in use, and on a
//! directory without a store.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
};

use stria_harness::{
    server::{Server, stria_command},
    volumes::{flip_at, places},
    *,
};

/// Runs `stria fsck`. Returns whether its exit code was 0, and what it printed.
fn fsck(data: &Path) -> (bool, String) {
    let out = stria_command().arg("fsck").arg("--data").arg(data).output().expect("runs");
    let text = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
    (out.status.success(), text)
}

/// Flips one bit of the first copy of `bytes` in any volume.
fn flip(data: &Path, bytes: &[u8]) {
    let (volume, at) = &places(data, bytes)[0];
    flip_at(volume, at + bytes.len() as u64 / 2);
}

#[test]
fn flipped_bit_is_reported_and_never_served() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/kept", "").send_to(port).expect(200);
    for (name, bytes) in [("small", 2_000), ("large", 500_000), ("sound", 70_000)] {
        put(&format!("/kept/{name}"), body(bytes, bytes as u64)).send_to(port).expect(200);
    }
    let (held, text) = fsck(folder.path());
    assert!(!held && text.contains("another process"), "{text}");
    server.stop();
    let (sound, text) = fsck(folder.path());
    assert!(sound && text.contains("3 objects") && text.contains("corruption      none"), "{text}");
    flip(folder.path(), &body(500_000, 500_000)[200_000..200_100]);
    flip(folder.path(), &body(2_000, 2_000)[1_000..1_100]);
    let (sound, text) = fsck(folder.path());
    assert!(!sound && text.contains("kept/large") && !text.contains("kept/sound"), "{text}");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    get("/kept/sound").send_to(port).expect(200).expect_body(&body(70_000, 70_000));
    for (name, bytes) in [("large", 500_000), ("small", 2_000)] {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
        stream.write_all(&get(&format!("/kept/{name}")).with("connection", "close").bytes()).expect("sent");
        let mut response = Vec::new();
        stream.read_to_end(&mut response).expect("closed gracefully");
        let served = response.windows(4).position(|window| window == b"\r\n\r\n").expect("a head") + 4;
        let status = &response[9..12];
        let (body, written) = (&response[served..], body(bytes, bytes as u64));
        // The response is an error, or is truncated after the last intact block. No corrupt byte is
        // sent.
        assert!(status == b"500" || (body.len() < bytes && written.starts_with(body)), "{name}");
    }
}

/// These commands ignored `--drive`, and worked on the store in the default data directory.
#[test]
fn a_named_drive_takes_precedence_over_the_default_data_directory() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut setup = server::setup_in(server::Topology::Drive, &folder.path().join("stria-data"));
    setup.is_temporary = false;
    let running = setup.start().expect("started");
    let refusal = |words: &str| {
        let out = stria_command().current_dir(folder.path()).args(words.split(' ')).output().expect("runs");
        assert_eq!(out.status.code(), Some(1), "{words}");
        String::from_utf8_lossy(&out.stderr).into_owned()
    };
    refusal("status --drive other");
    running.stop().expect("stopped");
    for command in ["tools rebuild-index", "tools replace-volume 0", "tools copy new"] {
        assert!(refusal(&format!("{command} --drive other")).contains("other holds no store"), "{command}");
        assert!(refusal(&format!("{command} --drive a --drive b")).contains("only one drive"), "{command}");
    }
}

#[test]
fn a_directory_without_a_store_is_refused() {
    let folder = tempfile::tempdir().expect("a directory");
    let (found, text) = fsck(folder.path());
    assert!(!found && text.contains("holds no store"), "{text}");
}
