//! One connection of the soak test. It repeats the requests that a fault has interrupted, and
//! verifies bodies as they arrive.

use std::{
    io,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use stria_bench::{
    Content,
    http::{BodySink, Request},
};

use super::{Soak, lock};
use crate::{
    client::{Client, Response, elements},
    faults::ensure,
};

/// The time without progress after which a request is abandoned. It is longer than any pause of the
/// server, which would otherwise execute abandoned writes after later ones.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The run fails if a request keeps failing for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The errors that SDKs retry.
const TRANSIENT_CODES: [&str; 4] = ["InternalError", "RequestTimeout", "ServiceUnavailable", "SlowDown"];

/// A connection to the server of a run.
pub(super) struct Session<'s> {
    pub soak: &'s Soak,
    client: Client,
    /// The time of the first failure since the last response.
    failing_since: Option<Instant>,
}

/// The result of a GET.
pub(super) struct Reading {
    /// The response. A successful one has no body.
    pub response: Response,
    /// Whether the object has the expected bytes, or is absent as expected.
    pub is_expected: bool,
}

impl Reading {
    /// Returns the response, or fails if it is not the expected one.
    pub fn verified(self, target: &str) -> io::Result<Response> {
        ensure(self.is_expected, || {
            format!("GET {target} contradicts the acknowledged writes: {}", describe(&self.response))
        })?;
        Ok(self.response)
    }
}

fn describe(response: &Response) -> String {
    format!("status {} {}", response.status, String::from_utf8_lossy(&response.body))
}

/// Returns the text of the first element `name` in the body of a response.
pub(super) fn element(response: &Response, name: &str) -> Option<String> {
    let text = std::str::from_utf8(&response.body).ok().filter(|text| !text.is_empty())?;
    elements(text, name).next().map(str::to_owned)
}

/// Returns a response unless it is an error. A slow copy or completion may fail with status 200.
pub(super) fn successful(request: &Request<'_>, response: Response) -> io::Result<Response> {
    ensure(response.is_success() && element(&response, "Code").is_none(), || {
        format!("{} {}: {}", request.method, request.target, describe(&response))
    })?;
    Ok(response)
}

fn is_transient(response: &Response) -> bool {
    response.status == 503
        || element(response, "Code").is_some_and(|code| TRANSIENT_CODES.contains(&code.as_str()))
}

/// Returns the bytes `range` of `content`.
pub(super) fn slice(content: &Content, range: &Range<u64>) -> Content {
    let mut rest = content.clone();
    let _before = rest.split_to(range.start);
    rest.split_to(range.end - range.start)
}

impl<'s> Session<'s> {
    pub fn new(soak: &'s Soak) -> Self {
        let client = Client::new(soak.subject.setup.listen).within(REQUEST_TIMEOUT);
        Self { soak, client, failing_since: None }
    }

    /// Sends a request once. Returns `None` if its outcome is unknown, and it should be repeated.
    pub fn attempt(
        &mut self,
        request: &Request<'_>,
        sink: Option<BodySink<'_>>,
    ) -> io::Result<Option<Response>> {
        self.soak.check()?;
        let problem = match self.client.send(request, sink) {
            Ok(response) if !is_transient(&response) => {
                self.failing_since = None;
                lock(&self.soak.statistics).answered += 1;
                return Ok(Some(response));
            }
            Ok(response) => describe(&response),
            Err(error) => error.to_string(),
        };
        lock(&self.soak.statistics).repeated += 1;
        let message = format!("{} {}: {problem}", request.method, request.target);
        if self.failing_since.is_none() && problem.contains("InternalError") {
            self.soak.say(&message);
        }
        let outage = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        ensure(outage < OUTAGE_MAX, || format!("no success for {outage:.0?}: {message}"))?;
        thread::sleep(RETRY_PAUSE);
        Ok(None)
    }

    /// Repeats a request until its outcome is known, which must be success.
    pub fn send(&mut self, request: &Request<'_>) -> io::Result<Response> {
        loop {
            if let Some(response) = self.attempt(request, None)? {
                return successful(request, response);
            }
        }
    }

    /// Like [`Self::send`], for a request without further headers.
    pub fn call(&mut self, method: &str, target: &str, body: &[u8]) -> io::Result<Response> {
        self.send(&Request { method, target, headers: &[], body: &[body] })
    }

    /// Like [`Self::send`], for a PUT of generated content.
    pub fn put(&mut self, target: &str, content: Content) -> io::Result<Response> {
        let pieces: Vec<&[u8]> = content.collect();
        self.send(&Request { method: "PUT", target, headers: &[], body: &pieces })
    }

    /// Returns one page of a listing.
    pub fn list(&mut self, target: &str) -> io::Result<String> {
        String::from_utf8(self.call("GET", target, b"")?.body).map_err(io::Error::other)
    }

    /// Starts a multipart upload, and returns its id.
    pub fn create_upload(&mut self, target: &str) -> io::Result<String> {
        let response = self.call("POST", &format!("{target}?uploads"), b"")?;
        element(&response, "UploadId").ok_or_else(|| io::Error::other(format!("{target}: no upload id")))
    }

    /// Reads an object and compares it with `expected`, which is `None` if it should not exist.
    pub fn read(&mut self, target: &str, expected: Option<&Content>) -> io::Result<Reading> {
        self.compare(&Request { method: "GET", target, ..Request::default() }, expected)
    }

    /// Verifies a range of an object, which must not be empty. `whole` is the object's content.
    pub fn verify_range(&mut self, target: &str, whole: &Content, range: &Range<u64>) -> io::Result<()> {
        let bytes = format!("bytes={}-{}", range.start, range.end - 1);
        let request = Request { method: "GET", target, headers: &[("range", &bytes)], body: &[] };
        let reading = self.compare(&request, Some(&slice(whole, range)))?;
        reading.verified(&format!("{target} ({bytes})")).map(drop)
    }

    fn compare(&mut self, request: &Request<'_>, expected: Option<&Content>) -> io::Result<Reading> {
        loop {
            let mut rest = expected.cloned().unwrap_or_else(|| Content::of("", 0));
            let mut is_equal = true;
            let mut verify = |bytes: &[u8]| is_equal &= rest.verify(bytes);
            let response = self.attempt(request, Some(&mut verify))?;
            // Wrong bytes count even if the response has broken off afterwards.
            if response.is_none() && is_equal {
                continue;
            }
            let response = response.unwrap_or_default();
            let is_expected = match expected {
                Some(_) => response.is_success() && is_equal && rest.remaining() == 0,
                None => response.status == 404,
            };
            return Ok(Reading { response, is_expected });
        }
    }
}
