//! `stria migrate` between two servers, and the options that ease a switch from MinIO.
//! `tools/faults/migration.py` and `migration_access.py` migrate from a real MinIO.

use std::process::{Command, Stdio};

use serde_json::{Value, json};
use stria_harness::{
    server::{ACCESS_KEY, SECRET_KEY, Server, Topology, metric, stria_command},
    store::{ROOT, Store, enable_versioning},
    *,
};
use stria_migrate::import::{ImportedVersion, MANIFEST_LENGTH, MANIFEST_SHA256};
use stria_s3::checksum::{Algorithm, Hasher};

const HOLD: &str = "<LegalHold><Status>ON</Status></LegalHold>";

struct Stores {
    old: Server,
    new: Server,
    _folder: tempfile::TempDir,
}

impl Stores {
    fn start(buckets: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let flags: Vec<&str> = buckets.iter().flat_map(|bucket| ["--create-bucket", bucket]).collect();
        let old = Server::start_with(&folder.path().join("old"), &flags);
        Self { old, new: Server::start(&folder.path().join("new")), _folder: folder }
    }

    fn command(&self, flags: &[&str]) -> Command {
        let mut command = stria_command();
        command
            .args(["migrate", "--json", "--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY])
            .args(flags);
        command.args(["--from", &format!("127.0.0.1:{}", self.old.ports.s3)]);
        command.args(["--endpoint", &format!("127.0.0.1:{}", self.new.ports.s3)]);
        command.env("REMOTE_ACCESS_KEY", ACCESS_KEY).env("REMOTE_SECRET_KEY", SECRET_KEY);
        command
    }

    /// Runs a migration that must exit with `code`, and returns its report.
    fn migrate(&self, flags: &[&str], code: i32) -> Value {
        let out = self.command(flags).output().expect("it runs");
        let text = String::from_utf8_lossy(&out.stdout) + String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.code(), Some(code), "{text}");
        serde_json::from_slice(&out.stdout).expect("JSON")
    }

    fn write(&self, request: Request) -> Response {
        let response = request.send_to(self.old.ports.s3);
        assert!(response.status < 300, "{}", response.text());
        response
    }

    fn write_parts(&self, path: &str) {
        let id = self.write(post(&format!("{path}?uploads"), "")).element("UploadId").expect("an id");
        let part = |(number, bytes): (u64, usize)| {
            let part =
                self.write(put(&format!("{path}?partNumber={number}&uploadId={id}"), body(bytes, number)));
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", part.must("etag"))
        };
        let parts = [(1, (5 << 20) + 1), (4, 77)].map(part).concat();
        self.write(post(
            &format!("{path}?uploadId={id}"),
            format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"),
        ));
    }

    /// Asserts that both stores give the same values for `names` in their response to a GET.
    fn assert_same(&self, target: &str, names: &[&str]) {
        let [old, new] =
            [&self.old, &self.new].map(|server| get(target).send_to(server.ports.s3).expect(200));
        let xml = |it: &Response| if it.body.starts_with(b"<") { it.text() } else { String::new() };
        for name in names {
            let values = |it: &Response| (it.header(name).map(str::to_owned), elements(&xml(it), name));
            assert_ne!(values(&old), (None, Vec::new()), "{name} of {target}");
            assert_eq!(values(&old), values(&new), "{name} of {target}");
        }
    }
}

#[test]
fn killed_migration_resumes_without_duplicates() {
    let stores = Stores::start(&["docs"]);
    stores.write(put("/docs/k0", "from before versioning"));
    stores.write(enable_versioning("docs"));
    for nth in 0..60 {
        let path = format!("/docs/k{}", nth % 9);
        stores.write(if nth % 7 == 6 { delete(&path) } else { put(&path, body(2_000, nth)) });
    }
    stores.write_parts("/docs/z%20%2B%C3%A4/..//parts");

    // The rate leaves minutes for the kill.
    let mut killed = stores
        .command(&["--rate", "20K"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("it runs");
    let listed = || elements(&get("/docs?versions").send_to(stores.new.ports.s3).text(), "Key").len();
    wait_for("the first copies", || (listed() >= 5).then_some(()));
    killed.kill().and_then(|()| killed.wait()).expect("it runs until it is killed");

    let report = stores.migrate(&["--verify", "content"], 0);
    assert_eq!(report["buckets"][0]["verified"], 62, "{report}");
    assert!((1..=57).contains(&report["buckets"][0]["copied"].as_u64().expect("a count")), "{report}");
    stores.assert_same("/docs?versions", &["Key", "ETag", "LastModified", "IsLatest", "Size"]);
    get("/docs/k0?versionId=null").send_to(stores.new.ports.s3).expect_body(b"from before versioning");
    assert_eq!(stores.migrate(&[], 0)["buckets"][0]["copied"], 0);
}

#[test]
fn metadata_locks_and_settings_are_copied_and_kept_up_to_date() {
    let stores = Stores::start(&["vault:locked"]);
    let with_md5 = |target, text: &str| {
        put(target, text).with("content-md5", &Hasher::of(Algorithm::Md5, text.as_bytes()).to_base64())
    };
    stores.write(put("/vault/unlocked", "text").with("x-amz-server-side-encryption", "AES256"));
    let rule = "<ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>";
    stores.write(with_md5(
        "/vault?object-lock",
        &format!("<ObjectLockConfiguration>{rule}</ObjectLockConfiguration>"),
    ));
    stores.write(
        with_md5("/vault/locked", "text")
            .with("cache-control", "no-cache")
            .with("x-amz-meta-a", "b")
            .with("x-amz-tagging", "c=d%20e"),
    );
    let lifecycle =
        "<Rule><ID>r</ID><Filter/><Status>Enabled</Status><Expiration><Days>9</Days></Expiration></Rule>";
    stores.write(with_md5(
        "/vault?lifecycle",
        &format!("<LifecycleConfiguration>{lifecycle}</LifecycleConfiguration>"),
    ));
    stores.migrate(&[], 0);
    let headers =
        ["cache-control", "x-amz-meta-a", "x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date"];
    stores.assert_same("/vault/locked", &headers);
    stores.assert_same("/vault/locked?tagging", &["Tag"]);
    stores.assert_same("/vault?object-lock", &["Rule"]);
    stores.assert_same("/vault?lifecycle", &["Rule"]);
    stores.assert_same("/vault/unlocked", &["x-amz-server-side-encryption", "etag"]);
    let copy = get("/vault/unlocked").send_to(stores.new.ports.s3).expect_body(b"text");
    assert_eq!(
        [copy.header("x-amz-object-lock-mode"), copy.header("x-amz-replication-status")],
        [None, None]
    );

    stores.write(with_md5("/vault/unlocked?legal-hold", HOLD));
    stores.write(delete("/vault/locked?tagging"));
    assert_eq!(stores.migrate(&["--verify-only"], 3)["buckets"][0]["verified"], 0);
    assert_eq!(stores.migrate(&[], 0)["buckets"][0]["updated"], 2);
    stores.assert_same("/vault/unlocked", &["x-amz-object-lock-legal-hold"]);
}

#[test]
fn lifecycle_rule_that_a_run_removes_is_noted() {
    let stores = Stores::start(&["docs"]);
    let lifecycle = |id: &str| {
        let action = "<Filter/><Status>Enabled</Status><Expiration><Days>9</Days></Expiration>";
        let text =
            format!("<LifecycleConfiguration><Rule><ID>{id}</ID>{action}</Rule></LifecycleConfiguration>");
        let md5 = Hasher::of(Algorithm::Md5, text.as_bytes()).to_base64();
        put("/docs?lifecycle", text).with("content-md5", &md5)
    };
    stores.write(lifecycle("copied"));
    stores.migrate(&[], 0);
    lifecycle("added").send_to(stores.new.ports.s3).expect(200);
    assert_eq!(stores.migrate(&[], 0)["notes"][0][0], "docs (lifecycle rule added)");
    assert_eq!(stores.migrate(&[], 0)["notes"], json!([]));
}

#[test]
fn bucket_keeps_its_default_key_if_the_destination_has_it() {
    let folder = tempfile::tempdir().expect("a directory");
    let old = Server::start_with(&folder.path().join("old"), &["--kms-key", "both", "--kms-key", "old"]);
    let new = Server::start_with(&folder.path().join("new"), &["--kms-key", "both"]);
    let stores = Stores { old, new, _folder: folder };
    for name in ["both", "old"] {
        let method = format!("<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>{name}</KMSMasterKeyID>");
        let rule =
            format!("<ApplyServerSideEncryptionByDefault>{method}</ApplyServerSideEncryptionByDefault>");
        let document = format!(
            "<ServerSideEncryptionConfiguration><Rule>{rule}</Rule></ServerSideEncryptionConfiguration>"
        );
        stores.write(put(&format!("/{name}"), ""));
        stores.write(put(&format!("/{name}?encryption"), document));
        stores.write(put(&format!("/{name}/key"), "text"));
    }
    stores.migrate(&[], 0);
    let port = stores.new.ports.s3;
    for (name, method) in [("both", "aws:kms"), ("old", "AES256")] {
        let copy = get(&format!("/{name}/key")).send_to(port).expect_body(b"text");
        assert_eq!(copy.must("x-amz-server-side-encryption"), method);
        assert_eq!(get(&format!("/{name}?uploads")).send_to(port).element("UploadId"), None);
    }
}

#[test]
fn locks_that_the_source_hides_are_reported_and_kept() {
    let stores = Stores::start(&["vault:locked"]);
    let locks = [
        ("s3:GetObjectLegalHold", "x-amz-object-lock-legal-hold", "ON"),
        ("s3:GetObjectRetention", "x-amz-object-lock-mode", "GOVERNANCE"),
    ];
    let object = put("/vault/k", "text").with("x-amz-object-lock-retain-until-date", "2099-01-01T00:00:00Z");
    stores.write(locks.iter().fold(object, |object, (_, name, value)| object.with(name, value)));
    stores.migrate(&[], 0);
    for (action, name, value) in locks {
        let denial =
            json!({"Effect": "Deny", "Principal": "*", "Action": action, "Resource": "arn:aws:s3:::vault/*"});
        stores.write(put("/vault?policy", json!({"Statement": [denial]}).to_string()));
        let report = stores.migrate(&[], 3);
        assert!(report.to_string().contains(action), "{report}");
        // The migration has copied the policy too.
        delete("/vault?policy").send_to(stores.new.ports.s3).expect(204);
        assert_eq!(head("/vault/k").send_to(stores.new.ports.s3).header(name), Some(value));
    }
}

#[test]
fn differences_are_reported_and_removed_only_on_request() {
    let stores = Stores::start(&["plain"]);
    for key in ["changed", "edited", "gone"] {
        stores.write(put(&format!("/plain/{key}"), "first"));
    }
    stores.write(put("/plain/empty", ""));
    stores.write_parts("/plain/parts");
    let written = now();
    wait_for("the next second", || (now() > written).then_some(()));
    stores.migrate(&[], 0);
    stores.write(put("/plain/changed", "other"));
    stores.write(delete("/plain/gone"));
    stores.assert_same("/plain/parts", &["last-modified", "etag"]);
    put("/plain/edited", "newer").send_to(stores.new.ports.s3).expect(200);
    let unconfirmed = stores.command(&["--delete"]).stdin(Stdio::null()).output().expect("it runs");
    assert!(String::from_utf8_lossy(&unconfirmed.stderr).contains("pass --yes"), "{unconfirmed:?}");

    let report = stores.migrate(&[], 3);
    let subjects: Vec<&String> = report["problems"].as_object().expect("a map").keys().collect();
    assert_eq!(subjects, ["plain/edited", "plain/gone"]);
    for (key, text) in [("changed", "other"), ("edited", "newer"), ("gone", "first")] {
        get(&format!("/plain/{key}")).send_to(stores.new.ports.s3).expect_body(text.as_bytes());
    }
    stores.migrate(&["--delete", "--yes"], 0);
    stores.assert_same("/plain?list-type=2", &["Key", "ETag", "LastModified"]);
    assert_eq!(stores.migrate(&["--delete", "--yes"], 0)["buckets"][0]["copied"], 0);
}

#[test]
fn another_host_of_the_destination_is_refused_as_the_source() {
    let store = Store::start_in(Topology::Hosts, &["--create-bucket=docs:versioned"]);
    store.ok(put("/docs/k", "precious"));
    let versions = store.versions("docs");
    let source = store.setup.hosts()[1].endpoint();
    let key = format!("--remote-access-key {ACCESS_KEY} --remote-secret-key {SECRET_KEY}");
    let refusal = store.try_run(ROOT, &format!("migrate docs --from {source} {key} --delete --yes"));
    assert!(refusal.as_ref().is_err_and(|it| it.contains("are both the store at")), "{refusal:?}");
    assert_eq!(store.versions("docs"), versions);
}

#[test]
fn outdated_copy_is_deleted_only_after_its_replacement_is_stored() {
    let stores = Stores::start(&["docs"]);
    let port = stores.new.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    enable_versioning("docs").send_to(port).expect(200);
    stores.write(put("/docs/k", "first"));
    stores.migrate(&[], 0);
    stores.write(put("/docs/k", "the second"));
    let denial = json!({"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::docs/*"});
    stores.write(put("/docs?policy", json!({"Statement": [denial]}).to_string()));
    assert_eq!(stores.migrate(&["--delete", "--yes"], 3)["buckets"][0]["deleted"], 0);

    // The migration has copied the policy too.
    stores.write(delete("/docs?policy"));
    delete("/docs?policy").send_to(port).expect(204);
    get("/docs/k").send_to(port).expect_body(b"first");
    assert_eq!(stores.migrate(&["--delete", "--yes"], 0)["buckets"][0]["deleted"], 1);
    get("/docs/k").send_to(port).expect_body(b"the second");
}

#[test]
#[ignore = "slow: load"]
fn large_object_resumes_after_its_last_stored_part() {
    for bucket in ["big", "big:versioned:encrypted"] {
        let stores = Stores::start(&[bucket]);
        let id = stores.write(post("/big/key?uploads", "")).element("UploadId").expect("an id");
        let part = |number: u64| {
            let sent = put(&format!("/big/key?partNumber={number}&uploadId={id}"), body(5 << 20, number));
            format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>",
                stores.write(sent).must("etag")
            )
        };
        let parts: String = (1..=6).map(part).collect();
        let document = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        stores.write(post(&format!("/big/key?uploadId={id}"), document));

        let mut killed = stores.command(&["--rate", "4M"]).stdout(Stdio::null()).spawn().expect("it runs");
        let at_destination = |target: &str| get(target).send_to(stores.new.ports.s3);
        wait_for("two parts", || {
            let id = at_destination("/big?uploads").element("UploadId")?;
            let parts = elements(&at_destination(&format!("/big/key?uploadId={id}")).text(), "PartNumber");
            (parts.len() >= 2).then_some(())
        });
        killed.kill().and_then(|()| killed.wait()).expect("it runs until it is killed");

        // The source counts the bytes of the interrupted download only when that request ends.
        let in_flight = || metric(stores.old.setup(), "stria_requests_in_flight", "");
        wait_for("idle source", || (in_flight() == 0).then_some(()));
        let sent_bytes = || metric(stores.old.setup(), "stria_sent_bytes_total", "");
        let before = sent_bytes();
        assert_eq!(stores.migrate(&[], 0)["buckets"][0]["copied"], 1);
        assert!((5 << 20..25 << 20).contains(&(sent_bytes() - before)), "{}", sent_bytes() - before);
        stores.assert_same("/big/key", &["etag", "last-modified"]);
        let checksum = |server: &Server| {
            let head = head("/big/key").with("x-amz-checksum-mode", "ENABLED").send_to(server.ports.s3);
            head.must("x-amz-checksum-crc64nvme").to_owned()
        };
        assert_eq!(checksum(&stores.old), checksum(&stores.new));
        stores.migrate(&["--verify-only", "--verify", "content"], 0);
        assert_eq!(at_destination("/big?uploads").element("UploadId"), None);
    }
}

#[test]
fn policy_of_minio_keeps_its_semantics_and_refuses_denials_that_would_not_bind() {
    let stores = Stores::start(&["site"]);
    let statement = |effect, action, path| {
        let resource = format!("arn:aws:s3:::site/{path}");
        json!({"Effect": effect, "Principal": "*", "Action": action, "Resource": resource})
    };
    let mut statements =
        vec![statement("Allow", "s3:*", "*"), statement("Deny", "s3:GetObject", "private/*")];
    let policy = |statements: &[Value]| put("/site?policy", json!({ "Statement": statements }).to_string());
    stores.write(delete("/site?publicAccessBlock"));
    stores.write(policy(&statements).with("x-stria-policy-dialect", "minio"));
    for key in ["open", "private/a"] {
        stores.write(put(&format!("/site/{key}"), "text"));
    }
    stores.migrate(&[], 0);
    let port = stores.new.ports.s3;
    let check = || {
        get("/site/private/a").send_to(port).expect(200);
        for (target, status) in
            [("/site/open", 200), ("/site/private/a?versionId=null", 403), ("/site/open?acl", 403)]
        {
            get(target).send_anonymously_to(port).expect(status);
        }
    };
    check();
    stores.migrate(&["--delete", "--yes"], 0);
    statements.push(statement("Allow", "s3:GetObject", "more/*"));
    policy(&statements).send_to(port).expect(204);
    check();
    statements.push(statement("Deny", "s3:DeleteObject", "*"));
    assert!(policy(&statements).send_to(port).expect(400).text().contains("came from MinIO"));
}

#[test]
fn access_that_only_the_destination_gives_is_reported() {
    let stores = Stores::start(&["site:public-read"]);
    stores.write(put("/site/key", "text"));
    let block = "<PublicAccessBlockConfiguration><RestrictPublicBuckets>true</RestrictPublicBuckets>\
        </PublicAccessBlockConfiguration>";
    stores.migrate(&[], 0);
    get("/site/key").send_anonymously_to(stores.new.ports.s3).expect(200);
    stores.write(put("/site?publicAccessBlock", block));
    let report = stores.migrate(&["--verify-only"], 3);
    assert!(report["problems"].get("site (access to read key)").is_some(), "{report}");

    stores.write(delete("/site?policy"));
    assert_eq!(
        stores.migrate(&[], 3)["problems"],
        json!({"site (policy)": "exists only at the destination"})
    );
}

#[test]
fn buckets_of_other_accounts_are_left_alone_and_missing_users_are_reported() {
    let stores = Stores::start(&["payroll"]);
    stores.write(put("/payroll/key", "text"));
    let added = |server: &Server, words: &[&str]| {
        let mut command = stria_command();
        command.args(words).args(["--json", "--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY]);
        let out = command
            .args(["--endpoint", &format!("127.0.0.1:{}", server.ports.s3)])
            .output()
            .expect("it runs");
        serde_json::from_slice::<Value>(&out.stdout).expect("JSON")
    };
    added(&stores.old, &["user", "add", "alice"]);
    let tenant = added(&stores.new, &["account", "add", "tenant"]);
    let text = |name: &str| &*tenant[name].as_str().expect("a key").to_owned().leak();
    put("/payroll", "").by(text("access_key"), text("secret_key")).send_to(stores.new.ports.s3).expect(200);

    let subjects = |flags| {
        stores.migrate(flags, 3)["problems"].as_object().expect("a map").keys().cloned().collect::<Vec<_>>()
    };
    assert_eq!(subjects(&[]), ["payroll", "users"]);
    assert_eq!(subjects(&["payroll"]), ["payroll"]);
    get("/payroll/key").send_to(stores.new.ports.s3).expect(404);
}

#[test]
fn import_is_checked_before_it_is_visible() {
    let bucket = bucket("imports");
    enable_versioning(&bucket[1..]).expect(200);
    let import = |version: &ImportedVersion| {
        let manifest = format!("{{\"import\":{}}}", serde_json::to_string(version).expect("JSON"));
        let checksum = Hasher::of(Algorithm::Crc64Nvme, b"text");
        put(
            &format!("/-/v1/replica{bucket}/key"),
            [manifest.as_bytes(), b"text", checksum.digest.as_bytes()].concat(),
        )
        .with(MANIFEST_LENGTH, &manifest.len().to_string())
        .with(MANIFEST_SHA256, &hex(Hasher::of(Algorithm::Sha256, manifest.as_bytes()).digest.as_bytes()))
        .send()
    };
    let good = ImportedVersion { id: 1, size: 4, etag: Some(md5_hex(b"text")), ..ImportedVersion::default() };
    for (version, code) in [
        (ImportedVersion { etag: Some(md5_hex(b"test")), ..good.clone() }, "BadDigest"),
        (ImportedVersion { part_sizes: vec![4], ..good.clone() }, "BadDigest"),
        (ImportedVersion { part_sizes: vec![u64::MAX, 5], ..good.clone() }, "InvalidRequest"),
        (ImportedVersion { modified_ms: u64::MAX, ..good.clone() }, "InvalidRequest"),
        (ImportedVersion { is_held: true, ..good.clone() }, "InvalidBucketState"),
    ] {
        assert_eq!(
            serde_json::from_slice::<Value>(&import(&version).body).expect("JSON")["code"],
            json!(code)
        );
    }
    for _ in 0..2 {
        import(&good).expect(200);
    }
    assert_eq!(elements(&get(&format!("{bucket}?versions")).expect(200).text(), "Key"), ["key"]);
}

#[test]
fn minio_variables_set_the_root_credentials() {
    let mut command = stria_command();
    command
        .arg("credentials")
        .env_clear()
        .env("MINIO_ROOT_USER", "admin")
        .env("MINIO_ROOT_PASSWORD", "it's-secret");
    let printed = String::from_utf8(command.output().expect("it runs").stdout).expect("UTF-8");
    assert_eq!(printed, "export AWS_ACCESS_KEY_ID='admin'\nexport AWS_SECRET_ACCESS_KEY='it'\\''s-secret'\n");
}
