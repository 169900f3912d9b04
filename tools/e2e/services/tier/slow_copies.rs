//! Early responses to slow copies and completions. A relay in front of the tier decides when a copy
//! can end.

#![expect(clippy::disallowed_types, reason = "the threads of the relay share its state")]

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use stria_harness::{
    faults::FlushGate,
    multipart::complete,
    server::Topology,
    store::Store,
    tier::{Port, in_class},
    *,
};

use super::MIB;
use crate::ops::request_log;

#[derive(Clone, Copy)]
enum Link {
    Fast,
    /// Four times the lowest rate that a tier may have. A copy would take a minute.
    Slow,
    Broken,
}

/// Relays connections to the port `to`, and returns the relay's port.
fn relay(to: u16, link: Arc<Mutex<Link>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(("127.0.0.1", to)) else { return };
            for ends in [[&near, &far], [&far, &near]] {
                let [from, to] = ends.map(|stream| stream.try_clone().expect("a descriptor"));
                let link = link.clone();
                thread::spawn(move || pass(from, to, &link));
            }
        }
    });
    port
}

fn pass(mut from: TcpStream, mut to: TcpStream, link: &Mutex<Link>) {
    let mut buffer = [0; 16 << 10];
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        let state = *link.lock().expect("no panic");
        match state {
            Link::Fast => {}
            Link::Slow => thread::sleep(Duration::from_millis(250)),
            Link::Broken => break,
        }
        if to.write_all(&buffer[..bytes]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// A store whose object `/hot/source` is in a tier behind a slow link.
struct Rig {
    store: Store,
    link: Arc<Mutex<Link>>,
    content: Vec<u8>,
    _tier: Store,
}

impl Rig {
    fn start(flags: &[&str]) -> Self {
        let store = Store::start_in(Topology::Drive, &[&["--bucket-pgs", "1"], flags].concat());
        let tier = Store::start_in(Topology::Drive, &[]);
        let link = Arc::new(Mutex::new(Link::Fast));
        let content = body(4 * MIB, 1);
        let port = Port(store.ports.s3);
        store.ok(put("/hot", ""));
        tier.ok(put("/cold", ""));
        port.set_tier(Port(relay(tier.ports.s3, link.clone())), &["STANDARD_IA"]);
        store.ok(in_class("STANDARD_IA", put("/hot/source", content.clone())));
        port.run_pass("hot");
        wait_for("the transition", || (port.tiered("objects") == 1).then_some(()));
        let rig = Self { store, link, content, _tier: tier };
        rig.set_link(Link::Slow);
        rig
    }

    fn set_link(&self, link: Link) {
        *self.link.lock().expect("no panic") = link;
    }

    fn send(&self, request: &[u8]) -> Connection {
        let mut connection = Connection::open_to(self.store.ports.s3);
        connection.write(request);
        connection
    }
}

fn copy_to(target: &str) -> Request {
    put(target, "").with("x-amz-copy-source", "/hot/source")
}

/// Reads an early response up to its first space, and returns its head.
fn early_head(connection: &mut Connection) -> Response {
    // The method HEAD leaves the body unread.
    let head = connection.response("HEAD").expect(200);
    assert_eq!(connection.chunk().expect("a declaration"), stria_s3::xml::DECLARATION);
    assert_eq!(connection.chunk().expect("a space"), b" ");
    head
}

fn document(connection: &mut Connection) -> String {
    let rest: Vec<u8> = std::iter::from_fn(|| connection.chunk()).flatten().collect();
    String::from_utf8(rest).expect("text").trim_start().to_owned()
}

#[test]
#[ignore = "slow: real timeouts"]
fn slow_copies_send_their_status_early_and_their_result_later() {
    let rig = Rig::start(&[]);
    rig.store.create_versioned("versioned");
    let id = rig.store.ok(post("/hot/parts?uploads", "")).element("UploadId").expect("an upload id");
    let old = String::from_utf8(copy_to("/hot/old").bytes()).expect("text").replace("HTTP/1.1", "HTTP/1.0");
    let mut old = rig.send(old.as_bytes());
    let mut versioned = rig.send(&copy_to("/versioned/copy").bytes());
    let mut object = rig.send(&copy_to("/hot/copy").with("x-amz-server-side-encryption", "AES256").bytes());
    let mut part = rig.send(&copy_to(&format!("/hot/parts?partNumber=1&uploadId={id}")).bytes());
    let mut abandoned = rig.send(&copy_to("/hot/abandoned").bytes());
    assert_eq!(early_head(&mut object).must("x-amz-server-side-encryption"), "AES256");
    early_head(&mut part);
    early_head(&mut abandoned);
    drop(abandoned);
    assert_eq!(early_head(&mut versioned).header("x-amz-version-id"), None);
    rig.set_link(Link::Fast);

    assert!(document(&mut object).starts_with("<CopyObjectResult"));
    object.write(&get("/hot/copy").bytes());
    object.response("GET").expect(200).expect_body(&rig.content);
    assert!(document(&mut part).starts_with("<CopyPartResult"));
    let version = elements(&document(&mut versioned), "VersionId").concat();
    assert_eq!(rig.store.version_of(head("/versioned/copy")), version);
    assert!(old.response("PUT").expect(200).header("content-length").is_some());
    wait_for("the abandoned copy", || (rig.store.send(head("/hot/abandoned")).status == 200).then_some(()));
}

#[test]
fn slow_copy_that_fails_ends_with_an_error_and_is_logged_as_one() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("requests");
    let rig = Rig::start(&["--request-log", log.to_str().expect("UTF-8"), "--request-log-format", "json"]);
    let mut connection = rig.send(&copy_to("/hot/copy").bytes());
    early_head(&mut connection);
    rig.set_link(Link::Broken);
    let error = document(&mut connection);
    assert!(error.starts_with("<Error><Code>ServiceUnavailable</Code>"), "{error}");
    connection.write(&head("/hot/copy").bytes());
    connection.response("HEAD").expect(404);
    let line = wait_for("the line of the copy", || {
        let text = std::fs::read_to_string(&log).ok()?;
        text.lines().find(|line| line.contains("CopyObject") && line.ends_with('}')).map(str::to_owned)
    });
    assert_eq!(request_log::read(&[line])[0]["status"], 503);
}

#[test]
fn slow_completion_sends_its_status_early_and_its_result_later() {
    let mut store = Store::new(Topology::Drive, &[]);
    let flushes = FlushGate::install(&mut store.setup, store.folder.path());
    store.restart();
    store.ok(put("/slow", ""));
    let id = store.ok(post("/slow/key?uploads", "")).element("UploadId").expect("an upload id");
    let part = store.ok(put(&format!("/slow/key?partNumber=1&uploadId={id}"), "content"));

    flushes.close();
    let mut connection = Connection::open_to(store.ports.s3);
    connection.write(&complete("/slow/key", &id, &[(1, part.must("etag"))]).bytes());
    early_head(&mut connection);
    flushes.open();
    let result = document(&mut connection);
    assert!(result.starts_with("<CompleteMultipartUploadResult"), "{result}");
    connection.write(&get("/slow/key").bytes());
    connection.response("GET").expect(200).expect_body(b"content");
}
