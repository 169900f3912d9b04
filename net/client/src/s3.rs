//! Signs requests, and sends them to an S3 endpoint or to a management API beside it.

use std::{io::Read, time::SystemTime};

use serde::de::DeserializeOwned;
use serde_json::Value;
use stria_base::Credentials;
use stria_s3::config::tree::Element;
use stria_sigv4::sign::{RequestLine, Signer};
use ureq::{Agent, AsSendBody, Body, SendBody, http};

use crate::{Request, RequestError, error_fields, retry::retry, sha256_hex};

/// An S3 endpoint, and the credentials for it. Buckets are addressed by path.
#[derive(Clone)]
pub struct S3Client {
    /// The HTTP client, from [`crate::agent::agent`].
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

/// A response that has arrived completely.
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The headers.
    pub headers: http::HeaderMap,
    /// The body.
    pub body: Vec<u8>,
}

/// Returns the value of a header if it is text.
#[must_use]
pub fn header<'h>(headers: &'h http::HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

impl Response {
    /// Parses the body as XML.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn xml(&self) -> Result<Element, RequestError> {
        Element::read(&self.body).map_err(|_| RequestError::Unexpected("the response is not S3's XML"))
    }

    /// Returns the body as JSON, or null.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns the body as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the JSON of a management route. Plain text counts as a string.
    ///
    /// # Errors
    /// If it is not a `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, RequestError> {
        let is_text = header(&self.headers, "content-type").is_some_and(|it| it.starts_with("text/plain"));
        // Text becomes a JSON string, so that only one deserializer is generated for each `T`.
        let quoted = is_text.then(|| serde_json::Value::from(self.text()).to_string());
        let parsed = serde_json::from_slice(quoted.as_ref().map_or(&self.body[..], String::as_bytes));
        let unexpected = "the endpoint does not respond like a Stria server of this release";
        parsed.map_err(|_| RequestError::Unexpected(unexpected))
    }
}

impl S3Client {
    /// Sends an idempotent request, with retries.
    ///
    /// # Errors
    /// If the request fails, or the status is not one of success.
    pub fn fetch(&self, request: &Request) -> Result<Response, RequestError> {
        retry(|| self.fetch_once(request))
    }

    /// Sends a request once.
    ///
    /// # Errors
    /// If the request fails, or the status is not one of success.
    pub fn fetch_once(&self, request: &Request) -> Result<Response, RequestError> {
        self.collect(request, self.open(request)?)
    }

    /// Like [`Self::fetch`], but returns `None` if the store lacks the resource.
    ///
    /// # Errors
    /// If the request fails, or the status is not one of success.
    pub fn fetch_optional(&self, request: &Request) -> Result<Option<Response>, RequestError> {
        self.fetch(request).map(Some).or_else(|error| if error.is_absent() { Ok(None) } else { Err(error) })
    }

    /// Sends a request once, and returns a successful response before its body is read.
    ///
    /// # Errors
    /// If the request fails, or the status is not one of success.
    pub fn open(&self, request: &Request) -> Result<http::Response<Body>, RequestError> {
        self.check(request, self.exchange(request)?)
    }

    /// Sends a request once, and returns the response whatever its status.
    ///
    /// # Errors
    /// If none arrives.
    pub fn exchange(&self, request: &Request) -> Result<http::Response<Body>, RequestError> {
        let hash = sha256_hex(&request.body);
        match request.method {
            "PUT" | "POST" => self.send(request, &hash, request.body.as_slice()),
            _ => self.send(request, &hash, ()),
        }
    }

    /// Sends a request once, with a body that the signature does not cover. Without the header
    /// `content-length`, the body is sent in chunks.
    ///
    /// # Errors
    /// If the request fails, or the status is not one of success.
    pub fn upload(&self, request: &Request, body: &mut dyn Read) -> Result<Response, RequestError> {
        let response = self.send(request, "UNSIGNED-PAYLOAD", SendBody::from_reader(body))?;
        self.collect(request, self.check(request, response)?)
    }

    /// Returns the error for a response that has broken off or is corrupt.
    pub fn connection_error(&self, error: impl Into<ureq::Error>) -> RequestError {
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
            service: request.service,
            session_token: self.session_token.as_deref(),
        };
        let mut headers = request.headers.clone();
        headers.push(("host".to_owned(), self.endpoint.split("://").last().unwrap_or_default().into()));
        let unix_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs());
        if !request.is_anonymous {
            signer
                .sign_headers(RequestLine { method, path, query }, &mut headers, hash, unix_s)
                .expect("the target is percent-encoded");
        }
        // Proxies replace this header, so it is not signed.
        headers.extend(request.closes_connection.then(|| ("connection".to_owned(), "close".into())));
        let url = format!("{}{path}{}{query}", self.endpoint, if query.is_empty() { "" } else { "?" });
        let built = http::Request::builder().method(*method).uri(url);
        let built =
            headers.into_iter().fold(built, |built, (name, value)| built.header(name, value)).body(body);
        let built =
            built.map_err(|_| RequestError::Unexpected("the URL or a header is not valid in HTTP"))?;
        let built = self.agent.configure_request(built).timeout_global(Some(request.timeout)).build();
        self.agent.run(built).map_err(|error| self.connection_error(error))
    }

    /// Reads the body of a response to `request`.
    ///
    /// # Errors
    /// If it breaks off or is too long.
    pub fn collect(
        &self,
        request: &Request,
        response: http::Response<Body>,
    ) -> Result<Response, RequestError> {
        let (head, body) = response.into_parts();
        let body = body.into_with_config().limit(request.response_bytes_max).read_to_vec();
        Ok(Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body: body.map_err(|error| self.connection_error(error))?,
        })
    }

    /// Turns an error response to `request` into an error.
    ///
    /// # Errors
    /// If the status is not one of success.
    pub fn check(
        &self,
        request: &Request,
        response: http::Response<Body>,
    ) -> Result<http::Response<Body>, RequestError> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = self.collect(request, response).map(|response| response.body);
        let [code, message] = error_fields(&body.unwrap_or_default());
        Err(RequestError::Refused { endpoint: self.endpoint.clone(), status: status.as_u16(), code, message })
    }
}
