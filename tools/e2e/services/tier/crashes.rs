//! Kills the server before each request to its tier arrives, and before each response does.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::SeqCst},
    },
    thread,
};

use super::{MIB, Port, in_class, restore, text};
use crate::{
    services::{external::ExternalServer, store::Store},
    support::client::*,
};

/// A TCP relay that passes on a limited number of requests and responses, and swallows the rest.
struct Tripwire {
    port: Port,
    /// The messages that may still pass. It is negative once one was swallowed.
    budget: Arc<AtomicI64>,
}

impl Tripwire {
    fn start(to: Port) -> Self {
        let (listener, budget) =
            (TcpListener::bind("127.0.0.1:0").expect("a port"), Arc::new(AtomicI64::new(i64::MAX)));
        let relay =
            Self { port: Port(listener.local_addr().expect("an address").port()), budget: budget.clone() };
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let (far, was_request) = (
                    TcpStream::connect(("127.0.0.1", to.0)).expect("the tier"),
                    Arc::new(AtomicBool::new(false)),
                );
                for (from, to, is_request) in [(&near, &far, true), (&far, &near, false)] {
                    let [from, to] = [from, to].map(|stream| stream.try_clone().expect("a descriptor"));
                    let (budget, was_request) = (budget.clone(), was_request.clone());
                    // A message begins when the direction of the traffic changes.
                    let may_pass = move || {
                        was_request.swap(is_request, SeqCst) == is_request || budget.fetch_sub(1, SeqCst) > 0
                    };
                    thread::spawn(move || pass(from, to, may_pass));
                }
            }
        });
        relay
    }

    /// Lets the store get one message further in each life, until it is `done`. Returns the number
    /// of kills. `between` runs after each, while the tier is unreachable.
    fn crash_until(&self, store: &mut Store, is_done: impl Fn() -> bool, between: impl Fn()) -> i64 {
        for messages in 0..100 {
            store.kill();
            self.budget.store(messages, SeqCst);
            store.restart();
            wait_for("progress", || (self.budget.load(SeqCst) < 0 || is_done()).then_some(()));
            // The scrub that follows the work may have used up the messages.
            if is_done() {
                self.budget.store(i64::MAX, SeqCst);
                return messages;
            }
            between();
        }
        panic!("the work never ends");
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, may_pass: impl Fn() -> bool) {
    let (mut buffer, mut is_open) = (vec![0; 64 << 10], true);
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        is_open = is_open && may_pass() && to.write_all(&buffer[..bytes]).is_ok();
    }
    let _ = to.shutdown(Shutdown::Both);
}

fn transition_restore_and_delete(tier: Port) {
    let mut store = Store::start(&["--bucket-pgs", "1", "--tier-grace", "1s"]);
    let (port, wire, large) = (Port(store.ports.s3), Tripwire::start(tier), body(9 * MIB, 1));
    store.ok(put("/hot", ""));
    port.set_tier(wire.port, &["GLACIER"]);
    wire.budget.store(0, SeqCst);
    let objects = [("/hot/large", large), ("/hot/small", text(2000, 2))];
    objects
        .iter()
        .for_each(|(target, content)| drop(store.ok(in_class("GLACIER", put(target, content.clone())))));
    let overwrites = std::cell::Cell::new(0);
    let overwrite =
        || {
            drop(port.ok(in_class(
                "GLACIER",
                put("/hot/racing", text(100, overwrites.replace(overwrites.get() + 1))),
            )))
        };
    let kills = wire.crash_until(&mut store, || port.tiered("objects") == 3, overwrite);
    assert!(
        kills >= 12,
        "a multipart upload, its check and the index take six requests, not {kills} messages"
    );

    let objects = [&objects[..], &[("/hot/racing", text(100, overwrites.get() - 1))]].concat();
    wire.budget.store(0, SeqCst);
    objects.iter().for_each(|(target, _)| drop(store.send(restore(target, 1)).expect(202)));
    assert!(
        wire.crash_until(&mut store, || objects.iter().all(|(target, _)| port.is_restored(target)), || {})
            >= 2
    );
    objects.iter().for_each(|(target, content)| port.expect_content(target, content));

    wire.budget.store(0, SeqCst);
    objects.iter().for_each(|(target, _)| drop(store.ok(delete(target))));
    assert!(wire.crash_until(&mut store, || port.tiered("segments") == 0, || {}) >= 4);
    assert_eq!(tier.cold_keys(), [""; 0]);
}

#[test]
fn crashes_at_every_step_lose_and_leak_nothing() {
    let tier = Store::start(&[]);
    tier.ok(put("/cold", ""));
    transition_restore_and_delete(Port(tier.ports.s3));
}

#[test]
#[ignore = "needs the program minio"]
fn crashes_at_every_step_lose_and_leak_nothing_in_minio() {
    let folder = tempfile::tempdir().expect("a directory");
    let minio = ExternalServer::minio(folder.path());
    transition_restore_and_delete(Port(minio.port));
}
