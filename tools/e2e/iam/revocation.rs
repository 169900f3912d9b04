//! Requests that began before their caller lost its key, or its access to a bucket.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use serde_json::json;
use stria_harness::{
    drives::DriveServer,
    faults::{FlushGate, ShiftedClock},
    form::{BOUNDARY, Form},
    iam::{Key, document, iam, key_in, user},
    server::metric,
    store::Store,
    *,
};

use crate::services::replica_access::{import, present};

/// Returns a request that sets a policy about all callers and actions.
fn put_policy(effect: &str) -> Request {
    let resources = ["arn:aws:s3:::docs", "arn:aws:s3:::docs/*"];
    let statement = json!({"Effect": effect, "Principal": "*", "Action": "s3:*", "Resource": resources});
    put("/docs?policy", document(json!([statement]))).with("x-amz-confirm-remove-self-bucket-access", "true")
}

/// Creates a bucket with an object, and a user who has access only through the bucket's policy.
fn share_bucket(store: &Store) -> Key {
    store.ok(put("/docs", ""));
    store.ok(delete("/docs?publicAccessBlock"));
    store.ok(put("/docs/k", "text"));
    store.ok(put_policy("Allow"));
    store.new_key("user add ann --can read:other")
}

#[test]
fn delayed_documents_are_refused_after_a_revocation() {
    let store = Store::start(&[]);
    let ann = share_bucket(&store);
    let versioning = store::enable_versioning("docs");
    let deletion = store::delete_keys("docs", &["k"]);
    let form_type = format!("multipart/form-data; boundary={BOUNDARY}");
    let requests = [
        put_policy("Allow").by(ann.0, ann.1),
        versioning.clone().by(ann.0, ann.1),
        deletion.clone().by(ann.0, ann.1),
        put("/docs/k?tagging", "<Tagging><TagSet/></Tagging>").by(ann.0, ann.1),
        post("/docs", Form::unsigned("k").file("other").bytes())
            .with("content-type", &form_type)
            .by(ann.0, ann.1),
    ];
    let revoked = requests.map(|request| request.begin_at(store.ports.s3));
    let bob = user(&|request| store.ok(request), "bob", r#"["s3:*"]"#);
    let still_allowed = versioning.by(bob.0, bob.1).begin_at(store.ports.s3);
    store.ok(delete("/docs?policy"));
    for finish in revoked {
        finish().expect_error(503, "SlowDown");
    }
    still_allowed().expect(200);
    let without_key = deletion.by(bob.0, bob.1).begin_at(store.ports.s3);
    store.ok(iam(&format!("Action=DeleteAccessKey&UserName=bob&AccessKeyId={}", bob.0)));
    without_key().expect_error(503, "SlowDown");
    store.send(get("/docs/k").by(ann.0, ann.1)).expect_error(403, "AccessDenied");
    store.ok(get("/docs/k")).expect_body(b"text");
}

#[test]
fn a_policy_in_flight_does_not_undo_the_revocation_of_its_author() {
    let mut store = Store::new(stria_harness::Topology::Drive, &[]);
    let flushes = FlushGate::install(&mut store.setup, store.folder.path());
    store.restart();
    let ann = share_bucket(&store);
    let changes = || metric(&store.setup, "stria_bucket_changes_total", "");
    flushes.close();
    let [mut revocation, mut reversal] =
        [put_policy("Deny"), put_policy("Allow").by(ann.0, ann.1)].map(|request| {
            let before = changes();
            let mut connection = Connection::open_to(store.ports.s3);
            connection.write(&request.bytes());
            wait_for("change in flight", || (changes() > before).then_some(()));
            connection
        });
    flushes.open();
    revocation.response("PUT").expect(204);
    reversal.response("PUT").expect_error(503, "SlowDown");
    store.send(get("/docs/k").by(ann.0, ann.1)).expect_error(403, "AccessDenied");
}

fn revoke_a_user_who_keeps_rewriting_the_policy(topology: Topology, connections: usize) {
    let store = Store::start_in(topology, &[]);
    let ann = share_bucket(&store);
    let admin = user(&|request| store.ok(request), "admin", r#"["s3:*"]"#);
    let ports = Vec::from_iter(store.setup.hosts().iter().map(|host| host.listen.port()));
    let (rewrites, has_failed) = (AtomicUsize::new(0), AtomicBool::new(false));
    let rewrite = |port: u16| {
        for _ in (0..10_000).take_while(|_| !has_failed.load(SeqCst)) {
            let mut policy: serde_json::Value =
                serde_json::from_slice(&put_policy("Allow").body).expect("JSON");
            policy["Id"] = rewrites.fetch_add(1, SeqCst).to_string().into();
            if put("/docs?policy", policy.to_string()).by(ann.0, ann.1).send_to(port).status == 403 {
                break;
            }
        }
    };
    for round in 1..=3 {
        let before = rewrites.load(SeqCst);
        let status = std::thread::scope(|scope| {
            for port in ports.iter().cycle().take(connections) {
                scope.spawn(|| rewrite(*port));
            }
            wait_for("the rewrites", || (rewrites.load(SeqCst) > before + 2 * connections).then_some(()));
            let status =
                delete("/docs?policy").by(admin.0, admin.1).send_to(ports[round % ports.len()]).status;
            has_failed.store(status != 204, SeqCst);
            status
        });
        assert_eq!(status, 204);
        store.send(get("/docs/k").by(ann.0, ann.1)).expect(403);
        store.ok(put_policy("Allow"));
    }
}

#[test]
fn any_administrator_revokes_a_user_who_keeps_rewriting_the_policy() {
    revoke_a_user_who_keeps_rewriting_the_policy(Topology::Drive, 6);
}

#[test]
#[ignore = "slow: load on three hosts"]
fn any_administrator_revokes_a_user_who_keeps_rewriting_the_policy_on_all_hosts() {
    revoke_a_user_who_keeps_rewriting_the_policy(Topology::Hosts, 6);
}

/// The user filled the queue of changes that it shared with the administrator.
#[test]
#[ignore = "slow: many connections"]
fn any_administrator_revokes_a_user_who_rewrites_the_policy_on_many_connections() {
    revoke_a_user_who_keeps_rewriting_the_policy(Topology::Drive, 200);
}

#[test]
fn delayed_service_requests_need_a_valid_key_while_a_drive_is_dead() {
    let folder = tempfile::tempdir().expect("a directory");
    let clock = ShiftedClock::new(folder.path());
    let mut server = DriveServer::new(4, &["--pg-count=8"]);
    server.setup.through = clock.wrapper().into();
    server.restart();
    let send = |request| server.send(&request);
    send(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true")).expect(200);
    server.destroy(&[0]);
    let [deleted, valid] = ["ann", "bob"].map(|name| user(&send, name, r#"["*", "stria:ImportObject"]"#));
    send(put("/docs/k", "")).expect(200);
    let brief = key_in(&send(iam("Action=CreateAccessKey&UserName=bob&DurationSeconds=300")));
    let begin = |key: Key| {
        let requests = [put("/-/v1/remotes/hook", "malformed"), import(present(), &json!({}))];
        requests.map(|request| request.by(key.0, key.1).begin_at(server.ports.s3))
    };
    let delayed = [brief, deleted, valid].map(begin);
    clock.set(301);
    send(iam(&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", deleted.0))).expect(200);
    wait_for("expiry", || (send(get("/").by(brief.0, brief.1)).status != 200).then_some(()));
    let statuses = delayed.map(|requests| requests.map(|finish| finish().status));
    assert_eq!(statuses, [[503, 503], [503, 503], [400, 200]]);
}
