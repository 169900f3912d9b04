//! Bucket policies: principals, persistence across restarts, and protection of owners against
//! locking themselves out.

use stria_harness::{Request, delete, elements, get, post, put, server::Server};

/// An account with a root user and a member, and a user of another account.
const FILE: &str = r#"
[[identity]]
name = "owner"
access_key = "AKOWNER"
secret_key = "secret-of-owner"
account = "111122223333"
root = true

[[identity]]
name = "member"
access_key = "AKMEMBER"
secret_key = "secret-of-member"
account = "111122223333"

[[identity]]
name = "guest"
access_key = "AKGUEST"
secret_key = "secret-of-guest"
canonical_id = "9e57"
account = "444455556666"
"#;

fn start(folder: &std::path::Path) -> Server {
    Server::configured(folder, FILE, &[])
}

fn owner(request: Request) -> Request {
    request.by("AKOWNER", "secret-of-owner")
}

fn member(request: Request) -> Request {
    request.by("AKMEMBER", "secret-of-member")
}

fn guest(request: Request) -> Request {
    request.by("AKGUEST", "secret-of-guest")
}

/// A policy of one statement about the bucket and everything in it.
fn policy(effect: &str, principal: &str, action: &str, more: &str) -> Request {
    put(
        "/bkt?policy",
        format!(
            r#"{{"Version": "2012-10-17", "Statement": {{"Effect": "{effect}", "Principal": {principal},
                "Action": "{action}", "Resource": ["arn:aws:s3:::bkt", "arn:aws:s3:::bkt/*"]{more}}}}}"#
        ),
    )
}

#[test]
fn policy_survives_a_restart_and_matches_principals() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    owner(put("/bkt", "")).send_to(port).expect(200);
    owner(put("/bkt/k", "x")).send_to(port).expect(200);
    guest(get("/bkt/k")).send_to(port).expect_error(403, "AccessDenied");
    for principal in ["arn:aws:iam::444455556666:user/guest", "444455556666", "AKGUEST"] {
        let principal = format!(r#"{{"AWS": "{principal}"}}"#);
        owner(policy("Allow", &principal, "s3:GetObject", "")).send_to(port).expect(204);
        guest(get("/bkt/k")).send_to(port).expect(200).expect_body(b"x");
        guest(put("/bkt/k", "y")).send_to(port).expect_error(403, "AccessDenied");
        get("/bkt/k").send_anonymously_to(port).expect_error(403, "AccessDenied");
    }
    // An ARN without an account number names an identity without an account, and not every identity
    // called `guest`.
    let stranger = policy("Allow", r#"{"AWS": "arn:aws:iam:::user/guest"}"#, "s3:GetObject", "");
    owner(stranger).send_to(port).expect_error(400, "MalformedPolicy");
    server.stop();
    let server = start(folder.path());
    let port = server.ports.s3;
    guest(get("/bkt/k")).send_to(port).expect(200).expect_body(b"x");
    let stored = owner(get("/bkt?policy")).send_to(port).expect(200);
    owner(put("/bkt?policy", stored.body)).send_to(port).expect(204);
    owner(delete("/bkt?policy")).send_to(port).expect(204);
    guest(get("/bkt/k")).send_to(port).expect_error(403, "AccessDenied");
}

#[test]
fn root_user_can_always_replace_the_policy() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    owner(put("/bkt", "")).send_to(port).expect(200);
    let closed = || policy("Deny", r#""*""#, "s3:*", "");
    member(closed()).send_to(port).expect_error(400, "InvalidRequest");
    let confirmed = closed().with("x-amz-confirm-remove-self-bucket-access", "true");
    member(confirmed).send_to(port).expect(204);
    for request in [get("/bkt"), put("/bkt/k", "x"), get("/bkt?location")] {
        owner(request.clone()).send_to(port).expect_error(403, "AccessDenied");
        request.send_to(port).expect_error(403, "AccessDenied");
    }
    member(get("/bkt?policy")).send_to(port).expect_error(403, "AccessDenied");
    member(delete("/bkt?policy")).send_to(port).expect_error(403, "AccessDenied");
    owner(get("/bkt?policy")).send_to(port).expect(200);
    owner(delete("/bkt?policy")).send_to(port).expect(204);
    member(put("/bkt/k", "x")).send_to(port).expect(200);
}

#[test]
fn policy_variables_give_each_user_a_home_prefix() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    owner(put("/bkt", "")).send_to(port).expect(200);
    let statement = r#"{"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Principal": {"AWS": "444455556666"},
        "Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::bkt/home/${aws:username}/*",
        "Condition": {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}}}"#;
    owner(put("/bkt?policy", statement)).send_to(port).expect(204);
    guest(put("/bkt/home/guest/k", "x")).send_to(port).expect(200);
    guest(get("/bkt/home/guest/k")).send_to(port).expect(200).expect_body(b"x");
    guest(put("/bkt/home/member/k", "x")).send_to(port).expect_error(403, "AccessDenied");
    // Access control lists are off in this bucket, so what others write belongs to its owner.
    owner(delete("/bkt/home/guest/k")).send_to(port).expect(204);
    owner(put("/bkt?policy", statement.replace("127.0.0.0/8", "192.0.2.0/24"))).send_to(port).expect(204);
    guest(put("/bkt/home/guest/k", "x")).send_to(port).expect_error(403, "AccessDenied");
}

#[test]
fn uploads_belong_to_their_initiator_until_completed() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    owner(put("/bkt", "")).send_to(port).expect(200);
    owner(policy("Allow", r#"{"AWS": "AKGUEST"}"#, "s3:PutObject", "")).send_to(port).expect(204);
    let begin = |who: fn(Request) -> Request| {
        let response = who(post("/bkt/k?uploads", "")).send_to(port).expect(200);
        elements(&response.text(), "UploadId").remove(0)
    };
    let upload = begin(guest);
    let part = guest(put(&format!("/bkt/k?partNumber=1&uploadId={upload}"), "x")).send_to(port).expect(200);
    guest(get(&format!("/bkt/k?uploadId={upload}"))).send_to(port).expect(200);
    let list = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part></CompleteMultipartUpload>",
        part.must("etag")
    );
    guest(post(&format!("/bkt/k?uploadId={upload}"), list)).send_to(port).expect(200);
    owner(get("/bkt/k")).send_to(port).expect(200).expect_body(b"x");
    guest(get("/bkt/k")).send_to(port).expect_error(403, "AccessDenied");
    guest(delete(&format!("/bkt/k?uploadId={}", begin(guest)))).send_to(port).expect(204);
    guest(delete(&format!("/bkt/k?uploadId={}", begin(owner))))
        .send_to(port)
        .expect_error(403, "AccessDenied");
}

#[test]
fn forms_are_authorized_by_their_fields() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    owner(put("/bkt", "")).send_to(port).expect(200);
    owner(delete("/bkt?publicAccessBlock")).send_to(port).expect(204);
    let drop_box = r#"{"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bkt/in/*"},
        {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::bkt/*",
         "Condition": {"StringEquals": {"s3:x-amz-storage-class": "STANDARD_IA"}}}]}"#;
    owner(put("/bkt?policy", drop_box)).send_to(port).expect(204);
    let request = |key: &str, class: &str| {
        let fields = [("key", key), ("x-amz-storage-class", class)];
        let mut body = String::new();
        for (name, value) in fields {
            body += &format!("--xx\r\ncontent-disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
        }
        body += "--xx\r\ncontent-disposition: form-data; name=\"file\"\r\n\r\nbytes\r\n--xx--\r\n";
        post("/bkt", body).with("content-type", "multipart/form-data; boundary=xx")
    };
    let form = |key: &str, class: &str| request(key, class).send_anonymously_to(port);
    form("in/k", "STANDARD").expect(204);
    let others = request("in/k", "STANDARD").with("x-amz-expected-bucket-owner", "444455556666");
    others.send_anonymously_to(port).expect_error(403, "AccessDenied");
    form("in/k", "STANDARD_IA").expect_error(403, "AccessDenied");
    form("out/k", "STANDARD").expect_error(403, "AccessDenied");
    owner(get("/bkt/in/k")).send_to(port).expect(200).expect_body(b"bytes");
}

#[test]
fn parts_and_completions_satisfy_conditions_through_their_upload() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let send = |request: Request| request.send_to(server.ports.s3);
    send(owner(put("/bkt", ""))).expect(200);
    let begin = |request: Request| {
        format!("/bkt/k?uploadId={}", send(request).expect(200).element("UploadId").expect("an id"))
    };
    let part = |upload: &str| put(&format!("{upload}&partNumber=1"), "part");
    let plain = begin(owner(post("/bkt/k?uploads", "")));
    let etag = send(owner(part(&plain))).expect(200).must("etag").to_owned();
    let list = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
    let complete =
        |upload: &str| post(upload, format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>"));
    for (header, sent, key, value) in [
        ("x-amz-server-side-encryption", "AES256", "s3:x-amz-server-side-encryption", "AES256"),
        ("x-amz-storage-class", "STANDARD_IA", "s3:x-amz-storage-class", "STANDARD_IA"),
        ("x-amz-storage-class", "STANDARD", "s3:x-amz-storage-class", "STANDARD"),
        ("x-amz-tagging", "team=a", "s3:RequestObjectTag/team", "a"),
        ("x-amz-acl", "bucket-owner-full-control", "s3:x-amz-acl", "bucket-owner-full-control"),
        ("x-amz-acl", "private", "s3:x-amz-acl", "private"),
    ] {
        if sent == "private" {
            send(owner(delete("/bkt?ownershipControls"))).expect(204);
        }
        for (effect, test, account) in
            [("Deny", "StringNotEquals", 111_122_223_333_u64), ("Allow", "StringEquals", 444_455_556_666)]
        {
            let caller = if effect == "Deny" { owner } else { guest };
            let condition = format!(r#", "Condition": {{"{test}": {{"{key}": "{value}"}}}}"#);
            send(owner(policy(effect, &format!(r#"{{"AWS": "{account}"}}"#), "s3:PutObject*", &condition)))
                .expect(204);
            send(caller(post("/bkt/k?uploads", ""))).expect(403);
            // The plain upload has the default ACL and storage class too.
            if header != "x-amz-acl" && sent != "STANDARD" {
                send(caller(complete(&plain).with(header, sent))).expect(403);
                send(caller(part(&plain))).expect(403);
                send(caller(complete(&plain))).expect(403);
            }
            let upload = begin(caller(post("/bkt/k?uploads", "").with(header, sent)));
            send(caller(part(&upload))).expect(200);
            send(caller(complete(&upload))).expect(200);
            send(caller(complete(&upload))).expect(200);
        }
    }
}
