//! The authorization of replicas and imports, with messages that no honest sender would build.

use serde_json::{Value, json};
use stria_base::{Hlc, SiteName};
use stria_bucket::TagSet;
use stria_engine::{
    bucket_replication::{ReplicationMeta, Stamps},
    codec,
    lock::{Lock, Retention},
    object::{ObjectMeta, Version, VersionId},
};
use stria_harness::{
    iam::{Key, iam},
    store::{ROOT, Store, document, legal_hold, tagging},
    *,
};
use stria_http::base64;
use stria_migrate::import::{MANIFEST_LENGTH, MANIFEST_SHA256};
use stria_s3::checksum::{Algorithm, Hasher};

use super::replication::{MARKERS, rule};
use crate::ops::undo::{counts, mark_time};

const HOLD: &str = "x-amz-object-lock-legal-hold";
const MODE: &str = "x-amz-object-lock-mode";
const YEAR_2100_MS: u64 = 4_102_444_800_000;
pub const HELD: Lock = Lock { retention: None, hold: Some(true) };

fn account_of(store: &Store, key: Key) -> String {
    let mut request = iam("Action=GetCallerIdentity").by(key.0, key.1);
    request.signer.service = "sts";
    store.ok(request).element("Account").expect("an account")
}

fn policy(statements: &[Value]) -> String {
    json!({"Version": "2012-10-17", "Statement": statements}).to_string()
}

fn allow(actions: &[&str]) -> Value {
    json!({"Effect": "Allow", "Action": actions, "Resource": "*"})
}

fn deny(action: &str) -> Value {
    json!({"Effect": "Deny", "Action": action, "Resource": "*"})
}

/// Sets the policy of the bucket `docs` to one statement about the account of `key`.
fn set_bucket_policy(store: &Store, key: Key, mut statement: Value) {
    statement["Principal"] = json!({"AWS": format!("arn:aws:iam::{}:root", account_of(store, key))});
    statement["Resource"] = json!("arn:aws:s3:::docs/*");
    store.ok(put("/docs?policy", policy(&[statement])));
}

/// Makes the bucket `docs` accept replicas from the operator's account.
pub fn admit_own_account(store: &Store) {
    set_bucket_policy(store, ROOT, allow(&["s3:ReplicateObject"]));
}

/// A store with the locked bucket `docs`, which admits replicas, and a user with `s3:*`.
struct Subject {
    store: Store,
    user: Key,
}

impl Subject {
    fn start() -> Self {
        let store = Store::start(&[]);
        store.ok(iam("Action=CreateUser&UserName=sender"));
        let subject = Self { user: Key::of(store.ports.s3, "sender"), store };
        subject.create_locked("/docs");
        admit_own_account(&subject.store);
        subject.set_user_policy(&[allow(&["s3:*"])]);
        subject
    }

    fn create_locked(&self, bucket: &str) {
        self.store.ok(put(bucket, "").with("x-amz-bucket-object-lock-enabled", "true"));
    }

    fn set_user_policy(&self, statements: &[Value]) {
        let text: String = policy(statements).bytes().map(|byte| format!("%{byte:02X}")).collect();
        self.store
            .ok(iam(&format!("Action=PutUserPolicy&UserName=sender&PolicyName=p&PolicyDocument={text}")));
    }

    fn allow_all_but(&self, denial: Value) {
        self.set_user_policy(&[allow(&["s3:*", "stria:ImportObject"]), denial]);
    }

    fn send(&self, request: Request) -> Response {
        self.store.send(request.by(self.user.0, self.user.1))
    }

    #[track_caller]
    fn assert_denied(&self, request: Request, reason: &str) {
        let response = self.send(request);
        assert!(
            response.status == 403 && response.text().contains(reason),
            "{reason}: {} {}",
            response.status,
            response.text()
        );
    }

    fn header(&self, name: &str) -> Option<String> {
        self.store.ok(head("/docs/k")).header(name).map(str::to_owned)
    }
}

/// A message for `docs/k` whose one body, if it is read, is empty.
fn message(manifest: &str) -> Request {
    message_with_bodies(manifest, 1)
}

fn message_with_bodies(manifest: &str, empty_bodies: usize) -> Request {
    let checksums = Hasher::of(Algorithm::Crc64Nvme, b"").digest.as_bytes().repeat(empty_bodies);
    put("/-/v1/replica/docs/k", [manifest.as_bytes(), &checksums].concat())
        .with(MANIFEST_LENGTH, &manifest.len().to_string())
        .with(MANIFEST_SHA256, &hex(Hasher::of(Algorithm::Sha256, manifest.as_bytes()).digest.as_bytes()))
}

/// An import that is dated 1970, with `fields` in place of the defaults.
pub fn import(id: VersionId, fields: &Value) -> Request {
    let mut version = json!({"id": "ID", "is_null": false, "is_delete_marker": false, "modified_ms": 1000,
        "size": 0, "part_sizes": [], "is_held": false, "is_encrypted": false});
    fields.as_object().expect("a map").iter().for_each(|(name, value)| version[name] = value.clone());
    let bodies = version["part_sizes"].as_array().expect("a list").len().max(1);
    message_with_bodies(&json!({"import": version}).to_string().replace("\"ID\"", &id.0.to_string()), bodies)
}

pub fn version(id: VersionId, lock: Lock) -> ObjectMeta {
    ObjectMeta {
        version: Some(Version { id, is_null: false }),
        modified_ms: 1000,
        lock,
        ..ObjectMeta::new(0, [0; 16])
    }
}

pub fn replica(meta: &ObjectMeta, stamps: Stamps, has_bodies: bool) -> Request {
    let replication = Some(Box::new(ReplicationMeta { stamps, ..ReplicationMeta::default() }));
    let state = codec::encode(&ObjectMeta { replication, ..ObjectMeta::new(0, [0; 16]) });
    let row = base64::encode(&[&codec::encode(meta)[..], &state[codec::HEAD_BYTES..]].concat());
    let version = json!({"row": row, "parts": [], "has_bodies": has_bodies, "has_replica_key": false});
    message(&json!({ "version": version }).to_string())
}

fn new_replica(meta: &ObjectMeta) -> Request {
    replica(meta, Stamps::default(), true)
}

/// An id or stamp above all that the store has made so far.
pub fn present() -> VersionId {
    let since_1970 = std::time::UNIX_EPOCH.elapsed().expect("the clock is set");
    VersionId(
        VersionId::at_site(Hlc::new(since_1970.as_millis() as u64 + 1, 0), SiteName::default()).0
            + since_1970.as_nanos() % 1_000_000,
    )
}

fn retained(is_compliance: bool, until_ms: u64) -> Lock {
    Lock { retention: Some(Retention { is_compliance, until_ms }), hold: None }
}

fn tagged(meta: ObjectMeta, values: &[&str]) -> ObjectMeta {
    let tags = TagSet::new(values.iter().map(|value| ("state".to_owned(), (*value).to_owned())).collect());
    ObjectMeta { tags: tags.encode().into(), ..meta }
}

#[test]
fn a_sender_changes_only_its_own_replicas() {
    let subject = Subject::start();
    subject.store.ok(import(VersionId(1), &json!({"is_held": true})));
    subject.store.ok(new_replica(&version(VersionId(2), HELD)));
    let original = subject.store.version_of(document("/docs/k", "text").with(HOLD, "ON"));
    let original_id = VersionId(u128::from_str_radix(&original, 16).expect("hexadecimal"));
    for id in [original_id, VersionId(1), VersionId(2)] {
        let unlocked = version(id, Lock::default());
        for has_bodies in [false, true] {
            for (meta, stamps) in [
                (unlocked.clone(), Stamps { hold: present(), ..Stamps::default() }),
                (
                    ObjectMeta { is_delete_marker: true, ..unlocked.clone() },
                    Stamps { hold: present(), ..Stamps::default() },
                ),
                (
                    version(id, retained(true, YEAR_2100_MS)),
                    Stamps { retention: VersionId(1), ..Stamps::default() },
                ),
                (tagged(unlocked.clone(), &["new"]), Stamps { tags: present(), ..Stamps::default() }),
            ] {
                subject.assert_denied(replica(&meta, stamps, has_bodies), "not a replica from this sender");
            }
        }
    }
    subject.send(delete(&format!("/docs/k?versionId={original}"))).expect(403);
}

#[test]
fn each_changed_field_of_a_replica_needs_its_action() {
    let subject = Subject::start();
    let none = Stamps::default();
    let hold = Stamps { hold: present(), ..none };
    let retention = Stamps { retention: present(), ..none };
    let tags = Stamps { tags: present(), ..none };
    let changes = [
        ("s3:PutObjectLegalHold", Lock::default(), &[][..], hold),
        ("s3:PutObjectRetention", retained(false, YEAR_2100_MS + 1000), &[], retention),
        // A compliance period wins without a stamp of its own.
        ("s3:PutObjectRetention", retained(true, YEAR_2100_MS), &[], tags),
        ("s3:BypassGovernanceRetention", Lock::default(), &[], retention),
        ("s3:BypassGovernanceRetention", retained(false, YEAR_2100_MS - 1000), &[], retention),
        ("s3:BypassGovernanceRetention", retained(true, YEAR_2100_MS), &[], retention),
        ("s3:PutObjectTagging", Lock::default(), &["new"], tags),
        ("s3:PutObjectVersionTagging", Lock::default(), &["new"], tags),
        ("s3:ReplicateTags", Lock::default(), &["new"], tags),
        ("s3:DeleteObjectVersionTagging", Lock::default(), &[], tags),
    ];
    let state = || {
        (
            subject.store.ok(get("/docs/k?tagging")).text(),
            [HOLD, MODE, "x-amz-object-lock-retain-until-date"].map(|name| subject.header(name)),
        )
    };
    for (id, (action, lock, values, stamps)) in (1..).map(VersionId).zip(changes) {
        let locked = Lock { hold: Some(true), ..retained(false, YEAR_2100_MS) };
        subject.send(new_replica(&tagged(version(id, locked), &["old"]))).expect(200);
        let before = state();
        let change = replica(&tagged(version(id, lock), values), stamps, false);
        subject.allow_all_but(deny(action));
        subject.assert_denied(change.clone(), action);
        assert_eq!(state(), before, "{action}");
        // Another key of the same user is the same sender.
        subject.set_user_policy(&[allow(&["s3:*"])]);
        let key = if id.0 == 1 { Key::of(subject.store.ports.s3, "sender") } else { subject.user };
        subject.store.ok(change.by(key.0, key.1));
        assert_ne!(state(), before, "{action}");
    }
}

#[test]
fn a_change_cannot_pose_as_a_delete_marker() {
    let subject = Subject::start();
    subject.send(new_replica(&version(VersionId(1), HELD))).expect(200);
    subject.allow_all_but(deny("s3:ReplicateObject"));
    let marker = ObjectMeta { is_delete_marker: true, ..version(VersionId(1), Lock::default()) };
    subject.send(replica(&marker, Stamps { hold: present(), ..Stamps::default() }, false)).expect(400);
    assert_eq!(subject.header(HOLD).as_deref(), Some("ON"));
}

#[test]
fn clients_can_only_abort_the_upload_of_an_import() {
    let Subject { store, .. } = Subject::start();
    store.ok(put("/docs/source", "text"));
    let message = import(present(), &json!({"part_sizes": [0, 0]})).payload(Payload::Unsigned).bytes();
    let mut stalled = Connection::open_to(store.ports.s3);
    stalled.write(&message[..message.len() - 1]);
    let id = wait_for("the upload", || store.ok(get("/docs?uploads")).element("UploadId"));
    let upload = format!("/docs/k?uploadId={id}");
    let etag = wait_for("the first part", || store.ok(get(&upload)).element("ETag"));
    let part = format!("{upload}&partNumber=1");
    let parts = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
    for request in [
        put(&part, "plaintext"),
        put(&part, "").with("x-amz-copy-source", "docs/source"),
        post(&upload, format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")),
    ] {
        request.send_to(store.ports.s3).expect_error(400, "InvalidRequest");
    }
    delete(&upload).send_to(store.ports.s3).expect(204);
    stalled.write(&message[message.len() - 1..]);
    stalled.response("PUT").expect(404);
}

#[test]
fn a_repeated_import_removes_the_parts_that_a_crash_has_left() {
    let Subject { mut store, .. } = Subject::start();
    let message = import(present(), &json!({"part_sizes": [0, 0]})).payload(Payload::Unsigned);
    let (bytes, mut stalled) = (message.bytes(), Connection::open_to(store.ports.s3));
    stalled.write(&bytes[..bytes.len() - 1]);
    wait_for("the upload", || store.ok(get("/docs?uploads")).element("UploadId"));
    let of_client = store.ok(post("/docs/k?uploads", "")).element("UploadId").expect("an id");
    store.kill();
    store.restart();
    store.ok(message);
    let uploads = store.ok(get("/docs?uploads")).text();
    assert!(uploads.matches("<UploadId>").count() == 1 && uploads.contains(&of_client), "{uploads}");
}

#[test]
fn a_new_version_needs_the_actions_of_the_equivalent_request() {
    let subject = Subject::start();
    let id = present();
    let plain = version(id, Lock::default());
    let retention = json!({"retention": {"is_compliance": true, "until_ms": YEAR_2100_MS}});
    for (action, meta, imported) in [
        ("s3:PutObject", plain.clone(), import(id, &json!({}))),
        ("s3:PutObject", plain.clone(), import(id, &json!({"part_sizes": [0]}))),
        (
            "s3:DeleteObject",
            ObjectMeta { is_delete_marker: true, ..plain.clone() },
            import(id, &json!({"is_delete_marker": true})),
        ),
        (
            "s3:PutObjectTagging",
            tagged(plain.clone(), &["a"]),
            import(id, &json!({})).with("x-amz-tagging", "a=b"),
        ),
        ("s3:PutObjectLegalHold", version(id, HELD), import(id, &json!({"is_held": true}))),
        ("s3:PutObjectRetention", version(id, retained(true, YEAR_2100_MS)), import(id, &retention)),
    ] {
        subject.allow_all_but(deny(action));
        subject.assert_denied(imported, action);
        subject.assert_denied(new_replica(&meta), action);
    }
    assert!(subject.store.versions("docs").is_empty());
}

#[test]
fn versions_that_no_request_could_create_are_refused() {
    let subject = Subject::start();
    let plain = version(present(), Lock::default());
    subject
        .send(new_replica(&ObjectMeta { is_delete_marker: true, lock: HELD, ..plain.clone() }))
        .expect(400);
    subject.send(new_replica(&tagged(plain.clone(), &["first", "second"]))).expect(400);
    for value in [&[b'"'; 3000][..], b"a\r\nset-cookie: b"] {
        let user = vec![(b"name"[..].into(), value.into())];
        subject.send(new_replica(&ObjectMeta { user, ..plain.clone() })).expect(400);
    }
    subject.send(new_replica(&ObjectMeta { modified_ms: YEAR_2100_MS, ..plain })).expect(409);
    subject.store.send(import(present(), &json!({"modified_ms": YEAR_2100_MS}))).expect(409);
    subject.store.send(import(VersionId(u128::MAX), &json!({}))).expect(409);
    assert!(subject.store.versions("docs").is_empty());
}

#[test]
fn conditions_see_the_stored_version_and_not_the_headers() {
    let subject = Subject::start();
    let deny_put_if = |condition: Value| {
        let mut denial = deny("s3:PutObject");
        denial["Condition"] = condition;
        subject.allow_all_but(denial);
    };
    let plain = version(present(), Lock::default());
    for (key, header, value) in [
        ("s3:if-none-match", "if-none-match", "*"),
        ("s3:object-lock-mode", MODE, "GOVERNANCE"),
        (
            "s3:x-amz-server-side-encryption-aws-kms-key-id",
            "x-amz-server-side-encryption-aws-kms-key-id",
            "e2e",
        ),
        ("s3:x-amz-server-side-encryption", "x-amz-server-side-encryption", "AES256"),
    ] {
        deny_put_if(json!({"Null": {key: "true"}}));
        subject.assert_denied(import(present(), &json!({})).with(header, value), "s3:PutObject");
        subject.assert_denied(new_replica(&plain).with(header, value), "s3:PutObject");
    }
    subject.send(import(present(), &json!({"is_encrypted": true}))).expect(200);
    // Such a condition does not keep the user from writing a rule.
    subject.create_locked("/source");
    subject.send(rule("source", "::docs", "", MARKERS)).expect(200);

    deny_put_if(json!({"StringNotEquals": {"s3:RequestObjectTag/state": "good"}}));
    let bad = new_replica(&tagged(plain.clone(), &["bad"]));
    subject.assert_denied(bad.with("x-amz-tagging", "state=good"), "s3:PutObject");
    subject.send(new_replica(&tagged(plain, &["good"]))).expect(200);

    deny_put_if(json!({"NumericGreaterThan": {"s3:object-lock-remaining-retention-days": "30"}}));
    subject.assert_denied(new_replica(&version(present(), retained(true, YEAR_2100_MS))), "s3:PutObject");
    subject.send(new_replica(&version(present(), retained(true, (now() + 86_400) * 1000)))).expect(200);
}

#[test]
fn a_bucket_admits_replicas_only_by_naming_the_action_and_the_sender() {
    let mut subject = Subject::start();
    let request = new_replica(&version(present(), Lock::default()));
    subject.store.ok(delete("/docs?policy"));
    subject.assert_denied(request.clone(), "by that name");
    let all_but_one = json!({"Effect": "Allow", "NotAction": "s3:GetObject"});
    for statement in [allow(&["*"]), allow(&["s3:*"]), allow(&["s3:Replicate*"]), all_but_one] {
        set_bucket_policy(&subject.store, ROOT, statement);
        subject.assert_denied(request.clone(), "by that name");
    }
    let tenant = subject.store.new_key("account add tenant");
    set_bucket_policy(&subject.store, tenant, allow(&["s3:ReplicateObject"]));
    subject.assert_denied(request.clone(), "by that name");

    subject.user = tenant;
    subject.assert_denied(request.clone(), "s3:PutObject");
    set_bucket_policy(&subject.store, tenant, allow(&["s3:ReplicateObject", "s3:PutObject"]));
    subject.send(request).expect(200);
    subject.assert_denied(
        new_replica(&version(present(), retained(true, YEAR_2100_MS))),
        "s3:PutObjectRetention",
    );
    subject.assert_denied(import(present(), &json!({})), "Only the account that owns");
}

#[test]
fn undo_trusts_neither_the_date_nor_the_etag_of_a_replica() {
    let subject = Subject::start();
    let store = &subject.store;
    let forge = || subject.send(new_replica(&version(present(), Lock::default()))).expect(200);
    store.run("history window docs 1d");
    store.ok(put("/docs/k", "genuine"));
    let time = mark_time();
    forge();
    assert_eq!(counts(&store.json(&format!("undo docs --to {time}"))), [1, 0, 0]);
    store.ok(get("/docs/k")).expect_body(b"genuine");

    // These replicas have the same ETag. A copy keeps it, and is no replica.
    let send = |content: &'static [u8]| {
        let meta = ObjectMeta { size: 4, ..version(present(), Lock::default()) };
        let mut request = new_replica(&meta);
        let checksum = Hasher::of(Algorithm::Crc64Nvme, content).digest;
        request.body.truncate(request.body.len() - checksum.as_bytes().len());
        request.body.extend([content, checksum.as_bytes()].concat());
        subject.send(request).expect(200);
        store.version_of(head("/docs/k"))
    };
    send(b"good");
    store.run("snapshot create docs two");
    let forged = send(b"evil");
    store.ok(delete("/docs/k"));
    subject.send(post(&format!("/-/v1/revert/docs/k?versionId={forged}"), "")).expect(200);
    for expected in [[1, 0, 0], [0, 0, 1]] {
        assert_eq!(counts(&store.json("undo docs --snapshot two")), expected);
        store.ok(get("/docs/k")).expect_body(b"good");
    }
}

#[test]
fn an_import_needs_an_action_that_no_wildcard_of_s3_includes() {
    let subject = Subject::start();
    for statement in [
        allow(&["s3:*"]),
        json!({"Effect": "Allow", "NotAction": "iam:*", "Resource": "*"}),
        json!({"Effect": "Allow", "Action": "*", "Resource": "arn:aws:s3:::docs/*"}),
        json!({"Effect": "Allow", "Action": "stria:ImportObject", "Resource": "arn:aws:s3:::docs/other/*"}),
    ] {
        subject.set_user_policy(&[allow(&["s3:PutObject"]), statement]);
        subject.assert_denied(import(present(), &json!({})), "stria:ImportObject");
    }
    subject.store.ok(delete("/docs?policy"));
    let actions = ["s3:PutObject", "stria:ImportObject"];
    subject
        .set_user_policy(&[json!({"Effect": "Allow", "Action": actions, "Resource": "arn:aws:s3:::docs/*"})]);
    subject.send(import(present(), &json!({}))).expect(200);
    set_bucket_policy(&subject.store, ROOT, deny("s3:Put*"));
    subject.assert_denied(import(present(), &json!({})), "s3:PutObject");
}

#[test]
fn an_import_changes_no_existing_version() {
    let subject = Subject::start();
    subject.store.ok(import(VersionId(1), &json!({})));
    let retention = "<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>2099-01-01T00:00:00Z</RetainUntilDate></Retention>";
    subject.store.ok(document("/docs/k?retention", retention));
    subject
        .store
        .ok(import(VersionId(1), &json!({"retention": {"is_compliance": true, "until_ms": YEAR_2100_MS}})));
    assert_eq!(subject.header(MODE).as_deref(), Some("GOVERNANCE"));
}

#[test]
fn an_import_gets_the_default_retention_unless_its_sender_may_set_another() {
    let subject = Subject::start();
    let configuration = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
        <DefaultRetention><Mode>COMPLIANCE</Mode><Years>50</Years></DefaultRetention></Rule></ObjectLockConfiguration>";
    subject.store.ok(document("/docs?object-lock", configuration));
    let mut denial = deny("s3:PutObjectRetention");
    denial["Condition"] = json!({"NumericLessThan": {"s3:object-lock-remaining-retention-days": "30"}});
    subject.allow_all_but(denial);
    subject.send(import(VersionId(1), &json!({}))).expect(200);
    assert_eq!(subject.header(MODE).as_deref(), Some("COMPLIANCE"));
    for fields in [
        json!({"skips_default_retention": true}),
        json!({"retention": {"is_compliance": true, "until_ms": 1}}),
    ] {
        subject.assert_denied(import(VersionId(2), &fields), "s3:PutObjectRetention");
    }
}

#[test]
fn a_backdated_version_does_not_age_the_version_that_it_replaces() {
    let store = Subject::start().store;
    store.ok(put("/docs/k", "original"));
    store.ok(import(present(), &json!({})));
    store.ok(import(present(), &json!({"is_delete_marker": true})));
    store.ok(new_replica(&version(present(), Lock::default())));
    let rules = "<LifecycleConfiguration><Rule><Filter/><Status>Enabled</Status><NoncurrentVersionExpiration>\
        <NoncurrentDays>3650</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>";
    store.ok(document("/docs?lifecycle", rules));
    store.ok(post("/-/v1/tiering/docs/run", ""));
    assert_eq!(store.versions("docs").len(), 4);
}

#[test]
fn a_local_rule_needs_the_same_actions() {
    let subject = Subject::start();
    let store = &subject.store;
    subject.create_locked("/source");
    for action in ["s3:PutObject", "s3:DeleteObject", "s3:PutObjectLegalHold", "s3:BypassGovernanceRetention"]
    {
        subject.allow_all_but(deny(action));
        subject.assert_denied(rule("source", "::docs", "", MARKERS), action);
    }
    store.ok(rule("source", "::docs", "", MARKERS));
    store.ok(document("/source/k", "text").with(HOLD, "ON"));
    store.drain();
    set_bucket_policy(store, ROOT, deny("s3:PutObjectLegalHold"));
    store.ok(legal_hold("/source/k?legal-hold", "OFF"));
    wait_for_failed_change(store, "source --remote :docs", "s3:PutObjectLegalHold");
    assert_eq!(subject.header(HOLD).as_deref(), Some("ON"));
}

/// Waits until a denied change is in the failed list of `queue`, and blocks it no longer.
#[track_caller]
fn wait_for_failed_change(store: &Store, queue: &str, reason: &str) {
    wait_for("the failed job", || {
        (store.queued("failed") == 1 && store.queued("pending") == 0).then_some(())
    });
    let failed = store.run(&format!("queue failed {queue}"));
    assert!(failed.contains(reason), "{failed}");
}

#[track_caller]
fn wait_for_denial(store: &Store, reason: &str) {
    wait_for(reason, || {
        assert!(store.queued("pending") > 0, "the change was accepted");
        store.ok(get("/-/v1/queues")).text().contains(reason).then_some(())
    });
}

#[test]
fn replica_modifications_return_tags_but_no_locks_to_the_original() {
    let subject = Subject::start();
    let store = &subject.store;
    subject.create_locked("/copy");
    // The replica then has a retention that the original lacks.
    let default = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    store.ok(document("/copy?object-lock", default));
    let settings = format!(
        "{MARKERS}<SourceSelectionCriteria><ReplicaModifications><Status>Enabled</Status>\
         </ReplicaModifications></SourceSelectionCriteria>"
    );
    store.ok(rule("docs", "::copy", "", &settings));
    store.ok(rule("copy", "::docs", "", &settings));
    store.ok(document("/docs/k", "text").with(HOLD, "ON"));
    store.drain();
    store.ok(tagging("/copy/k?tagging", "reviewed"));
    store.drain();
    assert_eq!(store.ok(get("/docs/k?tagging")).element("Value").as_deref(), Some("reviewed"));
    assert_eq!(subject.header("x-amz-object-lock-mode"), None);
    store.ok(legal_hold("/copy/k?legal-hold", "OFF"));
    wait_for_failed_change(store, "copy --remote :docs", "not a replica from this sender");
    assert_eq!(subject.header(HOLD).as_deref(), Some("ON"));
}

#[test]
fn the_source_shows_what_the_destination_must_grant() {
    let source = Store::start(&[]);
    let Subject { store: destination, user } = Subject::start();
    destination.ok(delete("/docs?policy"));
    source.create_versioned("docs");
    source.run(&format!(
        "remote add peer s3+{} --remote-access-key {} --remote-secret-key {}",
        destination.url(),
        user.0,
        user.1
    ));
    source.ok(rule("docs", "peer::docs", "", MARKERS));
    source.ok(put("/docs/k", "text"));
    wait_for_denial(&source, "must allow s3:ReplicateObject");
    admit_own_account(&destination);
    source.drain();
    destination.ok(get("/docs/k")).expect_body(b"text");
}

#[test]
fn the_source_shows_that_the_destination_lacks_versioning() {
    let source = Store::start(&[]);
    let destination = Store::start(&[]);
    destination.create_versioned("docs");
    admit_own_account(&destination);
    source.create_versioned("docs");
    source.run(&format!(
        "remote add peer s3+{} --remote-access-key {} --remote-secret-key {}",
        destination.url(),
        ROOT.0,
        ROOT.1
    ));
    source.ok(rule("docs", "peer::docs", "", MARKERS));
    let suspended = "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";
    destination.ok(put("/docs?versioning", suspended));
    source.ok(put("/docs/k", "text"));
    wait_for_denial(&source, "must have versioning enabled");
}

#[test]
fn a_change_that_another_store_denies_does_not_block_later_versions() {
    let source = Subject::start().store;
    let destination = Subject::start();
    let Key(user, secret) = destination.user;
    source.run(&format!(
        "remote add peer s3+{} --remote-access-key {user} --remote-secret-key {secret}",
        destination.store.url()
    ));
    source.ok(rule("docs", "peer::docs", "", MARKERS));
    source.ok(put("/docs/k", "first"));
    source.drain();
    destination.allow_all_but(deny("s3:PutObjectLegalHold"));
    source.ok(legal_hold("/docs/k?legal-hold", "ON"));
    source.ok(put("/docs/k", "second"));
    wait_for_failed_change(&source, "docs --remote peer", "s3:PutObjectLegalHold");
    destination.store.ok(get("/docs/k")).expect_body(b"second");
}
