//! Erasure-coded objects on a server with several drives.

use stria_api::{
    client,
    cluster::{ClusterStatus, ObjectPlacement},
};
use stria_harness::{drives::DriveServer, *};

const MIB: usize = 1 << 20;
/// The objects' sizes: at the threshold, with a partial last stripe, and below the threshold.
const SIZES: [usize; 3] = [MIB, 3 * MIB + 4_097, MIB - 1];
const PART_SIZES: [usize; 2] = [5 * MIB, MIB + 1];

fn put_objects(server: &DriveServer) {
    wait_for("new threshold", || server.run(&["cluster", "set", "ec-threshold", "1M"]).ok());
    server.send(&put("/coded", "")).expect(200);
    for (key, bytes) in SIZES.into_iter().enumerate() {
        let request = put(&format!("/coded/{key}"), body(bytes, key as u64));
        let request = if key == 1 { request.with("x-amz-server-side-encryption", "AES256") } else { request };
        server.send(&request).expect(200);
    }
    let upload =
        server.send(&post("/coded/parts?uploads", "")).expect(200).element("UploadId").expect("an id");
    let part = |(bytes, number)| {
        let target = format!("/coded/parts?partNumber={number}&uploadId={upload}");
        let response = server.send(&put(&target, body(bytes, number))).expect(200);
        format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", response.must("etag"))
    };
    let parts: String = PART_SIZES.into_iter().zip(1..).map(part).collect();
    let complete = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    server.send(&post(&format!("/coded/parts?uploadId={upload}"), complete)).expect(200);
}

fn expect_objects(server: &DriveServer) {
    let plain = SIZES.into_iter().zip(0..).map(|(bytes, key)| (key.to_string(), body(bytes, key)));
    for (key, content) in
        plain.chain([("parts".to_owned(), [body(PART_SIZES[0], 1), body(PART_SIZES[1], 2)].concat())])
    {
        let target = format!("/coded/{key}");
        server.send(&get(&target)).expect(200).expect_body(&content);
        server
            .send(&get(&target).with("range", "bytes=200000-700000"))
            .expect(206)
            .expect_body(&content[200_000..=700_000]);
    }
}

/// Whether there are this many fragments, and every object has this margin.
fn has(fragments: u64, margin: Option<i8>) -> impl Fn(&ClusterStatus) -> bool {
    move |status| {
        (status.erasure.fragments, status.erasure.margin, status.erasure.repair_bytes)
            == (fragments, margin, 0)
    }
}

#[test]
fn coded_objects_outlive_a_drive_and_change_their_profile() {
    let server = DriveServer::start(5, &["--pg-count=8"]);
    put_objects(&server);
    let status = server.wait_for_status("four bodies with 3+2", has(4 * 5, Some(2)));
    let coded_bytes = (SIZES[0] + SIZES[1] + PART_SIZES[0] + PART_SIZES[1]) as f64;
    assert!((1.66..1.68).contains(&(status.erasure.fragment_bytes as f64 / coded_bytes)), "{status:?}");
    let copy = server.path(9).display().to_string();
    assert!(
        server
            .run(&["bucket", "erasure", "coded", "--profile=8+4"])
            .expect_err("refused")
            .contains("needs 12")
    );

    server.destroy(&[1]);
    expect_objects(&server);
    server.wait_for_status("degraded objects", has(4 * 4, Some(1)));
    let drive = server.path(1).display().to_string();
    wait_for("replacement", || server.run(&["drive", "replace", &drive]).ok());
    server.wait_for_status("rebuilt fragments", |status| {
        has(4 * 5, Some(2))(status) && status.drive(257).is_none()
    });

    let etag = server.send(&head("/coded/parts")).must("etag").to_owned();
    let done = server.run(&["bucket", "reencode", "coded", "--profile=2+2"]).expect("re-encoded");
    assert!(done.contains("all existing objects are in that form"), "{done}");
    server.wait_for_status("four bodies with 2+2", |status| {
        status.erasure.fragments >= 4 * 4 && status.erasure.margin == Some(2)
    });
    assert_eq!(server.send(&head("/coded/parts")).must("etag"), etag);
    expect_objects(&server);

    let (mut server, data) =
        (server, |server: &DriveServer, nth| format!("--data={}", server.path(nth).display()));
    server.stop();
    let checked = [0, 1, 2].map(|nth| server.run(&["fsck", &data(&server, nth)]).expect("clean"));
    let nth = checked
        .iter()
        .position(|text| text.contains(" layouts") && !text.contains(" 0 layouts"))
        .expect("a replica");
    assert!(
        server
            .run(&["tools", "copy", &copy, &data(&server, nth)])
            .expect_err("refused")
            .contains("backup add")
    );
    assert!(!std::path::Path::new(&copy).exists(), "a refused copy leaves nothing behind");
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn objects_with_too_few_fragments_are_listed_and_deleted_ones_free_their_space() {
    let server = DriveServer::start(5, &["--pg-count=8"]);
    server.run(&["cluster", "set", "erasure", "4+1"]).expect("accepted");
    put_objects(&server);
    server.wait_for_status("four bodies with 4+1", has(4 * 5, Some(1)));
    server.send(&delete("/coded/parts")).expect(204);
    server.wait_for_status("freed fragments", has(2 * 5, Some(1)));
    assert!(wait_for("survey", || server.run(&["cluster", "damage"]).ok()).contains("no unreadable"));
    for (method, route) in [("GET", "/cluster/damage"), ("POST", "/cluster/buckets/coded?profile=off")] {
        assert_eq!(
            client::ApiClient::unsigned(server.admin()).request(method, route).expect("a response").0,
            403,
            "unsigned"
        );
    }

    // The two drives that are no replicas of the object's PG still hold two of its fragments.
    let page = client::call(server.admin(), "GET", "/cluster/placement?bucket=coded&key=0").expect("a page");
    let acting = serde_json::from_str::<ObjectPlacement>(&page).expect("JSON").acting;
    let others: Vec<usize> = (0..5).filter(|nth| !acting.contains(&(1 + 256 * *nth as u16))).collect();
    server.destroy(&others);
    server.wait_for_status("unreadable objects", |status| status.erasure.unreadable_bodies > 0);
    let is_listed =
        |text: &String| text.lines().any(|line| line.split_whitespace().take(2).eq(["coded", "0"]));
    wait_for("listing", || server.run(&["cluster", "damage"]).err().filter(is_listed));
    server.wait_for_status("both down", |status| status.count_drives(|drive| drive.is_up) == 3);
    get("/coded/0").send_once_to(server.ports.s3).expect_error(503, "ServiceUnavailable");
}
