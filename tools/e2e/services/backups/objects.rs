//! Restores of a bucket, a prefix or an object into a store that is in use.

use super::*;

fn counts(report: &Value) -> [u64; 3] {
    ["objects", "unchanged", "differing"].map(|name| report[name].as_u64().expect("a number"))
}

#[test]
fn a_deleted_bucket_comes_back_with_its_owner_settings_and_encrypted_objects() {
    let server = DriveServer::start(4, &["--pg-count=8"]);
    let (port, folder) = (server.ports.s3, tempfile::tempdir().unwrap());
    let repository = folder.path().join("repository").display().to_string();
    let tenant = run(port, "account add tenant");
    let [key, secret] =
        ["access_key", "secret_key"].map(|it| &*tenant[it].as_str().unwrap().to_owned().leak());
    let send = |request: Request| server.send(&request.by(key, secret));
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>\
        <Expiration><Days>9</Days></Expiration></Rule></LifecycleConfiguration>";
    send(put("/docs", "")).expect(200);
    send(document("/docs?lifecycle", rule)).expect(200);
    send(tagging("/docs?tagging", "kept"));
    send(put("/docs/plain", content(7)).with("x-amz-meta-color", "red")).expect(200);
    send(put("/docs/empty", "")).expect(200);
    send(put("/docs/managed", content(5)).with("x-amz-server-side-encryption", "AES256")).expect(200);
    let create = post("/docs/parts?uploads", "").with("x-amz-server-side-encryption", "aws:kms");
    let id = send(create).expect(200).element("UploadId").unwrap();
    let etags = [(2, PART_BYTES), (7, 1000)].map(|(number, bytes)| {
        let part = put(&format!("/docs/parts?partNumber={number}&uploadId={id}"), body(bytes, number));
        send(part.payload(Payload::Unsigned)).expect(200).must("etag").to_owned()
    });
    send(complete("/docs/parts", &id, &[(2, &etags[0]), (7, &etags[1])])).expect(200);
    let names = ["plain", "empty", "managed", "parts"];
    let describe = |name: &str| {
        let response = send(get(&format!("/docs/{name}"))).expect(200);
        let headers = ["etag", "x-amz-meta-color", "x-amz-server-side-encryption"];
        (headers.map(|header| response.header(header).map(str::to_owned)), md5_hex(&response.body))
    };
    let expected = names.map(describe);
    send(put("/-/v1/history/docs/window", r#"{"seconds":3600}"#)).expect(200);
    run(port, &format!("backup add {repository}"));
    send(put("/-/v1/history/docs/window", r#"{"seconds":0}"#)).expect(200);
    names.iter().for_each(|name| drop(send(delete(&format!("/docs/{name}"))).expect(204)));
    send(delete("/docs")).expect(204);

    let restore = &format!("restore {repository} --bucket docs");
    let report = run(port, restore);
    assert_eq!((counts(&report), &report["omitted_configs"]), ([4, 0, 0], &serde_json::json!(["lifecycle"])));
    assert_eq!(names.map(describe), expected);
    assert!(send(get("/docs?tagging")).expect(200).text().contains("kept"));
    assert_eq!(json_of(&send(get("/-/v1/history/docs")))["window"]["seconds"], 3600);
    assert_eq!(counts(&run(port, restore)), [0, 4, 0]);
}

#[test]
fn a_restore_replaces_objects_only_on_request_and_keeps_their_versions() {
    let store = Store::start(&["--pg-count=8", "--ssec-over-http=true"]);
    let (port, repository) = (store.ports.s3, repository_of(&store));
    store.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    let first = store.version_of(put("/docs/a/changed", "first"));
    for key in ["a/changed", "a/deleted", "a/deleted-before", "a/held", "b/deleted"] {
        store.ok(put(&format!("/docs/{key}"), "good"));
    }
    store.ok(legal_hold("/docs/a/held?legal-hold", "ON"));
    store.ok(delete("/docs/a/deleted-before"));
    store.ok(with_key(put("/docs/customer", content(5))));
    run(port, &format!("backup add {repository}"));
    let bad = store.version_of(put("/docs/a/changed", "bad"));
    ["a/deleted", "a/held", "b/deleted"]
        .iter()
        .for_each(|key| drop(store.ok(delete(&format!("/docs/{key}")))));

    let restore = &format!("restore {repository} --bucket docs");
    let (report, _) = ended(command(port, ROOT, &format!("{restore} --prefix a/")).output(), 3);
    assert_eq!(counts(&report), [2, 0, 1]);
    store.ok(get("/docs/a/deleted")).expect_body(b"good");
    assert_eq!(store.ok(head("/docs/a/held")).must("x-amz-object-lock-legal-hold"), "ON");
    store.ok(get("/docs/a/changed")).expect_body(b"bad");
    ["a/deleted-before", "b/deleted"]
        .iter()
        .for_each(|key| drop(store.send(get(&format!("/docs/{key}"))).expect(404)));

    assert_eq!(counts(&run(port, &format!("{restore} --prefix a/ --overwrite"))), [1, 2, 0]);
    store.ok(get("/docs/a/changed")).expect_body(b"good");
    store.ok(get(&format!("/docs/a/changed?versionId={bad}"))).expect_body(b"bad");
    run(port, &format!("{restore} --key a/changed --version-id {first} --into copy"));
    assert_eq!(store.versions("copy").len(), 1);
    store.ok(get("/copy/a/changed")).expect_body(b"first");
    run(port, &format!("{restore} --key customer --into copy"));
    store.ok(with_key(get("/copy/customer"))).expect_body(&content(5));

    expect_message(port, &format!("{restore} --key a/deleted-before"), 1, "no such object");
    expect_message(port, &format!("restore {repository} --bucket other"), 1, "no bucket other");
    store.ok(put("/unlocked", ""));
    expect_message(port, &format!("{restore} --into unlocked"), 3, "no Object Lock");
    store.ok(get("/unlocked/b/deleted")).expect_body(b"good");
    let tenant = store.new_key("account add tenant");
    store.ok(put("/taken", "").by(tenant.0, tenant.1));
    expect_message(port, &format!("{restore} --into taken"), 1, "another account");
}

#[test]
fn the_destination_applies_its_default_encryption_and_its_quota() {
    let store = Store::start(&["--pg-count=8"]);
    let (port, repository) = (store.ports.s3, repository_of(&store));
    ["/docs", "/sealed", "/small"].iter().for_each(|bucket| drop(store.ok(put(bucket, ""))));
    let parts = store.upload_in_parts(post("/docs/parts?uploads", ""));
    run(port, &format!("backup add {repository}"));
    let default = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
        <SSEAlgorithm>aws:kms</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule>\
        </ServerSideEncryptionConfiguration>";
    store.ok(document("/sealed?encryption", default));
    run(port, &format!("restore {repository} --bucket docs --into sealed"));
    let sealed = store.ok(get("/sealed/parts"));
    assert_eq!(sealed.must("x-amz-server-side-encryption"), "aws:kms");
    sealed.expect_body(&parts);

    store.run("quota set small --bytes 1M");
    expect_message(port, &format!("restore {repository} --bucket docs --into small"), 1, "uota");
    assert!(!store.ok(get("/small?uploads")).text().contains("<Upload>"));
}

#[test]
fn an_object_with_the_same_etag_is_restored_if_it_is_unreadable_or_has_lost_its_metadata() {
    let mut store = Store::start_in(server::Topology::Drive, &[]);
    let (port, folder, large) = (store.ports.s3, tempfile::tempdir().unwrap(), body(200_000, 5));
    let repository = folder.path().join("repository").display().to_string();
    store.ok(put("/docs", ""));
    store.ok(put("/docs/rotten", large.clone()));
    store.ok(put("/docs/bare", "text").with("x-amz-meta-color", "red"));
    store.ok(put("/docs/intact", "text"));
    run(port, &format!("backup add {repository}"));
    store.ok(put("/docs/bare", "text"));
    store.stop();
    for (volume, at) in places(&store.folder.path().join("data"), &large[1000..1100]) {
        flip_at(&volume, at);
    }
    store.restart();

    let restore = format!("restore {repository} --bucket docs");
    assert_eq!(counts(&ended(command(port, ROOT, &restore).output(), 3).0), [0, 1, 2]);
    assert_eq!(counts(&run(port, &format!("{restore} --overwrite"))), [2, 1, 0]);
    store.ok(get("/docs/rotten")).expect_body(&large);
    assert_eq!(store.ok(get("/docs/bare")).header("x-amz-meta-color"), Some("red"));
}
