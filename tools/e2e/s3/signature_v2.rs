//! Signature version 2 in the Authorization header, which `--signature-v2` enables.

use stria_harness::{
    iam::iam,
    server::{ACCESS_KEY, SECRET_KEY},
    store::Store,
    *,
};
use stria_s3::checksum::{Algorithm, Hasher, base64_encode};

/// Returns the HMAC-SHA1 of `text` in base64.
pub fn signature_v2(secret: &str, text: &str) -> String {
    let sha1 = |start: u8, text: &[u8]| {
        let mut block = [start; 64];
        secret.bytes().zip(&mut block).for_each(|(byte, pad)| *pad ^= byte);
        Hasher::of(Algorithm::Sha1, &[&block, text].concat()).digest.as_bytes().to_vec()
    };
    base64_encode(&sha1(0x5c, &sha1(0x36, text.as_bytes())))
}

/// Adds a date and an Authorization header for the canonical resource `resource`.
fn signed_for(request: Request, resource: &str, access_key: &str, secret: &str) -> Request {
    let date = stria_base::date::format_basic(request.unix_s);
    let request = request.with("x-amz-date", str::from_utf8(&date).expect("ASCII"));
    let mut headers = request.headers.clone();
    headers.sort();
    let content_type = headers.iter().find(|(name, _)| name == "content-type").map_or("", |(_, value)| value);
    let signed = headers.iter().filter(|(name, _)| name.starts_with("x-amz-"));
    let lines: String = signed.map(|(name, value)| format!("{name}:{value}\n")).collect();
    let signature =
        signature_v2(secret, &format!("{}\n\n{content_type}\n\n{lines}{resource}", request.method));
    request.with("authorization", &format!("AWS {access_key}:{signature}"))
}

/// Signs a request that has no sub-resource with the root credentials.
pub fn signed_v2(request: Request) -> Request {
    let resource = request.path.clone();
    signed_v2_for(request, &resource)
}

/// Signs a request for the canonical resource `resource` with the root credentials.
pub fn signed_v2_for(request: Request, resource: &str) -> Request {
    signed_for(request, resource, ACCESS_KEY, SECRET_KEY)
}

#[test]
fn the_header_is_refused_by_default_with_a_hint() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    let refusal = signed_v2(put("/docs/k", "x"))
        .send_anonymously_to(store.ports.s3)
        .expect_error(400, "InvalidRequest");
    assert!(refusal.element("Message").is_some_and(|text| text.ends_with("Please use AWS4-HMAC-SHA256.")));
    assert!(refusal.element("Hint").is_some_and(|text| text.contains("--signature-v2")));
    store.send(head("/docs/k")).expect(404);
}

#[test]
fn the_header_allows_only_the_signed_s3_request() {
    let store = Store::start(&["--signature-v2=true", "--domain=v2.example"]);
    let send = |request: Request| request.send_anonymously_to(store.ports.s3);
    let by_root = |request, resource| send(signed_v2_for(request, resource));
    send(signed_v2(put("/docs", ""))).expect(200);
    send(signed_v2(put("/docs/a%20b", "text").with("content-type", "a/b").with("x-amz-meta-a", "1")))
        .expect(200);
    by_root(get("/a%20b").with("host", "docs.v2.example"), "/docs/a%20b").expect(200).expect_body(b"text");
    by_root(get("/docs/a%20b?tagging"), "/docs/a%20b?tagging").expect(200);
    send(signed_v2(get("/docs?list-type=2&prefix=a"))).expect(200);

    by_root(get("/a%20b").with("host", "other.v2.example"), "/docs/a%20b")
        .expect_error(403, "SignatureDoesNotMatch");
    send(signed_v2(get("/docs/a%20b?tagging"))).expect_error(403, "SignatureDoesNotMatch");
    send(signed_for(get("/docs"), "/docs", ACCESS_KEY, "wrong")).expect_error(403, "SignatureDoesNotMatch");
    send(signed_v2(Request { unix_s: now() - 3600, ..get("/docs") }))
        .expect_error(403, "RequestTimeTooSkewed");
    send(signed_v2(delete("/docs?publicAccessBlock"))).expect_error(403, "AccessDenied");
    let other_hash = put("/docs/k", "text").with("x-amz-content-sha256", &"0".repeat(64));
    send(signed_v2(other_hash)).expect_error(400, "XAmzContentSHA256Mismatch");

    let form = post("/docs", "").with("content-type", "multipart/form-data; boundary=b");
    // The signature covers neither the parameters nor the bodies of the other APIs.
    for request in [iam("Action=ListUsers"), get("/minio/admin/v3/info"), get("/-/v1/queues"), form] {
        let response = send(signed_v2(request));
        assert!(
            response.status == 400 && response.text().contains("AWS4-HMAC-SHA256"),
            "{}",
            response.text()
        );
    }
    send(signed_v2(get("/-/ledger/docs/k"))).expect(401);
}

#[test]
fn policies_and_sessions_apply_to_the_header() {
    let store = Store::start(&["--signature-v2=true"]);
    let send = |request: Request| request.send_anonymously_to(store.ports.s3);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/k", "text"));
    let ann = store.new_key("user add ann --can read:docs");
    send(signed_for(get("/docs/k"), "/docs/k", ann.0, ann.1)).expect(200);
    send(signed_for(put("/docs/k", ""), "/docs/k", ann.0, ann.1)).expect_error(403, "AccessDenied");

    let session = TemporaryKey::of(&store.ok(iam("Action=GetSessionToken")));
    let by_session = |request| send(signed_for(request, "/docs/k", session.access_key, session.secret));
    by_session(get("/docs/k").with("x-amz-security-token", session.token)).expect(200);
    by_session(get("/docs/k")).expect_error(403, "InvalidAccessKeyId");

    let deny = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject",
        "Resource": "arn:aws:s3:::docs/*", "Condition": {"StringEquals": {"s3:signatureversion": "AWS"}}}}"#;
    store.ok(put("/docs?policy", deny));
    store.ok(get("/docs/k").by(ann.0, ann.1));
    send(signed_for(get("/docs/k"), "/docs/k", ann.0, ann.1)).expect_error(403, "AccessDenied");
}
