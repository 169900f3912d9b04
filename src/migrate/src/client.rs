//! Signs and sends requests to an S3 store, and retries those that fail temporarily.

use std::{
    io::Read,
    time::{Duration, SystemTime},
};

use serde_json::Value;
use stria_base::Credentials;
use stria_http::percent::{Keep, encode};
use stria_s3::{
    checksum::{Algorithm, Hasher},
    config::tree::Element,
};
use stria_sigv4::sign::{RequestLine, Signer};
use ureq::{Agent, AsSendBody, Body, SendBody, http};

/// The time that a request may take, apart from the transfer of an object.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The first pause before a retry. It doubles each time, so that all retries take 13 seconds.
const BACKOFF: Duration = Duration::from_millis(100);
const RETRIES: u32 = 7;
/// The largest response that is held in memory.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Names in lower case, and values, which need not be UTF-8.
pub(crate) type Headers = Vec<(String, Vec<u8>)>;

/// An S3 endpoint, and the credentials for it. Buckets are addressed by path.
pub struct Store {
    /// The HTTP client. It must return error statuses as responses, and follow no redirects.
    pub agent: Agent,
    /// The URL, without a slash at its end.
    pub endpoint: String,
    /// The region for which requests are signed.
    pub region: String,
    /// The access key and its secret.
    pub credentials: Credentials,
    /// The session token of temporary credentials.
    pub session_token: Option<String>,
}

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The connection failed or timed out.
    #[error("{endpoint}: {error}")]
    Connection {
        /// The store.
        endpoint: String,
        /// The failure.
        #[source]
        error: ureq::Error,
    },
    /// The store responded with an error.
    #[error("{endpoint} responded with {}", format!("{status} {code} {message}").trim_end())]
    Refused {
        /// The store.
        endpoint: String,
        /// The HTTP status.
        status: u16,
        /// The error code; empty if the response has none.
        code: String,
        /// The store's explanation.
        message: String,
    },
    /// The response is not what the protocol prescribes.
    #[error("{0}")]
    Unexpected(&'static str),
}

impl RequestError {
    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Connection { .. } => true,
            Self::Refused { status, code, .. } => {
                matches!(status, 408 | 429 | 500 | 502..=504)
                    || ["RequestTimeout", "InternalError", "OperationAborted"].contains(&code.as_str())
            }
            Self::Unexpected(_) => false,
        }
    }

    /// Whether the store lacks the resource, or the whole feature.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Refused { status: 404 | 405 | 501, .. })
    }

    pub(crate) fn is(&self, wanted: &str) -> bool {
        matches!(self, Self::Refused { code, .. } if code == wanted)
    }

    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Self::Connection { error, .. } if error.to_string().contains("certificate") => {
                "set SSL_CERT_FILE to the certificate of its issuer, and use a host name that it covers"
            }
            _ if self.is_transient() => "check that the store is up; running the command again resumes it",
            _ if self.is("PermanentRedirect") || self.is("AuthorizationHeaderMalformed") => {
                "set --from and --from-region to the region of the bucket"
            }
            Self::Refused { status: 401 | 403, .. } => "check the credentials for that store",
            _ => "check the bucket names, and that --from and --endpoint are S3 ports",
        }
    }
}

/// Repeats `attempt` while it fails temporarily.
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Result<T, RequestError>) -> Result<T, RequestError> {
    for retry in 0..RETRIES {
        match attempt() {
            Err(error) if error.is_transient() => std::thread::sleep(BACKOFF * (1 << retry)),
            outcome => return outcome,
        }
    }
    attempt()
}

pub(crate) fn escape(text: &str, keep: Keep) -> String {
    let mut escaped = Vec::new();
    encode(text.as_bytes(), keep, &mut escaped);
    String::from_utf8(escaped).expect("escapes are ASCII")
}

pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    const_hex::encode(Hasher::of(Algorithm::Sha256, bytes).digest.as_bytes())
}

/// An unsigned request.
#[derive(Clone)]
pub(crate) struct Request {
    method: &'static str,
    path: String,
    query: String,
    pub headers: Headers,
    body: Vec<u8>,
    pub timeout: Duration,
}

impl Request {
    pub fn new(method: &'static str, path: &str) -> Self {
        let (path, timeout) = (escape(path, Keep::Slash), REQUEST_TIMEOUT);
        Self { method, path, query: String::new(), headers: Vec::new(), body: Vec::new(), timeout }
    }

    pub fn query(mut self, name: &str, value: &str) -> Self {
        let separator = if self.query.is_empty() { "" } else { "&" };
        self.query += &format!("{separator}{name}={}", escape(value, Keep::Unreserved));
        self
    }

    /// Adds a query parameter if it has a value.
    pub fn query_if(self, name: &str, value: Option<&str>) -> Self {
        value.into_iter().fold(self, |request, value| request.query(name, value))
    }

    pub fn header(mut self, name: &str, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    pub fn body(self, body: impl Into<Vec<u8>>) -> Self {
        let body = body.into();
        Self { body: body.clone(), ..self }
            .header("content-md5", Hasher::of(Algorithm::Md5, &body).to_base64())
    }
}

/// A successful response that has arrived completely.
pub(crate) struct Response {
    pub headers: http::HeaderMap,
    pub body: Vec<u8>,
}

/// Returns the value of a header if it is text.
pub(crate) fn header<'h>(headers: &'h http::HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

impl Response {
    pub fn xml(&self) -> Result<Element, RequestError> {
        Element::read(&self.body).map_err(|_| RequestError::Unexpected("the response is not S3's XML"))
    }

    /// Returns the body as JSON, or null.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

impl Store {
    /// Sends an idempotent request, with retries.
    pub(crate) fn fetch(&self, request: &Request) -> Result<Response, RequestError> {
        retry(|| self.collect(self.open(request)?))
    }

    /// Like [`Self::fetch`], but returns `None` if the store lacks the resource.
    pub(crate) fn fetch_optional(&self, request: &Request) -> Result<Option<Response>, RequestError> {
        self.fetch(request).map(Some).or_else(|error| if error.is_absent() { Ok(None) } else { Err(error) })
    }

    /// Sends a request once, and returns a successful response before its body is read.
    pub(crate) fn open(&self, request: &Request) -> Result<http::Response<Body>, RequestError> {
        let hash = sha256_hex(&request.body);
        self.check(match request.method {
            "PUT" | "POST" => self.send(request, &hash, request.body.as_slice())?,
            _ => self.send(request, &hash, ())?,
        })
    }

    /// Sends a request once, with the next `bytes` bytes of `body`.
    pub(crate) fn upload(
        &self,
        request: Request,
        bytes: u64,
        body: &mut dyn Read,
    ) -> Result<Response, RequestError> {
        let (request, mut body) = (request.header("content-length", bytes.to_string()), body.take(bytes));
        self.collect(self.check(self.send(
            &request,
            "UNSIGNED-PAYLOAD",
            SendBody::from_reader(&mut body),
        )?)?)
    }

    /// Returns whether the store is MinIO. Fails only if the store is down.
    pub(crate) fn is_minio(&self) -> Result<bool, RequestError> {
        let request = Request::new("GET", "/").query("max-buckets", "1");
        let response = self.send(&request, &sha256_hex(b""), ())?;
        let is_minio = header(response.headers(), "server").is_some_and(|name| name.starts_with("MinIO"));
        match self.check(response) {
            Err(error) if error.is_transient() => Err(error),
            _ => Ok(is_minio),
        }
    }

    pub(crate) fn connection_error(&self, error: impl Into<ureq::Error>) -> RequestError {
        RequestError::Connection { endpoint: self.endpoint.clone(), error: error.into() }
    }

    fn send(
        &self,
        request: &Request,
        hash: &str,
        body: impl AsSendBody,
    ) -> Result<http::Response<Body>, RequestError> {
        let Request { method, path, query, .. } = request;
        let signer = Signer {
            access_key: &self.credentials.access_key,
            secret: &self.credentials.secret_key.0,
            region: &self.region,
            service: "s3",
            session_token: self.session_token.as_deref(),
        };
        let mut headers = request.headers.clone();
        headers.push(("host".to_owned(), self.endpoint.split("://").last().unwrap_or_default().into()));
        let unix_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs());
        signer
            .sign_headers(RequestLine { method, path, query }, &mut headers, hash, unix_s)
            .expect("the target is percent-encoded");
        let url = format!("{}{path}{}{query}", self.endpoint, if query.is_empty() { "" } else { "?" });
        let built = http::Request::builder().method(*method).uri(url);
        let built =
            headers.into_iter().fold(built, |built, (name, value)| built.header(name, value)).body(body);
        let built =
            built.map_err(|_| RequestError::Unexpected("the URL or a header is not valid in HTTP"))?;
        let built = self.agent.configure_request(built).timeout_global(Some(request.timeout)).build();
        self.agent.run(built).map_err(|error| self.connection_error(error))
    }

    fn collect(&self, response: http::Response<Body>) -> Result<Response, RequestError> {
        let (head, body) = response.into_parts();
        let body = body.into_with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        Ok(Response { headers: head.headers, body: body.map_err(|error| self.connection_error(error))? })
    }

    /// Turns an error response into an error. S3 sends XML, and the other APIs send JSON.
    fn check(&self, response: http::Response<Body>) -> Result<http::Response<Body>, RequestError> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let response = self.collect(response)?;
        let (xml, json) = (response.xml().unwrap_or_default(), response.json());
        let [code, message] = ["Code", "Message"].map(|name| {
            let text = xml.text_of(name).or(json[name].as_str()).or(json[name.to_lowercase()].as_str());
            text.unwrap_or_default().chars().filter(|it| !it.is_control()).take(400).collect()
        });
        Err(RequestError::Refused { endpoint: self.endpoint.clone(), status: status.as_u16(), code, message })
    }
}
