//! Regression tests for access control bypasses. In most of them, the value that was authorized was
//! not the value that was used.

use stria_harness::{
    form::{BOUNDARY, Form},
    server::Server,
    *,
};

use crate::iam::acls::{self, alice, bob};

/// The canonical id under which unsigned requests own objects, as a grantee.
const ANONYMOUS_ID: &str = "id=65a011a29cdf8ec533ec3d1ccaae921c";
const ALL_USERS: &str = "uri=\"http://acs.amazonaws.com/groups/global/AllUsers\"";

/// Creates a bucket of alice's whose objects belong to their writers. Public access is blocked, as
/// in every new bucket.
fn blocked(port: u16, bucket: &str) {
    alice(put(bucket, "").with("x-amz-object-ownership", "ObjectWriter")).send_to(port).expect(200);
}

fn policy(port: u16, statements: &str) {
    let text = format!(r#"{{"Version": "2012-10-17", "Statement": [{statements}]}}"#);
    alice(put("/bkt?policy", text)).send_to(port).expect(204);
}

/// Regression: unsigned requests own objects under a canonical id, and a grant to this id was not
/// seen as public, so it passed all four switches of the public access block.
#[test]
fn grant_to_the_anonymous_id_counts_as_public() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::configured(folder.path(), acls::FILE, &[]);
    let port = server.ports.s3;
    blocked(port, "/bkt");
    let grants = |request: Request| alice(request.with("x-amz-grant-read", ANONYMOUS_ID)).send_to(port);
    grants(put("/bkt/k", "x")).expect_error(403, "AccessDenied");
    grants(put("/bkt?acl", "")).expect_error(403, "AccessDenied");
    grants(put("/other", "").with("x-amz-object-ownership", "ObjectWriter"))
        .expect_error(400, "InvalidBucketAclWithBlockPublicAccessError");
    // With `IgnorePublicAcls`, unsigned requests may not even use the objects that an unsigned
    // request wrote.
    alice(delete("/bkt?publicAccessBlock")).send_to(port).expect(204);
    alice(put("/bkt?acl", "").with("x-amz-acl", "public-read-write")).send_to(port).expect(200);
    put("/bkt/theirs", "x").send_anonymously_to(port).expect(200);
    get("/bkt/theirs").send_anonymously_to(port).expect(200);
    post("/bkt/theirs?uploads", "").send_anonymously_to(port).expect_error(403, "AccessDenied");
    let on = "<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls></PublicAccessBlockConfiguration>";
    alice(put("/bkt?publicAccessBlock", on)).send_to(port).expect(200);
    get("/bkt/theirs").send_anonymously_to(port).expect_error(403, "AccessDenied");
    put("/bkt/theirs?acl", "")
        .with("x-amz-acl", "private")
        .send_anonymously_to(port)
        .expect_error(403, "AccessDenied");
}

/// Regression: CreateBucket on a bucket that the caller already owns replaced the ACL without
/// checking the bucket policy or public access block. It also returned 200 to a request for Object
/// Lock, which the bucket did not have.
#[test]
fn recreating_a_bucket_is_authorized_as_a_change() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::configured(folder.path(), acls::FILE, &[]);
    let port = server.ports.s3;
    blocked(port, "/bkt");
    let again = |name: &str, value: &str| alice(put("/bkt", "").with(name, value)).send_to(port);
    again("x-amz-acl", "public-read").expect_error(403, "AccessDenied");
    again("x-amz-bucket-object-lock-enabled", "true").expect_error(409, "BucketAlreadyOwnedByYou");
    again("x-amz-grant-write", "id=b0b").expect(200);
    policy(
        port,
        r#"{"Effect": "Deny", "Principal": "*", "Action": "s3:PutBucketAcl", "Resource": "arn:aws:s3:::bkt"}"#,
    );
    again("x-amz-grant-full-control", "id=b0b").expect_error(403, "AccessDenied");
    alice(put("/bkt", "")).send_to(port).expect_error(403, "AccessDenied");
    bob(put("/bkt/k", "x")).send_to(port).expect(200);
}

/// Regression: with a repeated header, policies evaluated the first value, but the server used
/// both.
#[test]
fn all_values_of_a_repeated_header_are_authorized() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = acls::classic(folder.path());
    let port = server.ports.s3;
    alice(put("/bkt", "")).send_to(port).expect(200);
    policy(
        port,
        r#"{"Effect": "Allow", "Principal": {"AWS": "AKBOB"}, "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bkt/*",
            "Condition": {"StringEquals": {"s3:x-amz-grant-full-control": "id=a11ce"}}}"#,
    );
    let write = || put("/bkt/k", "x").with("x-amz-grant-full-control", "id=a11ce");
    bob(write()).send_to(port).expect(200);
    bob(write().with("x-amz-grant-full-control", ALL_USERS)).send_to(port).expect_error(403, "AccessDenied");
    let twice = put("/bkt/k", "x").with("x-amz-acl", "private").with("x-amz-acl", "public-read");
    alice(twice).send_to(port).expect_error(400, "InvalidArgument");
}

/// Regression: only a caller who may list a bucket may learn that a key is missing (404 instead of
/// 403). With `?prefix=home/` in a GetObject, permission to list `home/` was enough for any key.
#[test]
fn listing_parameters_do_not_affect_get_authorization() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = acls::classic(folder.path());
    let port = server.ports.s3;
    alice(put("/bkt", "")).send_to(port).expect(200);
    alice(put("/bkt/secret", "x")).send_to(port).expect(200);
    policy(
        port,
        r#"{"Effect": "Allow", "Principal": {"AWS": "AKBOB"}, "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::bkt",
            "Condition": {"StringEquals": {"s3:prefix": "home/"}}}"#,
    );
    bob(get("/bkt?prefix=home/")).send_to(port).expect(200);
    for key in ["secret", "none"] {
        bob(get(&format!("/bkt/{key}?prefix=home/"))).send_to(port).expect_error(403, "AccessDenied");
    }
}

/// Regression: CopyObject took over tags from its source that the policy forbids to write.
#[test]
fn tags_inherited_by_a_copy_are_authorized() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = acls::classic(folder.path());
    let port = server.ports.s3;
    alice(put("/bkt", "")).send_to(port).expect(200);
    alice(put("/bkt/tagged", "x").with("x-amz-tagging", "class=secret")).send_to(port).expect(200);
    policy(
        port,
        r#"{"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bkt/*",
            "Condition": {"StringEquals": {"s3:RequestObjectTag/class": "secret"}}}"#,
    );
    let copy = || put("/bkt/copy", "").with("x-amz-copy-source", "/bkt/tagged");
    alice(copy()).send_to(port).expect_error(403, "AccessDenied");
    alice(copy().with("x-amz-tagging-directive", "REPLACE")).send_to(port).expect(200);
}

/// Two regressions: identities with an empty `account` in the configuration counted as one account,
/// and an identity lost its buckets when it got a new access key.
#[test]
fn policies_match_identity_names_not_access_keys() {
    let folder = tempfile::tempdir().expect("a directory");
    let file = |key: &str| {
        let identity = |name: &str, key: &str| {
            format!(
                "[[identity]]\nname = \"{name}\"\naccess_key = \"{key}\"\nsecret_key = \"a-secret\"\naccount = \"\"\ntenant = \"\"\n"
            )
        };
        identity("eve", key) + &identity("fred", "AKFRED")
    };
    let server = Server::configured(folder.path(), &file("AKEVE"), &[]);
    let port = server.ports.s3;
    get("/").by("AKEVE", "a-secret").send_to(port).expect(200);
    put("/alices", "").by("AKEVE", "a-secret").send_to(port).expect(200);
    put("/alices/k", "x").by("AKEVE", "a-secret").send_to(port).expect(200);
    get("/alices/k").by("AKFRED", "a-secret").send_to(port).expect_error(403, "AccessDenied");
    server.stop();
    let server = Server::configured(folder.path(), &file("AKEVE2"), &[]);
    let port = server.ports.s3;
    get("/alices/k").by("AKEVE2", "a-secret").send_to(port).expect(200).expect_body(b"x");
    assert_eq!(elements(&get("/").by("AKEVE2", "a-secret").send_to(port).text(), "Name"), ["alices"]);
    assert_eq!(
        elements(&get("/").send_to(port).expect(200).text(), "Name"),
        ["alices"],
        "the operator sees all"
    );
    server.stop();
    // Identity `eve` joins an account, and keeps her bucket.
    let joined = file("AKEVE2").replacen("account = \"\"", "account = \"123456789012\"", 1);
    let server = Server::configured(folder.path(), &joined, &[]);
    get("/alices/k").by("AKEVE2", "a-secret").send_to(server.ports.s3).expect(200).expect_body(b"x");
}

/// Regression: a document was parsed before the request was authorized, so any client could keep a
/// core busy for a second with 2 MB of XML.
#[test]
fn document_is_authorized_before_it_is_parsed() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::configured(folder.path(), acls::FILE, &[]);
    let port = server.ports.s3;
    alice(put("/bkt", "")).send_to(port).expect(200);
    let nonsense = "<a>".repeat(300_000);
    for target in ["/bkt?delete", "/bkt/k?uploadId=x", "/bkt/k?select&select-type=2"] {
        post(target, nonsense.clone()).send_anonymously_to(port).expect_error(403, "AccessDenied");
        bob(post(target, nonsense.clone())).send_to(port).expect_error(403, "AccessDenied");
    }
    for target in ["/bkt?policy", "/bkt?cors", "/bkt?website", "/bkt?lifecycle", "/bkt?acl", "/bkt/k?tagging"]
    {
        put(target, nonsense.clone()).send_anonymously_to(port).expect_error(403, "AccessDenied");
        bob(put(target, nonsense.clone())).send_to(port).expect_error(403, "AccessDenied");
    }
}

/// Regression: a policy with a condition on the new tags denied all of them, because it was
/// evaluated only before the tags were read from the body.
#[test]
fn new_tags_are_authorized_after_the_body_is_read() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::configured(folder.path(), acls::FILE, &[]);
    let port = server.ports.s3;
    alice(put("/bkt", "")).send_to(port).expect(200);
    alice(put("/bkt/k", "x")).send_to(port).expect(200);
    policy(
        port,
        r#"{"Effect": "Allow", "Principal": {"AWS": "AKBOB"}, "Action": "s3:PutObjectTagging", "Resource": "arn:aws:s3:::bkt/*",
            "Condition": {"StringEquals": {"s3:RequestObjectTag/class": "open"}}},
           {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObjectTagging", "Resource": "arn:aws:s3:::bkt/*",
            "Condition": {"StringNotEquals": {"s3:RequestObjectTag/class": "open"}}}"#,
    );
    let tags = |class: &str| {
        let tag = format!("<Tag><Key>class</Key><Value>{class}</Value></Tag>");
        put("/bkt/k?tagging", format!("<Tagging><TagSet>{tag}</TagSet></Tagging>"))
    };
    for who in [alice, bob] {
        who(tags("open")).send_to(port).expect(200);
        who(tags("secret")).send_to(port).expect_error(403, "AccessDenied");
    }
    tags("open").send_anonymously_to(port).expect_error(403, "AccessDenied");
    assert_eq!(alice(get("/bkt/k?tagging")).send_to(port).element("Value").as_deref(), Some("open"));
    // Regression: CopyObject evaluated the policy before the tags inherited from the source were
    // known.
    alice(put("/bkt/plain", "x")).send_to(port).expect(200);
    policy(
        port,
        r#"{"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bkt/*",
            "Condition": {"StringNotEquals": {"s3:RequestObjectTag/class": "open"}}}"#,
    );
    let copy = |source: &str| alice(put("/bkt/copy", "").with("x-amz-copy-source", source));
    copy("/bkt/k").send_to(port).expect(200);
    copy("/bkt/plain").send_to(port).expect_error(403, "AccessDenied");
    copy("/bkt/k").with("x-amz-tagging-directive", "REPLACE").send_to(port).expect_error(403, "AccessDenied");
}

/// Regression: a bucket with Requester Pays also answered unsigned requests, and requests without
/// `x-amz-request-payer`.
#[test]
fn requester_pays_needs_the_payer_header() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = acls::classic(folder.path());
    let port = server.ports.s3;
    alice(put("/bkt", "").with("x-amz-acl", "public-read")).send_to(port).expect(200);
    alice(put("/bkt/k", "x").with("x-amz-acl", "public-read")).send_to(port).expect(200);
    bob(put("/bobs", "")).send_to(port).expect(200);
    let payment = "<RequestPaymentConfiguration><Payer>Requester</Payer></RequestPaymentConfiguration>";
    alice(put("/bkt?requestPayment", payment)).send_to(port).expect(200);
    let copy = || put("/bobs/k", "").with("x-amz-copy-source", "/bkt/k");
    for request in [get("/bkt/k"), get("/bkt"), copy()] {
        bob(request.clone()).send_to(port).expect_error(403, "AccessDenied");
        let agreed = request.with("x-amz-request-payer", "requester");
        agreed.send_anonymously_to(port).expect_error(403, "AccessDenied");
        bob(agreed).send_to(port).expect(200);
    }
    alice(get("/bkt/k")).send_to(port).expect(200);
    let form = Form::by(&alice(get("/")).signer, "2099-01-01T00:00:00Z", "/bkt", "formed", "").file("x");
    let kind = format!("multipart/form-data; boundary={BOUNDARY}");
    post("/bkt", form.bytes()).with("content-type", &kind).send_anonymously_to(port).expect(204);
}

/// A copy needs the permission to read its source, in whatever way the request names the source,
/// and also when the policy of the source's bucket has a condition on tags, which are known late.
#[test]
fn copy_needs_read_permission_on_the_source() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::configured(folder.path(), acls::FILE, &[]);
    let port = server.ports.s3;
    alice(put("/alices", "")).send_to(port).expect(200);
    alice(put("/alices/secret", "x")).send_to(port).expect(200);
    let waits = r#"{"Version": "2012-10-17", "Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject*",
        "Resource": "arn:aws:s3:::alices/*", "Condition": {"StringEquals": {"s3:RequestObjectTag/a": "1"}}}}"#;
    alice(put("/alices?policy", waits)).send_to(port).expect(204);
    for key in ["secret", "missing"] {
        bob(put(&format!("/alices/{key}?tagging"), "x")).send_to(port).expect_error(403, "AccessDenied");
    }
    bob(put("/bobs", "")).send_to(port).expect(200);
    bob(put("/bobs/own", "y")).send_to(port).expect(200);
    let upload = bob(post("/bobs/parts?uploads", "")).send_to(port).expect(200).element("UploadId");
    let part = format!("/bobs/parts?partNumber=1&uploadId={}", upload.expect("an id"));
    for source in ["/alices/secret", "alices%2Fsecret", "%2falices/secret", "/alices/secret?versionId=null"] {
        for target in ["/bobs/copy", &part] {
            let request = bob(put(target, "").with("x-amz-copy-source", source));
            request.send_to(port).expect_error(403, "AccessDenied");
            request.presigned().send_anonymously_to(port).expect_error(403, "AccessDenied");
            let mark = if target.contains('?') { '&' } else { '?' };
            let source = source.replace('%', "%25").replace('?', "%3F").replace('=', "%3D");
            let named = bob(put(&format!("{target}{mark}x-amz-copy-source={source}"), "")).presigned();
            named.send_anonymously_to(port).expect_error(403, "AccessDenied");
            let twice = named.with("x-amz-copy-source", "/bobs/own");
            assert!(twice.send_anonymously_to(port).status >= 400, "a header that is not signed");
        }
    }
    assert_eq!(elements(&bob(get("/bobs")).send_to(port).expect(200).text(), "Key"), ["own"]);
}
