//! The background work of one account leaves memory and workers to that of the others.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use stria_harness::{
    scripted::{response, serve},
    server::{Server, Topology},
    store::{Store, delete_keys, enable_versioning},
    webhook::{ALL_WRITES, Webhook, notification},
    *,
};

use super::replication::{MARKERS, rule};

/// Refuses reads. Takes uploads, counts them, and then drips their response for two minutes.
fn drip(stream: TcpStream, uploads: &AtomicUsize) -> std::io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let head: Vec<String> =
        (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    std::io::copy(&mut reader.take(length.unwrap_or(0)), &mut std::io::sink())?;
    if !head.first().is_some_and(|line| line.starts_with("PUT")) {
        return (&stream).write_all(b"HTTP/1.1 404 x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    }
    uploads.fetch_add(1, SeqCst);
    (&stream).write_all(b"HTTP/1.1 200 x\r\ncontent-length: 1000\r\n\r\n")?;
    for _ in 0..120 {
        thread::sleep(Duration::from_secs(1));
        (&stream).write_all(b" ")?;
    }
    Ok(())
}

#[test]
#[ignore = "slow: real timeouts"]
fn slow_remotes_of_one_account_do_not_stop_the_replication_of_another() {
    let store = Store::start_in(Topology::Drive, &["--egress-allow=127.0.0.0/8", "--pg-count=8"]);
    let (listener, uploads) = (TcpListener::bind("127.0.0.9:0").unwrap(), Arc::new(AtomicUsize::new(0)));
    let (address, counter) = (listener.local_addr().unwrap(), uploads.clone());
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok).take(1000) {
            let counter = counter.clone();
            thread::spawn(move || drip(stream, &counter));
        }
    });
    let tenant = store.new_key("account add tenant");
    let as_tenant = |request: Request| store.ok(request.by(tenant.0, tenant.1));
    for nth in 0..5 {
        store
            .try_run(
                tenant,
                &format!(
                    "remote add slow{nth} s3+http://{address} --remote-access-key a --remote-secret-key b"
                ),
            )
            .unwrap();
        let bucket = &format!("slow{nth}");
        as_tenant(put(&format!("/{bucket}"), ""));
        as_tenant(enable_versioning(bucket));
        as_tenant(rule(bucket, &format!("{bucket}::copy"), "", MARKERS));
        for key in 0..8 {
            as_tenant(put(&format!("/{bucket}/{key}"), vec![0; 1 << 20]).payload(Payload::Unsigned));
        }
    }
    wait_for("slow transfers", || (uploads.load(SeqCst) >= 2).then_some(()));
    store.create_versioned("docs");
    store.create_versioned("copy");
    store.ok(rule("docs", "::copy", "", MARKERS));
    (0..8).for_each(|key| {
        drop(store.ok(put(&format!("/docs/{key}"), vec![0; 1 << 20]).payload(Payload::Unsigned)))
    });
    wait_for("the replicas", || (store.versions("copy").len() == 8).then_some(()));
}

/// There are more pairs of a queue and a PG than a core has workers.
#[test]
fn paused_queues_make_room_for_others_and_lose_nothing() {
    const PAUSED: usize = 15;
    const KEYS: usize = 80;
    let (store, live, paused) =
        (Store::start_in(Topology::Drive, &["--bucket-pgs=256"]), Webhook::start(), Webhook::start());
    let names = Vec::from_iter((0..PAUSED).map(|nth| format!("paused{nth}")));
    for name in &names {
        store.ok(put(&format!("/-/v1/remotes/{name}"), serde_json::json!({ "url": paused.url }).to_string()));
        store.ok(post(&format!("/-/v1/remotes/{name}/pause"), ""));
    }
    store.run(&format!("remote add live {}", live.url));
    store.ok(put("/docs", ""));
    let rules = Vec::from_iter(names.iter().map(|name| (&**name, ALL_WRITES)).chain([("live", ALL_WRITES)]));
    store.ok(notification("docs", &rules));
    (0..KEYS).for_each(|key| drop(store.ok(put(&format!("/docs/{key}"), ""))));
    assert_eq!(BTreeSet::from_iter((0..KEYS).map(|_| live.next().summary())).len(), KEYS);
    names.iter().for_each(|name| drop(store.ok(post(&format!("/-/v1/remotes/{name}/resume"), ""))));
    store.drain();
    assert_eq!(paused.accepted().len(), PAUSED * KEYS);
}

#[test]
#[ignore = "slow: load"]
fn paused_queues_in_many_pgs_stay_within_the_memory_budget() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_with(folder.path(), &["--bucket-pgs=256"]);
    let ok = |request: Request| request.send_to(server.ports.s3).expect(200);
    let (hook, names) = (Webhook::start(), Vec::from_iter((0..16).map(|nth| format!("paused{nth}"))));
    for name in &names {
        ok(put(&format!("/-/v1/remotes/{name}"), serde_json::json!({ "url": hook.url }).to_string()));
        ok(post(&format!("/-/v1/remotes/{name}/pause"), ""));
    }
    let keys = Vec::from_iter((0..400).map(|key| key.to_string()));
    for bucket in (0..8).map(|nth| format!("docs{nth}")) {
        ok(put(&format!("/{bucket}"), ""));
        ok(enable_versioning(&bucket));
        ok(notification(&bucket, &Vec::from_iter(names.iter().map(|name| (&**name, ALL_WRITES)))));
        let deleted = ok(delete_keys(&bucket, &Vec::from_iter(keys.iter().map(String::as_str))));
        assert_eq!(deleted.element("Error"), None);
    }
    let peak_kib = server.running.status_kib("VmHWM");
    assert!(peak_kib < 256 << 10, "the server took {peak_kib} KiB");
}

/// The ETags of up to 10,000 parts are kept until their upload is completed.
#[test]
fn a_replica_fails_if_its_destination_returns_huge_etags() {
    let url = serve(|line, _| match line.split(' ').next() {
        Some("POST") => response(200, "", "<Result><UploadId>id</UploadId><ETag>e</ETag></Result>"),
        Some("PUT") => response(200, &format!("etag: {}\r\n", "e".repeat(10_000)), ""),
        _ => response(404, "", ""),
    });
    let store = Store::start(&[]);
    store.run(&format!("remote add far s3+{url} --remote-access-key a --remote-secret-key b"));
    store.create_versioned("docs");
    store.ok(rule("docs", "far::copy", "", MARKERS));
    store.upload_in_parts(post("/docs/k?uploads", ""));
    store.drain();
    assert_eq!(store.ok(head("/docs/k")).must("x-amz-replication-status"), "FAILED");
    assert!(store.run("queue failed docs --remote far").contains("no valid ETag"));
}
