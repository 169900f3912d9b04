//! The registry of remotes: its commands, its permissions, and the rules against SSRF.

use serde_json::json;
use stria_harness::{
    server::Topology,
    store::{ROOT, Store, json_of},
    webhook::{ALL_WRITES, Webhook, notification},
    *,
};

#[test]
fn remotes_are_added_tested_and_removed() {
    let (store, hook) = (Store::start(&[]), Webhook::start());
    store.ok(put("/docs", ""));
    let rules = || notification("docs", &[("hook", ALL_WRITES)]);
    store.send(rules()).expect_error(400, "InvalidArgument");
    let added = store
        .run(&format!("remote add hook {} --remote-secret-key hunter2 --header Token:hunter2", hook.url));
    let listed = store.json("remote list");
    assert!(added.contains(listed["remotes"][0]["arn"].as_str().unwrap()), "{added}");
    assert!(listed["remotes"][0]["kind"] == "webhook" && !listed.to_string().contains("hunter2"), "{listed}");
    let stored = std::fs::read(store.setup.drive(0).join("meta/data.mdb")).unwrap();
    assert!(!stored.windows(7).any(|bytes| bytes == b"hunter2"), "secrets are stored in plain text");

    store.run("remote test hook");
    assert!(String::from_utf8(hook.next().body).unwrap().contains("s3:TestEvent"));
    hook.respond_with(500);
    let error = store.try_run(ROOT, "remote test hook").unwrap_err();
    assert!(error.contains("500") && !error.contains("internal data"), "{error}");

    store.ok(rules());
    store.ok(put("/docs/k", ""));
    assert!(store.try_run(ROOT, "remote remove hook").unwrap_err().contains("--force"));
    // New settings apply to the events that are already queued.
    let moved = Webhook::start();
    store.run(&format!("remote add hook {}", moved.url));
    assert_eq!(moved.next().summary(), "ObjectCreated:Put k");

    store.run("remote pause hook");
    store.ok(put("/docs/dropped", ""));
    store.run("remote remove hook --force --yes");
    store.drain();
    store.ok(put("/docs/k", ""));
    assert_eq!((store.json("remote list"), store.queued("pending")), (json!({"remotes": []}), 0));
    let status = store.command(ROOT, "status").output().expect("it runs");
    assert!(String::from_utf8_lossy(&status.stdout).contains("no remote hook"), "{status:?}");
}

#[test]
fn malformed_requests_are_refused() {
    let store = Store::start(&[]);
    let long = "n".repeat(2000);
    for (name, body) in [
        ("a", "not JSON"),
        ("a", "{}"),
        ("a", r#"{"url":"ftp://example.com"}"#),
        ("a", r#"{"url":"https://u:p@example.com"}"#),
        ("a", r#"{"url":"https://example.com","on_full":"explode"}"#),
        ("a", r#"{"url":"https://example.com","headers":[["Host","internal"]]}"#),
        ("a%3Ab", r#"{"url":"https://example.com"}"#),
        (&long, r#"{"url":"https://example.com"}"#),
    ] {
        let response = store.send(put(&format!("/-/v1/remotes/{name}"), body)).expect(400);
        assert!(json_of(&response)["code"].is_string(), "{body}");
    }
    store.send(post("/-/v1/remotes/missing/test", "")).expect(404);
    store.send(get("/-/v1/queues/missing/missing/failed")).expect(404);
    assert_eq!(store.json("remote list"), json!({"remotes": []}));
}

#[test]
fn tenants_cannot_reach_private_addresses() {
    // The webhook must be on the address of the host that delivers, so there can be only one host.
    let store = Store::start_in(Topology::Drive, &["--egress-allow", "127.0.0.0/24"]);
    let hook = Webhook::start();
    let tenant = store.new_key("account add tenant");
    let add = |url: &str| {
        let settings = json!({"url": url}).to_string();
        store.send(put("/-/v1/remotes/r", settings).by(tenant.0, tenant.1))
    };
    // The server listens on 127.0.0.1, so that address is refused although its network is allowed.
    for host in ["169.254.169.254", "10.0.0.1", "127.0.1.1", "[::1]", "127.0.0.1:81", "0x7f.1", "0.0.0.0"] {
        assert_eq!(
            json_of(&add(&format!("http://{host}/")).expect(400))["code"],
            "AddressNotAllowed",
            "{host}"
        );
    }
    assert_ne!(add("redis://1.1.1.1?stream=s").status, 200);
    add("http://127.0.0.2/").expect(200);

    // A name is checked when it is resolved.
    add(&hook.url.replace("127.0.0.1", "localhost")).expect(200);
    assert!(store.try_run(tenant, "remote test r").unwrap_err().contains("not a public address"));
    for request in [put("/theirs", ""), notification("theirs", &[("r", ALL_WRITES)]), put("/theirs/k", "")] {
        store.ok(request.by(tenant.0, tenant.1));
    }
    wait_for("a refusal", || {
        store.try_run(tenant, "queue list").unwrap().contains("not a public").then_some(())
    });
    assert!(hook.accepted().is_empty());
}

#[test]
fn remotes_and_queues_belong_to_their_account() {
    let (store, hook) = (Store::start(&[]), Webhook::start());
    let (tenant, ann) = (store.new_key("account add tenant"), store.new_key("user add ann --can all:docs"));
    store.run(&format!("remote add private {}", hook.url));
    store.run(&format!("remote add open {} --shared", hook.url));
    store.run("remote pause private");
    for request in [put("/docs", ""), notification("docs", &[("private", ALL_WRITES)]), put("/docs/k", "")] {
        store.ok(request);
    }
    for line in [
        "remote test private",
        "remote resume private",
        "remote pause open",
        "remote remove open --force --yes",
        "remote add mine https://example.com --shared",
        "queue failed docs --remote private",
        "queue purge docs --remote private",
        "bucket changes enable docs",
        "bucket replication resync docs",
        "site list",
        "site promote --force --yes",
    ] {
        assert!(store.try_run(tenant, line).is_err(), "a tenant may run `{line}`");
        assert!(store.try_run(ann, line).is_err(), "a user without permissions may run `{line}`");
    }
    assert!(store.try_run(ann, "remote add mine https://example.com").is_err());
    for line in ["remote list", "queue list", "queue list docs"] {
        let shown = store.try_run(tenant, line).unwrap_or_default();
        assert!(!shown.contains("private") && !shown.contains("/events"), "{line}: {shown}");
    }
    get("/-/v1/remotes").send_anonymously_to(store.ports.s3).expect(403);
    store.send(get("/-/v1/remotes").by(ROOT.0, "wrong")).expect(403);

    let as_tenant = |request: Request| store.send(request.by(tenant.0, tenant.1));
    as_tenant(put("/theirs", "")).expect(200);
    as_tenant(notification("theirs", &[("private", ALL_WRITES)])).expect_error(400, "InvalidArgument");
    as_tenant(notification("theirs", &[("open", ALL_WRITES)])).expect(200);
    as_tenant(put("/theirs/shared", "")).expect(200);
    assert_eq!(hook.next().summary(), "ObjectCreated:Put shared");

    for line in ["remote add mine https://example.com", "remote pause mine"] {
        store.try_run(tenant, line).expect("a tenant manages its own remotes");
    }
    let status = store.setup.run(&["status"]).expect_err("it needs attention").to_string();
    assert!(status.contains("remote private is paused") && !status.contains("remote mine"), "{status}");
}
