//! Errors have the codes, the statuses and the XML that clients rely on (B-01 to B-03 in
//! docs/reference/features.md).

use stria_harness::*;

#[test]
fn errors_have_the_s3_xml_format() {
    let response = get("/no-such-bucket/key").expect_error(404, "NoSuchBucket");
    assert_eq!(response.must("content-type"), "application/xml");
    assert_eq!(response.element("RequestId").as_deref(), Some(response.must("x-amz-request-id")));
    assert_eq!(response.element("HostId").as_deref(), Some(response.must("x-amz-id-2")));
    assert_eq!(response.element("Resource").as_deref(), Some("/no-such-bucket/key"));
    assert!(response.element("Message").is_some_and(|message| !message.is_empty()));
}

#[test]
fn head_errors_have_no_body() {
    let target = bucket("head-error") + "/missing";
    let mut connection = Connection::open();
    connection.write(&head(&target).bytes());
    let response = connection.response("HEAD").expect(404);
    response.must("x-amz-request-id");
    // If the first response had a body, it would be read here as the beginning of the second
    // response.
    connection.write(&head(&target).bytes());
    connection.response("HEAD").expect(404);
}

#[test]
fn a_malformed_head_request_gets_no_body() {
    let mut connection = Connection::open();
    connection.write(b"HEAD /bucket/key HTTP/1.1\r\n\r\n");
    connection.response("HEAD").expect(400);
    assert!(connection.is_closed());
}

#[test]
fn unset_sub_resources_return_404() {
    let bucket = bucket("unset");
    for (query, code) in [
        ("policy", "NoSuchBucketPolicy"),
        ("lifecycle", "NoSuchLifecycleConfiguration"),
        ("cors", "NoSuchCORSConfiguration"),
        ("tagging", "NoSuchTagSet"),
        ("website", "NoSuchWebsiteConfiguration"),
        ("object-lock", "ObjectLockConfigurationNotFoundError"),
        ("replication", "ReplicationConfigurationNotFoundError"),
    ] {
        get(&format!("{bucket}?{query}")).expect_error(404, code);
        get(&format!("/no-such-bucket?{query}")).expect_error(404, "NoSuchBucket");
    }
    let versioning = get(&format!("{bucket}?versioning")).expect(200);
    assert!(versioning.text().contains("VersioningConfiguration"));
    assert!(!versioning.text().contains("<Status>"));
    assert!(get(&format!("{bucket}?location")).expect(200).text().contains("LocationConstraint"));
}

#[test]
fn unauthenticated_requests_are_rejected() {
    let target = bucket("closed") + "/key";
    put(&target, "x").expect(200);
    let mut stranger = get(&target);
    stranger.signer.access_key = "unknown";
    stranger.expect_error(403, "InvalidAccessKeyId");
    let mut liar = get(&target);
    liar.signer.secret = "another secret";
    liar.expect_error(403, "SignatureDoesNotMatch");
    for skew in [-16 * 60, 16 * 60] {
        let mut late = get(&target);
        late.unix_s = late.unix_s.saturating_add_signed(skew);
        late.expect_error(403, "RequestTimeTooSkewed");
    }
    let mut connection = Connection::open();
    connection.write(format!("GET {target} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes());
    connection.response("GET").expect_error(403, "AccessDenied");
}

#[test]
fn tampering_with_a_signed_request_is_rejected() {
    let target = bucket("tampered") + "/key";
    put(&target, "x").with("x-amz-meta-a", "1").expect(200);
    let signed = String::from_utf8(put(&target, "y").with("x-amz-meta-a", "1").bytes()).expect("ASCII");
    for (from, to) in [
        ("PUT ", "DELETE "),
        ("/key ", "/other "),
        ("x-amz-meta-a: 1", "x-amz-meta-a: 2"),
        ("host: 127.0.0.1", "host: elsewhere"),
        ("/key ", "/key?acl "),
    ] {
        let mut connection = Connection::open();
        connection.write(signed.replacen(from, to, 1).as_bytes());
        let response = connection.response("PUT");
        assert_eq!(response.status, 403, "{from} -> {to}: {}", response.text());
    }
    assert_eq!(get(&target).expect(200).expect_body(b"x").must("x-amz-meta-a"), "1");
}

#[test]
fn amazon_headers_must_be_signed() {
    let target = bucket("unsigned-header") + "/key";
    put(&target, "x").unsigned("x-amz-meta-smuggled", "1").expect_error(403, "AccessDenied");
    get(&target).expect_error(404, "NoSuchKey");
}

#[test]
fn unsupported_operations_are_rejected() {
    let bucket = bucket("not-there");
    get(&format!("{bucket}?abac")).expect_error(501, "NotImplemented");
    get(&format!("{bucket}/key?torrent")).expect_error(501, "NotImplemented");
    request("PATCH", &bucket).expect_error(405, "MethodNotAllowed");
    delete("/").expect_error(405, "MethodNotAllowed");
}

#[test]
fn malformed_xml_is_rejected() {
    let bucket = bucket("bad-xml");
    let target = format!("{bucket}/key");
    let id = stria_harness::multipart::create(&target);
    let deep = format!("{}x{}", "<a>".repeat(100), "</a>".repeat(100));
    let entities = "<!DOCTYPE a [<!ENTITY b \"c\">]><CompleteMultipartUpload>&b;</CompleteMultipartUpload>";
    post(&format!("{target}?uploadId={id}"), "").expect_error(400, "InvalidRequest");
    for xml in ["nonsense", "<CompleteMultipartUpload>", "<Other></Other>", "\u{0}", &deep, entities] {
        post(&format!("{target}?uploadId={id}"), xml).expect_error(400, "MalformedXML");
    }
    let big = format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", " ".repeat(4 << 20));
    post(&format!("{target}?uploadId={id}"), big).expect_error(400, "MaxMessageLengthExceeded");
    still_serves();
}
