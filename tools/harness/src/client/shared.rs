//! Calls to the server that most tests share.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::{Connection, Request, Response, get, put, server};

pub trait SendToShared {
    /// Sends the request to the shared server over a new connection.
    fn send(&self) -> Response;

    /// Sends the request to the shared server; the test fails if the response has another status.
    #[track_caller]
    fn expect(&self, status: u16) -> Response {
        self.send().expect(status)
    }

    /// Sends the request to the shared server; the test fails if the response is not this error.
    #[track_caller]
    fn expect_error(&self, status: u16, code: &str) -> Response {
        self.send().expect_error(status, code)
    }
}

impl SendToShared for Request {
    fn send(&self) -> Response {
        self.send_to(server::shared())
    }
}

pub trait OpenToShared {
    /// Connects to the shared server.
    fn open() -> Self;
}

impl OpenToShared for Connection {
    fn open() -> Self {
        Self::open_to(server::shared())
    }
}

/// Creates a bucket of this name on the shared server, and returns its path, `/name`.
#[track_caller]
pub fn bucket(name: &str) -> String {
    put(&format!("/{name}"), "").expect(200);
    format!("/{name}")
}

/// Checks that the shared server still serves requests. Every test that sends it bad input ends
/// with this.
#[track_caller]
pub fn still_serves() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let target = &format!("/still-serves/{}", CALLS.fetch_add(1, Ordering::Relaxed));
    put("/still-serves", "").expect(200);
    // Use several connections to reach both cores.
    for i in 0..8u8 {
        put(target, [i; 100]).expect(200);
        get(target).expect(200).expect_body(&[i; 100]);
    }
}
