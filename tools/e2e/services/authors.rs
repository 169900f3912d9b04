//! Background work has the permissions of the author of its configuration, for each object.

use serde_json::{Value, json};
use stria_harness::{
    iam::{Key, iam},
    oidc,
    server::metric,
    store::{ROOT, Store, document, enable_versioning},
    *,
};

use super::{
    replication::{MARKERS, rule},
    reports::{inventory, logging},
};

/// Starts a store with the versioned buckets `docs` and `copy`, and the user `ann`.
fn start() -> (Store, Key) {
    let store = Store::start(&[]);
    store.ok(iam("Action=CreateUser&UserName=ann"));
    let ann = Key::of(store.ports.s3, "ann");
    store.create_versioned("docs");
    store.create_versioned("copy");
    (store, ann)
}

fn escaped_policy(denials: &[Value]) -> String {
    let all = json!({"Effect": "Allow", "Action": ["s3:*", "stria:*"], "Resource": "*"});
    let statements = [&[all][..], denials].concat();
    let policy = json!({"Version": "2012-10-17", "Statement": statements});
    policy.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Allows `ann` everything but `denials`.
fn restrict(store: &Store, denials: &[Value]) {
    let policy = escaped_policy(denials);
    store.ok(iam(&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={policy}")));
}

fn deny(action: &str, resource: &str) -> Value {
    json!({"Effect": "Deny", "Action": action, "Resource": format!("arn:aws:s3:::{resource}")})
}

/// Writes `docs/KEY` for each key, and returns the keys of `copy` once every job has ended.
fn replicate(store: &Store, keys: &[&str]) -> Vec<String> {
    keys.iter().for_each(|key| drop(store.ok(put(&format!("/docs/{key}"), "text"))));
    wait_for("the jobs", || (store.queued("pending") == 0).then_some(()));
    elements(&store.ok(get("/copy")).text(), "Key")
}

#[test]
fn a_rule_neither_reads_nor_writes_what_its_author_may_not() {
    let (store, ann) = start();
    let mut tagged = deny("s3:GetObject", "docs/*");
    tagged["Condition"] = json!({"StringEquals": {"s3:ExistingObjectTag/class": "secret"}});
    let denials = [
        deny("s3:*", "docs/hr/*"),
        deny("s3:Put*", "copy/releases/*"),
        deny("s3:*", "docs/not-${aws:username}"),
        tagged,
    ];
    restrict(&store, &denials);
    store.ok(rule("docs", "::copy", "", MARKERS).by(ann.0, ann.1));
    store.ok(put("/docs/tagged", "text").with("x-amz-tagging", "class=secret"));
    let keys = ["hr/salaries", "not-ann", "open"].map(|key| store.ok(put(&format!("/docs/{key}"), "text")));
    wait_for("the failed jobs", || (store.queued("failed") == keys.len() as u64).then_some(()));
    let failed = store.run("queue failed docs --remote :copy");
    assert!(failed.contains("user/ann needs s3:GetObject"), "{failed}");
    store.ok(put("/docs/releases/app", "text"));
    wait_for("the refused write", || store.run("queue list").contains("needs s3:PutObject").then_some(()));
    assert_eq!(elements(&store.ok(get("/copy")).text(), "Key"), ["open"]);

    restrict(&store, &[]);
    store.run("queue retry docs --remote :copy");
    assert_eq!(replicate(&store, &[]).len(), 5);
}

#[test]
fn a_rule_keeps_the_policy_of_its_session_and_waits_while_its_author_is_disabled() {
    let (store, ann) = start();
    restrict(&store, &[]);
    let policy = escaped_policy(&[deny("s3:GetObject", "docs/hr/*")]);
    let mut assume = iam(&format!("Action=AssumeRole&Policy={policy}")).by(ann.0, ann.1);
    assume.signer.service = "sts";
    let session = TemporaryKey::of(&store.ok(assume));
    let mut by_session = rule("docs", "::copy", "", MARKERS).by(session.access_key, session.secret);
    by_session.signer.session_token = Some(session.token);
    store.ok(by_session);
    assert_eq!(replicate(&store, &["hr/salaries", "open"]), ["open"]);

    store.run("user disable ann");
    store.ok(put("/docs/later", "text"));
    wait_for("the error", || store.run("queue list").contains("deleted or disabled").then_some(()));
    store.send(get("/copy/later")).expect(404);
    store.ok(rule("docs", "::copy", "", MARKERS));
    assert_eq!(replicate(&store, &[]), ["later", "open"]);
}

#[test]
fn an_inventory_lists_and_writes_only_while_its_author_may() {
    let (store, ann) = start();
    restrict(&store, &[]);
    let inventory = "<InventoryConfiguration><Id>all</Id><IsEnabled>true</IsEnabled><Destination>\
        <S3BucketDestination><Bucket>arn:aws:s3:::copy</Bucket><Format>CSV</Format></S3BucketDestination>\
        </Destination><Schedule><Frequency>Weekly</Frequency></Schedule>\
        <IncludedObjectVersions>Current</IncludedObjectVersions></InventoryConfiguration>";
    store.ok(document("/docs?inventory&id=all", inventory).by(ann.0, ann.1));
    let run = || store.send(post("/-/v1/inventory/docs/all/run", ""));
    run().expect(200);
    for (action, resource) in [("s3:ListBucket", "docs"), ("s3:PutObject", "copy/*manifest.json")] {
        restrict(&store, &[deny(action, resource)]);
        assert!(run().expect(403).text().contains(action));
    }

    let of_versions =
        || document("/docs?inventory&id=all", &inventory.replace("Current", "All")).by(ann.0, ann.1);
    restrict(&store, &[deny("s3:ListBucketVersions", "docs")]);
    run().expect(200);
    store.send(of_versions()).expect(403);
    restrict(&store, &[]);
    store.ok(of_versions());
    restrict(&store, &[deny("s3:ListBucketVersions", "docs")]);
    assert!(run().expect(403).text().contains("s3:ListBucketVersions"));

    store.ok(put("/docs/hidden", "text"));
    for (field, action) in [
        ("ObjectAccessControlList", "s3:GetObjectAcl"),
        ("ObjectLockMode", "s3:GetObjectRetention"),
        ("ObjectLockLegalHoldStatus", "s3:GetObjectLegalHold"),
    ] {
        let fields = format!("<OptionalFields><Field>{field}</Field></OptionalFields><Schedule>");
        let request = document("/docs?inventory&id=all", &inventory.replace("<Schedule>", &fields));
        restrict(&store, &[deny(action, "docs/*")]);
        store.send(request.clone().by(ann.0, ann.1)).expect(403);
        restrict(&store, &[deny(action, "docs/hidden")]);
        store.ok(request.by(ann.0, ann.1));
        assert!(run().expect(403).text().contains(action));
    }
    restrict(&store, &[]);
    run().expect(200);
}

#[test]
fn the_rules_of_a_company_login_stop_when_it_expires() {
    let provider = oidc::start_provider("realm");
    let mut store =
        Store::start(&["--oidc-issuer", &provider, "--oidc-client=app", "--access-log-interval=1s"]);
    ["docs", "copy", "logs"].into_iter().for_each(|bucket| store.create_versioned(bucket));
    let session = TemporaryKey::of(&oidc::sign_in(store.ports.s3, &provider).expect(200));
    for request in
        [rule("docs", "::copy", "", MARKERS), logging("docs", "logs"), inventory("docs", "logs", "CSV")]
    {
        store.ok(request.by_session(&session));
    }
    let run_inventory = || post("/-/v1/inventory/docs/all/run", "");
    store.ok(run_inventory());
    assert_eq!(replicate(&store, &["early"]), ["early"]);
    wait_for("a log", || store.ok(get("/logs?prefix=log/")).element("Key"));

    store.setup.flags.push("--login-lifetime=1s".to_owned());
    store.restart();
    wait_for("the refusal", || store.send(run_inventory()).text().contains("login has ended").then_some(()));
    store.ok(put("/docs/late", "text"));
    wait_for("the error", || store.run("queue list").contains("login has ended").then_some(()));
    store.send(get("/copy/late")).expect(404);
    wait_for("a dropped line", || {
        (metric(&store.setup, "stria_access_log_dropped_total", "") > 0).then_some(())
    });
}

#[test]
fn a_shared_remote_opens_only_granted_buckets_to_an_account() {
    let (store, far) = (Store::start(&[]), Store::start(&[]));
    let tenant = store.new_key("account add tenant");
    let as_tenant = |request: Request| store.send(request.by(tenant.0, tenant.1));
    as_tenant(put("/theirs", "")).expect(200);
    as_tenant(enable_versioning("theirs")).expect(200);
    far.create_versioned("docs");
    super::replica_access::admit_own_account(&far);
    let add = format!(
        "remote add far s3+{} --remote-access-key {} --remote-secret-key {} --shared",
        far.url(),
        ROOT.0,
        ROOT.1
    );
    for grants in ["", " --grant tenant:other", " --grant tenant:docs-*"] {
        store.run(&format!("{add}{grants}"));
        as_tenant(rule("theirs", "far::docs", "", MARKERS)).expect_error(403, "AccessDenied");
    }
    assert!(store.try_run(ROOT, &format!("{add} --grant unknown:docs")).unwrap_err().contains("no account"));
    store.run(&format!("{add} --grant tenant:do*"));
    as_tenant(rule("theirs", "far::docs", "", MARKERS)).expect(200);
    as_tenant(put("/theirs/granted", "")).expect(200);
    wait_for("the replica", || (far.send(get("/docs/granted")).status == 200).then_some(()));

    store.run(&add);
    as_tenant(put("/theirs/revoked", "")).expect(200);
    let status = || as_tenant(head("/theirs/revoked")).must("x-amz-replication-status").to_owned();
    wait_for("the failed job", || (status() == "FAILED").then_some(()));
    far.send(get("/docs/revoked")).expect(404);
}
