//! A keep-alive connection that sends one signed request at a time.

use std::{
    cell::RefCell,
    future::poll_fn,
    io::{self, IoSlice, Write},
    net::IpAddr,
    pin::Pin,
    task::{Poll, ready},
    time::{Duration, SystemTime},
};

use aws_lc_rs::digest;
use stria_sigv4::{HeadSigner, sign::Signer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{BodySink, Endpoint, Response, endpoint::Stream, response::Parser};

const RECEIVE_BUFFER_BYTES: usize = 256 << 10;

thread_local! {
    /// All connections of a thread receive into one buffer, which therefore stays in the CPU cache.
    static RECEIVE_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; RECEIVE_BUFFER_BYTES]);
}

/// Whether the signature of a request covers its body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Payload {
    /// The request declares `UNSIGNED-PAYLOAD`.
    #[default]
    Unsigned,
    /// The request has the SHA-256 of its body, which both sides compute.
    Signed,
}

/// A request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// The method, in upper case.
    pub method: &'a str,
    /// The path and query, percent-encoded.
    pub target: &'a str,
    /// Up to three additional signed headers, with names in lower case.
    pub headers: &'a [(&'a str, &'a str)],
    /// The pieces of the body.
    pub body: &'a [&'a [u8]],
}

/// A connection to one endpoint. It connects when first used, and again after a failure.
pub struct Connection {
    /// The longest wait for the server to accept the connection, take bytes or send bytes.
    pub timeout: Duration,
    /// The local address to connect from; `None` lets the kernel choose.
    pub source: Option<IpAddr>,
    /// Whether signatures cover bodies.
    pub payload: Payload,
    endpoint: Endpoint,
    signer: HeadSigner,
    stream: Option<Box<dyn Stream>>,
    head: Vec<u8>,
    response: Response,
}

impl Connection {
    /// Creates a connection without connecting yet.
    #[must_use]
    pub fn new(endpoint: Endpoint, signer: &Signer<'_>, timeout: Duration) -> Self {
        Self {
            timeout,
            source: None,
            payload: Payload::default(),
            endpoint,
            signer: HeadSigner::new(signer),
            stream: None,
            head: Vec::new(),
            response: Response::default(),
        }
    }

    /// Closes the connection. The next request opens a new one.
    pub fn close(&mut self) {
        self.stream = None;
    }

    /// Returns the signed head of `request`, declaring a body of `body_bytes` bytes.
    ///
    /// # Errors
    /// If the target cannot be decoded.
    pub fn signed_head(&mut self, request: &Request<'_>, body_bytes: usize) -> io::Result<&[u8]> {
        let mut hex = const_hex::Buffer::<32>::new();
        let payload_hash = match self.payload {
            Payload::Unsigned => "UNSIGNED-PAYLOAD",
            Payload::Signed => {
                let mut hash = digest::Context::new(&digest::SHA256);
                request.body.iter().for_each(|piece| hash.update(piece));
                &*hex.format_slice(hash.finish())
            }
        };
        self.head.clear();
        for text in [request.method, " ", request.target, " HTTP/1.1\r\n"] {
            self.head.extend_from_slice(text.as_bytes());
        }
        let mut headers = [("host", self.endpoint.authority()); 4];
        let headers = &mut headers[..=request.headers.len()];
        headers[1..].copy_from_slice(request.headers);
        let unix_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs());
        self.signer
            .write_headers((request.method, request.target), headers, payload_hash, unix_s, &mut self.head)
            .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        if body_bytes > 0 || matches!(request.method, "PUT" | "POST") {
            write!(self.head, "content-length: {body_bytes}\r\n")?;
        }
        self.head.extend_from_slice(b"\r\n");
        Ok(&self.head)
    }

    /// Sends `request` and receives the whole response. The body of a successful response goes to
    /// `sink` if there is one.
    ///
    /// # Errors
    /// If the connection fails or times out, or the response is malformed. The connection is then
    /// closed, and the server may or may not have executed the request.
    pub async fn send(&mut self, request: &Request<'_>, sink: Option<BodySink<'_>>) -> io::Result<&Response> {
        self.signed_head(request, request.body.iter().map(|piece| piece.len()).sum())?;
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            // Boxed, because the TLS handshake would make every request's future large.
            None => within(self.timeout, Box::pin(self.endpoint.connect(self.source))).await?,
        };
        let sent = write(&mut stream, &self.head, request.body, self.timeout).await;
        // A server may reject a request before it has taken the whole body. Its response then takes
        // precedence over the failed write.
        let mut parser = Parser::new(&mut self.response, request.method == "HEAD", sink);
        if let Err(error) = read(&mut stream, &mut parser, self.timeout).await {
            return Err(sent.err().unwrap_or(error));
        }
        if sent.is_ok() && parser.keeps_alive {
            self.stream = Some(stream);
        }
        Ok(&self.response)
    }
}

async fn within<T>(timeout: Duration, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, io).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn write(
    stream: &mut Box<dyn Stream>,
    head: &[u8],
    body: &[&[u8]],
    timeout: Duration,
) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = [head].iter().chain(body).map(|piece| IoSlice::new(piece)).collect();
    let mut unsent = &mut slices[..];
    while !unsent.is_empty() {
        let write = poll_fn(|context| match &*unsent {
            [only] => Pin::new(&mut *stream).poll_write(context, only),
            several => Pin::new(&mut *stream).poll_write_vectored(context, several),
        });
        match within(timeout, write).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut unsent, written),
        }
    }
    within(timeout, poll_fn(|context| Pin::new(&mut *stream).poll_flush(context))).await
}

async fn read(
    stream: &mut Box<dyn Stream>,
    parser: &mut Parser<'_, '_>,
    timeout: Duration,
) -> io::Result<()> {
    loop {
        let receive = poll_fn(|context| {
            RECEIVE_BUFFER.with_borrow_mut(|buffer| {
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer))?;
                Poll::Ready(parser.feed(buffer.filled()))
            })
        });
        if within(timeout, receive).await? {
            return Ok(());
        }
    }
}
