//! Background transfers send further requests while an earlier one has no response.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    thread,
};

use stria_harness::{
    server::Topology,
    store::{ROOT, Store},
    tier::{Port, in_class, restore},
    *,
};

use super::replication::{MARKERS, rule};

fn start() -> (Store, Store) {
    let store = Store::start_in(Topology::Drive, &["--bucket-pgs", "1", "--memory", "4G"]);
    (store, Store::start_in(Topology::Drive, &[]))
}

/// Relays the S3 API of the port `to`, and returns the relay's port. Each request is held until
/// `may_pass` accepts its head.
fn relay(to: u16, may_pass: fn(&str) -> bool) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || forward(client, to, may_pass));
        }
    });
    port
}

fn forward(mut client: TcpStream, to: u16, may_pass: fn(&str) -> bool) -> io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let lines = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head = String::from_iter(lines.map(|line| line + "\r\n"));
    if head.contains(" /-/") {
        return client.write_all(b"HTTP/1.1 404 x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    }
    wait_for("a later request", || may_pass(&head).then_some(()));
    let mut server = TcpStream::connect(("127.0.0.1", to))?;
    write!(server, "{head}connection: close\r\n\r\n")?;
    let mut upstream = server.try_clone()?;
    thread::spawn(move || io::copy(&mut reader, &mut upstream));
    io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Both)
}

#[test]
fn parts_of_a_replica_are_sent_concurrently() {
    static HAS_SECOND: AtomicBool = AtomicBool::new(false);
    let (store, far) = start();
    let port = relay(far.ports.s3, |head| {
        let is_first = head.contains("partNumber=1&");
        HAS_SECOND.fetch_or(head.contains("partNumber=") && !is_first, SeqCst) || !is_first
    });
    far.create_versioned("copy");
    store.create_versioned("docs");
    store.run(&format!(
        "remote add far s3+http://127.0.0.1:{port} --remote-access-key {} --remote-secret-key {}",
        ROOT.0, ROOT.1
    ));
    store.ok(rule("docs", "far::copy", "", MARKERS));
    let content = store.upload_in_parts(post("/docs/k?uploads", ""));
    store.drain();
    far.ok(get("/copy/k")).expect_body(&content);
    assert!(HAS_SECOND.load(SeqCst));
}

#[test]
fn the_next_segment_is_uploaded_while_one_is_checked() {
    static UPLOADS: AtomicUsize = AtomicUsize::new(0);
    let (store, far) = start();
    // The first check waits for its own data and index, and for the data of the second segment.
    let tier = relay(far.ports.s3, |head| {
        let is_of_segment = head.contains(".seg HTTP/") || head.contains(".json HTTP/");
        let uploads = UPLOADS.fetch_add(usize::from(is_of_segment && head.starts_with("PUT")), SeqCst);
        uploads >= 3 || !is_of_segment || !head.starts_with("HEAD")
    });
    let port = Port(store.ports.s3);
    let classes = ["STANDARD_IA", "GLACIER_IR"];
    far.ok(put("/cold", ""));
    store.ok(put("/hot", ""));
    port.set_tier(Port(tier), &classes);
    // One pass must find both objects.
    store.ok(post("/-/v1/remotes/far/pause", ""));
    port.run_pass("hot");
    for class in classes {
        store.ok(in_class(class, put(&format!("/hot/{class}"), body(50_000, 1))));
    }
    store.ok(post("/-/v1/remotes/far/resume", ""));
    port.run_pass("hot");
    assert_eq!(port.tiered("objects"), 2);
    for class in classes {
        port.expect_content(&format!("/hot/{class}"), &body(50_000, 1));
    }
}

#[test]
fn a_restore_reads_ahead() {
    static HOLDS_FIRST: AtomicBool = AtomicBool::new(false);
    let (store, far) = start();
    let tier = relay(far.ports.s3, |head| {
        let is_first = head.contains("bytes=0-");
        if head.contains("bytes=") && !is_first {
            HOLDS_FIRST.store(false, SeqCst);
        }
        !is_first || !HOLDS_FIRST.load(SeqCst)
    });
    let port = Port(store.ports.s3);
    let content = body(5 << 20, 1);
    far.ok(put("/cold", ""));
    store.ok(put("/hot", ""));
    port.set_tier(Port(tier), &["GLACIER"]);
    store.ok(in_class("GLACIER", put("/hot/k", content.clone())));
    port.run_pass("hot");
    assert_eq!(port.tiered("objects"), 1);
    HOLDS_FIRST.store(true, SeqCst);
    store.send(restore("/hot/k", 1)).expect(202);
    wait_for("the restore", || port.is_restored("/hot/k").then_some(()));
    port.expect_content("/hot/k", &content);
}
