//! A connection to an endpoint that sends raw bytes and parses responses strictly.
//!
//! Invariant: a response is either complete or an error, and no read outlasts the timeout.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A response read to its end.
#[derive(Clone, Debug, Default)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    /// Whether `100 Continue` came before this response.
    pub continued: bool,
}

impl Response {
    /// The first value of the header `name`; `None` when the response does not have it.
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// A connection, with the bytes that were received and not used yet.
pub struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    /// Connects to `host:port`.
    pub fn open(address: &str) -> Result<Self, String> {
        let stream = TcpStream::connect(address).map_err(|error| format!("connect {address}: {error}"))?;
        let set =
            stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| stream.set_write_timeout(Some(TIMEOUT)));
        set.and_then(|()| stream.set_nodelay(true)).map_err(|error| error.to_string())?;
        Ok(Self { stream, buffer: Vec::new() })
    }

    /// Writes all bytes. Errors are ignored, because a server may respond and close before it has
    /// read everything.
    pub fn write(&mut self, bytes: &[u8]) {
        let _ = self.stream.write_all(bytes);
    }

    /// Shuts down the sending direction only, so that the server sees the end of the stream and can
    /// still respond.
    pub fn end_writing(&self) {
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Whether the server closes within the timeout without a further byte.
    pub fn is_closed(&mut self) -> bool {
        self.buffer.is_empty() && matches!(self.fill(), Ok(0))
    }

    fn fill(&mut self) -> Result<usize, String> {
        let mut piece = [0; 64 << 10];
        match self.stream.read(&mut piece) {
            Ok(count) => {
                self.buffer.extend_from_slice(&piece[..count]);
                Ok(count)
            }
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => Ok(0),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => self.fill(),
            Err(error) => Err(format!("no answer: {error}")),
        }
    }

    fn need(&mut self, bytes: usize) -> Result<(), String> {
        while self.buffer.len() < bytes {
            if self.fill()? == 0 {
                return Err(format!("closed after {} of {bytes} bytes", self.buffer.len()));
            }
        }
        Ok(())
    }

    fn line_end(&mut self, end: &[u8]) -> Result<usize, String> {
        loop {
            if let Some(at) = self.buffer.windows(end.len()).position(|window| window == end) {
                return Ok(at + end.len());
            }
            if self.fill()? == 0 {
                return Err("closed without a response".into());
            }
        }
    }

    /// Reads the next status line with its headers, also that of an interim response such as
    /// `100 Continue`.
    pub fn head(&mut self) -> Result<Response, String> {
        let end = self.line_end(b"\r\n\r\n")?;
        let text = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
        self.buffer.drain(..end);
        let mut lines = text.trim_end().split("\r\n");
        let status =
            lines.next().and_then(|line| line.split(' ').nth(1)).and_then(|status| status.parse().ok());
        let status = status.ok_or_else(|| format!("no status line: {text:?}"))?;
        let pair =
            |line: &str| line.split_once(':').map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
        let headers: Option<Vec<_>> = lines.map(pair).collect();
        let headers = headers.ok_or_else(|| format!("a header line without colon: {text:?}"))?;
        Ok(Response { status, headers, body: Vec::new(), continued: false })
    }

    /// Reads the next whole response, to a request of this method.
    pub fn response(&mut self, method: &str) -> Result<Response, String> {
        let mut response = self.head()?;
        while response.status == 100 {
            response = Response { continued: true, ..self.head()? };
        }
        self.body(method, response)
    }

    /// Reads the body that follows the head in `response`, and adds it.
    pub fn body(&mut self, method: &str, mut response: Response) -> Result<Response, String> {
        if method == "HEAD" || response.status == 204 || response.status == 304 {
            return Ok(response);
        }
        if let Some(length) = response.header("content-length") {
            let length = length.parse().map_err(|_| format!("content-length {length}"))?;
            self.need(length)?;
            response.body = self.buffer.drain(..length).collect();
            return Ok(response);
        }
        if response.header("transfer-encoding").is_none_or(|coding| !coding.eq_ignore_ascii_case("chunked")) {
            while self.fill()? > 0 {}
            response.body = std::mem::take(&mut self.buffer);
            return Ok(response);
        }
        loop {
            let end = self.line_end(b"\r\n")?;
            let line = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
            self.buffer.drain(..end);
            let size =
                line.trim_end().split(';').next().and_then(|size| usize::from_str_radix(size, 16).ok());
            let size = size.ok_or_else(|| format!("no chunk size: {line:?}"))?;
            self.need(size + 2)?;
            response.body.extend(self.buffer.drain(..size));
            self.buffer.drain(..2);
            if size == 0 {
                return Ok(response);
            }
        }
    }
}
