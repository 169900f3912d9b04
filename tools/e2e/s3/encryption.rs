//! Encryption at rest: with every method, objects come back as they were written and cannot be read
//! on the drive; keys that clients provide (SSE-C) are demanded wherever they are needed.

use stria_harness::{
    server::{Server, admin, read_root_keys, refused, setup_in, topology, write_root_keys},
    *,
};

const KEY: &str = "MzJieXRlc2xvbmdzZWNyZXRrZXltdXN0cHJvdmlkZWQ=";
const KEY_MD5: &str = "7PpPLAK26ONlVUGOWlusfg==";
const OTHER: &str = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=";
const OTHER_MD5: &str = "KYvwGXoFFJ42a2u2GDWhwQ==";
const SSE: &str = "x-amz-server-side-encryption";
const KMS_KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CLIENT: &str = "x-amz-server-side-encryption-customer-";
const CLIENT_OF_SOURCE: &str = "x-amz-copy-source-server-side-encryption-customer-";

fn keyed(request: Request, prefix: &str, (key, md5): (&str, &str)) -> Request {
    request
        .with(&format!("{prefix}algorithm"), "AES256")
        .with(&format!("{prefix}key"), key)
        .with(&format!("{prefix}key-md5"), md5)
}

pub fn with_key(request: Request) -> Request {
    keyed(request, CLIENT, (KEY, KEY_MD5))
}

pub fn with_other(request: Request) -> Request {
    keyed(request, CLIENT, (OTHER, OTHER_MD5))
}

/// An encryption method: the headers that writes and reads need, and those of the responses.
struct Method {
    name: &'static str,
    write: fn(Request) -> Request,
    read: fn(Request) -> Request,
    says: &'static [(&'static str, &'static str)],
    /// Whether the ETag of an object is the MD5 of its body.
    etag_is_md5: bool,
}

const METHODS: [Method; 4] = [
    Method { name: "none", write: |r| r, read: |r| r, says: &[], etag_is_md5: true },
    Method {
        name: "server",
        write: |r| r.with(SSE, "AES256"),
        read: |r| r,
        says: &[(SSE, "AES256")],
        etag_is_md5: true,
    },
    Method {
        name: "kms",
        write: |r| r.with(SSE, "aws:kms").with(KMS_KEY, "arn:aws:kms:us-east-1:1:key/e2e"),
        read: |r| r,
        says: &[(SSE, "aws:kms"), (KMS_KEY, "arn:aws:kms:us-east-1:1:key/e2e")],
        etag_is_md5: false,
    },
    Method {
        name: "client",
        write: with_key,
        read: with_key,
        says: &[
            ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
            ("x-amz-server-side-encryption-customer-key-md5", KEY_MD5),
        ],
        etag_is_md5: false,
    },
];

#[track_caller]
fn check_output(method: &Method, response: &Response) {
    for (name, value) in method.says {
        assert_eq!(response.must(name), *value, "{}", method.name);
    }
    assert_eq!(response.header(SSE).is_some(), method.says.iter().any(|(name, _)| *name == SSE));
}

/// Sizes in bytes around those at which a stored body changes its form: 32,752 is the largest in
/// the log, 65,520 the largest in one encrypted chunk, 262,080 the largest in one buffer.
const SIZES: [usize; 12] =
    [0, 1, 32_751, 32_752, 32_753, 65_520, 65_521, 262_080, 262_081, 1_048_576, 1_100_000, 3_000_000];

#[test]
fn every_size_round_trips_with_every_method() {
    let bucket = bucket("encrypted-sizes");
    for method in &METHODS {
        for bytes in SIZES {
            let (target, text) = (format!("{bucket}/{}-{bytes}", method.name), body(bytes, bytes as u64));
            let stored = (method.write)(put(&target, text.clone())).expect(200);
            check_output(method, &stored);
            let etag = stored.must("etag").trim_matches('"').to_owned();
            assert_eq!(etag == md5_hex(&text), method.etag_is_md5, "{target}");
            // Read twice, because the second response may come from a cache.
            for _ in 0..2 {
                let read = (method.read)(get(&target)).expect(200);
                check_output(method, &read);
                assert_eq!(read.must("etag").trim_matches('"'), etag);
                read.expect_body(&text);
            }
            let known = (method.read)(head(&target)).expect(200);
            assert_eq!(known.must("content-length"), bytes.to_string());
            for (from, to) in [(0, 0), (65_519, 65_520), (100, 300_000), (bytes.saturating_sub(7), bytes)] {
                if from < bytes {
                    let range = (method.read)(get(&target).with("range", &format!("bytes={from}-{to}")));
                    range.expect(206).expect_body(&text[from..bytes.min(to + 1)]);
                }
            }
        }
    }
}

#[test]
fn multipart_uploads_and_copies_are_encrypted() {
    let bucket = bucket("encrypted-parts");
    let (first, second) = (body(5 << 20, 1), body(70_000, 2));
    let whole = [&first[..], &second].concat();
    for method in &METHODS {
        let target = format!("{bucket}/{}", method.name);
        let started = (method.write)(post(&format!("{target}?uploads"), "")).expect(200);
        check_output(method, &started);
        let id = started.element("UploadId").expect("an id");
        let part = |number: u8, text: &[u8]| {
            let request = put(&format!("{target}?partNumber={number}&uploadId={id}"), text);
            let response = (method.read)(request).expect(200);
            check_output(method, &response);
            let etag = response.must("etag").to_owned();
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        };
        let parts = part(1, &first) + &part(2, &second);
        let document = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        post(&format!("{target}?uploadId={id}"), document).expect(200);
        let read = (method.read)(get(&target)).expect(200);
        check_output(method, &read);
        read.expect_body(&whole);
        let range = (method.read)(get(&target).with("range", "bytes=5242870-5242890"));
        range.expect(206).expect_body(&whole[5_242_870..5_242_891]);
        // Copies from every method to every method: a copy is encrypted as its own request says,
        // not as its source is.
        for to in &METHODS {
            let copied = format!("{bucket}/{}-to-{}", method.name, to.name);
            let request = (to.write)(put(&copied, "")).with("x-amz-copy-source", &target);
            let request = match method.name {
                "client" => keyed(request, CLIENT_OF_SOURCE, (KEY, KEY_MD5)),
                _ => request,
            };
            check_output(to, &request.expect(200));
            (to.read)(get(&copied)).expect(200).expect_body(&whole);
        }
    }
    let of_client = format!("{bucket}/client");
    let copy = || put(&format!("{bucket}/refused"), "").with("x-amz-copy-source", &of_client);
    copy().expect_error(400, "InvalidRequest");
    keyed(copy(), CLIENT_OF_SOURCE, (OTHER, OTHER_MD5)).expect_error(403, "AccessDenied");
    get(&format!("{bucket}/refused")).expect_error(404, "NoSuchKey");
}

/// The ETag shows whether the body was kept, because a rewrite joins the parts.
#[test]
fn a_copy_onto_itself_keeps_the_body_only_under_the_same_key() {
    let bucket = bucket("encrypted-in-place");
    let text = body(70_000, 1);
    for method in &METHODS {
        let target = format!("{bucket}/{}", method.name);
        let started = (method.write)(post(&format!("{target}?uploads"), "")).expect(200);
        let id = started.element("UploadId").expect("an id");
        let part =
            (method.read)(put(&format!("{target}?partNumber=1&uploadId={id}"), text.clone())).expect(200);
        multipart::complete(&target, &id, &[(1, part.must("etag"))]).expect(200);
        let copy = || {
            let request = put(&target, "")
                .with("x-amz-copy-source", &target)
                .with("x-amz-metadata-directive", "REPLACE");
            match method.name {
                "client" => keyed(request, CLIENT_OF_SOURCE, (KEY, KEY_MD5)),
                _ => request,
            }
        };
        check_output(method, &(method.write)(copy()).expect(200));
        let kept = (method.read)(get(&target)).expect(200).expect_body(&text);
        assert!(kept.must("etag").ends_with("-1\""), "{target}");

        with_other(copy()).expect(200);
        with_other(get(&target)).expect(200).expect_body(&text);
        with_key(get(&target)).expect_error(403, "AccessDenied");
    }
}

#[test]
fn sse_c_key_is_required_by_every_operation() {
    let bucket = bucket("client-keys");
    let target = format!("{bucket}/k");
    with_key(put(&target, "text")).expect(200);
    for (request, is_head) in [
        (get(&target), false),
        (head(&target), true),
        (get(&format!("{target}?attributes")).with("x-amz-object-attributes", "ETag"), false),
    ] {
        let (missing, wrong) = (request.send(), with_other(request).send());
        assert_eq!((missing.status, wrong.status), (400, 403));
        if !is_head {
            missing.expect_error(400, "InvalidRequest");
            wrong.expect_error(403, "AccessDenied");
        }
    }
    put(&format!("{bucket}/plain"), "text").expect(200);
    with_key(get(&format!("{bucket}/plain"))).expect_error(400, "InvalidRequest");
    get(&target).with(SSE, "AES256").expect_error(400, "InvalidArgument");

    let started = with_key(post(&format!("{target}?uploads"), "")).expect(200);
    let part = format!("{target}?partNumber=1&uploadId={}", started.element("UploadId").expect("an id"));
    put(&part, "x").expect_error(400, "InvalidRequest");
    with_other(put(&part, "x")).expect_error(400, "InvalidRequest");
    with_key(put(&part, "x")).expect(200);
    let started = post(&format!("{target}?uploads"), "").expect(200);
    let part = format!("{target}?partNumber=1&uploadId={}", started.element("UploadId").expect("an id"));
    with_key(put(&part, "x")).expect_error(400, "InvalidRequest");
}

fn configure(bucket: &str, rule: &str) -> Request {
    let document =
        format!("<ServerSideEncryptionConfiguration><Rule>{rule}</Rule></ServerSideEncryptionConfiguration>");
    put(&format!("{bucket}?encryption"), document)
}

fn by_default(algorithm: &str) -> String {
    format!("<ApplyServerSideEncryptionByDefault>{algorithm}</ApplyServerSideEncryptionByDefault>")
}

#[test]
fn bucket_default_encryption_applies() {
    let bucket = bucket("encrypted-by-default");
    let target = format!("{bucket}/k");
    get(&format!("{bucket}?encryption")).expect_error(404, "ServerSideEncryptionConfigurationNotFoundError");
    configure(&bucket, &by_default("<SSEAlgorithm>AES256</SSEAlgorithm>")).expect(200);
    let kept = get(&format!("{bucket}?encryption")).expect(200);
    assert_eq!(kept.element("SSEAlgorithm").as_deref(), Some("AES256"));
    assert_eq!(put(&target, "text").expect(200).must(SSE), "AES256");
    get(&target).expect(200).expect_body(b"text");

    let kms = "<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>e2e</KMSMasterKeyID>";
    configure(&bucket, &(by_default(kms) + "<BucketKeyEnabled>true</BucketKeyEnabled>")).expect(200);
    let stored = put(&target, "text").expect(200);
    assert_eq!(stored.must(SSE), "aws:kms");
    let arn = Vec::from_iter(stored.must(KMS_KEY).split(':'));
    assert!(
        matches!(arn[..], ["arn", "aws", "kms", _, account, "key/e2e"] if account.len() == 12),
        "{arn:?}"
    );
    assert_eq!(stored.must("x-amz-server-side-encryption-bucket-key-enabled"), "true");
    let asked = put(&target, "text").with(SSE, "AES256").expect(200);
    assert_eq!(asked.must(SSE), "AES256", "the request overrides the default");
    put(&target, "text")
        .with(SSE, "aws:kms")
        .with(KMS_KEY, "unknown")
        .expect_error(400, "KMS.NotFoundException");

    let blocked = "<BlockedEncryptionTypes><EncryptionType>SSE-C</EncryptionType></BlockedEncryptionTypes>";
    configure(&bucket, blocked).expect(200);
    with_key(put(&target, "text")).expect_error(403, "AccessDenied");
    delete(&format!("{bucket}?encryption")).expect(204);
    assert_eq!(put(&target, "text").expect(200).header(SSE), None);
    with_key(put(&target, "text")).expect(200);
}

/// Whether a file in the data directory `data` contains this text.
fn is_on_disk(data: &std::path::Path, text: &str) -> bool {
    let mut grep = std::process::Command::new("grep");
    let found = grep.args(["-r", "-q", "-a", "-F", text]).arg(data).status();
    match found.expect("grep").code() {
        Some(0) => true,
        Some(1) => false,
        failed => panic!("grep ended with {failed:?}"),
    }
}

#[test]
fn no_plaintext_reaches_the_disk() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let server = Server::start_in(topology(), &data, &[]);
    let port = server.ports.s3;
    let mark = |name: &str| format!("canary of {name};");
    let text = |name: &str| mark(name).repeat(20_000).into_bytes();
    put("/box", "").send_to(port).expect(200);
    for method in &METHODS {
        // The small object is stored in the log, the large one in extents.
        let (small, large) = (text(method.name)[..5_000].to_vec(), text(method.name));
        (method.write)(put(&format!("/box/{}", method.name), small)).send_to(port).expect(200);
        (method.write)(put(&format!("/box/{}-large", method.name), large)).send_to(port).expect(200);
    }
    let part = text("part");
    let started = post("/box/parts?uploads", "").with(SSE, "AES256").send_to(port).expect(200);
    let id = started.element("UploadId").expect("an id");
    put(&format!("/box/parts?partNumber=1&uploadId={id}"), part).send_to(port).expect(200);
    server.stop();
    assert!(is_on_disk(&data, &mark("none")), "what is not encrypted is found");
    for name in ["server", "kms", "client", "part"] {
        assert!(!is_on_disk(&data, &mark(name)), "{name}");
    }
}

#[test]
fn keys_survive_restart_and_rotation_and_their_loss_is_detected() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let setup = setup_in(topology(), &data);
    let written = |server: &Server, name: &str| {
        let request = put(&format!("/box/{name}"), name).with(SSE, "AES256");
        request.send_to(server.ports.s3).expect(200);
    };
    let read = |server: &Server, name: &str| get(&format!("/box/{name}")).send_to(server.ports.s3);
    let server = Server::start_in(topology(), &data, &[]);
    put("/box", "").send_to(server.ports.s3).expect(200);
    put("/box/plain", "plain").send_to(server.ports.s3).expect(200);
    written(&server, "first");
    server.stop();
    let first = read_root_keys(&setup);
    write_root_keys(&setup, &format!("{first}{}\n", "7b".repeat(32)));
    let server = Server::start_in(topology(), &data, &[]);
    read(&server, "first").expect(200).expect_body(b"first");
    written(&server, "second");
    server.stop();
    write_root_keys(&setup, &format!("{}\n", "7b".repeat(32)));
    let server = Server::start_in(topology(), &data, &[]);
    read(&server, "first").expect_error(500, "InternalError");
    read(&server, "second").expect(200).expect_body(b"second");
    let reports_missing_key =
        |server: &Server| !admin(server.ports, "/health").text().contains("\"root_keys_missing\":[]");
    assert!(reports_missing_key(&server));
    server.stop();

    // A damaged key is still a valid one, so only the operator can say that the old ones are lost.
    let mut damaged = format!("{}00\n", "7b".repeat(31));
    write_root_keys(&setup, "");
    assert!(refused(&setup).contains("the file is damaged"));
    write_root_keys(&setup, &damaged);
    for _ in ["first", "second"] {
        let message = refused(&setup);
        let declaration = message.split('`').find(|text| text.starts_with("# lost ")).expect(&message);
        damaged.extend([declaration, "\n"]);
        write_root_keys(&setup, &damaged);
    }
    let server = Server::start_in(topology(), &data, &[]);
    read(&server, "plain").expect(200).expect_body(b"plain");
    read(&server, "second").expect_error(500, "InternalError");
    written(&server, "third");
    assert!(!reports_missing_key(&server), "nothing is left to do about a declared loss");
    server.stop();
    write_root_keys(&setup, "not a key\n");
    assert!(refused(&setup).contains("line 1 of"));
}

#[test]
fn sse_c_over_plain_http_is_rejected_by_default() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), &folder.path().join("data"), &["--ssec-over-http", "false"]);
    let port = server.ports.s3;
    put("/box", "").send_to(port).expect(200);
    with_key(put("/box/k", "text")).send_to(port).expect_error(400, "InvalidArgument");
    get("/box/k").send_to(port).expect_error(404, "NoSuchKey");
}
