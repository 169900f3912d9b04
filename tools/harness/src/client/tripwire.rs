//! Stops the traffic between a store and its tier at a chosen message.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

/// A TCP relay that passes on a limited number of requests and responses, and swallows the rest.
/// Reads of the owner's marker always pass, because each poll of the tier's status causes one.
pub struct Tripwire {
    pub port: u16,
    /// The messages that may still pass. It is negative once one was swallowed.
    pub budget: Arc<AtomicI64>,
    /// While this is set, PUT requests wait in the relay.
    pub stalls_uploads: Arc<AtomicBool>,
    /// Whether a PUT request has had to wait.
    pub has_stalled: Arc<AtomicBool>,
}

impl Tripwire {
    pub fn start(to: u16) -> Self {
        let (listener, budget) =
            (TcpListener::bind("127.0.0.1:0").expect("a port"), Arc::new(AtomicI64::new(i64::MAX)));
        let (stalls_uploads, has_stalled) = <(Arc<AtomicBool>, Arc<AtomicBool>)>::default();
        let relay = Self {
            port: listener.local_addr().expect("an address").port(),
            budget: budget.clone(),
            stalls_uploads: stalls_uploads.clone(),
            has_stalled: has_stalled.clone(),
        };
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let (far, was_request) = (
                    TcpStream::connect(("127.0.0.1", to)).expect("the tier"),
                    Arc::new(AtomicBool::new(false)),
                );
                let is_marker = Arc::new(AtomicBool::new(false));
                for (from, to, is_request) in [(&near, &far, true), (&far, &near, false)] {
                    let [from, to] = [from, to].map(|stream| stream.try_clone().expect("a descriptor"));
                    let (budget, was_request, is_marker) =
                        (budget.clone(), was_request.clone(), is_marker.clone());
                    let (stalls_uploads, has_stalled) = (stalls_uploads.clone(), has_stalled.clone());
                    // A message begins when the direction of the traffic changes.
                    let may_pass = move |bytes: &[u8]| {
                        if was_request.swap(is_request, SeqCst) == is_request {
                            return true;
                        }
                        if is_request {
                            let head = String::from_utf8_lossy(bytes);
                            is_marker
                                .store(head.starts_with("GET ") && head.contains(".owner HTTP/"), SeqCst);
                            while head.starts_with("PUT ") && stalls_uploads.load(SeqCst) {
                                has_stalled.store(true, SeqCst);
                                thread::sleep(Duration::from_millis(10));
                            }
                        }
                        is_marker.load(SeqCst) || budget.fetch_sub(1, SeqCst) > 0
                    };
                    thread::spawn(move || pass(from, to, may_pass));
                }
            }
        });
        relay
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, may_pass: impl Fn(&[u8]) -> bool) {
    let (mut buffer, mut is_open) = (vec![0; 64 << 10], true);
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        is_open = is_open && may_pass(&buffer[..bytes]) && to.write_all(&buffer[..bytes]).is_ok();
    }
    let _ = to.shutdown(Shutdown::Both);
}
