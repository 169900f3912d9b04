//! A request before it is signed.

use std::time::Duration;

use stria_http::percent::{Keep, encode};
use stria_s3::checksum::{Algorithm, Hasher};

/// The time that a request may take, apart from the transfer of an object.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Names in lower case, and values, which need not be UTF-8.
pub type Headers = Vec<(String, Vec<u8>)>;

/// Percent-encodes `text`.
#[must_use]
pub fn escape(text: &str, keep: Keep) -> String {
    let mut escaped = Vec::new();
    encode(text.as_bytes(), keep, &mut escaped);
    String::from_utf8(escaped).expect("escapes are ASCII")
}

/// Returns the SHA-256 of `bytes` as a signature states it.
#[must_use]
pub fn sha256_hex(bytes: &[u8]) -> String {
    const_hex::encode(Hasher::of(Algorithm::Sha256, bytes).digest.as_bytes())
}

/// An unsigned request.
#[derive(Clone)]
#[must_use]
pub struct Request {
    /// The method.
    pub method: &'static str,
    /// The path, percent-encoded.
    pub path: String,
    pub(crate) query: String,
    pub(crate) body: Vec<u8>,
    /// The headers, which are all signed.
    pub headers: Headers,
    /// The service for which it is signed; `s3` by default.
    pub service: &'static str,
    /// Whether it is sent without a signature.
    pub is_anonymous: bool,
    /// Whether the server should close the connection after its response.
    pub closes_connection: bool,
    /// The time for the request and its whole response.
    pub timeout: Duration,
    /// The largest response that is read into memory; 16 MiB by default.
    pub response_bytes_max: u64,
}

impl Request {
    /// Returns a request for `path`, which is not percent-encoded.
    pub fn new(method: &'static str, path: &str) -> Self {
        Self::encoded(method, &escape(path, Keep::Slash))
    }

    /// Returns a request for `target`: a percent-encoded path, with or without a query.
    pub fn encoded(method: &'static str, target: &str) -> Self {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Self {
            method,
            path: path.to_owned(),
            query: query.to_owned(),
            body: Vec::new(),
            headers: Vec::new(),
            service: "s3",
            is_anonymous: false,
            closes_connection: false,
            timeout: REQUEST_TIMEOUT,
            response_bytes_max: 16 << 20,
        }
    }

    /// Adds a query parameter.
    pub fn query(mut self, name: &str, value: &str) -> Self {
        let separator = if self.query.is_empty() { "" } else { "&" };
        self.query += &format!("{separator}{name}={}", escape(value, Keep::Unreserved));
        self
    }

    /// Adds a query parameter if it has a value.
    pub fn query_if(self, name: &str, value: Option<&str>) -> Self {
        value.into_iter().fold(self, |request, value| request.query(name, value))
    }

    /// Leaves out the signature.
    pub fn anonymous(self) -> Self {
        Self { is_anonymous: true, ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    /// Sets the body, with the `Content-MD5` that some operations and locked buckets require.
    pub fn body(self, body: impl Into<Vec<u8>>) -> Self {
        let body = body.into();
        let md5 = Hasher::of(Algorithm::Md5, &body).to_base64();
        Self { body, ..self }.header("content-md5", md5)
    }
}
