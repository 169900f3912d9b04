//! Remotes that speak HTTP: webhooks, S3, SQS, SNS and key services.
//!
//! Redirects are not followed and proxy variables are ignored, because either would bypass the
//! egress rules.

mod body;
pub(crate) mod kms;
mod login;
mod pool;

use std::{sync::Arc, time::Duration};

use aws_lc_rs::{digest, hmac};
pub use body::RequestBody;
use hyper::{
    Request,
    header::{HeaderName, HeaderValue},
};
use login::{Credentials, LoginClient};
use pool::ConnectionPool;
pub use pool::ResponseBody;
use stria_http::percent::{Keep, encode};
use stria_sigv4::sign::RequestLine;
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    Message, RemoteConfig, RemoteError, RemoteKind, client::TIMEOUT, config::Endpoint, connector::Connector,
};

const HEADERS_MAX: usize = 16;
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Headers that the client sets itself, or that change the framing.
const RESERVED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-stria-signature",
];
/// Headers of an AWS signature.
const SIGNATURE_HEADERS: [&str; 3] = ["authorization", "x-amz-content-sha256", "x-amz-date"];
/// Bounds on reading a response body that matters only for its error code, or not at all.
const REPLY_BYTES_MAX: usize = 64 << 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Error codes of AWS services that messages may repeat. Other text of a response never appears.
const KNOWN_CODES: [&str; 12] = [
    "AccessDenied",
    "AuthorizationError",
    "AuthorizationHeaderMalformed",
    "AWS.SimpleQueueService.NonExistentQueue",
    "InvalidAccessKeyId",
    "InvalidClientTokenId",
    "InvalidMessageContents",
    "InvalidParameterValue",
    "NotFound",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "Throttling",
];

/// A request to an S3 remote.
#[derive(Debug)]
pub struct HttpRequest {
    /// The method, in upper case.
    pub method: &'static str,
    /// The path, not percent-encoded. It is not normalized: `.`, `..` and `//` reach the server.
    pub path: String,
    /// Query parameters, not percent-encoded.
    pub query: Vec<(String, String)>,
    /// Headers, which are all signed. Those of framing and of the signature are replaced.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body.
    pub body: RequestBody,
    /// Replaces the timeout of 30 s without progress, and also bounds the wait for a turn.
    pub timeout: Option<Duration>,
    /// Whether nobody waits for the response yet, as with a prefetch. Such a request fails with
    /// `Busy` rather than delay others.
    pub is_speculative: bool,
}

impl HttpRequest {
    /// Returns a request without query, headers or body.
    pub fn new(method: &'static str, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            query: Vec::new(),
            headers: Vec::new(),
            body: RequestBody::Empty,
            timeout: None,
            is_speculative: false,
        }
    }

    /// Returns a copy, unless the body is a stream.
    #[must_use]
    pub fn try_clone(&self) -> Option<Self> {
        let (path, query, headers) = (self.path.clone(), self.query.clone(), self.headers.clone());
        Some(Self { path, query, headers, body: self.body.try_clone()?, ..*self })
    }
}

/// The response of an S3 remote.
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers, with names in lower case.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body, which has not been read yet.
    pub body: ResponseBody,
}

impl HttpResponse {
    /// Returns the first value of a header, if it is UTF-8.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
        std::str::from_utf8(value).ok()
    }

    /// Reads a short body, so that the connection can be reused, and returns its AWS error code.
    async fn finish(self) -> Option<&'static str> {
        let body =
            tokio::time::timeout(REPLY_TIMEOUT, self.body.collect(REPLY_BYTES_MAX)).await.ok()?.ok()?;
        let code = stria_client::xml_text(&body, "Code")?;
        KNOWN_CODES.into_iter().find(|known| *known == code)
    }
}

/// The client of a webhook or of an AWS-style service.
pub(crate) struct HttpClient {
    kind: RemoteKind,
    config: RemoteConfig,
    /// The value of the `Host` header.
    host: String,
    /// The request target of a webhook, the URL of an SQS queue, the ARN of an SNS topic or the
    /// mount of Vault's transit engine.
    destination: String,
    region: String,
    pool: Arc<ConnectionPool>,
    /// `None` if the credentials are fixed.
    login: Option<LoginClient>,
}

impl HttpClient {
    pub fn new(config: RemoteConfig, endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let (kind, host) = (endpoint.kind, host_of(endpoint));
        let scheme = if endpoint.tls { "https" } else { "http" };
        let destination = destination(endpoint, &format!("{scheme}://{host}"))?;
        validate_headers(&config, kind)?;
        if kind == RemoteKind::Webhook && config.user.is_some() {
            return Err(RemoteError::invalid(
                "a webhook has no user; for an S3 endpoint, start the URL with s3+http:// or s3+https://, \
                 and for a webhook, set an Authorization header",
            ));
        }
        let has_login = config.login.is_some();
        if kind == RemoteKind::Vault && !has_login && (config.user.is_some() || config.secret.is_none()) {
            return Err(RemoteError::invalid("Vault needs a token as its secret, and no user"));
        }
        if !matches!(kind, RemoteKind::Webhook | RemoteKind::Vault)
            && !has_login
            && (config.user.is_none() || config.secret.is_none())
        {
            return Err(RemoteError::invalid("the remote needs an access key as its user, and a secret"));
        }
        let in_arn = destination.split(':').nth(3).filter(|_| kind == RemoteKind::Sns);
        let in_host = host.strip_suffix(".amazonaws.com").and_then(|name| Some(name.rsplit_once('.')?.1));
        let region = config.region.as_deref().or(in_arn).or(in_host).unwrap_or("us-east-1").to_owned();
        let is_token =
            |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic() && !b"/,".contains(&byte));
        if !is_token(&region) || !config.user.as_deref().is_none_or(is_token) {
            return Err(RemoteError::invalid("the access key or the region has an invalid character"));
        }
        let pool = Arc::new(ConnectionPool::new(Connector::new(&config, endpoint)?));
        let login = LoginClient::new(&config, kind, (&pool, &host), &region)?;
        Ok(Self { kind, config, host, destination, region, pool, login })
    }

    async fn credentials(&self) -> Result<Credentials, RemoteError> {
        match &self.login {
            Some(login) => login.credentials().await,
            None => Ok(Credentials::fixed(&self.config)),
        }
    }

    /// Makes the next request log in again, because the remote may have revoked the credentials.
    /// Returns false if that would change nothing.
    pub async fn distrust_credentials(&self) -> bool {
        let Some(login) = &self.login else { return false };
        login.distrust().await
    }

    pub async fn close_idle_beyond(&self, count: usize) {
        self.pool.close_idle_beyond(count).await;
    }

    pub fn has_login(&self) -> bool {
        self.login.is_some()
    }

    async fn send(
        &self,
        request: Request<RequestBody>,
        is_repeatable: bool,
        limit: Duration,
        slot: OwnedSemaphorePermit,
    ) -> Result<HttpResponse, RemoteError> {
        let response = self.pool.send(request, is_repeatable, limit, slot).await?;
        if matches!(response.status, 400 | 401 | 403) {
            self.distrust_credentials().await;
        }
        Ok(response)
    }

    pub async fn publish(&self, message: &Message, slot: OwnedSemaphorePermit) -> Result<(), RemoteError> {
        let head = match self.kind {
            RemoteKind::Webhook => self.webhook_request(message)?,
            RemoteKind::Sqs | RemoteKind::Sns => self.signed(self.queue_request(message)).await?,
            _ => return Err(RemoteError::invalid("the remote does not accept events")),
        };
        let response = self.send(head, true, TIMEOUT, slot).await?;
        let (status, code) = (response.status, response.finish().await);
        let is_definite = match self.kind {
            RemoteKind::Webhook => matches!(status, 400 | 413 | 422),
            // These services also respond with 400 to throttling and to a queue that is missing.
            _ => status == 413 || matches!(code, Some("InvalidMessageContents" | "InvalidParameterValue")),
        };
        match status {
            200..300 => Ok(()),
            _ if is_definite => Err(RemoteError::refused(describe(status, code))),
            _ => Err(RemoteError::rejected(describe(status, code))),
        }
    }

    pub async fn request(
        &self,
        request: HttpRequest,
        slot: OwnedSemaphorePermit,
    ) -> Result<HttpResponse, RemoteError> {
        let (is_read, limit) = (matches!(request.method, "GET" | "HEAD"), request.timeout.unwrap_or(TIMEOUT));
        self.send(self.signed(request).await?, is_read, limit, slot).await
    }

    pub async fn check(&self, slot: OwnedSemaphorePermit) -> Result<(), RemoteError> {
        let response = self.request(HttpRequest::new("GET", "/"), slot).await?;
        let is_s3 = response.header("x-amz-request-id").is_some()
            || response.header("content-type").is_some_and(|value| value.contains("/xml"));
        match (response.status, response.finish().await) {
            (200, _) if !is_s3 => {
                Err(RemoteError::rejected("the remote does not respond like an S3 service"))
            }
            (200, _) | (403, Some("AccessDenied")) => Ok(()),
            (status, code) => Err(RemoteError::rejected(describe(status, code))),
        }
    }

    fn webhook_request(&self, message: &Message) -> Result<Request<RequestBody>, RemoteError> {
        let mut headers = self.common_headers();
        if !headers.iter().any(|(name, _)| name == "content-type") {
            headers.push(("content-type".into(), "application/json".into()));
        }
        if let Some(secret) = self.config.secret() {
            let time = unix_seconds();
            let mut signature =
                hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()));
            signature.update(format!("{time}.").as_bytes());
            signature.update(&message.body);
            let value = format!("t={time},v1={}", const_hex::encode(signature.sign()));
            headers.push(("x-stria-signature".into(), value.into()));
        }
        build("POST", &self.destination, headers, RequestBody::Bytes(message.body.clone()))
    }

    /// Builds SQS's SendMessage or SNS's Publish in the query protocol.
    fn queue_request(&self, message: &Message) -> HttpRequest {
        let (action, version, destination, body) = match self.kind {
            RemoteKind::Sqs => ("SendMessage", "2012-11-05", "QueueUrl", "MessageBody"),
            _ => ("Publish", "2010-03-31", "TopicArn", "Message"),
        };
        let mut form = format!(
            "Action={action}&Version={version}&{destination}={}&{body}={}",
            escape(self.destination.as_bytes(), Keep::Unreserved),
            escape(&message.body, Keep::Unreserved)
        );
        if self.destination.ends_with(".fifo") {
            // Both values are limited to 128 ASCII characters.
            let (group, id) = (sha256_hex(message.key.as_bytes()), sha256_hex(message.id.as_bytes()));
            form.push_str(&format!("&MessageGroupId={group}&MessageDeduplicationId={id}"));
        }
        HttpRequest {
            headers: vec![("content-type".into(), "application/x-www-form-urlencoded".into())],
            body: RequestBody::Bytes(form.into()),
            ..HttpRequest::new("POST", "/")
        }
    }

    async fn signed(&self, request: HttpRequest) -> Result<Request<RequestBody>, RemoteError> {
        let path = escape(request.path.as_bytes(), Keep::Slash);
        let component = |text: &str| escape(text.as_bytes(), Keep::Unreserved);
        let pairs =
            request.query.iter().map(|(name, value)| format!("{}={}", component(name), component(value)));
        let query = Vec::from_iter(pairs).join("&");
        let mut headers = self.common_headers();
        let given = request.headers.into_iter().map(|(name, value)| (name.to_ascii_lowercase(), value));
        headers.extend(given.filter(|(name, _)| !is_reserved(name, self.kind)));
        let hash = match &request.body {
            RequestBody::Empty => sha256_hex(b""),
            RequestBody::Bytes(bytes) => sha256_hex(bytes),
            RequestBody::Stream { .. } => "UNSIGNED-PAYLOAD".to_owned(),
        };
        let credentials = self.credentials().await?;
        let signer = credentials.signer(&self.region, self.kind.name());
        let line = RequestLine { method: request.method, path: &path, query: &query };
        signer.sign_headers(line, &mut headers, &hash, unix_seconds()).expect("our own escapes are valid");
        let target = if query.is_empty() { path } else { format!("{path}?{query}") };
        build(request.method, &target, headers, request.body)
    }

    fn common_headers(&self) -> Vec<(String, Vec<u8>)> {
        let configured = self.config.headers.iter();
        let configured = configured.map(|(name, value)| (name.to_ascii_lowercase(), value.clone().into()));
        configured.chain([("host".to_owned(), self.host.clone().into())]).collect()
    }
}

/// Returns the value of the `Host` header.
fn host_of(endpoint: &Endpoint) -> String {
    let (address, default_port) = (&endpoint.addresses[0], if endpoint.tls { 443 } else { 80 });
    if address.port == default_port { address.host.to_string() } else { address.to_string() }
}

/// Validates the path and query of `endpoint`, and returns [`HttpClient::destination`].
fn destination(endpoint: &Endpoint, origin: &str) -> Result<String, RemoteError> {
    if endpoint.kind == RemoteKind::Webhook {
        let target = &endpoint.resource[url::Position::BeforePath..];
        let parsed = target.parse::<hyper::Uri>().map_err(|error| format!("invalid URL: {error}"));
        return parsed.map(|_| target.to_owned()).map_err(RemoteError::invalid);
    }
    let ([], path) = (endpoint.parameters([])?, endpoint.path()?);
    let has_parts = |separator, count| path.split(separator).filter(|part| !part.is_empty()).count() == count;
    match endpoint.kind {
        RemoteKind::Sqs if has_parts('/', 2) => Ok(format!("{origin}/{path}")),
        RemoteKind::Sqs => {
            Err(RemoteError::invalid("the URL must have the form sqs+https://HOST/ACCOUNT/QUEUE"))
        }
        RemoteKind::Sns if path.starts_with("arn:") && has_parts(':', 6) => Ok(path),
        RemoteKind::Sns => Err(RemoteError::invalid("the URL must have the form sns+https://HOST/TOPIC_ARN")),
        RemoteKind::Vault if path.trim_matches('/').is_empty() => {
            Err(RemoteError::invalid("the URL must have the form vault+https://HOST/MOUNT"))
        }
        RemoteKind::Vault => Ok(path.trim_matches('/').to_owned()),
        _ if path.is_empty() => Ok(path),
        RemoteKind::Kms => Err(RemoteError::invalid("the URL must have the form kms+https://HOST")),
        _ => Err(RemoteError::invalid("the URL of an S3 remote has no path; rules name the bucket")),
    }
}

fn is_reserved(name: &str, kind: RemoteKind) -> bool {
    RESERVED_HEADERS.contains(&name) || (kind != RemoteKind::Webhook && SIGNATURE_HEADERS.contains(&name))
}

fn validate_headers(config: &RemoteConfig, kind: RemoteKind) -> Result<(), RemoteError> {
    let bytes: usize = config.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    if config.headers.len() > HEADERS_MAX || bytes > HEADER_BYTES_MAX {
        return Err(RemoteError::invalid(format!(
            "a remote may have at most {HEADERS_MAX} headers of {HEADER_BYTES_MAX} bytes in all"
        )));
    }
    for (name, value) in &config.headers {
        let name = HeaderName::try_from(name).map_err(|_| RemoteError::invalid("invalid header name"))?;
        if is_reserved(name.as_str(), kind) {
            return Err(RemoteError::invalid(format!("the header {name} cannot be set")));
        }
        HeaderValue::try_from(value)
            .map_err(|_| RemoteError::invalid(format!("the header {name} has an invalid value")))?;
    }
    Ok(())
}

fn build(
    method: &str,
    target: &str,
    headers: Vec<(String, Vec<u8>)>,
    body: RequestBody,
) -> Result<Request<RequestBody>, RemoteError> {
    let has_agent = headers.iter().any(|(name, _)| name == "user-agent");
    let mut request = Request::builder().method(method).uri(target);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    if !has_agent {
        request = request.header("user-agent", concat!("Stria/", env!("CARGO_PKG_VERSION")));
    }
    if body.length() > 0 || matches!(method, "PUT" | "POST") {
        request = request.header("content-length", body.length());
    }
    request.body(body).map_err(|error| RemoteError::refused(format!("cannot build the request: {error}")))
}

fn describe(status: u16, code: Option<&str>) -> String {
    format!("the remote responded with HTTP {status} {}", code.unwrap_or_default()).trim_end().to_owned()
}

fn escape(bytes: &[u8], keep: Keep) -> String {
    let mut escaped = Vec::new();
    encode(bytes, keep, &mut escaped);
    String::from_utf8(escaped).expect("escapes are ASCII")
}

fn sha256_hex(bytes: &[u8]) -> String {
    const_hex::encode(digest::digest(&digest::SHA256, bytes))
}

fn unix_seconds() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
