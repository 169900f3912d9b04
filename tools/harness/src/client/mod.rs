//! An S3 client that can also send malformed requests, and parses responses strictly. The modules
//! hold the other support code of the end-to-end tests: servers under test, requests and fakes.
//!
//! Invariant: a response is complete or the test fails, and no read outlasts its timeout.

#![allow(missing_docs, clippy::pedantic, reason = "test support, which reports a fault by panicking")]
#![allow(clippy::new_without_default, reason = "these constructors reserve ports and directories")]

pub mod cluster;
pub mod deadline;
pub mod discovery;
pub mod drives;
pub mod external;
pub mod faults;
pub mod form;
pub mod hosts;
pub mod iam;
pub mod ledger;
pub mod minio_admin;
pub mod multipart;
pub mod oidc;
pub mod requester;
pub mod scripted;
pub mod select;
pub mod server;
mod shared;
pub mod sites;
pub mod store;
pub mod tier;
pub mod tls;
pub mod tripwire;
pub mod volumes;
pub mod webhook;

use std::{
    io::{self, Read, Write},
    net::{IpAddr, TcpStream},
    time::{Duration, Instant, SystemTime},
};

use rustls::ClientConnection;
use stria_s3::checksum::{Algorithm, Hasher};
use stria_sigv4::sign::{Request as Signable, Seed, Signer, StreamEncoder};

pub use self::shared::{OpenToShared, SendToShared, bucket, still_serves};
use crate::{ACCESS_KEY, SECRET_KEY};

const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(200);
/// Size of the chunks of `aws-chunked` bodies.
pub const CHUNK_BYTES: usize = 64 << 10;

/// Unwraps a result of the harness, whose errors contain logs that `expect` would escape.
#[track_caller]
pub fn must<T>(result: io::Result<T>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

pub fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs()
}

/// Polls `found` until it returns a value. Fails the test on timeout.
#[track_caller]
pub fn wait_for<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(begun.elapsed() < TIMEOUT, "no {what} after {TIMEOUT:?}");
        // Short waits end promptly, and long ones leave the CPU to the servers.
        std::thread::sleep((begun.elapsed() / 10).clamp(POLL_MIN, POLL_MAX));
    }
}

pub fn signer() -> Signer<'static> {
    Signer {
        access_key: ACCESS_KEY,
        secret: SECRET_KEY,
        region: "us-east-1",
        service: "s3",
        session_token: None,
    }
}

/// Temporary credentials. They live as long as the tests, because requests borrow them.
#[derive(Clone, Copy)]
pub struct TemporaryKey {
    pub access_key: &'static str,
    pub secret: &'static str,
    pub token: &'static str,
}

impl TemporaryKey {
    /// The credentials in a response of STS.
    pub fn of(response: &Response) -> Self {
        let part = |name| &*response.element(name).expect("the response has it").leak();
        Self { access_key: part("AccessKeyId"), secret: part("SecretAccessKey"), token: part("SessionToken") }
    }
}

/// How a request protects its body: the five kinds of value that `x-amz-content-sha256` can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    Sha256,
    Unsigned,
    Chunks,
    ChunksTrailer(Algorithm),
    UnsignedChunksTrailer(Algorithm),
}

/// A request being put together.
#[derive(Clone)]
pub struct Request {
    pub method: &'static str,
    pub path: String,
    pub query: String,
    pub headers: Vec<(String, String)>,
    pub unsigned_headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    pub payload: Payload,
    pub signer: Signer<'static>,
    pub unix_s: u64,
    pub send_length: bool,
}

/// A request without headers and body. `target` is path and query, percent-encoded as they are
/// sent.
pub fn request(method: &'static str, target: &str) -> Request {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    Request {
        method,
        path: path.into(),
        query: query.into(),
        headers: Vec::new(),
        unsigned_headers: Vec::new(),
        body: Vec::new(),
        payload: Payload::Sha256,
        signer: signer(),
        unix_s: now(),
        send_length: true,
    }
}

pub fn get(target: &str) -> Request {
    request("GET", target)
}

pub fn head(target: &str) -> Request {
    request("HEAD", target)
}

pub fn delete(target: &str) -> Request {
    request("DELETE", target)
}

pub fn put(target: &str, body: impl Into<Vec<u8>>) -> Request {
    request("PUT", target).body(body)
}

pub fn post(target: &str, body: impl Into<Vec<u8>>) -> Request {
    request("POST", target).body(body)
}

impl Request {
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Adds a header line that the signature does not cover.
    pub fn unsigned(mut self, name: &str, value: &str) -> Self {
        self.unsigned_headers.push((name.into(), value.into()));
        self
    }

    /// Signs the request with this access key and secret instead of the operator's.
    pub fn by(mut self, access_key: &'static str, secret: &'static str) -> Self {
        self.signer.access_key = access_key;
        self.signer.secret = secret;
        self
    }

    /// Signs with temporary credentials.
    pub fn by_session(mut self, key: &TemporaryKey) -> Self {
        self.signer.session_token = Some(key.token);
        self.by(key.access_key, key.secret)
    }

    pub fn payload(mut self, payload: Payload) -> Self {
        self.payload = payload;
        self
    }

    /// Head and body of the request as they are sent, in one piece.
    pub fn bytes(&self) -> Vec<u8> {
        let (mut out, body) = self.parts();
        out.extend_from_slice(&body);
        out
    }

    /// Head and body of the request as they are sent, separately.
    pub fn parts(&self) -> (Vec<u8>, Vec<u8>) {
        let mut headers = self.headers.clone();
        if !headers.iter().any(|(name, _)| name == "host") {
            headers.push(("host".into(), "127.0.0.1".into()));
        }
        let hash = match self.payload {
            Payload::Sha256 => hex(Hasher::of(Algorithm::Sha256, &self.body).digest.as_bytes()),
            Payload::Unsigned => "UNSIGNED-PAYLOAD".into(),
            Payload::Chunks => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD".into(),
            Payload::ChunksTrailer(_) => "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER".into(),
            Payload::UnsignedChunksTrailer(_) => "STREAMING-UNSIGNED-PAYLOAD-TRAILER".into(),
        };
        if !matches!(self.payload, Payload::Sha256 | Payload::Unsigned) {
            headers.push(("x-amz-decoded-content-length".into(), self.body.len().to_string()));
            headers.push(("content-encoding".into(), "aws-chunked".into()));
        }
        if let Payload::ChunksTrailer(algorithm) | Payload::UnsignedChunksTrailer(algorithm) = self.payload {
            headers.push(("x-amz-trailer".into(), algorithm.header().to_ascii_lowercase()));
        }
        let mut signable = Signable { method: self.method, path: &self.path, query: &self.query, headers };
        let seed = self.signer.sign(&mut signable, &hash, self.unix_s).expect("a decodable target");
        let body = self.framed(&seed);
        let mut out = start_line(self);
        for (name, value) in signable.headers.iter().chain(&self.unsigned_headers) {
            out.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
        }
        if self.send_length && (!body.is_empty() || matches!(self.method, "PUT" | "POST")) {
            out.extend_from_slice(format!("content-length: {}\r\n", body.len()).as_bytes());
        }
        out.extend_from_slice(b"\r\n");
        (out, body)
    }

    /// Sends the request without a signature.
    pub fn send_anonymously_to(&self, port: u16) -> Response {
        let (head, body) = self.unsigned_parts();
        let mut connection = Connection::open_to(port);
        connection.write(&[head, body].concat());
        connection.response(self.method)
    }

    /// Head and body of the request without a signature, separately.
    pub fn unsigned_parts(&self) -> (Vec<u8>, Vec<u8>) {
        let mut out = start_line(self);
        if !self.headers.iter().any(|(name, _)| name == "host") {
            out.extend_from_slice(b"host: 127.0.0.1\r\n");
        }
        for (name, value) in self.headers.iter().chain(&self.unsigned_headers) {
            out.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
        }
        out.extend_from_slice(format!("content-length: {}\r\n\r\n", self.body.len()).as_bytes());
        (out, self.body.clone())
    }

    /// The same request as a presigned URL and the headers that have to come with it.
    pub fn presigned(&self) -> Self {
        let mut headers = self.headers.clone();
        headers.retain(|(name, _)| name == "host" || name.starts_with("x-amz-"));
        if !headers.iter().any(|(name, _)| name == "host") {
            headers.push(("host".into(), "127.0.0.1".into()));
        }
        let signable = Signable { method: self.method, path: &self.path, query: &self.query, headers };
        let query = self.signer.presign(&signable, 600, self.unix_s).expect("a decodable target");
        Self { query, ..self.clone() }
    }

    fn framed(&self, seed: &Seed) -> Vec<u8> {
        let mut encoder = match self.payload {
            Payload::Sha256 | Payload::Unsigned => return self.body.clone(),
            Payload::UnsignedChunksTrailer(_) => StreamEncoder::unsigned(),
            Payload::Chunks | Payload::ChunksTrailer(_) => StreamEncoder::signed(seed),
        };
        let mut out = Vec::new();
        for chunk in self.body.chunks(CHUNK_BYTES) {
            encoder.chunk(chunk, &mut out);
        }
        match self.payload {
            Payload::ChunksTrailer(algorithm) | Payload::UnsignedChunksTrailer(algorithm) => {
                let value = Hasher::of(algorithm, &self.body).to_base64();
                let name = algorithm.header().to_ascii_lowercase();
                encoder.finish_with_trailers(&[(&name, &value)], &mut out);
            }
            _ => encoder.finish(&mut out),
        }
        out
    }

    /// Signs the request for the admin port, which accepts each command's signature only once.
    pub fn for_admin(mut self) -> Self {
        self.signer.service = stria_api::SERVICE;
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set");
        self.with("x-stria-nonce", &now.as_nanos().to_string())
    }

    /// Sends the request to the server on this port over a new connection. Repeats it while the
    /// host has no metadata lease, which a busy machine can cause at any time.
    pub fn send_to(&self, port: u16) -> Response {
        self.send_when_leased(|| Connection::open_to(port))
    }

    /// Like [`Self::send_to`], but also returns the refusal of a host without a lease.
    pub fn send_once_to(&self, port: u16) -> Response {
        self.exchange(Connection::open_to(port))
    }

    fn send_when_leased(&self, connect: impl Fn() -> Connection) -> Response {
        wait_for("metadata lease", || {
            Some(self.exchange(connect())).filter(|response| !response.is_lease_refusal(self.method))
        })
    }

    fn exchange(&self, mut connection: Connection) -> Response {
        connection.write(&self.bytes());
        connection.response(self.method)
    }

    /// Sends the head, and waits until the server has authorized it and asks for the body. The
    /// returned function sends the body.
    pub fn begin_at(self, port: u16) -> impl FnOnce() -> Response {
        let method = self.method;
        let (head, body) = self.unsigned("expect", "100-continue").parts();
        let mut connection = Connection::open_to(port);
        connection.write(&head);
        connection.response(method).expect(100);
        move || {
            connection.write(&body);
            connection.response(method)
        }
    }
}

fn start_line(request: &Request) -> Vec<u8> {
    let mark = if request.query.is_empty() { "" } else { "?" };
    format!("{} {}{mark}{} HTTP/1.1\r\n", request.method, request.path, request.query).into_bytes()
}

/// A response read to its end.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Response {
    /// Whether a host without a metadata lease has refused the request before executing it.
    fn is_lease_refusal(&self, method: &str) -> bool {
        const REASONS: [&str; 2] = ["This server reaches too few drives", "This server has no quorum"];
        if self.status != 503 {
            return false;
        }
        if method == "HEAD" {
            // There is no message, but a refusal closes the connection.
            return self.header("connection") == Some("close");
        }
        REASONS.into_iter().any(|reason| self.text().contains(reason))
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }

    #[track_caller]
    pub fn must(&self, name: &str) -> &str {
        self.header(name).unwrap_or_else(|| panic!("no header {name} in {:?}", self.headers))
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The text of the first XML element of this name.
    pub fn element(&self, name: &str) -> Option<String> {
        elements(&self.text(), name).into_iter().next()
    }

    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    #[track_caller]
    pub fn expect_error(self, status: u16, code: &str) -> Self {
        assert_eq!((self.status, self.element("Code").as_deref()), (status, Some(code)), "{}", self.text());
        self
    }

    #[track_caller]
    pub fn expect_body(self, body: &[u8]) -> Self {
        assert_eq!(self.body.len(), body.len(), "length of the body");
        assert!(self.body == body, "the body is another one of the same length");
        self
    }
}

/// The text of every XML element of this name, in order.
pub fn elements(xml: &str, name: &str) -> Vec<String> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(&open).skip(1).filter_map(|rest| Some(rest.split_once(&close)?.0.to_owned())).collect()
}

/// A connection to a server.
pub struct Connection {
    stream: TcpStream,
    /// The state of TLS, or `None` on a connection without TLS.
    tls: Option<ClientConnection>,
    buffer: Vec<u8>,
}

impl Connection {
    pub fn open_to(port: u16) -> Self {
        Self::over(TcpStream::connect(("127.0.0.1", port)).expect("the server listens"))
    }

    /// Returns `None` if the connection is refused or reset.
    pub fn try_open_to(port: u16) -> Option<Self> {
        TcpStream::connect(("127.0.0.1", port)).ok().map(Self::over)
    }

    /// Connects from this address, so that the server sees a client of its own.
    pub fn open_from(address: IpAddr, port: u16) -> Self {
        let connect = async {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind((address, 0).into())?;
            socket.connect(([127, 0, 0, 1], port).into()).await?.into_std()
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
        let stream = runtime.block_on(connect).expect("the server listens");
        stream.set_nonblocking(false).expect("a socket that waits");
        Self::over(stream)
    }

    fn over(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_nodelay(true).expect("no delay");
        Self { stream, tls: None, buffer: Vec::new() }
    }

    /// Waits until the server has read all bytes that were written.
    pub fn wait_until_read(&self) {
        let [ours, theirs] = [self.stream.local_addr(), self.stream.peer_addr()]
            .map(|address| format!(":{:04X}", address.expect("connected").port()));
        wait_for("empty socket queues", || {
            let table = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets");
            let is_empty = |local: &str, remote: &str| {
                let mut rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
                rows.any(|row| {
                    row[1].ends_with(local) && row[2].ends_with(remote) && row[4] == "00000000:00000000"
                })
            };
            (is_empty(&ours, &theirs) && is_empty(&theirs, &ours)).then_some(())
        });
    }

    /// Opens a connection with TLS.
    pub fn open_tls(port: u16, tls: ClientConnection) -> Self {
        Self { tls: Some(tls), ..Self::open_to(port) }
    }

    /// The state of TLS, such as the protocol that was negotiated.
    pub fn tls(&self) -> &ClientConnection {
        self.tls.as_ref().expect("a connection under TLS")
    }

    fn write_some(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        match &mut self.tls {
            None => self.stream.write_all(bytes),
            Some(tls) => {
                let mut stream = rustls::Stream::new(tls, &mut self.stream);
                stream.write_all(bytes).and_then(|()| stream.flush())
            }
        }
    }

    /// Writes all bytes. Errors are ignored, because the server may respond and close before it has
    /// read everything.
    pub fn write(&mut self, bytes: &[u8]) {
        let _ = self.write_some(bytes);
    }

    /// Writes all bytes; the test fails if the server closes the connection before.
    pub fn write_all(&mut self, bytes: &[u8]) {
        self.write_some(bytes).expect("the server takes what is sent, even when it has answered");
    }

    /// Ends TLS with `close_notify`, and sends `more` without TLS directly after it.
    pub fn send_close_notify_and(&mut self, more: &[u8]) {
        let tls = self.tls.as_mut().expect("a connection under TLS");
        tls.send_close_notify();
        let mut bytes = Vec::new();
        tls.write_tls(&mut bytes).expect("memory");
        bytes.extend_from_slice(more);
        self.stream.write_all(&bytes).expect("the server listens");
    }

    /// Shuts down the sending direction only, so that the server sees the end of the stream and can
    /// still respond.
    pub fn end_writing(&self) {
        let _ = self.stream.shutdown(std::net::Shutdown::Write);
    }

    fn fill(&mut self) -> bool {
        let mut piece = [0; 64 << 10];
        let received = loop {
            let received = match &mut self.tls {
                None => self.stream.read(&mut piece),
                Some(tls) => rustls::Stream::new(tls, &mut self.stream).read(&mut piece),
            };
            match received {
                // A signal interrupted the wait, so it begins again.
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                received => break received,
            }
        };
        match received {
            Ok(0) => false,
            Ok(bytes) => {
                self.buffer.extend_from_slice(&piece[..bytes]);
                true
            }
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => false,
            Err(error) => panic!("no answer: {error}"),
        }
    }

    /// Waits until the first bytes of a response have arrived, without consuming them.
    pub fn wait_for_response(&self) {
        self.stream.peek(&mut [0]).expect("a response");
    }

    /// Reads the next response, to a request of this method; the test fails if the server closes
    /// the connection instead.
    #[track_caller]
    pub fn response(&mut self, method: &str) -> Response {
        self.try_response(method).expect("a response, not a closed connection")
    }

    /// Reads the next response, or returns `None` when the server closed the connection without
    /// one.
    pub fn try_response(&mut self, method: &str) -> Option<Response> {
        let end = loop {
            match self.buffer.windows(4).position(|window| window == b"\r\n\r\n") {
                Some(at) => break at + 4,
                None if !self.fill() => {
                    assert!(
                        self.buffer.is_empty(),
                        "half a head: {:?}",
                        String::from_utf8_lossy(&self.buffer)
                    );
                    return None;
                }
                None => {}
            }
        };
        let text = String::from_utf8(self.buffer.drain(..end).collect()).expect("an ASCII head");
        let mut lines = text.trim_end().split("\r\n");
        let status = lines.next().expect("a status line").split(' ').nth(1).expect("a status");
        let status: u16 = status.parse().expect("a number");
        let headers: Vec<(String, String)> = lines
            .map(|line| line.split_once(": ").expect("a header line"))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let mut response = Response { status, headers, body: Vec::new() };
        if method != "HEAD" && status >= 200 && !matches!(status, 204 | 304) {
            response.body = match (response.header("content-length"), response.header("transfer-encoding")) {
                (Some(length), None) => self.take(length.parse().expect("a length")),
                (None, Some("chunked")) => self.all_chunks(),
                (None, None) if response.header("connection") == Some("close") => {
                    while self.fill() {}
                    std::mem::take(&mut self.buffer)
                }
                framing => panic!("a response framed by {framing:?}"),
            };
        }
        Some(response)
    }

    fn take(&mut self, length: usize) -> Vec<u8> {
        while self.buffer.len() < length {
            assert!(self.fill(), "{} of {length} bytes of the body, then the end", self.buffer.len());
        }
        let rest = self.buffer.split_off(length);
        std::mem::replace(&mut self.buffer, rest)
    }

    /// Reads a chunked body. An endless stream fails the test instead of blocking the suite.
    fn all_chunks(&mut self) -> Vec<u8> {
        let (deadline, mut body) = (now() + 300, Vec::new());
        while let Some(chunk) = self.chunk() {
            assert!(now() < deadline, "the response does not end");
            body.extend(chunk);
        }
        body
    }

    /// Reads the next chunk of a chunked body, or returns `None` after the last.
    pub fn chunk(&mut self) -> Option<Vec<u8>> {
        let mut line = String::new();
        while !line.ends_with("\r\n") {
            line.push(self.take(1)[0].into());
        }
        let chunk = self.take(usize::from_str_radix(line.trim_end(), 16).expect("a chunk size"));
        assert_eq!(self.take(2), b"\r\n");
        (!chunk.is_empty()).then_some(chunk)
    }

    /// Waits until the server sends something or closes the connection, and returns whether it
    /// closed.
    pub fn is_closed(&mut self) -> bool {
        self.buffer.is_empty() && !self.fill()
    }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub fn md5_hex(bytes: &[u8]) -> String {
    hex(Hasher::of(Algorithm::Md5, bytes).digest.as_bytes())
}

/// Pseudo-random bytes, always the same for the same `seed`.
pub fn body(bytes: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut out = vec![0; bytes.next_multiple_of(8)];
    // Without optimization, appending each word would cost several calls.
    for word in out.as_chunks_mut().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
    out.truncate(bytes);
    out
}
