//! `stria bucket reshard`.

use stria_harness::{drives::DriveServer, *};

const SIZES: [usize; 4] = [0, 100, 40_000, 1_100_000];
const KEYS: usize = 24;

fn create_upload(server: &DriveServer, key: usize) -> (String, String) {
    let target = format!("/grown/parts-{key}");
    let id = server.send(&post(&format!("{target}?uploads"), "")).expect(200).element("UploadId");
    let upload = format!("{target}?uploadId={}", id.expect("an id"));
    let part = server.send(&put(&format!("{upload}&partNumber=1"), body(50_000, key as u64))).expect(200);
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.must("etag"));
    (upload, format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"))
}

#[test]
fn a_resharded_bucket_keeps_its_objects_versions_and_uploads() {
    let mut server = DriveServer::start(4, &["--pg-count=16", "--bucket-pgs=2"]);
    let content = |key: usize| body(SIZES[key % 4], key as u64);
    server.send(&put("/grown", "")).expect(200);
    (0..KEYS).for_each(|key| drop(server.send(&put(&format!("/grown/{key}"), content(key))).expect(200)));
    server.send(&store::enable_versioning("grown")).expect(200);
    for key in 0..KEYS / 2 {
        server.send(&put(&format!("/grown/{key}"), "newer")).expect(200);
        server.send(&delete(&format!("/grown/{key}"))).expect(204);
    }
    let uploads: Vec<_> = (0..8).map(|key| create_upload(&server, key)).collect();
    let complete = |server: &DriveServer, (upload, document): &(String, String)| {
        server.send(&post(upload, document.clone())).expect(200);
    };
    uploads[..4].iter().for_each(|upload| complete(&server, upload));
    let listings = |server: &DriveServer| {
        ["list-type=2", "versions", "uploads"]
            .map(|query| server.send(&get(&format!("/grown?{query}"))).expect(200).text())
    };
    let before = listings(&server);

    let refused = server.run(&["bucket", "reshard", "grown", "--pgs=32"]).expect_err("too many");
    assert!(refused.contains("2 of the cluster's 16 PGs"), "{refused}");
    assert_eq!(server.run(&["bucket", "reshard", "grown"]), Ok("bucket grown has 4 PGs\n".to_owned()));
    assert_eq!(listings(&server), before);

    // A restart interrupts the next one, which continues by itself.
    server.run(&["bucket", "reshard", "grown", "--pgs=16", "--no-wait"]).expect("accepted");
    server.stop();
    server.restart();
    let status = || server.run(&["bucket", "reshard", "grown", "--status"]).ok();
    wait_for("the end", || status().filter(|text| text == "bucket grown has 16 PGs\n"));
    assert_eq!(listings(&server), before);
    uploads[4..].iter().for_each(|upload| complete(&server, upload));
    for key in 0..KEYS {
        server.send(&get(&format!("/grown/{key}?versionId=null"))).expect(200).expect_body(&content(key));
    }
    for key in 0..8 {
        server.send(&get(&format!("/grown/parts-{key}"))).expect(200).expect_body(&body(50_000, key));
    }
}
