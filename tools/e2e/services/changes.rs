//! Reading changes: the live stream of `mc watch`, and the resumable change feed.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::{Value, json};
use stria_harness::{
    iam::{document, encoded, iam, statement},
    store::{ROOT, Store, json_of},
    *,
};

/// Returns the name and the key of an event record.
fn summary(record: &Value) -> String {
    let name = record["eventName"].as_str().expect("a name");
    format!("{} {}", name.trim_start_matches("s3:"), record["s3"]["object"]["key"].as_str().expect("a key"))
}

/// Reads the feed of `docs` from `from` to its end, in small pages. Also returns the last cursor.
fn read_feed(store: &Store, from: &str) -> (Vec<String>, String) {
    let (mut all, mut cursor) = (Vec::new(), from.to_owned());
    loop {
        let page = json_of(&store.ok(get(&format!("/docs?changes&from={cursor}&limit=7"))));
        let changes = page["changes"].as_array().expect("a list");
        assert!(changes.len() <= 7);
        cursor = encoded(page["cursor"].as_str().expect("a cursor"));
        if changes.is_empty() {
            return (all, cursor);
        }
        all.extend(changes.iter().map(summary));
    }
}

#[test]
fn a_watcher_sees_matching_events_and_pings() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    let watch = get(
        "/docs?events=s3%3AObjectRemoved%3A%2A&events=s3%3AObjectCreated%3A%2A&prefix=in%2F&suffix=&ping=1",
    );
    let ann = store.new_key("user add ann --can read:docs");
    store.send(watch.clone().by(ann.0, ann.1)).expect_error(403, "AccessDenied");
    let mut stream = TcpStream::connect(("127.0.0.1", store.ports.s3)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(90))).unwrap();
    stream.write_all(&watch.bytes()).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().starts_with("HTTP/1.1 200"));
    store.ok(put("/docs/out/a", ""));
    store.ok(put("/docs/in/a%20b", ""));
    store.ok(delete("/docs/in/a%20b"));
    let mut messages =
        lines.filter(|line| line.starts_with('{')).map(|line| serde_json::from_str::<Value>(&line).unwrap());
    let records =
        messages.by_ref().take(90).filter_map(|message| message["Records"].as_array().cloned()).flatten();
    let seen = Vec::from_iter(records.take(2).map(|record| summary(&record)));
    assert_eq!(seen, ["ObjectCreated:Put in/a b", "ObjectRemoved:Delete in/a b"]);
    assert_eq!(messages.next().unwrap(), serde_json::json!({"Records": null}));
}

const BUCKET_EVENTS: &str = "/?events=s3%3ABucketCreated%3A%2A&events=s3%3ABucketRemoved%3A%2A&ping=1";

/// Starts a watch, and returns its records until the stream ends or has sent 90 pings.
fn records_of(port: u16, watch: &[u8]) -> impl Iterator<Item = Value> + use<> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    stream.set_read_timeout(Some(Duration::from_secs(90))).expect("a timeout");
    stream.write_all(watch).expect("the request is sent");
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.next().expect("a status line").starts_with("HTTP/1.1 200"));
    let messages = lines.take_while(|line| line != "0").filter(|line| line.starts_with('{')).take(90);
    messages.filter_map(|line| serde_json::from_str::<Value>(&line).expect("JSON")["Records"].get(0).cloned())
}

fn bucket_summary(record: &Value) -> String {
    format!(
        "{} {}",
        record["eventName"].as_str().expect("a name"),
        record["s3"]["bucket"]["name"].as_str().expect("a name")
    )
}

#[test]
fn a_watcher_of_the_store_sees_the_buckets_that_it_may_list_come_and_go() {
    let store = Store::start(&[]);
    let tenant = store.new_key("account add tenant");
    store.ok(put("/old", ""));
    store.ok(put("/old/k", ""));
    store.send(get(&format!("{BUCKET_EVENTS}&prefix=a"))).expect_error(400, "InvalidArgument");
    store.send(get(&format!("{BUCKET_EVENTS}&events=s3%3AObjectCreated%3APut"))).expect(501);
    let all = records_of(store.ports.s3, &get(BUCKET_EVENTS).bytes());
    let mut own = records_of(store.ports.s3, &get(BUCKET_EVENTS).by(tenant.0, tenant.1).bytes());

    store.send(delete("/old")).expect_error(409, "BucketNotEmpty");
    for change in
        [put("/docs", ""), put("/docs", ""), delete("/docs"), put("/docs", "").by(tenant.0, tenant.1)]
    {
        store.ok(change);
    }
    let records = Vec::from_iter(all.take(3));
    assert_eq!(
        Vec::from_iter(records.iter().map(bucket_summary)),
        ["s3:BucketCreated:* docs", "s3:BucketRemoved:* docs", "s3:BucketCreated:* docs"]
    );
    let sequencers = records.iter().map(|record| record["s3"]["object"]["sequencer"].as_str().unwrap());
    assert!(sequencers.is_sorted_by(|a, b| a < b), "{records:?}");
    assert_eq!(own.next().unwrap()["eventId"], records[2]["eventId"]);
    assert_ne!(records[0]["eventId"], records[2]["eventId"]);
}

#[test]
fn a_watch_of_the_store_ends_with_the_rights_of_its_client() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    let ann = store.new_key("user add ann --can read:docs");
    store.send(get(BUCKET_EVENTS).by(ann.0, ann.1)).expect_error(403, "AccessDenied");
    store.run("policy attach AdministratorAccess --user ann");
    let records = records_of(store.ports.s3, &get(BUCKET_EVENTS).by(ann.0, ann.1).bytes());
    store.run("user remove ann --yes");
    store.ok(put("/secret", ""));
    assert_eq!(records.count(), 0);
}

#[test]
#[ignore = "slow: starts a cluster"]
fn a_watcher_sees_the_buckets_of_other_hosts() {
    let hosts = hosts::Hosts::new();
    let [one, two, _three] = hosts.start_three();
    let records = records_of(two.ports.s3, &get(BUCKET_EVENTS).bytes());
    put("/docs", "").send_to(one.ports.s3).expect(200);
    delete("/docs").send_to(one.ports.s3).expect(204);
    let seen = Vec::from_iter(records.take(2).map(|record| bucket_summary(&record)));
    assert_eq!(seen, ["s3:BucketCreated:* docs", "s3:BucketRemoved:* docs"]);
}

#[test]
fn one_account_cannot_take_all_watches() {
    let store = Store::start_in(server::Topology::Drive, &["--cores=1"]);
    let tenant = store.new_key("account add tenant");
    let watch = |bucket: &str, key: iam::Key| {
        store.ok(put(&format!("/{bucket}"), "").by(key.0, key.1));
        let mut stream = TcpStream::connect(("127.0.0.1", store.ports.s3)).unwrap();
        stream
            .write_all(&get(&format!("/{bucket}?events=s3%3AObjectCreated%3A%2A")).by(key.0, key.1).bytes())
            .unwrap();
        let status = BufReader::new(&stream).lines().next().unwrap().unwrap();
        status.starts_with("HTTP/1.1 200").then_some(stream)
    };
    let open = Vec::from_iter((0..70).map_while(|nth| watch(&format!("theirs-{nth}"), tenant)));
    assert_eq!(open.len(), 64);
    assert!(watch("ours", store::ROOT).is_some());
}

#[test]
fn the_feed_resumes_after_a_kill_without_gaps_or_duplicates() {
    let mut store = Store::start(&[]);
    store.ok(put("/docs", ""));
    assert!(
        store
            .try_run(ROOT, "bucket changes follow docs")
            .unwrap_err()
            .contains("stria bucket changes enable")
    );
    store.run("bucket changes enable docs --keep 1h");
    let write = |store: &Store, request: fn(&str) -> Request, name: &str| {
        (0..30).for_each(|key| drop(store.ok(request(&format!("/docs/{key:02}")))));
        Vec::from_iter((0..30).map(|key| format!("{name} {key:02}")))
    };
    let sorted = |mut changes: Vec<String>| (changes.sort(), changes).1;
    let created = write(&store, |path| put(path, ""), "ObjectCreated:Put");
    let (changes, cursor) = read_feed(&store, "oldest");
    assert_eq!(sorted(changes), created);
    assert!(read_feed(&store, "now").0.is_empty());

    let removed = write(&store, delete, "ObjectRemoved:Delete");
    store.restart();
    assert_eq!(sorted(read_feed(&store, &cursor).0), removed);
    let of_key = Vec::from_iter(
        read_feed(&store, "2020-01-01T00%3A00%3A00Z").0.into_iter().filter(|c| c.ends_with(" 07")),
    );
    assert_eq!(of_key, ["ObjectCreated:Put 07", "ObjectRemoved:Delete 07"]);
    store.send(get("/docs?changes&from=nonsense")).expect(400);
    store.run("bucket changes disable docs --yes");
    store.send(get("/docs?changes&from=oldest")).expect(409);
}

#[test]
fn follow_filters_by_prefix_and_continues_from_its_cursor_file() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    store.run("bucket changes enable docs");
    let file = store.folder.path().join("cursor");
    let line =
        format!("bucket changes follow docs --from oldest --prefix in/ --cursor-file {}", file.display());
    for key in ["in/a", "out/a"] {
        store.ok(put(&format!("/docs/{key}"), ""));
    }
    let parse = |line: &str| summary(&serde_json::from_str(line).unwrap());
    assert_eq!(parse(&store.run(&format!("{line} --once"))), "ObjectCreated:Put in/a");
    let mut follower = store.command(ROOT, &line).stdout(std::process::Stdio::piped()).spawn().unwrap();
    store.ok(put("/docs/in/b", ""));
    let printed = BufReader::new(follower.stdout.take().unwrap()).lines().next();
    let _ = (follower.kill(), follower.wait());
    assert_eq!(parse(&printed.unwrap().unwrap()), "ObjectCreated:Put in/b");
}

#[test]
fn a_cursor_behind_dropped_changes_expires() {
    let store = Store::start(&["--outbox-limit", "100"]);
    store.ok(put("/docs", ""));
    store.run("bucket changes enable docs");
    let (_, cursor) = read_feed(&store, "now");
    (0..300).for_each(|_| drop(store.ok(put("/docs/k", ""))));
    let expired = wait_for("an expired cursor", || {
        Some(store.send(get(&format!("/docs?changes&from={cursor}"))))
            .filter(|response| response.status != 200)
    });
    assert!(expired.expect(410).text().contains("CursorExpired"));
}

/// `s3:List*` includes `s3:ListenBucketNotification`, which showed the keys that a policy hid.
#[test]
fn events_are_shown_only_for_a_prefix_that_the_caller_may_list() {
    let store = Store::start(&[]);
    store.ok(put("/docs", ""));
    store.run("bucket changes enable docs");
    let ann = store.new_key("user add ann");
    let mut denial = statement("Deny", "s3:ListBucket*", "*");
    denial["Condition"] = json!({ "StringNotLike": { "s3:prefix": "ann/*" } });
    let policy = encoded(&document(json!([statement("Allow", "s3:List*", "*"), denial])));
    store.ok(iam(&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={policy}")));
    store.ok(put("/docs/ann/a", ""));
    store.ok(put("/docs/bob/b", ""));
    for query in ["changes", "changes&prefix=bob%2F", "changes&prefix=", "events=s3%3AObjectCreated%3A%2A"] {
        store.send(get(&format!("/docs?{query}")).by(ann.0, ann.1)).expect_error(403, "AccessDenied");
    }
    let page = json_of(&store.ok(get("/docs?changes&prefix=ann%2F").by(ann.0, ann.1)));
    assert_eq!(
        Vec::from_iter(page["changes"].as_array().unwrap().iter().map(summary)),
        ["ObjectCreated:Put ann/a"]
    );
}
