//! `--encrypt-by-default` and `--kms-secret-key`, set by MinIO's variables.

use std::process::Command;

use stria_harness::{
    server::{Topology, refused},
    sites::{pair, until},
    store::Store,
    *,
};

use super::{
    replication::{MARKERS, rule},
    reports::inventory,
};

/// The bytes `0123456789abcdef0123456789abcdef`.
const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
const KEY_HEX: &str = "3031323334353637383961626364656630313233343536373839616263646566";
const METHOD: &str = "x-amz-server-side-encryption";

fn set_key(store: &mut Store, key: &str) {
    let setup = store.setup.clone().with_env("MINIO_KMS_AUTO_ENCRYPTION", "on");
    store.setup = setup.with_env("MINIO_KMS_SECRET_KEY", &format!("my-key:{key}"));
}

fn is_any_on_a_drive(store: &Store, texts: &[&str]) -> bool {
    let lines = texts.join("\n");
    let status = Command::new("grep").args(["-rqaF", "-Dskip", &lines]).arg(store.folder.path()).status();
    let code = status.expect("it runs").code();
    assert!(matches!(code, Some(0 | 1)), "grep ended with {code:?}");
    code == Some(0)
}

#[test]
fn neither_bodies_nor_the_key_reach_the_drives() {
    for topology in [Topology::Drive, Topology::Drives] {
        let mut store = Store::new(topology, &["--create-bucket=docs"]);
        set_key(&mut store, KEY);
        store.restart();
        let text = "canary of the body;".repeat(100);
        store.ok(put("/docs/the-name-of-an-object", &*text));
        store.ok(put("/docs/named", &*text)
            .with(METHOD, "aws:kms")
            .with(&format!("{METHOD}-aws-kms-key-id"), "my-key"));
        store.stop();
        assert!(is_any_on_a_drive(&store, &["the-name-of-an-object"]));
        let secrets = ["canary of the body;", KEY, KEY_HEX, "0123456789abcdef0123456789abcdef"];
        assert!(!is_any_on_a_drive(&store, &secrets));
        if topology == Topology::Drive {
            set_key(&mut store, &KEY.replace("MDEy", "AAAA"));
            assert!(refused(&store.setup).contains("its former value"));
            set_key(&mut store, "c2hvcnQ=");
            let message = refused(&store.setup);
            assert!(message.contains("MINIO_KMS_SECRET_KEY") && !message.contains("c2hvcnQ"), "{message}");
            store.setup.env.remove("MINIO_KMS_SECRET_KEY");
            assert!(refused(&store.setup).contains("if the key came from MINIO_KMS_SECRET_KEY"));
            set_key(&mut store, KEY);
        }
        store.restart();
        store.ok(get("/docs/the-name-of-an-object")).expect_body(text.as_bytes());
    }
}

#[test]
fn every_way_to_write_an_object_encrypts_it() {
    let mut store = Store::start(&[]);
    ["docs", "copy"].into_iter().for_each(|bucket| store.create_versioned(bucket));
    store.ok(put("/reports", ""));
    store.ok(put("/docs/older", "text").with(METHOD, "AES256"));
    for key in ["plain", "undone", "in-place"] {
        assert_eq!(store.ok(put(&format!("/docs/{key}"), "text")).header(METHOD), None);
    }
    let repository = store.folder.path().join("backup").display().to_string();
    store.run(&format!("backup add {repository}"));
    let second = now();
    wait_for("the next second", || (now() > second + 1).then_some(()));
    set_key(&mut store, KEY);
    store.restart();

    store.ok(put("/docs/undone", "other"));
    let time = String::from_utf8_lossy(&stria_base::date::format_iso_ms((second + 1) * 1000)).into_owned();
    store.run(&format!("undo docs --prefix undone --to {time}"));
    store.ok(put("/docs/in-place", "").with("x-amz-copy-source", "docs/in-place"));
    store.ok(put("/docs/copied", "").with("x-amz-copy-source", "docs/plain"));
    store.ok(put("/docs/put", "text"));
    store.run(&format!("restore {repository} --bucket docs --into restored"));
    let existing = "<ExistingObjectReplication><Status>Enabled</Status></ExistingObjectReplication>";
    store.ok(rule("docs", "::copy", "plain", &format!("{MARKERS}{existing}")));
    for path in [
        "docs/older",
        "docs/undone",
        "docs/in-place",
        "docs/copied",
        "docs/put",
        "restored/plain",
        "copy/plain",
    ] {
        let response = until(&store, get(&format!("/{path}")), 200).expect_body(b"text");
        assert_eq!(response.header(METHOD), Some("AES256"), "{path}");
    }
    store.upload_in_parts(post("/docs/parts?uploads", ""));
    store.ok(inventory("docs", "reports", "CSV"));
    store.ok(post("/-/v1/inventory/docs/all/run", ""));
    let report = store.ok(get("/reports")).element("Key").expect("a report");
    for path in ["/docs/parts".to_owned(), format!("/reports/{report}")] {
        assert_eq!(store.ok(head(&path)).header(METHOD), Some("AES256"), "{path}");
    }
}

#[test]
fn a_site_encrypts_what_its_peer_keeps_in_plain_text() {
    let (east, west) = pair(&["--encrypt-by-default=true"]);
    east.ok(put("/docs/k", "text"));
    let whole = east.upload_in_parts(post("/docs/parts?uploads", ""));
    east.drain();
    for (path, body) in [("/docs/k", &b"text"[..]), ("/docs/parts", &whole)] {
        assert_eq!(west.ok(get(path)).expect_body(body).header(METHOD), Some("AES256"), "{path}");
    }
    east.ok(stria_harness::store::tagging("/docs/k?tagging", "new"));
    east.drain();
    assert!(west.ok(get("/docs/k?tagging")).text().contains("new"));
    assert_eq!(east.versions("docs"), west.versions("docs"));
}
