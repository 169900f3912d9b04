//! Lifecycle rules, on a server for which a day lasts one second: only expired objects are removed.

use std::time::{Duration, Instant};

use stria_harness::{
    server::{Server, metric, topology},
    *,
};

/// A test fails when a rule has not taken effect after this time.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);

fn start(folder: &std::path::Path) -> Server {
    Server::start_in(topology(), &folder.join("data"), &["--lifecycle-day-seconds", "1"])
}

fn rule(id: &str, filter: &str, action: &str) -> String {
    format!("<Rule><ID>{id}</ID><Filter>{filter}</Filter><Status>Enabled</Status>{action}</Rule>")
}

fn set_rules(port: u16, bucket: &str, rules: &str) {
    let document = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
    put(&format!("/{bucket}?lifecycle"), document).send_to(port).expect(200);
}

fn keys(port: u16, bucket: &str) -> Vec<String> {
    elements(&get(&format!("/{bucket}?list-type=2")).send_to(port).expect(200).text(), "Key")
}

/// For each version its key and whether it is a delete marker, sorted.
fn versions(port: u16, bucket: &str) -> Vec<(String, bool)> {
    let text = get(&format!("/{bucket}?versions")).send_to(port).expect(200).text();
    let of = |element: &str| {
        let open = format!("<{element}>");
        let parts = text.split(&open).skip(1);
        parts.map(|rest| elements(rest, "Key")[0].clone()).collect::<Vec<_>>()
    };
    let mut found: Vec<_> = of("Version").into_iter().map(|key| (key, false)).collect();
    found.extend(of("DeleteMarker").into_iter().map(|key| (key, true)));
    found.sort();
    found
}

/// Polls `ask` until it returns `wanted`. Fails the test after [`EXPIRY_TIMEOUT`].
fn until<T: PartialEq + std::fmt::Debug>(wanted: &T, ask: impl Fn() -> T) {
    let begun = Instant::now();
    loop {
        let found = ask();
        if found == *wanted {
            return;
        }
        assert!(begun.elapsed() < EXPIRY_TIMEOUT, "still {found:?}, expected {wanted:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn texts<const N: usize>(texts: [&str; N]) -> Vec<String> {
    texts.map(str::to_owned).to_vec()
}

#[test]
fn objects_expire_by_prefix_size_and_tags() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    put("/plain", "").send_to(port).expect(200);
    for (key, size, tags) in [
        ("logs/a", 1, "keep=no"),
        ("logs/large", 100_000, ""),
        ("other/a", 1, ""),
        ("other/tagged", 1, "a=1&keep=no"),
        ("other/tagged-else", 1, "keep=yes"),
        ("other/wide", 200_000, "keep=no"),
    ] {
        let object = put(&format!("/plain/{key}"), body(size, 1));
        let object = if tags.is_empty() { object } else { object.with("x-amz-tagging", tags) };
        object.send_to(port).expect(200);
    }
    let once = "<Expiration><Days>1</Days></Expiration>";
    let tagged = "<And><Prefix>other/</Prefix><Tag><Key>keep</Key><Value>no</Value></Tag><ObjectSizeLessThan>1000</ObjectSizeLessThan></And>";
    let rules = rule("logs", "<Prefix>logs/</Prefix>", once) + &rule("tagged", tagged, once);
    set_rules(port, "plain", &rules);
    let left = texts(["other/a", "other/tagged-else", "other/wide"]);
    until(&left, || keys(port, "plain"));
    // Objects that are written later are removed too, and those that no rule covers stay.
    put("/plain/logs/b", "text").send_to(port).expect(200);
    until(&left, || keys(port, "plain"));
    delete("/plain?lifecycle").send_to(port).expect(204);
    put("/plain/logs/c", "text").send_to(port).expect(200);
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(keys(port, "plain").len(), 4, "no rule, nothing goes");
    server.stop();
}

#[test]
fn expiration_handles_versions_delete_markers_and_locks() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    put("/kept", "").with("x-amz-bucket-object-lock-enabled", "true").send_to(port).expect(200);
    for key in ["a", "a", "a", "locked", "locked"] {
        let written = put(&format!("/kept/{key}"), "text");
        let held = if key == "locked" { "ON" } else { "OFF" };
        written.with("x-amz-object-lock-legal-hold", held).send_to(port).expect(200);
    }
    let noncurrent = "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays><NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration>";
    // This delete marker has no version below it, so the first rule removes it.
    delete("/kept/lone").send_to(port).expect(204).must("x-amz-delete-marker");
    let markers = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
    set_rules(port, "kept", &rule("old", "", &format!("{markers}{noncurrent}")));
    let entry = |key: &str, is_marker| (key.to_owned(), is_marker);
    let (a, locked) = (entry("a", false), entry("locked", false));
    until(&vec![a.clone(), a.clone(), locked.clone(), locked.clone()], || versions(port, "kept"));
    // The rule first hides the current versions behind delete markers. Then it removes all versions
    // without a legal hold, and the delete marker of `a`, because no version is left below it.
    let all = "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>";
    set_rules(port, "kept", &rule("all", "", &format!("<Expiration><Days>1</Days></Expiration>{all}")));
    until(&vec![locked.clone(), locked, entry("locked", true)], || versions(port, "kept"));
    server.stop();
}

#[test]
fn a_locked_version_that_cannot_expire_changes_its_storage_class() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    put("/kept", "").with("x-amz-bucket-object-lock-enabled", "true").send_to(port).expect(200);
    let held = put("/kept/k", body(200_000, 1)).with("x-amz-object-lock-legal-hold", "ON").send_to(port);
    let version = format!("/kept/k?versionId={}", held.expect(200).must("x-amz-version-id"));
    put("/kept/k", "newer").send_to(port).expect(200);
    // Both actions become due at the same time.
    let days = "<NoncurrentDays>1</NoncurrentDays>";
    let expires = format!("<NoncurrentVersionExpiration>{days}</NoncurrentVersionExpiration>");
    let moves = format!(
        "<NoncurrentVersionTransition>{days}<StorageClass>GLACIER_IR</StorageClass></NoncurrentVersionTransition>"
    );
    set_rules(port, "kept", &(rule("expires", "", &expires) + &rule("moves", "", &moves)));
    until(&Some("GLACIER_IR".to_owned()), || {
        head(&version).send_to(port).expect(200).header("x-amz-storage-class").map(str::to_owned)
    });
}

#[test]
fn uploads_are_aborted_and_storage_classes_change() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let port = server.ports.s3;
    put("/mixed", "").send_to(port).expect(200);
    post("/mixed/upload?uploads", "").send_to(port).expect(200);
    put("/mixed/large", body(200_000, 1)).send_to(port).expect(200);
    put("/mixed/small", "text").send_to(port).expect(200);
    let abort = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
    let moves = "<Transition><Days>1</Days><StorageClass>GLACIER_IR</StorageClass></Transition>";
    set_rules(port, "mixed", &rule("both", "", &(moves.to_owned() + abort)));
    let class = |key: &str| {
        let response = head(&format!("/mixed/{key}")).send_to(port).expect(200);
        response.header("x-amz-storage-class").map(str::to_owned)
    };
    until(&Some("GLACIER_IR".to_owned()), || class("large"));
    until(&0, || {
        let listed = get("/mixed?uploads").send_to(port).expect(200);
        elements(&listed.text(), "UploadId").len()
    });
    assert_eq!(class("small"), None, "too small to move");
    get("/mixed/large").send_to(port).expect(200).expect_body(&body(200_000, 1));
    let count = |kind: &str| metric(server.setup(), "stria_lifecycle_total", &format!("\"{kind}\""));
    assert_eq!(["moved", "upload", "expired"].map(count), [1, 1, 0]);
    server.stop();
}
