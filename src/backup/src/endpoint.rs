//! Signed HTTP requests to the store and to an S3 repository.

use std::{
    io::{self, Read},
    time::{Duration, SystemTime},
};

use serde::de::DeserializeOwned;
use serde_json::Value;
use stria_base::Credentials;
use stria_sigv4::sign::{Request, Signer};
use ureq::{Agent, AsSendBody, Body, SendBody, http};

use crate::{BackupError, error::retry, pack::sha256};

/// A request times out after this, plus the time that its bytes take at the slowest rate.
const TIMEOUT: Duration = Duration::from_secs(120);
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The largest response that is read into memory. Escaping makes exported metadata longer.
const RESPONSE_BYTES_MAX: u64 = 512 << 20;

/// An HTTP server, and the credentials for it.
pub struct Endpoint {
    /// The client. It must not treat error statuses as errors.
    pub agent: Agent,
    /// The scheme and the host, without a slash at the end.
    pub url: String,
    /// The access key and its secret.
    pub credentials: Credentials,
    /// The token of temporary credentials.
    pub session_token: Option<String>,
    /// The region for signatures.
    pub region: String,
}

/// The parts of a request other than its body.
#[derive(Default)]
pub(crate) struct Call<'a> {
    pub method: &'a str,
    /// The percent-encoded path and query.
    pub target: &'a str,
    pub range: Option<String>,
    /// An estimate of the bytes that the request and its response carry.
    pub bytes: u64,
}

/// Returns the text of each XML element `name`, without unescaping it.
pub(crate) fn elements<'x>(xml: &'x str, name: &str) -> Vec<&'x str> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(&open).skip(1).filter_map(|rest| Some(rest.split_once(&close)?.0)).collect()
}

impl Endpoint {
    pub(crate) fn failed(&self, source: io::Error) -> BackupError {
        BackupError::Connection { url: self.url.clone(), source }
    }

    /// Sends a request once, and returns the body of a successful response.
    pub(crate) fn open(&self, call: &Call<'_>, body: &[u8]) -> Result<Body, BackupError> {
        self.run(call, &const_hex::encode(sha256(body)), body)
    }

    /// Like [`Self::open`], for a body of unknown length, which the signature does not cover.
    pub(crate) fn upload(&self, call: &Call<'_>, body: &mut dyn Read) -> Result<Vec<u8>, BackupError> {
        self.read(self.run(call, "UNSIGNED-PAYLOAD", SendBody::from_reader(body))?)
    }

    /// Sends a request with retries, and returns the whole response.
    pub(crate) fn send(&self, call: &Call<'_>, body: &[u8]) -> Result<Vec<u8>, BackupError> {
        retry(|| self.read(self.open(call, body)?))
    }

    /// Calls a JSON route below `/-/v1/`. A null `body` is not sent.
    pub(crate) fn json<T: DeserializeOwned>(
        &self,
        method: &str,
        route: &str,
        body: &Value,
    ) -> Result<T, BackupError> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let call = Call { method, target: &format!("/-/v1/{route}"), ..Call::default() };
        serde_json::from_slice(&self.send(&call, body.as_bytes())?).map_err(|error| {
            BackupError::Invalid(format!("{} does not respond like a Stria server: {error}", self.url))
        })
    }

    pub(crate) fn read(&self, body: Body) -> Result<Vec<u8>, BackupError> {
        body.into_with_config()
            .limit(RESPONSE_BYTES_MAX)
            .read_to_vec()
            .map_err(|error| self.failed(error.into_io()))
    }

    fn run(&self, call: &Call<'_>, payload_hash: &str, body: impl AsSendBody) -> Result<Body, BackupError> {
        let (path, query) = call.target.split_once('?').unwrap_or((call.target, ""));
        let host = self.url.split_once("://").map_or("", |(_, host)| host);
        let mut headers = vec![("host".to_owned(), host.to_owned())];
        headers.extend(call.range.clone().map(|range| ("range".to_owned(), range)));
        let mut signed = Request { method: call.method, path, query, headers };
        let signer = Signer {
            access_key: &self.credentials.access_key,
            secret: &self.credentials.secret_key.0,
            region: &self.region,
            service: "s3",
            session_token: self.session_token.as_deref(),
        };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        signer.sign(&mut signed, payload_hash, now).expect("the target is percent-encoded");
        let mut request =
            http::Request::builder().method(call.method).uri(format!("{}{}", self.url, call.target));
        for (name, value) in &signed.headers {
            request = request.header(name, value);
        }
        let invalid = |error| BackupError::Invalid(format!("cannot send a request to {}: {error}", self.url));
        let timeout = TIMEOUT + Duration::from_secs(call.bytes / BYTES_PER_SECOND_MIN);
        let request = self.agent.configure_request(request.body(body).map_err(invalid)?);
        let response = self.agent.run(request.timeout_global(Some(timeout)).build());
        let response = response.map_err(|error| self.failed(error.into_io()))?;
        match response.status().as_u16() {
            200..300 => Ok(response.into_body()),
            status => Err(self.refusal(status, &self.read(response.into_body()).unwrap_or_default())),
        }
    }

    /// Reads an error in the JSON of the management API, or in the XML of S3.
    fn refusal(&self, status: u16, body: &[u8]) -> BackupError {
        let (json, xml) =
            (serde_json::from_slice(body).unwrap_or(Value::Null), String::from_utf8_lossy(body));
        let field = |name: &str| {
            let text = json[name.to_lowercase()].as_str().or(elements(&xml, name).first().copied());
            text.unwrap_or_default().chars().filter(|letter| !letter.is_control()).take(500).collect()
        };
        BackupError::Refused { url: self.url.clone(), status, code: field("Code"), message: field("Message") }
    }
}
