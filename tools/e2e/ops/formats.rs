//! This release opens stores that earlier releases wrote. Each of these stores was first shut down
//! in order and later killed during writes, so that it has runs (from format 2 on) and a log that
//! has to be replayed.
//!
//! `fixtures/format-N.tar.gz` is the data directory, `format-N.txt` lists the writes that were
//! acknowledged: kind, key or version id, size in bytes, number of the body, ETag.

use std::{fs, path::Path, process::Command};

use crate::support::{
    client::*,
    server::{Server, refused_with},
};

/// A body of the fixtures: its number in eight digits and a dash, over and over.
fn fixture_body(bytes: usize, number: usize) -> Vec<u8> {
    format!("{number:08}-").bytes().cycle().take(bytes).collect()
}

fn unpack(format: u32, into: &Path) -> String {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/e2e/fixtures");
    let archive = fixtures.join(format!("format-{format}.tar.gz"));
    let unpacked = Command::new("tar").arg("-xzSf").arg(archive).arg("-C").arg(into).status().expect("tar");
    assert!(unpacked.success());
    std::fs::read_to_string(fixtures.join(format!("format-{format}.txt"))).expect("what it holds")
}

fn escaped(key: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~/".contains(&byte);
    key.bytes().map(|b| if plain(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

/// Checks that the server has every object of `expected`, the text of `format-N.txt`, byte for
/// byte, and lists no other. Returns how many keys are listed.
fn check(port: u16, expected: &str) -> usize {
    let mut keys = Vec::new();
    for line in expected.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        let [kind, name, bytes, seed, etag] = fields[..] else { panic!("{line}") };
        let number = |text: &str| text.parse::<usize>().expect("a number");
        let mut wanted = fixture_body(number(bytes), number(seed));
        let target = match kind {
            "version" => format!("/fixture-versions/v?versionId={name}"),
            _ => format!("/fixture/{}", escaped(name)),
        };
        if kind == "parts" {
            wanted.extend(fixture_body(100_000, 2003));
        }
        if kind != "version" {
            keys.push(name.to_owned());
        }
        let response = get(&target).send_to(port).expect(200).expect_body(&wanted);
        assert!(etag == "-" || response.must("etag") == etag, "{name}");
    }
    let listed = get("/fixture?list-type=2").send_to(port).expect(200).text();
    keys.sort();
    assert_eq!(elements(&listed, "Key"), keys);
    keys.len()
}

fn opens_and_accepts_writes(format: u32) {
    let folder = tempfile::tempdir().expect("a directory");
    let expected = unpack(format, folder.path());
    let server = Server::start(folder.path());
    let mut count = check(server.ports.s3, &expected);
    put("/fixture/new", fixture_body(50_000, 1)).send_to(server.ports.s3).expect(200);
    let expected = expected + "object\tnew\t50000\t1\t-\n";
    server.stop();
    let mut server = Server::start(folder.path());
    count += 1;
    assert_eq!(check(server.ports.s3, &expected), count, "after a graceful shutdown of this release");
    put("/fixture/newer", fixture_body(10, 2)).send_to(server.ports.s3).expect(200);
    server.signal("KILL");
    server.wait();
    let server = Server::start(folder.path());
    count += 1;
    let expected = expected + "object\tnewer\t10\t2\t-\n";
    assert_eq!(check(server.ports.s3, &expected), count, "after a kill of this release");
    if format > 1 {
        let tags = get("/fixture/large?tagging").send_to(server.ports.s3).expect(200).text();
        assert!(tags.contains("<Key>team</Key><Value>blue</Value>"), "{tags}");
        get("/fixture-versions/marked").send_to(server.ports.s3).expect_error(404, "NoSuchKey");
        get("/fixture-versions/v")
            .send_to(server.ports.s3)
            .expect(200)
            .expect_body(&fixture_body(2000, 3002));
    }
    server.stop();
}

#[test]
fn format_1_store_opens_and_accepts_writes() {
    opens_and_accepts_writes(1);
}

#[test]
fn format_2_store_opens_and_accepts_writes() {
    opens_and_accepts_writes(2);
}

/// Unpacks the data directories that commit f68fdcd2 wrote, before names in the code were changed.
///
/// `single` is a standalone store, and `1` to `3` are a cluster. All were killed with SIGKILL.
fn unpack_f68fdcd2(into: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/e2e/fixtures/f68fdcd2.tar.xz");
    assert!(
        Command::new("tar").arg("-xJSf").arg(archive).arg("-C").arg(into).status().expect("tar").success(),
        "cannot unpack the fixture; this test needs the program xz"
    );
}

/// Checks the objects, the versioned bucket and the user of the standalone f68fdcd2 fixture.
fn check_f68fdcd2(port: u16, (access_key, secret_key): (&'static str, &'static str)) {
    for (number, bytes) in (0..24).zip([0, 700, 33_000, 300_000].into_iter().cycle()) {
        let request = get(&format!("/fixture/{number}")).by(access_key, secret_key);
        request.send_to(port).expect(200).expect_body(&fixture_body(bytes, number));
    }
    get("/fixture/encrypted").send_to(port).expect(200).expect_body(&fixture_body(5_000, 99));
    put("/fixture/new", "").by(access_key, secret_key).send_to(port).expect_error(403, "AccessDenied");
    put("/versioned/key", "new").send_to(port).expect(200);
    let versions = get("/versioned?versions").send_to(port).expect(200).text();
    assert_eq!(elements(&versions, "VersionId").len(), 3, "{versions}");
}

#[test]
#[ignore = "needs the program xz"]
fn standalone_store_of_f68fdcd2_serves_its_objects_and_users() {
    let folder = tempfile::tempdir().expect("a directory");
    unpack_f68fdcd2(folder.path());
    let server = Server::start(&folder.path().join("single"));
    check_f68fdcd2(server.ports.s3, ("AKIAO64TBE3J6C7XWT4V", "SFDTC7VOVYGHMARJPH6R6YXLMDZL6GCSWH7QF3JF"));
}

#[test]
#[ignore = "needs the program xz"]
fn cluster_node_of_f68fdcd2_is_refused_and_left_unchanged() {
    let nodes = crate::cluster::replication::Nodes::new();
    unpack_f68fdcd2(nodes.folder.path());
    let data = nodes.folder.path().join("1");
    let read_files = || ["node.json", "store.json"].map(|name| fs::read(data.join(name)).expect("readable"));
    let before = read_files();
    let refusal = refused_with(&data, &nodes.flags(1));
    assert!(refusal.contains("cluster node of an incompatible release"), "{refusal}");
    assert_eq!(read_files(), before);
}
