//! MinIO's admin API: what `mc admin` does, without `mc`. `tools/clients/mc_admin.sh` runs the
//! program itself.

use serde_json::{Value, json};
use stria_harness::{
    iam::iam,
    minio_admin::{call, opened, sealed},
    server::{SECRET_KEY, Server},
    *,
};

fn refused(response: Response, status: u16, code: &str) {
    let response = response.expect(status);
    let output: Value = serde_json::from_slice(&response.body).expect("errors are JSON");
    assert_eq!(output["Code"], code, "{output}");
    assert!(output["Message"].is_string(), "{output}");
}

#[test]
fn policies_of_a_user_created_by_mc_apply_on_every_core() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let secret = "secret-of-ann";
    put("/docs", "").send_to(port).expect(200);
    put("/docs/k", "text").send_to(port).expect(200);
    let new = json!({ "secretKey": secret, "status": "enabled" });
    sealed("PUT", "add-user?accessKey=ann", SECRET_KEY, &new).send_to(port).expect(200);
    let ann = |request: Request| request.by("ann", secret).send_to(port);
    ann(get("/docs/k")).expect_error(403, "AccessDenied");
    let policy = json!({ "policies": ["readonly"], "user": "ann" });
    let attach = || sealed("POST", "idp/builtin/policy/attach", SECRET_KEY, &policy).send_to(port);
    assert_eq!(opened(&attach().expect(200), SECRET_KEY)["policiesAttached"], json!(["readonly"]));
    refused(attach(), 400, "XMinioAdminPolicyChangeAlreadyApplied");
    // Every connection may land on another core.
    for _ in 0..8 {
        ann(get("/docs/k")).expect(200);
        ann(put("/docs/k", "x")).expect_error(403, "AccessDenied");
    }
    refused(ann(call("GET", "list-users", "")), 403, "AccessDenied");
    let users = opened(&call("GET", "list-users", "").send_to(port).expect(200), SECRET_KEY);
    assert_eq!(users, json!({ "ann": { "status": "enabled", "policyName": "readonly" } }));

    let made = ann(sealed("PUT", "add-service-account", secret, &json!({}))).expect(200);
    let key = opened(&made, secret)["credentials"].clone();
    let part = |name: &str| &*key[name].as_str().expect("a text").to_owned().leak();
    let (key, its_secret) = (part("accessKey"), part("secretKey"));
    get("/docs/k").by(key, its_secret).send_to(port).expect(200);
    // The holder of the old secret may have used it to create a session.
    let session = TemporaryKey::of(&ann(iam("Action=GetSessionToken")).expect(200));
    get("/docs/k").by_session(&session).send_to(port).expect(200);
    let other = json!({ "secretKey": "another-secret-of-ann", "status": "enabled" });
    sealed("PUT", "add-user?accessKey=ann", SECRET_KEY, &other).send_to(port).expect(200);
    get("/docs/k").by_session(&session).send_to(port).expect_error(403, "InvalidAccessKeyId");
    call("DELETE", "remove-user?accessKey=ann", "").send_to(port).expect(200);
    for (key, secret) in [("ann", secret), (key, its_secret)] {
        get("/docs/k").by(key, secret).send_to(port).expect_error(403, "InvalidAccessKeyId");
    }
}

#[test]
fn errors_have_the_format_that_mc_expects() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let new = json!({ "secretKey": "secret-of-ann", "status": "enabled" });
    let add = |secret: &str| sealed("PUT", "add-user?accessKey=ann", secret, &new);
    refused(add("another-secret").send_to(port), 400, "XMinioAdminInvalidArgument");
    refused(add(SECRET_KEY).payload(Payload::Unsigned).send_to(port), 400, "InvalidRequest");
    let mut changed = add(SECRET_KEY);
    changed.signer.secret = "not the operator's";
    refused(changed.send_to(port), 403, "SignatureDoesNotMatch");
    let (url, _) = call("GET", "list-users", "").presigned().unsigned_parts();
    let mut connection = Connection::open_to(port);
    connection.write(&url);
    refused(connection.response("GET"), 403, "AccessDenied");
    refused(call("POST", "heal/docs", "").send_to(port), 501, "NotImplemented");
    refused(call("PUT", "set-bucket-quota?bucket=docs", "{}").send_to(port), 404, "NoSuchBucket");
    let users = opened(&call("GET", "list-users", "").send_to(port).expect(200), SECRET_KEY);
    assert_eq!(users, json!({}));

    put("/docs", "").send_to(port).expect(200);
    put("/docs/k", "text").send_to(port).expect(200);
    let info: Value =
        serde_json::from_slice(&call("GET", "info", "").send_to(port).expect(200).body).expect("JSON");
    assert_eq!((&info["mode"], &info["objects"]["count"]), (&json!("online"), &json!(1)));
    // Permission to create users does not include granting them further permissions.
    call("PUT", "add-canned-policy?name=makes", &json!({ "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": "admin:CreateUser" }] }).to_string()).send_to(port).expect(200);
    let made = json!({ "secretKey": "secret-of-mia", "policy": "makes", "status": "enabled" });
    sealed("PUT", "add-user?accessKey=mia", SECRET_KEY, &made).send_to(port).expect(200);
    let more = json!({ "secretKey": "secret-of-eve", "policy": "AdministratorAccess", "status": "enabled" });
    let by_mia = |value: &Value| {
        sealed("PUT", "add-user?accessKey=eve", "secret-of-mia", value).by("mia", "secret-of-mia")
    };
    refused(by_mia(&more).send_to(port), 403, "AccessDenied");
    by_mia(&json!({ "secretKey": "secret-of-eve", "status": "enabled" })).send_to(port).expect(200);
    let set = |size: u64| {
        let wanted = json!({ "size": size, "quotatype": "hard" }).to_string();
        call("PUT", "set-bucket-quota?bucket=docs", &wanted).send_to(port).expect(200);
    };
    set(1_000);
    put("/docs/large", vec![b'x'; 1_001]).send_to(port).expect_error(403, "QuotaExceeded");
    let quota = call("GET", "get-bucket-quota?bucket=docs", "").send_to(port).expect(200);
    assert!(quota.text().contains(r#""size":1000"#), "{}", quota.text());
    set(0);
    put("/docs/large", vec![b'x'; 1_001]).send_to(port).expect(200);
    // In virtual-host style such a path is a key.
    let host = format!("docs.{}", stria_harness::server::DOMAIN);
    get("/minio/admin/v3/info").with("host", &host).send_to(port).expect_error(404, "NoSuchKey");
}

#[test]
fn a_stolen_access_key_creates_no_further_key() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let send = |request: Request| request.send_to(server.ports.s3);
    let key = stria_harness::iam::user(&send, "ann", r#"["s3:*"]"#);
    refused(
        send(sealed("PUT", "add-service-account", key.1, &json!({})).by(key.0, key.1)),
        403,
        "AccessDenied",
    );
}
