//! Linked sites against a removed site, a site whose state does not arrive, and anonymous clients.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use stria_base::SiteName;
use stria_harness::{
    form::{BOUNDARY, Form},
    scripted::{response, serve},
    sites::{pair, set_mode, site, until},
    store::ROOT,
    *,
};
use stria_identity::{
    site_key::{SITE_KEY_NAME, SiteKey},
    transport::{TransportKey, link_access_key},
};

fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(values) => values.iter().flat_map(texts).collect(),
        Value::Object(fields) => fields.values().flat_map(texts).collect(),
        _ => Vec::new(),
    }
}

/// Returns every secret that the receiver of an invitation can decrypt or derive for a request of
/// `sender` to `east`.
fn secrets(invitation: &Value, sender: SiteName) -> Vec<String> {
    let (transport, texts) = (TransportKey::of_secret(ROOT.1), texts(invitation));
    let mut secrets = Vec::new();
    for name in [SITE_KEY_NAME, &link_access_key(sender)] {
        secrets.extend(texts.iter().filter_map(|text| Some(transport.open(name, text)?.to_string())));
    }
    let east = SiteName::parse("east").expect("a valid name");
    for key in Vec::from_iter(secrets.iter().filter_map(|secret| SiteKey::parse(secret))) {
        secrets
            .extend(texts.iter().filter_map(|text| Some(key.link_secret(text, sender, east)?.to_string())));
    }
    secrets
}

#[test]
fn the_keys_of_a_site_sign_only_in_its_name_and_only_until_its_removal() {
    let (east, (sender, invitations)) = (site("east", &[]), mpsc::channel());
    let west = serve(move |line, body| match line.split(' ').nth(1) {
        Some("/-/v1/site/candidate") => response(200, "", r#"{"name": "west", "account": "other"}"#),
        Some("/-/v1/site/join") if sender.send(body).is_ok() => response(200, "", "{}"),
        _ => response(503, "", ""),
    });
    east.run(&format!("site add west {west} --remote-access-key {} --remote-secret-key {}", ROOT.0, ROOT.1));
    let invitation: Value = serde_json::from_slice(&invitations.try_recv().expect("it was sent")).unwrap();
    let reads_state_as = |name: &&str| {
        let sender = SiteName::parse(name).expect("a valid name");
        let position = json!({"position": {"term": 0, "primary": "east", "version": 0}}).to_string();
        secrets(&invitation, sender).into_iter().any(|secret| {
            let request =
                post("/-/v1/site/state", &*position).by(link_access_key(sender).leak(), secret.leak());
            east.send(request).status == 200
        })
    };
    let accepted_names = || Vec::from_iter(["east", "west"].into_iter().filter(reads_state_as));
    let as_member = accepted_names();
    east.run("site remove west --force --yes");
    assert_eq!((as_member, accepted_names()), (vec!["west"], vec![]));
}

#[test]
fn a_site_that_cannot_fetch_a_newer_shared_state_is_unhealthy() {
    let (east, version) = (site("east", &[]), Arc::new(AtomicU64::new(0)));
    let announced = version.clone();
    let west = serve(move |line, _| match line.split(' ').nth(1) {
        Some("/-/v1/site/candidate") => response(200, "", r#"{"name": "west", "account": "other"}"#),
        Some("/-/v1/site/join") => response(200, "", "{}"),
        Some("/-/v1/site/poll") => {
            thread::sleep(Duration::from_millis(250));
            let position = json!({"term": 1, "primary": "east", "version": announced.load(SeqCst)});
            let poll = json!({"position": position, "time_ms": now() * 1000, "held_us": 0, "behind_ms": 0, "is_incomplete": false});
            response(200, "", &poll.to_string())
        }
        _ => response(500, "", ""),
    });
    east.run(&format!("site add west {west} --remote-access-key {} --remote-secret-key {}", ROOT.0, ROOT.1));
    until(&east, get("/-/health?max-lag=4"), 200);
    version.store(1000, SeqCst);
    until(&east, get("/-/health?max-lag=4"), 503);
}

/// A form is proxied before its fields, and so its signature, have arrived.
#[test]
fn endless_forms_do_not_hold_up_the_proxied_writes_of_an_account() {
    /// The number of requests that one client of a site may have in flight.
    const SLOTS: usize = 32;
    let (east, west) = pair(&[]);
    let statement = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::inbox/*"});
    east.ok(put("/inbox", ""));
    east.ok(delete("/inbox?publicAccessBlock"));
    east.ok(put("/inbox?policy", json!({"Statement": [statement]}).to_string()));
    set_mode(&east, &west, "inbox", "home");
    let tenant = east.new_key("account add tenant");
    east.ok(put("/theirs", "").by(tenant.0, tenant.1));
    set_mode(&east, &west, "theirs", "home");

    let head = format!(
        "POST /inbox HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 1000000000\r\nexpect: 100-continue\r\n\
         content-type: multipart/form-data; boundary={BOUNDARY}\r\n\r\n"
    );
    let start = &Form::unsigned("k").file(vec![0; 3 * CHUNK_BYTES]).bytes()[..2 * CHUNK_BYTES];
    let open_form = |_| {
        let mut form = TcpStream::connect(("127.0.0.1", west.ports.s3)).expect("it listens");
        form.write_all(head.as_bytes()).expect("sent");
        form.read_exact(&mut [0; 12]).expect("a status");
        form.set_write_timeout(Some(Duration::from_millis(100))).expect("a timeout");
        let _ = form.write_all(start);
        form
    };
    // Each core has its own slots.
    let forms = Vec::from_iter((0..3 * SLOTS).map(open_form));
    let (is_running, has_ended) = mpsc::channel::<()>();
    let trickle = thread::spawn(move || {
        while has_ended.recv_timeout(Duration::from_secs(1)) == Err(mpsc::RecvTimeoutError::Timeout) {
            forms.iter().for_each(|mut form| drop(form.write_all(&vec![0; CHUNK_BYTES / 2])));
        }
    });
    (0..8).for_each(|_| drop(west.ok(put("/theirs/k", "text").by(tenant.0, tenant.1))));
    drop(is_running);
    trickle.join().expect("it ends");
}

#[test]
fn the_name_of_a_ledger_is_taken_at_every_site() {
    let (east, west) = pair(&[]);
    for (home, other, name) in [(&east, &west, "eastern"), (&west, &east, "western")] {
        let bucket = put(&format!("/{name}"), "");
        home.run(&format!("ledger add {name}"));
        other.send(bucket.clone()).expect_error(409, "BucketAlreadyExists");
        other.send(put(&format!("/-/ledger/{name}"), "")).expect(409);
        home.run(&format!("ledger remove {name} --yes"));
        other.ok(bucket);
    }
}
