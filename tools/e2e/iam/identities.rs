//! Several accounts in one namespace of buckets.

use stria_harness::{
    server::{Server, refused_with},
    *,
};

const FILE: &str = r#"
[[identity]]
name = "alice"
access_key = "AKALICE"
secret_key = "secret-of-alice"
display_name = "Alice"
email = "alice@example.com"
account = "111122223333"

[[identity]]
name = "alice's robot"
access_key = "AKROBOT"
secret_key = "secret-of-robot"
account = "111122223333"

[[identity]]
name = "bob"
access_key = "AKBOB"
secret_key = "secret-of-bob"
canonical_id = "b0b"
tenant = "t"
"#;

fn alice(request: Request) -> Request {
    request.by("AKALICE", "secret-of-alice")
}

fn robot(request: Request) -> Request {
    request.by("AKROBOT", "secret-of-robot")
}

fn bob(request: Request) -> Request {
    request.by("AKBOB", "secret-of-bob")
}

#[test]
fn buckets_belong_to_accounts() {
    let folder = tempfile::tempdir().expect("a directory");
    let start = || Server::configured(folder.path(), FILE, &[]);
    let server = start();
    let port = server.ports.s3;
    alice(put("/alices", "")).send_to(port).expect(200);
    bob(put("/bobs", "")).send_to(port).expect(200);
    put("/roots", "").send_to(port).expect(200);
    let names = |request: Request| elements(&request.send_to(port).expect(200).text(), "Name");
    assert_eq!(names(alice(get("/"))), ["alices"]);
    assert_eq!(names(robot(get("/"))), ["alices"], "one account");
    assert_eq!(names(bob(get("/"))), ["bobs"]);
    assert_eq!(names(get("/")), ["alices", "bobs", "roots"], "the operator sees all");
    bob(put("/alices", "")).send_to(port).expect_error(409, "BucketAlreadyExists");
    robot(put("/alices", "")).send_to(port).expect(200);

    robot(put("/alices/key", "x")).send_to(port).expect(200);
    alice(get("/alices/key")).send_to(port).expect(200).expect_body(b"x");
    get("/alices/key").send_to(port).expect(200);
    for request in [
        get("/alices/key"),
        get("/alices"),
        get("/alices?acl"),
        get("/alices?versions"),
        put("/alices/key", "y"),
        put("/alices?cors", "<CORSConfiguration/>"),
        delete("/alices/key"),
        delete("/alices"),
        post("/alices/key?uploads", ""),
        put("/bobs/copy", "").with("x-amz-copy-source", "/alices/key"),
    ] {
        bob(request).send_to(port).expect_error(403, "AccessDenied");
    }
    assert_eq!(bob(head("/alices")).send_to(port).status, 403);
    alice(get("/alices/key")).send_to(port).expect(200).expect_body(b"x");
    let document = b"<Delete><Object><Key>key</Key></Object></Delete>";
    let md5 = stria_s3::checksum::base64_encode(
        stria_s3::checksum::Hasher::of(stria_s3::checksum::Algorithm::Md5, document).digest.as_bytes(),
    );
    let batch = post("/alices?delete", document.to_vec()).with("content-md5", &md5);
    bob(batch).send_to(port).expect_error(403, "AccessDenied");

    shown_owners(port);
    expected_owners(port);
    pages_of_buckets(port);

    server.stop();
    let server = start();
    let port = server.ports.s3;
    alice(get("/alices/key")).send_to(port).expect(200);
    bob(get("/alices/key")).send_to(port).expect_error(403, "AccessDenied");
}

#[test]
fn invalid_identity_is_named_in_the_error() {
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("stria.toml");
    let flags = ["--config".to_owned(), file.to_str().expect("UTF-8").to_owned()];
    for (text, output) in [
        ("[[identity]]\nname = \"a\"\naccess_key = \"k\"\n", "secret_key"),
        ("[[identity]]\nname = \"a\"\naccess_key = \"k\"\nsecret_key = \"\"\n", "a: secret_key"),
        (
            "[[identity]]\nname = \"a\"\naccess_key = \"k\"\nsecret_key = \"s-e-c-r-e-t\"\ncolour = 1\n",
            "colour",
        ),
        (
            "[[identity]]\nname = \"a\"\naccess_key = \"k\"\nsecret_key = \"s-e-c-r-e-t\"\n[[identity]]\nname = \"b\"\naccess_key = \"k\"\nsecret_key = \"s-e-c-r-e-t\"\n",
            "b: access_key k is already used by another",
        ),
        ("identity = 1\n", "[[identity]]"),
    ] {
        std::fs::write(&file, text).expect("written");
        let message = refused_with(&folder.path().join("data"), &flags);
        assert!(message.contains(output) && message.lines().count() == 1, "{message}");
    }
}

/// Responses name the account that owns a bucket.
fn shown_owners(port: u16) {
    let acl = alice(get("/alices?acl")).send_to(port).expect(200);
    assert_eq!(acl.element("DisplayName").as_deref(), Some("Alice"));
    assert_eq!(bob(get("/bobs?acl")).send_to(port).expect(200).element("ID").as_deref(), Some("b0b"));
    let listed = bob(get("/")).send_to(port).expect(200);
    assert_eq!(listed.element("ID").as_deref(), Some("b0b"));
    get("/").by("AKBOB", "secret-of-alice").send_to(port).expect_error(403, "SignatureDoesNotMatch");
}

/// A client may name the account that it expects to own a bucket; the request is refused if another
/// one does.
fn expected_owners(port: u16) {
    let expecting =
        |owner: &str| alice(get("/alices").with("x-amz-expected-bucket-owner", owner)).send_to(port);
    expecting("111122223333").expect(200);
    expecting("444455556666").expect_error(403, "AccessDenied");
    let copy = |owner: &str| {
        let copy = put("/alices/copy", "").with("x-amz-copy-source", "/alices/key");
        alice(copy.with("x-amz-source-expected-bucket-owner", owner)).send_to(port)
    };
    copy("111122223333").expect(200);
    copy("444455556666").expect_error(403, "AccessDenied");
}

/// ListBuckets returns the buckets of the caller's account, in pages.
fn pages_of_buckets(port: u16) {
    let names = |request: Request| elements(&request.send_to(port).expect(200).text(), "Name");
    for name in ["alices-1", "alices-2", "alices-3"] {
        alice(put(&format!("/{name}"), "")).send_to(port).expect(200);
    }
    let first = alice(get("/?max-buckets=2")).send_to(port).expect(200);
    assert_eq!(elements(&first.text(), "Name"), ["alices", "alices-1"]);
    let token = first.element("ContinuationToken").expect("more follow");
    let second = alice(get(&format!("/?continuation-token={token}&max-buckets=2"))).send_to(port).expect(200);
    assert_eq!(elements(&second.text(), "Name"), ["alices-2", "alices-3"]);
    assert!(second.element("ContinuationToken").is_none());
    assert_eq!(names(alice(get("/?prefix=alices-"))), ["alices-1", "alices-2", "alices-3"]);
}

#[test]
fn other_services_get_errors_in_their_own_format() {
    let ask = |service: &'static str, region: &'static str, body: &str| {
        let mut request =
            post("/", body).with("content-type", "application/x-www-form-urlencoded; charset=utf-8");
        (request.signer.service, request.signer.region) = (service, region);
        request
    };
    let absent = [
        ("iam", "us-east-1", "CreateSAMLProvider"),
        ("iam", "", "CreateLoginProfile"),
        ("sts", "eu-west-1", "GetFederationToken"),
        ("sns", "us-east-1", "SetTopicAttributes"),
    ];
    for (service, region, action) in absent {
        let response = ask(service, region, &format!("Action={action}&Version=2010-05-08")).expect(501);
        assert!(response.text().contains("<ErrorResponse"), "{}", response.text());
        assert_eq!(response.element("Code").as_deref(), Some("NotImplemented"));
    }
    ask("iam", "", "Version=2010-05-08").expect_error(400, "ValidationError");
    ask("ec2", "us-east-1", "Action=x").expect_error(400, "AuthorizationHeaderMalformed");
    let mut other = ask("iam", "", "Action=ListUsers").parts();
    other.1 = b"Action=ListRoles".to_vec();
    let mut connection = Connection::open();
    connection.write(&[other.0, other.1].concat());
    connection.response("POST").expect_error(403, "SignatureDoesNotMatch");
    let head = "POST / HTTP/1.1\r\nhost: h\r\ncontent-type: application/x-www-form-urlencoded\r\ncontent-length: 8\r\n\r\nAction=x";
    let mut connection = Connection::open();
    connection.write(head.as_bytes());
    connection.response("POST").expect_error(403, "AccessDenied");
}
