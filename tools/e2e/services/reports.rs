//! Server access logs and inventory reports.

use super::store::{Store, document, json_of};
use crate::support::client::*;

fn logging(bucket: &str, target: &str) -> Request {
    let enabled = format!("<TargetBucket>{target}</TargetBucket><TargetPrefix>log/</TargetPrefix>");
    let xml =
        format!("<BucketLoggingStatus><LoggingEnabled>{enabled}</LoggingEnabled></BucketLoggingStatus>");
    document(&format!("/{bucket}?logging"), &xml)
}

fn inventory(bucket: &str, target: &str, format: &str) -> Request {
    let xml = format!(
        "<InventoryConfiguration><Id>all</Id><IsEnabled>true</IsEnabled><Destination><S3BucketDestination>\
         <Bucket>arn:aws:s3:::{target}</Bucket><Format>{format}</Format></S3BucketDestination></Destination>\
         <IncludedObjectVersions>All</IncludedObjectVersions><Schedule><Frequency>Weekly</Frequency></Schedule>\
         <OptionalFields><Field>Size</Field><Field>ETag</Field></OptionalFields></InventoryConfiguration>"
    );
    document(&format!("/{bucket}?inventory&id=all"), &xml)
}

fn logged(store: &Store) -> String {
    let keys = elements(&store.ok(get("/logs?list-type=2&prefix=log/")).text(), "Key");
    keys.iter().map(|key| store.ok(get(&format!("/logs/{key}"))).text()).collect()
}

#[test]
fn requests_appear_in_the_access_log() {
    let store = Store::start(&["--access-log-interval", "1s"]);
    for request in [put("/docs", ""), put("/logs", ""), logging("docs", "logs")] {
        store.ok(request);
    }
    let written = store.ok(put("/docs/a%20b", "hello").with("user-agent", "quote\" here"));
    store.send(get("/docs/missing")).expect(404);
    store.ok(put("/logs/unlogged", ""));
    let text = wait_for("both lines", || {
        Some(logged(&store))
            .filter(|text| text.contains("REST.GET.OBJECT") && text.contains("REST.PUT.OBJECT"))
    });
    let fields =
        |operation| Vec::from_iter(text.lines().find(|line| line.contains(operation)).unwrap().split(' '));
    let (upload, miss) = (fields("REST.PUT.OBJECT"), fields("REST.GET.OBJECT"));
    assert_eq!([upload[1], upload[4], upload[6]], ["docs", "127.0.0.1", written.must("x-amz-request-id")]);
    assert_eq!(miss[8..14], ["missing", "\"GET", "/docs/missing", "HTTP/1.1\"", "404", "NoSuchKey"]);
    assert!(!text.contains("unlogged") && !text.contains("quote\" here"), "{text}");
}

#[test]
fn a_shutdown_writes_the_buffered_access_log() {
    let mut store = Store::start(&["--access-log-interval", "1h"]);
    for request in [put("/docs", ""), put("/logs", ""), logging("docs", "logs"), put("/docs/last", "")] {
        store.ok(request);
    }
    store.stop();
    store.restart();
    assert!(logged(&store).contains("REST.PUT.OBJECT last"));
}

#[test]
fn an_inventory_equals_the_listing() {
    let store = Store::start(&[]);
    store.create_versioned("docs");
    store.ok(put("/reports", ""));
    for index in 0..60 {
        store.ok(put(&format!("/docs/{}", index % 40), body(index, 1)));
    }
    store.ok(delete("/docs/7"));
    store.send(inventory("docs", "reports", "ORC")).expect(501);
    store.ok(inventory("docs", "reports", "CSV"));
    let run = store.json("inventory run docs all");
    let path = format!("/reports/{}", run["manifest"].as_str().unwrap());
    let manifest = store.ok(get(&path));
    assert_eq!(store.ok(get(&path.replace(".json", ".checksum"))).text().trim(), md5_hex(&manifest.body));
    let manifest = json_of(&manifest);
    assert_eq!(manifest["fileSchema"], "Bucket, Key, VersionId, IsLatest, IsDeleteMarker, Size, ETag");
    let mut reported = Vec::new();
    for file in manifest["files"].as_array().unwrap() {
        let compressed = store.ok(get(&format!("/reports/{}", file["key"].as_str().unwrap()))).body;
        assert!(file["MD5checksum"] == md5_hex(&compressed) && file["size"] == compressed.len(), "{file}");
        let csv = std::io::read_to_string(flate2::read::MultiGzDecoder::new(&compressed[..])).unwrap();
        reported.extend(csv.lines().map(|line| line.replace('"', "")));
    }
    let mut listed = Vec::from_iter(store.versions("docs").iter().map(|version| {
        let [key, id, is_latest, _, etag, size] = Vec::from_iter(version.split(' '))[..] else {
            panic!("{version}")
        };
        let etag = etag.replace("&quot;", "").replace('"', "");
        format!("docs,{key},{id},{is_latest},{},{size},{etag}", etag.is_empty())
    }));
    listed.sort();
    reported.sort();
    assert_eq!((reported, run["objects"].as_u64()), (listed, Some(61)));
}

#[test]
fn reports_cannot_be_aimed_at_a_bucket_that_the_caller_may_not_write() {
    let store = Store::start(&[]);
    let tenant = store.new_key("account add tenant");
    store.ok(put("/logs", ""));
    store.ok(put("/theirs", "").by(tenant.0, tenant.1));
    for target in ["logs", "missing"] {
        for request in [logging("theirs", target), inventory("theirs", target, "CSV")] {
            let status = store.send(request.by(tenant.0, tenant.1)).status;
            assert!(matches!(status, 400 | 403), "{target}: {status}");
        }
    }
}
