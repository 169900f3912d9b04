//! The buckets, identities and remotes that the configuration file declares.

use std::fs;

use serde_json::json;
use stria_harness::{
    server::{Topology, refused, topology},
    store::{ROOT, Store},
    tls::FIXTURES,
    webhook::Webhook,
    *,
};

const DECLARED: &str = r#"
[[remote]]
name = "hook"
url = "HOOK"
authorization_file = "FOLDER/secret"

[[bucket]]
name = "docs"
public = "read"
versioning = true
encryption = true
quota = "1M"
cors_origins = ["https://app.example"]
lifecycle = [{ prefix = "tmp/", expire_after = "7d", abort_uploads_after = "1d" }]
notification = [{ remote = "hook", events = ["s3:ObjectCreated:*"], suffix = ".csv" }]

[[bucket]]
name = "vault"
object_lock = true

[[policy]]
name = "read-vault"
document = """{"Version": "2012-10-17", "Statement": [
  {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::vault"}]}"""

[[user]]
name = "app"
secret_file = "FOLDER/secret"
can = "write:docs"
policies = ["read-vault"]

[[key]]
name = "nightly"
user = "app"
secret_file = "FOLDER/secret"
"#;

/// Prepares a store whose configuration file has `text`.
fn declare(store: &mut Store, text: &str, secret: &str) {
    let folder = store.folder.path();
    let file = folder.join("stria.toml");
    fs::write(&file, text.replace("FOLDER", folder.to_str().expect("UTF-8"))).expect("written");
    fs::write(folder.join("secret"), format!("{secret}\n")).expect("written");
    store.setup = store.setup.clone().with_env("STRIA_CONFIG", file.to_str().expect("UTF-8"));
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn declarations_hold_when_the_server_is_ready_and_follow_the_file() {
    for topology in [Topology::Drives, Topology::Hosts] {
        let (hook, mut store) = (Webhook::start(), Store::new(topology, &[]));
        let text = DECLARED.replace("HOOK", &hook.url);
        declare(&mut store, &text, "first-secret");
        store.restart();
        let written = store.ok(put("/docs/a.csv", "text").by("app", "first-secret"));
        assert!(
            written.header("x-amz-server-side-encryption").and(written.header("x-amz-version-id")).is_some()
        );
        assert!(hook.next().head.iter().any(|line| line.ends_with(": first-secret")));
        let read =
            get("/docs/a.csv").with("origin", "https://app.example").send_anonymously_to(store.ports.s3);
        assert_eq!(read.expect(200).must("access-control-allow-origin"), "https://app.example");
        assert!(store.ok(put("/docs/tmp/a", "")).header("x-amz-expiration").is_some());
        assert_eq!(store.json("quota show docs")[0]["max_bytes"], 1 << 20);
        store.ok(get("/vault?object-lock"));
        store.ok(get("/vault").by("nightly", "first-secret"));

        store.run("user disable app");
        store.restart();
        store.send(get("/vault").by("app", "first-secret")).expect(403);
        assert_eq!(
            store.run("apply --json --config FILE".replace("FILE", &config_of(&store)).as_str()).trim(),
            "{\n  \"failures\": []\n}"
        );

        let text = text.replace(r#""read""#, r#""none""#).replace(r#"["read-vault"]"#, "[]");
        declare(&mut store, &text, "second-secret");
        store.run("key disable nightly");
        store.restart();
        store.run("user enable app");
        store.send(put("/docs/b", "").by("nightly", "second-secret")).expect(403);
        store.run("key enable nightly");
        for key in ["app", "nightly"] {
            store.send(put("/docs/b", "").by(key, "first-secret")).expect(403);
            store.ok(put("/docs/b", "").by(key, "second-secret"));
        }
        store.send(get("/vault").by("app", "second-secret")).expect(403);
        get("/docs/a.csv").send_anonymously_to(store.ports.s3).expect(403);
    }
}

#[test]
fn a_declaration_opens_neither_an_acl_nor_the_bucket_of_a_tenant() {
    let mut store = Store::start_in(Topology::Drive, &["--bucket-defaults=classic"]);
    store.ok(put("/docs", "").with("x-amz-acl", "public-read-write"));
    let tenant = store.new_key("account add tenant");
    store.ok(put("/theirs", "").by(tenant.0, tenant.1));
    declare(
        &mut store,
        "[[bucket]]\nname = 'docs'\npublic = 'read'\n[[bucket]]\nname = 'theirs'\npublic = 'read'",
        "",
    );
    let error = store.try_run(ROOT, &format!("apply --config {}", config_of(&store))).unwrap_err();
    assert!(error.contains("bucket theirs") && !error.contains("bucket docs"), "{error}");
    get("/theirs").send_anonymously_to(store.ports.s3).expect(403);
    get("/docs").send_anonymously_to(store.ports.s3).expect(200);
    put("/docs/a", "").send_anonymously_to(store.ports.s3).expect(403);
}

#[test]
fn a_declared_policy_replaces_one_with_the_semantics_of_minio() {
    const DIALECT: &str = "x-stria-policy-dialect";
    let mut store = Store::start(&["--create-bucket=docs:public-read"]);
    store.ok(put("/docs/k", ""));
    // Only in MinIO does `s3:GetObject` cover the reading of a version.
    let port = store.ports.s3;
    let read_version = || get("/docs/k?versionId=null").send_anonymously_to(port).status;
    declare(&mut store, "[[bucket]]\nname = 'docs'\npublic = 'read'", "");
    let same = store.ok(get("/docs?policy")).text();
    for stored in [same.replace("s3:GetBucketLocation", "s3:GetBucketPolicy"), same] {
        store.ok(put("/docs?policy", stored).with(DIALECT, "minio"));
        assert_eq!(read_version(), 200);
        store.run(&format!("apply --config {}", config_of(&store)));
        assert_eq!(read_version(), 403);
        assert_ne!(store.ok(get("/docs?policy")).header(DIALECT), Some("minio"));
    }
}

fn config_of(store: &Store) -> String {
    format!(
        "{} --endpoint {} --access-key {} --secret-key {}",
        store.folder.path().join("stria.toml").display(),
        store.url(),
        ROOT.0,
        ROOT.1
    )
}

#[test]
fn a_refused_declaration_needs_attention_but_stops_nothing_else() {
    let file = |suffix| format!("{FIXTURES}/first.{suffix}");
    let mut store = Store::new(Topology::Drive, &["--tls-cert", &file("pem"), "--tls-key", &file("key")]);
    declare(
        &mut store,
        "[[user]]\nname = 'app'\npolicies = ['missing']\n[[bucket]]\nname = 'docs'\nquota = '1G'",
        "",
    );
    store.restart();
    assert_eq!(store.json("quota show docs")[0]["max_bytes"], 1 << 30);
    let status = store.command(ROOT, "status --json").output().expect("it runs");
    assert_eq!(status.status.code(), Some(3));
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("JSON");
    assert_eq!(status["problems"][0]["problem"], json!("some declarations are not applied"));
    let error = store.try_run(ROOT, &format!("apply --config {}", config_of(&store))).unwrap_err();
    assert!(error.contains("user app: there is no policy missing"), "{error}");
    assert!(store.try_run(ROOT, "status").is_err());

    // The file locates no server, so the variables do.
    declare(&mut store, "[[user]]\nname = 'app'\npolicies = ['readonly']", "");
    let applied = store.run(&format!("apply --config {}", store.folder.path().join("stria.toml").display()));
    assert!(applied.contains(&store.url()), "{applied}");
    store.run("status");

    store.ok(put("/vault", "").with("x-amz-bucket-object-lock-enabled", "true"));
    declare(&mut store, "[[bucket]]\nname = 'vault'\nobject_lock = false", "");
    let error = store.try_run(ROOT, &format!("apply --config {}", config_of(&store))).unwrap_err();
    assert!(error.contains("cannot be disabled"), "{error}");
}

#[test]
fn a_missing_remote_or_key_needs_attention_until_it_is_added() {
    let mut store = Store::start_in(Topology::Drive, &[]);
    let text = "[[bucket]]\nname = 'docs'\nkms_key = 'finance'\n\
                notification = [{ remote = 'hook', events = ['s3:ObjectCreated:*'] }]";
    declare(&mut store, text, "");
    let apply = format!("apply --config {}", config_of(&store));
    let expect_missing = |store: &Store, remote: bool| {
        for line in [&*apply, "status"] {
            let ended = store.command(ROOT, line).output().expect("it runs");
            let output = String::from_utf8([ended.stdout, ended.stderr].concat()).expect("text");
            assert_eq!(ended.status.code(), Some(3), "{output}");
            assert_eq!(
                [output.contains("no remote hook"), output.contains("no key finance")],
                [remote, true],
                "{output}"
            );
        }
    };
    expect_missing(&store, true);
    let hook = Webhook::start();
    store.run(&format!("remote add hook {}", hook.url));
    expect_missing(&store, false);
    store.setup = store.setup.clone().with_flags(&["--kms-key=finance"]);
    store.restart();
    store.run(&apply);
    store.run("status");
    store.ok(put("/docs/k", ""));
    hook.next();
}

#[test]
fn a_wrong_field_holds_back_no_revocation() {
    let mut store = Store::new(Topology::Drive, &[]);
    let text = "[[user]]\nname = 'app'\nsecret_file = 'FOLDER/secret'\npolicies = ['readwrite']\n\
                [[bucket]]\nname = 'docs'\npublic = 'read'";
    declare(&mut store, text, "first-secret");
    store.restart();
    store.ok(put("/docs/k", "").by("app", "first-secret"));
    get("/docs/k").send_anonymously_to(store.ports.s3).expect(200);
    let text = text.replace("'readwrite'", "'missing'").replace("'read'", "'none'\nlifecycle = [{}]");
    declare(&mut store, &text, "second-secret");
    let error = store.try_run(ROOT, &format!("apply --config {}", config_of(&store))).unwrap_err();
    assert!(error.contains("user app: ") && error.contains("bucket docs: "), "{error}");
    store.send(put("/docs/k", "").by("app", "first-secret")).expect(403);
    get("/docs/k").send_anonymously_to(store.ports.s3).expect(403);
}

#[test]
fn a_user_whose_policies_fail_gets_no_new_access() {
    let mut store = Store::start_in(Topology::Drive, &["--create-bucket=docs", "--create-bucket=other"]);
    // Only the server knows that this document is too long.
    let too_long =
        iam::document(json!([iam::statement("Deny", "s3:*", &format!("arn:aws:s3:::{}", "x".repeat(7000)))]));
    let apply = |store: &mut Store, can: &str, policy: &str| {
        let broken = format!("[[policy]]\nname = 'broken'\ndocument = '{too_long}'\n");
        let broken = if policy == "'broken'" { &*broken } else { "" };
        let text = format!(
            "{broken}[[user]]\nname = 'app'\nsecret_file = 'FOLDER/secret'\ncan = '{can}'\npolicies = [{policy}]\n\
             [[key]]\nname = 'nightly'\nuser = 'app'\nsecret_file = 'FOLDER/secret'"
        );
        declare(store, &text, "the-secret");
        let applied = store.try_run(ROOT, &format!("apply --config {}", config_of(store)));
        assert_eq!(applied.is_ok(), policy.is_empty(), "{applied:?}");
        [("app", "/docs"), ("nightly", "/docs"), ("app", "/other")]
            .map(|(key, path)| store.send(get(path).by(key, "the-secret")).status)
    };
    store.ok(iam::iam(&format!(
        "Action=CreatePolicy&PolicyName=broken&PolicyDocument={}",
        iam::allowing("\"s3:GetObject\"", "\"*\"")
    )));
    assert_eq!(apply(&mut store, "read:docs", "'misspelled'"), [403; 3]);
    assert_eq!(apply(&mut store, "read:docs", "'broken'"), [403; 3]);
    assert_eq!(apply(&mut store, "read:docs", ""), [200, 200, 403]);
    assert_eq!(apply(&mut store, "read:docs,read:other", "'misspelled'"), [200, 200, 403]);
    assert_eq!(apply(&mut store, "read:other", "'misspelled'"), [403; 3]);
}

#[test]
fn nothing_is_granted_in_a_run_in_which_a_restriction_fails() {
    let mut store = Store::start_in(Topology::Drive, &["--create-bucket=docs", "--create-bucket=other"]);
    let (account, port) = (store.account(), store.ports.s3);
    let listing = |effect: &str, bucket: &str| {
        iam::statement(effect, "s3:ListBucket", &format!("arn:aws:s3:::{bucket}"))
    };
    // Returns who may list what: `app` through a shared policy, `new` through `can`, and anyone.
    let mut apply = |is_wide: bool, policy: &str, denied: &str| {
        let mut denial = iam::statement("Deny", "s3:GetObject", "arn:aws:s3:::docs/secret");
        denial["Principal"] = json!({ "AWS": format!("arn:aws:iam::{account}:user/{denied}") });
        let mut public = listing("Allow", "docs");
        public["Principal"] = json!("*");
        let (shared, of_bucket, can) = match is_wide {
            true => (
                json!([listing("Allow", "*"), listing("Deny", "third")]),
                json!([public, denial]),
                "read:other",
            ),
            false => (json!([listing("Allow", "docs")]), json!([denial]), ""),
        };
        let text = format!(
            "[[policy]]\nname = 'shared'\ndocument = '{}'\n[[bucket]]\nname = 'docs'\npolicy = '{}'\n\
             [[user]]\nname = 'new'\nsecret_file = 'FOLDER/secret'\ncan = '{can}'\n\
             [[user]]\nname = 'app'\nsecret_file = 'FOLDER/secret'\npolicies = ['shared', {policy}]",
            iam::document(shared),
            iam::document(of_bucket)
        );
        declare(&mut store, &text, "the-secret");
        let applied = store.try_run(ROOT, &format!("apply --config {}", config_of(&store)));
        assert_eq!(applied.is_ok(), policy.is_empty() && denied == "app", "{applied:?}");
        let [app, new] = ["app", "new"].map(|key| store.send(get("/other").by(key, "the-secret")).status);
        [app, new, get("/docs").send_anonymously_to(port).status]
    };
    assert_eq!(apply(false, "", "app"), [403; 3]);
    assert_eq!(apply(true, "'misspelled'", "app"), [403; 3]);
    assert_eq!(apply(true, "", "misspelled"), [403; 3]);
    assert_eq!(apply(true, "", "app"), [200; 3]);
    assert_eq!(apply(false, "'misspelled'", "app")[1..], [403; 2], "revocations are not held back");
}

#[test]
fn a_wrong_declaration_stops_the_start() {
    let mut store = Store::new(Topology::Drive, &[]);
    declare(&mut store, "[[user]]\nname = 'app'\nsecret_file = 'FOLDER/missing'", "");
    assert!(refused(&store.setup).contains("user app: cannot read"));
}

#[test]
fn a_webhook_of_minio_becomes_a_remote() {
    let (hook, mut store) = (Webhook::start(), Store::new(topology(), &["--create-bucket=docs"]));
    for (name, value) in [("ENABLE", "on"), ("ENDPOINT", &*hook.url), ("AUTH_TOKEN", "token")] {
        store.setup = store.setup.clone().with_env(&format!("MINIO_NOTIFY_WEBHOOK_{name}_PRIMARY"), value);
    }
    store.restart();
    let rule = "<Queue>arn:minio:sqs::PRIMARY:webhook</Queue><Event>s3:ObjectCreated:*</Event>";
    let rules = format!(
        "<NotificationConfiguration><QueueConfiguration>{rule}</QueueConfiguration></NotificationConfiguration>"
    );
    store.ok(put("/docs?notification", rules).with("x-amz-skip-destination-validation", "true"));
    store.ok(put("/docs/key", ""));
    assert!(hook.next().head.iter().any(|line| line.ends_with(": Bearer token")));
}
