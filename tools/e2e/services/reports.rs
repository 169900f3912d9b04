//! Server access logs and inventory reports.

use stria_harness::{
    select::{outcome, select},
    store::{ROOT, Store, delete_keys, document, json_of},
    *,
};

use crate::s3::{presigned::presign_v2, signature_v2::signed_v2};

pub(super) fn logging(bucket: &str, target: &str) -> Request {
    let enabled = format!("<TargetBucket>{target}</TargetBucket><TargetPrefix>log/</TargetPrefix>");
    let xml =
        format!("<BucketLoggingStatus><LoggingEnabled>{enabled}</LoggingEnabled></BucketLoggingStatus>");
    document(&format!("/{bucket}?logging"), &xml)
}

pub(super) fn inventory(bucket: &str, target: &str, format: &str) -> Request {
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

/// Waits for the first line that has `words`. Returns its fields, of which the time is two, and the
/// request line one or three.
#[track_caller]
fn line_with(store: &Store, words: &str) -> Vec<String> {
    let line = wait_for(words, || logged(store).lines().find(|line| line.contains(words)).map(str::to_owned));
    line.split(' ').map(str::to_owned).collect()
}

/// Sends a GET without a signature in its headers.
fn fetch(store: &Store, target: &str) -> Response {
    let mut connection = Connection::open_to(store.ports.s3);
    connection.write(format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes());
    connection.response("GET")
}

#[test]
fn objects_that_no_url_names_appear_in_the_access_log() {
    let store = Store::start(&["--access-log-interval", "1s"]);
    for request in [put("/docs", ""), put("/logs", ""), put("/other", ""), logging("docs", "logs")] {
        store.ok(request);
    }
    for key in ["a", "b", "old/c"] {
        store.ok(put(&format!("/docs/{key}"), "hello"));
    }
    let copied = store.ok(put("/other/hidden", "").with("x-amz-copy-source", "docs/a"));
    let id = store.ok(post("/other/hidden?uploads", "")).element("UploadId").unwrap();
    store.ok(put(&format!("/other/hidden?partNumber=1&uploadId={id}"), "").with("x-amz-copy-source", "docs/b"));
    store.ok(delete_keys("docs", &["a", "b"]));
    let expiration = "<Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration>";
    let rule = format!("<Rule><Prefix>old/</Prefix><Status>Enabled</Status>{expiration}</Rule>");
    store
        .ok(document("/docs?lifecycle", &format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>")));

    let source = line_with(&store, "REST.COPY.OBJECT_GET a ");
    assert_eq!([&*source[1], &source[6]], ["docs", copied.must("x-amz-request-id")]);
    assert_eq!(source[10..14], ["200", "-", "-", "5"]);
    line_with(&store, "REST.COPY.PART_GET b ");
    for key in ["a", "b"] {
        assert_eq!(line_with(&store, &format!("BATCH.DELETE.OBJECT {key} "))[10], "204");
    }
    let expired = line_with(&store, "S3.EXPIRE.OBJECT old/c ");
    assert_eq!((&*expired[5], expired.len()), ("AmazonS3", source.len()));
    assert!(!logged(&store).contains("hidden"));
}

#[test]
fn the_access_log_tells_how_a_request_was_authorized() {
    let store = Store::start(&["--access-log-interval", "1s", "--signature-v2=true"]);
    store.ok(put("/docs", "").with("x-amz-object-ownership", "ObjectWriter"));
    for request in [delete("/docs?publicAccessBlock"), put("/logs", ""), logging("docs", "logs")] {
        store.ok(request);
    }
    store.ok(put("/docs/public", "").with("x-amz-acl", "public-read"));
    store.ok(put("/docs/private", ""));
    fetch(&store, "/docs/public").expect(200);
    fetch(&store, &presign_v2("GET", "/docs/private", &[])).expect(200);
    signed_v2(head("/docs/private")).send_anonymously_to(store.ports.s3).expect(200);
    for (words, acl_required) in [
        ("REST.PUT.OBJECT public", "Yes"),
        ("REST.GET.OBJECT public", "Yes"),
        ("REST.PUT.OBJECT private", "-"),
        ("REST.GET.OBJECT private", "-"),
    ] {
        assert_eq!(line_with(&store, words).last().unwrap(), acl_required, "{words}");
    }
    assert!(line_with(&store, "REST.GET.OBJECT private").join(" ").contains(" SigV2 - QueryString "));
    assert!(line_with(&store, "REST.HEAD.OBJECT private").join(" ").contains(" SigV2 - AuthHeader "));
}

#[test]
fn an_inventory_is_written_only_to_a_bucket_of_its_account() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    store.ok(put("/reports", ""));
    let configure = |account: &str| {
        let xml = String::from_utf8(inventory("docs", "reports", "CSV").body).unwrap();
        let xml = xml.replace("<Bucket>", &format!("<AccountId>{account}</AccountId><Bucket>"));
        store.ok(document("/docs?inventory&id=all", &xml));
    };
    configure("999999999999");
    let error = store.try_run(ROOT, "bucket inventory run docs all").unwrap_err();
    assert!(error.contains("AccountId"), "{error}");
    assert!(store.ok(get("/reports?list-type=2")).element("Key").is_none());
    configure(&store.account());
    store.run("bucket inventory run docs all");
}

#[test]
fn an_inventory_is_not_written_under_a_key_that_does_not_exist() {
    let store = Store::start(&["--kms-key", "finance"]);
    store.ok(put("/docs", ""));
    store.ok(put("/reports", ""));
    let run_under = |key: &str| {
        let xml = String::from_utf8(inventory("docs", "reports", "CSV").body).unwrap();
        let encryption = format!("</Format><Encryption><SSE-KMS><KeyId>{key}</KeyId></SSE-KMS></Encryption>");
        store.ok(document("/docs?inventory&id=all", &xml.replace("</Format>", &encryption)));
        store.try_run(ROOT, "bucket inventory run docs all")
    };
    let error = run_under("absent").unwrap_err();
    assert!(error.contains("no key absent"), "{error}");
    assert!(store.ok(get("/reports?list-type=2")).element("Key").is_none());
    run_under("finance").unwrap();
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
fn an_inventory_is_written_on_its_schedule() {
    let store = Store::start(&["--lifecycle-day-seconds", "1"]);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/k", "text"));
    store.ok(put("/reports", ""));
    store.ok(inventory("docs", "reports", "CSV"));
    let listing = wait_for("report", || {
        Some(store.ok(get("/reports?list-type=2")).text()).filter(|text| text.contains("manifest.checksum"))
    });
    assert!(listing.contains("<Key>docs/all/data/"), "{listing}");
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
    let run = store.json("bucket inventory run docs all");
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

    store.ok(inventory("docs", "reports", "Parquet"));
    let run = store.json("bucket inventory run docs all");
    let manifest = json_of(&store.ok(get(&format!("/reports/{}", run["manifest"].as_str().unwrap()))));
    assert_eq!(manifest["fileFormat"], "Parquet");
    let rows = manifest["files"].as_array().unwrap().iter().map(|file| {
        let target = format!("/reports/{}", file["key"].as_str().unwrap());
        outcome(&store.send(select(&target, "SELECT * FROM S3Object", "<Parquet/>"))).unwrap()
    });
    let rows = String::from_iter(rows);
    assert_eq!(rows.lines().filter(|row| row.starts_with("docs,")).count(), 61, "{rows}");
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
