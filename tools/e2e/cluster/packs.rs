//! Small objects in packs, on a server with several drives.

use std::ops::Range;

use stria_api::client;
use stria_harness::{drives::DriveServer, *};

/// Inline, in extents, and erasure coded before they are packed.
const SIZES: [usize; 4] = [4_096, 20_001, 100_000, 300_000];
const OBJECTS: u64 = 48;

fn content(number: u64) -> Vec<u8> {
    body(SIZES[number as usize % SIZES.len()], number)
}

/// Writes the objects. Every third is encrypted, and every fifth has tags.
fn put_objects(server: &DriveServer) {
    for number in 0..OBJECTS {
        let mut request = put(&format!("/packed/{number}"), content(number));
        if number % 3 == 0 {
            request = request.with("x-amz-server-side-encryption", "AES256");
        }
        if number % 5 == 0 {
            request = request.with("x-amz-tagging", "kind=small");
        }
        server.send(&request).expect(200);
    }
}

fn expect_objects(server: &DriveServer, numbers: Range<u64>) {
    for number in numbers {
        let (target, content) = (format!("/packed/{number}"), content(number));
        server.send(&get(&target)).expect(200).expect_body(&content);
        let range = format!("bytes={}-{}", content.len() - 3_000, content.len() - 2);
        let wanted = &content[content.len() - 3_000..content.len() - 1];
        server.send(&get(&target).with("range", &range)).expect(206).expect_body(wanted);
    }
}

#[test]
fn packed_objects_are_compacted_and_outlive_two_drives() {
    let server = DriveServer::start(6, &["--pg-count=8"]);
    server.send(&put("/packed", "").with("x-stria-pgs", "1")).expect(200);
    put_objects(&server);
    let listing = || server.send(&get("/packed?list-type=2")).expect(200).text().to_owned();
    let before = listing();

    let done = server.run(&["bucket", "compact", "packed"]).expect("compacted");
    assert!(done.contains("its small objects are packed"), "{done}");
    let bytes: u64 = (0..OBJECTS).map(|number| content(number).len() as u64).sum();
    let status = server.wait_for_status("two packs", |status| {
        status.erasure.packed_bytes >= bytes && status.erasure.fragments == 2 * 6
    });
    assert!((1.5..1.58).contains(&(status.erasure.fragment_bytes as f64 / bytes as f64)), "{status:?}");
    assert_eq!(listing(), before);
    expect_objects(&server, 0..OBJECTS);

    server.send(&delete("/packed/0")).expect(204);
    server.wait_for_status("dead bytes", |status| status.erasure.dead_bytes > 0);
    server.run(&["bucket", "compact", "packed"]).expect("compacted");
    server.wait_for_status("no dead bytes", |status| status.erasure.dead_bytes == 0);

    // The first new version moves a member to a version row.
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    server.send(&put("/packed?versioning", versioning)).expect(200);
    server.send(&put("/packed/1", "newer")).expect(200);
    server.destroy(&[1, 4]);
    wait_for("a failover", || (server.send(&get("/packed/2")).status == 200).then_some(()));
    expect_objects(&server, 2..OBJECTS);
    server.send(&get("/packed/1?versionId=null")).expect(200).expect_body(&content(1));
}

#[test]
fn only_bodies_from_4_kib_to_1_mib_are_packed() {
    // One pack takes all of these, so the first status that shows any of them shows all.
    const PACKED_SIZES: [usize; 4] = [4 << 10, 4 << 10, 1 << 20, 1 << 20];
    const OTHER_SIZES: [usize; 2] = [(4 << 10) - 1, (1 << 20) + 1];
    let server = DriveServer::start(6, &["--pg-count=8"]);
    server.send(&put("/packed", "").with("x-stria-pgs", "1")).expect(200);
    for (number, bytes) in OTHER_SIZES.into_iter().chain(PACKED_SIZES).enumerate() {
        server.send(&put(&format!("/packed/{number}"), body(bytes, 1))).expect(200);
    }
    server.run(&["bucket", "compact", "packed"]).expect("compacted");
    let status = server.wait_for_status("a pack", |status| status.erasure.packed_bytes > 0);
    assert_eq!(status.erasure.packed_bytes, PACKED_SIZES.iter().sum::<usize>() as u64);
}

#[test]
fn a_compaction_says_what_delays_it() {
    let mut server = DriveServer::start(6, &["--pg-count=8"]);
    server.send(&put("/packed", "").with("x-stria-pgs", "1")).expect(200);
    put_objects(&server);
    server.run(&["bucket", "compact", "packed"]).expect("compacted");
    server.stop();
    server.restart();
    wait_for("a deletion", || (server.send(&delete("/packed/0")).status == 204).then_some(()));
    server.run(&["bucket", "compact", "packed", "--no-wait"]).expect("it has begun");
    let wait_for_delay = |delay: &str| {
        let status = || client::call(server.admin(), "GET", "/cluster/buckets/packed").ok();
        wait_for(delay, || status().filter(|status| status.contains(delay)));
    };
    wait_for_delay("in case they were being read before the last start");
    server.destroy(&[1]);
    wait_for_delay("1 drive is down");
}
