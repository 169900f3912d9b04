//! A small S3 client over blocking sockets: one connection, one request at a time.
//!
//! Invariant: a response is returned only when its whole body has arrived; anything less is an
//! error. Any thread, one owner.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use stria_http::base64;
use stria_sigv4::sign::{Request, Signer};

/// Default timeout for the server to send or accept bytes.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Access key of the operator, which the tools give to their servers.
pub const ACCESS_KEY: &str = "stria";
/// Secret key of the operator.
pub const SECRET_KEY: &str = "secretsecret";

/// A response of the server.
#[derive(Debug)]
pub struct Response {
    /// HTTP status.
    pub status: u16,
    /// Status line and headers, as they arrived.
    pub head: String,
    /// The whole body.
    pub body: Vec<u8>,
}

impl Response {
    /// A header's value; `name` in lower case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (field, value) = line.split_once(':')?;
            field.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    /// Whether the status says that the request succeeded.
    #[must_use]
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// One connection to a server, made when first needed and again after it broke.
pub struct Client {
    address: SocketAddr,
    /// Source address; `None` lets the kernel choose.
    source: Option<IpAddr>,
    /// How long the client waits at most for the server to send or take bytes.
    timeout: Duration,
    /// The service for which requests are signed.
    service: &'static str,
    stream: Option<TcpStream>,
}

impl Client {
    /// A client of the server at this address, which need not run yet.
    #[must_use]
    pub fn new(address: SocketAddr) -> Self {
        Self { address, source: None, timeout: TIMEOUT, service: "s3", stream: None }
    }

    /// A client of the admin port at this address.
    #[must_use]
    pub fn of_admin(address: SocketAddr) -> Self {
        Self { service: "stria", ..Self::new(address) }
    }

    /// Sets another local source address, so that the server sees a different client.
    #[must_use]
    pub fn from(self, source: IpAddr) -> Self {
        Self { source: Some(source), ..self }
    }

    /// Sets the timeout for the server to send or accept bytes.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    fn connect(&self) -> io::Result<TcpStream> {
        let Some(source) = self.source else {
            return TcpStream::connect_timeout(&self.address, self.timeout);
        };
        // The standard library cannot choose the address from which it connects.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let stream = runtime.block_on(async {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind((source, 0).into())?;
            socket.connect(self.address).await?.into_std()
        })?;
        stream.set_nonblocking(false)?;
        Ok(stream)
    }

    /// Sends a signed request and reads the response; `target` is path and query, percent-encoded.
    ///
    /// # Errors
    /// When the connection fails. It is closed then, and whether the request was done is unknown.
    pub fn request(&mut self, method: &str, target: &str, body: &[u8]) -> io::Result<Response> {
        self.request_with(None, method, target, body)
    }

    /// [`Client::request`] with one more header.
    ///
    /// # Errors
    /// As `request`.
    pub fn request_with(
        &mut self,
        header: Option<(String, String)>,
        method: &str,
        target: &str,
        body: &[u8],
    ) -> io::Result<Response> {
        let head = self.signed_head(method, target, body.len(), header)?;
        let outcome = self.exchange(method, head.as_bytes(), body);
        match &outcome {
            Ok(response) if response.header("connection") != Some("close") => {}
            _ => self.stream = None,
        }
        outcome
    }

    /// The bytes of a signed request with the checksum of its body, which operations on many
    /// objects demand.
    ///
    /// # Errors
    /// When the target cannot be decoded.
    pub fn signed_request(&self, method: &str, target: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let sum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body);
        let sum = ("x-amz-checksum-sha256".to_owned(), base64::encode(sum.as_ref()));
        let mut bytes = self.signed_head(method, target, body.len(), Some(sum))?.into_bytes();
        bytes.extend_from_slice(body);
        Ok(bytes)
    }

    /// The head of a signed request, with one more header if that is given; the body is not part of
    /// the signature.
    ///
    /// # Errors
    /// When the target cannot be decoded.
    pub fn signed_head(
        &self,
        method: &str,
        target: &str,
        body_bytes: usize,
        header: Option<(String, String)>,
    ) -> io::Result<String> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let headers = [("host".into(), self.address.to_string())].into_iter().chain(header).collect();
        let mut request = Request { method, path, query, headers };
        let signer = Signer {
            access_key: ACCESS_KEY,
            secret: SECRET_KEY,
            region: "us-east-1",
            service: self.service,
            session_token: None,
        };
        let unix_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let signed = signer.sign(&mut request, "UNSIGNED-PAYLOAD", unix_s);
        signed.map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        let mut head = format!("{method} {target} HTTP/1.1\r\n");
        for (name, value) in &request.headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str(&format!("content-length: {body_bytes}\r\n\r\n"));
        Ok(head)
    }

    fn exchange(&mut self, method: &str, head: &[u8], body: &[u8]) -> io::Result<Response> {
        if self.stream.is_none() {
            let stream = self.connect()?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(self.timeout))?;
            stream.set_write_timeout(Some(self.timeout))?;
            self.stream = Some(stream);
        }
        let stream = self.stream.as_mut().expect("made above");
        // Head and small body are sent with one write, so that measurements show the server and not
        // delays between two packets of the client.
        let mut first = head.to_vec();
        let joined = body.len().min(64 << 10);
        first.extend_from_slice(&body[..joined]);
        let sent = stream.write_all(&first).and_then(|()| stream.write_all(&body[joined..]));
        // A server may reject a request before the whole body was sent. Its response then takes
        // precedence over the failed write.
        match read_response(stream, method == "HEAD") {
            Ok(response) => Ok(response),
            Err(error) => Err(sent.err().unwrap_or(error)),
        }
    }
}

fn read_response(stream: &mut TcpStream, is_head: bool) -> io::Result<Response> {
    let mut bytes = Vec::with_capacity(4096);
    let mut piece = vec![0; 64 << 10];
    let head_end = loop {
        if let Some(at) = bytes.windows(4).position(|four| four == b"\r\n\r\n") {
            break at + 4;
        }
        let got = stream.read(&mut piece)?;
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.extend_from_slice(&piece[..got]);
    };
    let body = bytes.split_off(head_end);
    let head = String::from_utf8(bytes).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
    let status = status.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
    let mut response = Response { status, head, body };
    let length: usize = response.header("content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
    if is_head {
        return Ok(response);
    }
    let have = response.body.len();
    response.body.resize(length.max(have), 0);
    stream.read_exact(&mut response.body[have..])?;
    Ok(response)
}

/// The text between `<name>` and `</name>`, each time it occurs.
pub fn elements<'x>(xml: &'x str, name: &'x str) -> impl Iterator<Item = &'x str> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    let mut rest = xml;
    std::iter::from_fn(move || {
        let start = rest.find(&open)? + open.len();
        let end = start + rest[start..].find(&close)?;
        let text = &rest[start..end];
        rest = &rest[end..];
        Some(text)
    })
}
