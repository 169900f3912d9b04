//! One authorization path for all APIs, and policies that keep MinIO's semantics.

use serde_json::{Value, json};
use stria_harness::{
    hosts::Hosts,
    iam::{Key, create_ann, do_all, document, encoded, iam, statement},
    minio_admin::{call, sealed},
    server::{SECRET_KEY, Server},
    *,
};

pub fn start() -> (tempfile::TempDir, Server) {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    put("/docs", "").send_to(server.ports.s3).expect(200);
    (folder, server)
}

/// Gives the user `ann` an inline policy through IAM's API.
fn put_aws_policy(port: u16, statements: Value) {
    let text = encoded(&document(statements));
    do_all(port, &[&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={text}")]);
}

/// Replaces the attached policies of the user `ann` with one from MinIO's API.
fn put_minio_policy(port: u16, statements: Value) {
    call("PUT", "add-canned-policy?name=m", &document(statements)).send_to(port).expect(200);
    attach(port, "m");
}

fn attach(port: u16, policies: &str) {
    call("PUT", &format!("set-user-or-group-policy?policyName={policies}&userOrGroup=ann"), "")
        .send_to(port)
        .expect(200);
}

fn limit_to_one_request_a_second(port: u16, key: Key) {
    do_all(port, &[&format!("Action=PutAccessKeyLimit&AccessKeyId={}&RequestsPerSecond=1", key.0)]);
}

#[test]
fn an_s3_policy_grants_nothing_on_accounts_and_an_admin_denial_holds_in_iam() {
    let (_folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    put_aws_policy(port, statement("Allow", "*", "arn:aws:s3:::*"));
    ann.send(port, call("PUT", "set-user-or-group-policy?policyName=consoleAdmin&userOrGroup=ann", ""))
        .expect(403);
    ann.send(port, iam("Action=PutQuota&Resource=arn:aws:s3:::docs&MaxBytes=1")).expect(403);

    put_minio_policy(
        port,
        json!([{ "Effect": "Deny", "Action": ["admin:CreateUser", "admin:AttachUserOrGroupPolicy"] }]),
    );
    attach(port, "m,consoleAdmin");
    ann.send(port, iam("Action=ListUsers")).expect(200);
    ann.send(port, iam("Action=CreateUser&UserName=eve")).expect(403);
    ann.send(port, iam("Action=DeleteUserPolicy&UserName=ann&PolicyName=p")).expect(403);
}

#[test]
fn session_tokens_manage_no_accounts_through_any_api() {
    let (_folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    attach(port, "consoleAdmin");
    for made in [ann.send(port, iam("Action=GetSessionToken")), iam("Action=GetSessionToken").send_to(port)] {
        let session = TemporaryKey::of(&made.expect(200));
        let send = |request: Request| request.by_session(&session).send_to(port);
        send(iam("Action=CreateUser&UserName=eve")).expect_error(403, "AccessDenied");
        send(call("PUT", "set-user-status?accessKey=ann&status=disabled", "")).expect(403);
        send(iam("Action=GetCallerIdentity")).expect(200);
        send(get("/docs")).expect(200);
    }
}

#[test]
fn admin_calls_are_authorized_before_decryption_and_count_against_the_rate() {
    let (_folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    put_aws_policy(
        port,
        json!([statement("Allow", "*", "*"), statement("Deny", "iam:*", "arn:aws:iam::*:*")]),
    );
    // Decrypting this body would end in 400.
    let garbage = "\0".repeat(80);
    let update = format!("update-service-account?accessKey={}", ann.0);
    for (method, target) in [
        ("POST", &*update),
        ("PUT", "add-service-account"),
        ("PUT", "add-user?accessKey=eve"),
        ("POST", "idp/builtin/policy/attach"),
    ] {
        ann.send(port, call(method, target, &garbage)).expect(403);
    }
    limit_to_one_request_a_second(port, ann);
    assert!((0..200).any(|_| ann.send(port, call("GET", "groups", "")).status == 503));
}

#[test]
fn locks_have_the_same_conditions_sessions_and_rates_on_both_ports() {
    let hosts = Hosts::new();
    let [one, _two, _three] = hosts.start_three();
    let (port, ann) = (one.ports.s3, create_ann(one.ports.s3));
    let routes = [(one.ports.s3, "/-/locks"), (one.ports.admin, "/cluster/locks")];
    let lock = |method: &'static str, target: String| {
        let mut request = request(method, &target).by(ann.0, ann.1);
        request.signer.service = "stria";
        request
    };
    let claims =
        || routes.map(|(port, path)| lock("POST", format!("{path}/job?owner=a&lease=600")).send_to(port));
    let allow = statement("Allow", "stria:UseLock", "arn:stria:stria:::lock/job");
    assert_eq!(claims().map(|response| response.status), [403, 403]);
    put_aws_policy(port, allow.clone());
    let tickets =
        claims().map(|response| serde_json::from_slice::<Value>(&response.expect(200).body).expect("JSON"));
    assert_eq!(tickets[0]["ticket"], tickets[1]["ticket"], "both ports serve the same locks");
    let session = TemporaryKey::of(&ann.send(port, iam("Action=GetSessionToken")).expect(200));
    for (port, path) in routes {
        lock("GET", format!("{path}/job")).by_session(&session).send_to(port).expect(200);
    }
    for condition in [
        json!({ "DateGreaterThan": { "aws:CurrentTime": "2020-01-01T00:00:00Z" } }),
        json!({ "Bool": { "aws:SecureTransport": "false" } }),
        json!({ "IpAddress": { "aws:SourceIp": "127.0.0.0/8" } }),
    ] {
        let deny = json!({ "Effect": "Deny", "Action": "*", "Resource": "*", "Condition": condition });
        put_aws_policy(port, json!([allow, deny]));
        assert_eq!(claims().map(|response| response.status), [403, 403], "{condition}");
    }
    limit_to_one_request_a_second(port, ann);
    for (port, path) in routes {
        assert!((0..200).any(|_| lock("GET", path.to_owned()).send_to(port).status == 503), "{path}");
    }
}

#[test]
fn a_policy_from_minio_keeps_its_semantics_across_a_restart() {
    let (folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    put("/docs/secret/a", "x").send_to(port).expect(200);
    let statements = json!([
        statement("Allow", "s3:GetObject", "arn:aws:s3:::docs/*"),
        statement("Allow", "s3:PutObject", "arn:aws:s3:::docs/*"),
        statement("Allow", "s3:ListBucket", "arn:aws:s3:::docs/*"),
        statement("Deny", "s3:GetObject", "arn:aws:s3:::docs/secret/*"),
    ]);
    let statuses = |port| {
        [
            put("/docs/k", "x").with("x-amz-tagging", "a=b"),
            get("/docs/k?versionId=null"),
            put("/docs/copy", "").with("x-amz-copy-source", "/docs/k"),
            get("/docs?versions"),
            head("/docs"),
            get("/docs/secret/a?versionId=null"),
            put("/docs/k?tagging", "<Tagging><TagSet/></Tagging>"),
        ]
        .map(|request| ann.send(port, request).status)
    };
    put("/docs/k", "x").with("x-amz-tagging", "a=b").send_to(port).expect(200);
    put_aws_policy(port, statements.clone());
    assert_eq!(statuses(port), [403; 7]);
    do_all(port, &["Action=DeleteUserPolicy&UserName=ann&PolicyName=p"]);
    put_minio_policy(port, statements);
    server.stop();
    let server = Server::start(folder.path());
    assert_eq!(statuses(server.ports.s3), [200, 200, 200, 200, 200, 403, 403]);
}

#[test]
fn write_permission_does_not_allow_public_acls() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--bucket-defaults", "classic"]);
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    put("/docs", "").send_to(port).expect(200);
    attach(port, "writeonly");
    let statuses = || {
        ["private", "public-read"]
            .map(|acl| ann.send(port, put("/docs/k", "x").with("x-amz-acl", acl)).status)
    };
    assert_eq!(statuses(), [200, 403]);
    let mut unrelated = statement("Deny", "s3:GetObject", "arn:aws:s3:::docs/secret");
    unrelated["Principal"] = "*".into();
    put("/docs?policy", document(unrelated)).send_to(port).expect(204);
    assert_eq!(statuses(), [200, 403]);
}

#[test]
fn minio_policies_list_the_buckets_they_grant_access_to() {
    let (_folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    put("/other", "").send_to(port).expect(200);
    let listed = || elements(&ann.send(port, get("/")).expect(200).text(), "Name");
    let on_docs = statement("Allow", "s3:*", "arn:aws:s3:::docs*");
    put_aws_policy(port, on_docs.clone());
    ann.send(port, get("/")).expect(403);
    put_minio_policy(port, on_docs);
    assert_eq!(listed(), ["docs"]);
    attach(port, "readonly");
    assert_eq!(listed(), ["docs", "other"]);
    ann.send(port, get("/other?list-type=2")).expect(403);
    put_aws_policy(port, statement("Deny", "s3:ListAllMyBuckets", "*"));
    ann.send(port, get("/")).expect(403);

    // `aws:groups` is MinIO's key for the groups of the user.
    let mut for_staff = statement("Allow", "s3:ListBucket", "arn:aws:s3:::other");
    for_staff["Condition"] = json!({ "ForAnyValue:StringEquals": { "aws:groups": "staff" } });
    put_minio_policy(port, for_staff);
    ann.send(port, get("/other")).expect(403);
    call("PUT", "update-group-members", r#"{"group":"staff","members":["ann"]}"#).send_to(port).expect(200);
    ann.send(port, get("/other")).expect(200);

    // A key policy with lower-case element names restricts the key, as on MinIO.
    let policy = json!({ "statement": [statement("Allow", "s3:GetObject", "arn:aws:s3:::docs/*")] });
    let new = json!({ "accessKey": "narrow", "secretKey": "12345678", "policy": policy });
    sealed("PUT", "add-service-account", SECRET_KEY, &new).send_to(port).expect(200);
    Key("narrow", "12345678").send(port, put("/docs/k", "x")).expect(403);
}

#[test]
fn a_minio_denial_holds_against_every_equivalent_iam_operation() {
    let (_folder, server) = start();
    let (port, ann) = (server.ports.s3, create_ann(server.ports.s3));
    do_all(port, &["Action=CreateUser&UserName=bob"]);
    let all = encoded(&document(statement("Allow", "*", "*")));
    let made = iam(&format!("Action=CreatePolicy&PolicyName=other&PolicyDocument={all}")).send_to(port);
    let arn = made.expect(200).element("Arn").expect("an ARN");
    let deny = |action: &str| statement("Deny", action, "arn:aws:s3:::*");
    let mut long_keys = deny("admin:CreateServiceAccount");
    long_keys["Condition"] = json!({ "NumericGreaterThan": { "svc:DurationSeconds": "3600" } });
    let cases = [
        (
            deny("admin:AttachUserOrGroupPolicy"),
            format!("CreatePolicyVersion&PolicyArn={arn}&PolicyDocument={all}"),
        ),
        (deny("admin:CreatePolicy"), format!("PutUserPolicy&UserName=bob&PolicyName=p&PolicyDocument={all}")),
        (deny("admin:CreateUser"), "CreateAccessKey&UserName=bob".to_owned()),
        (deny("*"), "CreateUser&UserName=eve".to_owned()),
        (long_keys, "CreateAccessKey&UserName=ann".to_owned()),
    ];
    for (nth, (denial, form)) in cases.into_iter().enumerate() {
        let attach = |names: &str| {
            call("PUT", &format!("set-user-or-group-policy?userOrGroup=ann&policyName={names}"), "")
                .send_to(port)
                .expect(200)
        };
        call("PUT", &format!("add-canned-policy?name=deny{nth}"), &document(denial))
            .send_to(port)
            .expect(200);
        attach(&format!("consoleAdmin,deny{nth}"));
        ann.send(port, iam(&format!("Action={form}"))).expect(403);
        attach("consoleAdmin");
        ann.send(port, iam(&format!("Action={form}"))).expect(200);
    }
}
