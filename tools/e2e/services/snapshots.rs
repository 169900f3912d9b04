//! Snapshots and undelete windows as S3 clients, attackers and failures meet them.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
};

use serde_json::{Value, json};
use stria_harness::{
    drives::DriveServer,
    iam::{Key, user},
    server::{Topology, setup_in},
    store::{ROOT, Store, delete_keys, enable_versioning, json_of, tagging},
    *,
};

use crate::ops::undo::mark_time;

fn snapshot(bucket: &str, name: &str) -> Request {
    put(&format!("/-/v1/snapshots/{bucket}/{name}"), "")
}

fn window(bucket: &str, seconds: u64) -> Request {
    put(&format!("/-/v1/history/{bucket}/window"), json!({ "seconds": seconds }).to_string())
}

fn history_usage(store: &Store, bucket: &str) -> Value {
    json_of(&store.ok(get(&format!("/-/v1/history/{bucket}"))))["usage"].take()
}

fn wait_until_collected(store: &Store, bucket: &str) {
    wait_for("the collection", || (history_usage(store, bucket)["objects"] == 0).then_some(()));
}

/// Returns the keys and common prefixes of a listing, which is read in pages of `page_keys`.
fn list(send: &dyn Fn(Request) -> Response, bucket: &str, options: &str, page_keys: usize) -> Vec<String> {
    let (mut entries, mut token) = (Vec::new(), String::new());
    loop {
        let page =
            send(get(&format!("/{bucket}?list-type=2&max-keys={page_keys}{options}{token}"))).expect(200);
        entries.extend(elements(&page.text(), "Key"));
        entries.extend(elements(&page.text(), "CommonPrefixes").iter().flat_map(|it| elements(it, "Prefix")));
        let Some(next) = page.element("NextContinuationToken") else { return entries };
        token = format!("&continuation-token={}", iam::escaped(&next));
    }
}

/// Returns the hash of each object's bytes, its ETag and its user metadata.
fn contents(send: &dyn Fn(Request) -> Response, bucket: &str) -> BTreeMap<String, [String; 3]> {
    let describe = |key: String| {
        let object = send(get(&format!("/{bucket}/{key}"))).expect(200);
        let header = |name| object.header(name).unwrap_or_default().to_owned();
        (key, [md5_hex(&object.body), header("etag"), header("x-amz-meta-a")])
    };
    list(send, bucket, "", 1000).into_iter().map(describe).collect()
}

#[test]
fn alias_keeps_every_kind_of_object_until_its_snapshot_is_deleted() {
    for topology in [Topology::Drive, Topology::Drives] {
        let mut store = Store::start_in(topology, &["--create-bucket=docs"]);
        for (key, bytes) in [("a/empty", 0), ("a/small", 100), ("b/large", 700_000), ("c", 40_000), ("d", 1)]
        {
            store.ok(put(&format!("/docs/{key}"), body(bytes, 1)).with("x-amz-meta-a", key));
        }
        store.upload_in_parts(post("/docs/parts?uploads", "").with("x-amz-server-side-encryption", "AES256"));
        let before = contents(&|it| store.send(it), "docs");
        store.ok(snapshot("docs", "one"));

        store.ok(put("/docs/a/small", "new"));
        store.ok(put("/docs/a/small", "newer"));
        store.ok(put("/docs/e/added", "new"));
        store.ok(delete_keys("docs", &["a/empty", "b/large", "parts"]));
        let onto_itself = put("/docs/c", "").with("x-amz-copy-source", "docs/c");
        store.ok(onto_itself.with("x-amz-metadata-directive", "REPLACE").with("x-amz-meta-a", "new"));
        store.ok(tagging("/docs/d?tagging", "changed"));
        assert_eq!(history_usage(&store, "docs")["objects"], 5, "only what the snapshot sees is kept");
        store.restart();

        let (send, alias) = (&|request| store.send(request), "docs--one-s3alias");
        assert_eq!(contents(send, alias), before);
        assert_eq!(list(send, alias, "&delimiter=/", 1), ["a/", "b/", "c", "d", "parts"]);
        store.send(get(&format!("/{alias}/e/added"))).expect_error(404, "NoSuchKey");
        let range = store.ok(get(&format!("/{alias}/b/large")).with("range", "bytes=600000-600009"));
        assert_eq!(range.body, body(700_000, 1)[600_000..600_010]);
        store.ok(put("/docs/copy", "").with("x-amz-copy-source", &format!("{alias}/a/small")));
        store.ok(get("/docs/copy")).expect_body(&body(100, 1));
        let writes =
            [put(&format!("/{alias}/d"), "x"), delete(&format!("/{alias}/d")), delete(&format!("/{alias}"))];
        for write in writes
            .into_iter()
            .chain([tagging(&format!("/{alias}/d?tagging"), "x"), delete_keys(alias, &["d"])])
        {
            store.send(write).expect_error(403, "AccessDenied");
        }

        store.ok(delete_keys("docs", &["a/small", "c", "copy", "d", "e/added"]));
        store.send(delete("/docs")).expect_error(409, "BucketNotEmpty");
        store.ok(delete("/-/v1/snapshots/docs/one"));
        store.send(get(&format!("/{alias}/d"))).expect_error(404, "NoSuchBucket");
        wait_until_collected(&store, "docs");
        store.ok(delete("/docs"));
    }
}

#[test]
fn snapshot_keeps_versions_that_are_deleted_by_id() {
    let store = Store::start(&["--create-bucket=docs"]);
    store.ok(put("/docs/plain", "from before versioning"));
    store.ok(enable_versioning("docs"));
    let ids = ["first", "second"].map(|content| store.version_of(put("/docs/kept", content)));
    store.ok(put("/docs/covered", "hidden"));
    let marker = store.version_of(delete("/docs/covered"));
    store.ok(snapshot("docs", "one"));
    let (alias, versions) = ("docs--one-s3alias", store.versions("docs"));

    store.ok(put("/docs/plain", "second"));
    for target in ["plain?versionId=null".to_owned(), format!("covered?versionId={marker}")] {
        store.ok(delete(&format!("/docs/{target}")));
    }
    store.ok(delete(&format!("/docs/kept?versionId={}", ids[1])));
    assert_eq!(store.versions(alias), versions);
    assert_eq!(list(&|it| store.send(it), alias, "", 1), ["kept", "plain"]);
    store.ok(get(&format!("/{alias}/plain"))).expect_body(b"from before versioning");
    store.ok(get(&format!("/{alias}/kept"))).expect_body(b"second");
    store.ok(get(&format!("/{alias}/kept?versionId={}", ids[0]))).expect_body(b"first");
    store.send(get(&format!("/{alias}/covered"))).expect_error(404, "NoSuchKey");
}

#[test]
fn history_is_hidden_from_the_public_and_safe_from_all_s3_actions() {
    let store = Store::start(&["--create-bucket=docs", "--bucket-defaults=classic"]);
    let new_user = |name, actions| user(&|request| store.send(request), name, actions);
    let send_as = |key: Key, request: Request| store.send(request.by(key.0, key.1));
    store.ok(put("/docs/secret", "old").with("x-amz-acl", "public-read"));
    store.ok(window("docs", 3600));
    store.ok(snapshot("docs", "one"));
    store.ok(delete("/docs/secret"));
    let resources = ["arn:aws:s3:::docs", "arn:aws:s3:::docs/*"];
    let public = json!([{"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": resources}]);
    store.ok(put("/docs?policy", iam::document(public)));

    let reads = || {
        let targets = [
            "/docs--one-s3alias/secret",
            "/docs--one-s3alias",
            "/-/v1/history/docs",
            "/-/v1/undo/docs?snapshot=one",
        ];
        targets.map(get)
    };
    let outsider = store.new_key("account add other");
    let reader = new_user("reader", r#"["s3:GetObject","s3:ListBucket"]"#);
    for read in reads() {
        read.send_anonymously_to(store.ports.s3).expect(403);
        send_as(outsider, read.clone()).expect(403);
        send_as(reader, read).expect(403);
    }
    for query in ["absent?snapshot=one", "secret?snapshot=absent"] {
        send_as(outsider, post(&format!("/-/v1/revert/docs/{query}"), "")).expect(403);
    }
    send_as(outsider, put("/docs/loot", "").with("x-amz-copy-source", "docs--one-s3alias/secret"))
        .expect(403);

    let thief = new_user("thief", r#"["s3:*"]"#);
    let admin = new_user("admin", r#"["stria:CreateSnapshot","stria:ManageHistory"]"#);
    reads().into_iter().for_each(|read| drop(send_as(thief, read).expect(200)));
    send_as(thief, delete("/docs")).expect_error(409, "BucketNotEmpty");
    let power_user = new_user("power", r#"["s3:*"]"#);
    let all_but_iam = iam::document(json!([{"Effect": "Allow", "NotAction": "iam:*", "Resource": "*"}]));
    let document = iam::escaped(&all_but_iam);
    store
        .ok(iam::iam(&format!("Action=PutUserPolicy&UserName=power&PolicyName=p&PolicyDocument={document}")));
    let evicting = put("/-/v1/history/docs/window", r#"{"seconds":3600,"evicts_when_full":true}"#);
    send_as(admin, evicting).expect(403);
    let changes = [
        snapshot("docs", "two"),
        delete("/-/v1/snapshots/docs/one"),
        delete("/-/v1/snapshots/docs/two"),
        put("/-/v1/history/docs/schedule", "{}"),
        post("/-/v1/history/docs/purge?key=secret", ""),
        post("/-/v1/history/docs/purge", ""),
        window("docs", 1),
    ];
    for change in changes {
        send_as(thief, change.clone()).expect(403);
        send_as(outsider, change.clone()).expect(403);
        if change.path != snapshot("docs", "two").path || change.method == "DELETE" {
            send_as(power_user, change.clone()).expect(403);
        }
        send_as(admin, change).expect(200);
    }
    send_as(thief, delete("/docs")).expect(204);
}

#[test]
fn restore_asks_before_it_may_widen_access() {
    let store =
        Store::start(&["--create-bucket=docs", "--create-bucket=shared", "--bucket-defaults=classic"]);
    store.ok(put("/docs/secret", "old"));
    store.ok(snapshot("docs", "one"));
    store.ok(tagging("/docs/secret?tagging", "public"));
    store.ok(delete("/docs/secret"));
    let policy = |bucket: &str| {
        let condition = json!({"StringEquals": {"s3:ExistingObjectTag/state": "public"}});
        let resource = format!("arn:aws:s3:::{bucket}/*");
        let statement = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource, "Condition": condition});
        put(&format!("/{bucket}?policy"), iam::document(json!([statement])))
    };
    store.ok(policy("shared"));
    store.send(get("/-/v1/undo/docs?snapshot=one&into=shared")).expect(409);
    store.ok(get("/-/v1/undo/docs?snapshot=one"));
    store.ok(policy("docs"));
    let refusal = store.try_run(ROOT, "undo docs --snapshot one").expect_err("the tag would publish it");
    assert!(refusal.contains("--allow-wider-access"), "{refusal}");
    store.send(get("/docs/secret")).expect(404);
    store.run("undo docs --snapshot one --allow-wider-access");
    get("/docs/secret").send_anonymously_to(store.ports.s3).expect(200).expect_body(b"old");
}

#[test]
fn restore_withholds_a_grant_that_the_current_object_has_too() {
    let store = Store::start(&["--create-bucket=docs", "--bucket-defaults=classic"]);
    store.ok(put("/docs/secret", "old"));
    store.ok(snapshot("docs", "one"));
    store.ok(put("/docs/secret?acl", "").with("x-amz-acl", "public-read"));
    store.ok(put("/docs/secret", "junk").with("x-amz-acl", "public-read"));
    assert_eq!(store.json("undo docs --snapshot one")["withheld_grants"], 1);
    get("/docs/secret").send_anonymously_to(store.ports.s3).expect(403);
}

#[test]
fn copy_into_another_bucket_needs_the_permission_to_read_its_tags_and_grants() {
    let store = Store::start(&["--create-bucket=docs", "--create-bucket=fork", "--bucket-defaults=classic"]);
    store.ok(put("/docs/granted", "old").with("x-amz-acl", "public-read"));
    store.ok(put("/docs/plain", "old"));
    store.ok(put("/docs/tagged", "old").with("x-amz-tagging", "a=b"));
    store.ok(snapshot("docs", "one"));
    let actions = r#"["s3:GetObject","s3:GetObjectVersion","s3:List*","s3:Put*"]"#;
    let key = user(&|request| store.send(request), "copier", actions);
    store
        .try_run(key, "undo docs --snapshot one --into fork --allow-wider-access")
        .expect_err("two keys are refused");
    assert_eq!(list(&|request| store.send(request), "fork", "", 10), ["plain"]);
}

#[test]
fn window_releases_history_when_it_has_passed() {
    let store = Store::start(&["--create-bucket=docs", "--lifecycle-day-seconds=1440"]);
    store.ok(put("/docs/seen", "old"));
    store.ok(snapshot("docs", "one"));
    store.ok(window("docs", 3600));
    store.ok(put("/docs/unseen", "older"));
    store.ok(delete_keys("docs", &["seen", "unseen"]));
    assert_eq!(history_usage(&store, "docs"), json!({"objects": 2, "bytes": 8}));
    store.ok(window("docs", 2));
    wait_for("the expiry", || (history_usage(&store, "docs")["objects"] == 1).then_some(()));
    store.ok(get("/docs--one-s3alias/seen")).expect_body(b"old");
}

#[test]
fn quota_counts_history_and_its_refusal_names_that() {
    let store = Store::start(&["--create-bucket=docs"]);
    store.run("quota set docs --bytes 1M");
    store.ok(window("docs", 3600));
    store.ok(put("/docs/file", body(600 << 10, 1)));
    store.ok(delete("/docs/file"));
    let refusal = store.send(put("/docs/file", body(600 << 10, 2)));
    assert!(refusal.text().contains("history of this bucket holds 600"), "{}", refusal.text());
    store.run("history purge docs --yes");
    wait_for("the freed quota", || {
        (store.send(put("/docs/file", body(600 << 10, 2))).status == 200).then_some(())
    });
}

/// Takes snapshots while one client writes the keys 0, 1, 2 and so on. `disturb` runs before each.
fn check_snapshots_are_prefixes(send: &(dyn Fn(Request) -> Response + Sync), mut disturb: impl FnMut(usize)) {
    let until_ok = |request: Request| {
        wait_for("a success", || Some(send(request.clone())).filter(|it| it.status == 200))
    };
    let (acknowledged, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let mut bounds = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..100_000).take_while(|_| !is_over.load(SeqCst)) {
                until_ok(put(&format!("/docs/{number:06}"), "x"));
                acknowledged.store(number + 1, SeqCst);
            }
        });
        for nth in 0..6 {
            let earlier = acknowledged.load(SeqCst);
            wait_for("more writes", || (acknowledged.load(SeqCst) > earlier + 5).then_some(()));
            disturb(nth);
            let before = acknowledged.load(SeqCst);
            until_ok(snapshot("docs", &format!("s{nth}")));
            bounds.push(before..=acknowledged.load(SeqCst) + 1);
        }
        is_over.store(true, SeqCst);
    });
    for (nth, bounds) in bounds.into_iter().enumerate() {
        let keys = list(&until_ok, &format!("docs--s{nth}-s3alias"), "", 1000);
        assert!(keys.iter().enumerate().all(|(number, key)| *key == format!("{number:06}")), "{keys:?}");
        assert!(bounds.contains(&(keys.len() as u64)), "{} keys are not in {bounds:?}", keys.len());
    }
}

#[test]
fn snapshots_of_a_busy_bucket_are_prefixes_of_its_writes() {
    let store = Store::start(&["--create-bucket=docs"]);
    check_snapshots_are_prefixes(&|request| store.send(request), |_| {});
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn snapshots_are_prefixes_of_the_writes_although_a_drive_dies() {
    let drives = DriveServer::start(6, &["--create-bucket=docs"]);
    let destroy_once = |nth| {
        if nth == 2 {
            drives.destroy(&[1]);
        }
    };
    check_snapshots_are_prefixes(&|request| drives.send(&request), destroy_once);
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn snapshots_are_prefixes_of_the_writes_although_a_host_dies() {
    let folder = must(tempfile::tempdir());
    let hosts = setup_in(Topology::Hosts, folder.path()).with_flags(&["--create-bucket=docs"]).hosts();
    let mut running = Vec::from_iter(hosts.iter().map(|host| must(Server::spawn(host))));
    running.iter_mut().for_each(|host| must(host.wait_for_banner()));
    let kill_once = |nth| {
        if nth == 2 {
            must(running[2].signal("KILL"));
        }
    };
    check_snapshots_are_prefixes(&|request| request.send_to(hosts[0].listen.port()), kill_once);
}

/// Runs `each` for the numbers below `count`, on a few connections.
fn in_parallel(port: u16, count: usize, each: impl Fn(&mut dyn FnMut(Request) -> Response, usize) + Sync) {
    const THREADS: usize = 8;
    let work = |first: usize| {
        let mut connection = Connection::open_to(port);
        let mut send = |request: Request| {
            wait_for("an available server", || {
                connection.write(&request.bytes());
                let response = connection.response(request.method);
                if response.header("connection") == Some("close") {
                    connection = Connection::open_to(port);
                }
                Some(response).filter(|response| response.status != 503)
            })
        };
        (first..count).step_by(THREADS).for_each(|number| each(&mut send, number));
    };
    thread::scope(|scope| (0..THREADS).for_each(|first| drop(scope.spawn(move || work(first)))));
}

/// A thief with `s3:*` overwrites the objects of a versioned bucket, and deletes all their
/// versions.
fn undo_ransom_attack(count: usize) {
    let drives = DriveServer::start(6, &["--create-bucket=docs"]);
    let (port, send) = (drives.ports.s3, &|request| drives.send(&request));
    send(enable_versioning("docs")).expect(200);
    send(window("docs", 86_400)).expect(200);
    let content =
        |number: usize| body(if number.is_multiple_of(100) { 300_000 } else { number % 5000 }, number as u64);
    let path = |number| format!("/docs/{}/{number}", number % 10);
    in_parallel(port, count, |send, number| {
        send(put(&path(number), content(number)).with("x-amz-meta-a", &number.to_string())).expect(200);
    });
    let (time, thief) = (mark_time(), user(send, "thief", r#"["s3:*"]"#));
    let as_thief = |request: Request| request.by(thief.0, thief.1);
    in_parallel(port, count, |send, number| drop(send(as_thief(put(&path(number), "pay"))).expect(200)));
    for _ in 0..(2 * count).div_ceil(1000) {
        let page = send(as_thief(get("/docs?versions"))).expect(200).text();
        let [keys, ids] = ["Key", "VersionId"].map(|name| elements(&page, name));
        in_parallel(port, keys.len(), |send, nth| {
            send(as_thief(delete(&format!("/docs/{}?versionId={}", keys[nth], ids[nth])))).expect(204);
        });
    }
    assert!(elements(&send(get("/docs?versions")).expect(200).text(), "Key").is_empty());
    send(as_thief(delete("/docs"))).expect_error(409, "BucketNotEmpty");

    drives.destroy(&[2]);
    let output = ledger::stria(port, &["undo", "docs", "--to", &time]).expect("it restores everything");
    assert!(output.contains(&format!("{count} restored, 0 deleted")), "{output}");
    in_parallel(port, count, |send, number| {
        let object = send(get(&path(number))).expect(200).expect_body(&content(number));
        assert_eq!(object.must("etag").trim_matches('"'), md5_hex(&object.body));
        assert_eq!(object.must("x-amz-meta-a"), number.to_string());
    });
}

#[test]
#[ignore = "slow: faults of a cluster"]
fn one_command_undoes_a_ransom_attack_with_a_drive_dead() {
    undo_ransom_attack(600);
}

#[test]
#[ignore = "nightly: load"]
fn one_command_undoes_a_ransom_attack_on_100_000_objects() {
    undo_ransom_attack(100_000);
}
