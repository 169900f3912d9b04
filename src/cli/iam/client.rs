//! A blocking client of the IAM API and the JSON routes of the S3 port. It signs every request, and
//! converts XML responses to JSON values.

use std::time::Duration;

use serde_json::{Map, Value};
use stria_client::{Request, RequestError, Response, S3Client, retry::retry_for};
use stria_http::percent::{Keep, encode};
use stria_s3::xml::{self, Visitor, XmlError};

use crate::target::{S3Endpoint, Signing, Target};

/// Maximum wait for a response.
const WAIT: Duration = Duration::from_secs(30);
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";
/// The version of the IAM API.
const VERSION: &str = "2010-05-08";

/// An IAM command failed.
#[derive(Debug, thiserror::Error)]
pub enum IamError {
    /// The endpoint cannot be reached.
    #[error("{}", unreachable_message(endpoint, error))]
    Unreachable {
        /// The endpoint.
        endpoint: String,
        /// The reason why the request failed.
        #[source]
        error: ureq::Error,
    },
    /// The server answered with an error.
    #[error("{}", refused_message(code, message, origin))]
    Refused {
        /// The error code, such as `NoSuchEntity`; empty if the response is not an IAM error.
        code: String,
        /// The server's message.
        message: String,
        /// Where the credentials came from.
        origin: &'static str,
    },
    /// The arguments are invalid or cannot be applied; the text is the message.
    #[error("{0}")]
    Usage(String),
}

impl From<String> for IamError {
    fn from(text: String) -> Self {
        Self::Usage(text)
    }
}

impl IamError {
    /// Whether the server answered with this error code.
    #[must_use]
    pub fn is(&self, wanted: &str) -> bool {
        matches!(self, Self::Refused { code, .. } if code == wanted)
    }
}

fn unreachable_message(endpoint: &str, error: &ureq::Error) -> String {
    let error = error.to_string();
    let is_about = |words: &str| error.contains(words);
    match endpoint.strip_prefix("https://") {
        Some(address) if is_about("corrupt message") => {
            format!("{endpoint} does not use HTTPS\nhint: use --endpoint http://{address}")
        }
        Some(_) if is_about("not valid for name") => format!(
            "the certificate of {endpoint} is for another name: {error}\nhint: use that name in --endpoint"
        ),
        Some(_) if is_about("CaUsedAsEndEntity") => format!(
            "the certificate of {endpoint} is a CA certificate, not a server certificate\nhint: create it with basicConstraints CA:FALSE"
        ),
        Some(_) if is_about("certificate") => format!(
            "this machine does not trust the certificate of {endpoint}: {error}\nhint: set SSL_CERT_FILE to the certificate of its issuer"
        ),
        _ => format!(
            "cannot reach a server at {endpoint}: {error}\nhint: start one with `stria serve`, or set --endpoint"
        ),
    }
}

/// Whether an external key service refused the server. The error code is the same as when the
/// server refuses the caller, so only the message tells them apart.
fn is_from_key_service(message: &str) -> bool {
    message.contains("The key service refuses") || message.contains(" of the key service: ")
}

/// `source` says where the credentials came from.
fn refused_message(code: &str, message: &str, source: &str) -> String {
    match code {
        "InvalidAccessKeyId" | "InvalidClientTokenId" => format!(
            "the server does not know the access key from {source}: it may be removed, disabled, or from another server\nhint: pass another with --access-key and --secret-key"
        ),
        "SignatureDoesNotMatch" => {
            format!("the secret key from {source} does not match its access key")
        }
        "AccessDenied" if is_from_key_service(message) => format!(
            "{}\nhint: check that the remote's token or access key may encrypt and decrypt with that key",
            message.trim_end_matches('.')
        ),
        "AccessDenied" => format!(
            "{}\nhint: these credentials came from {source}; to act as root, pass root's --access-key and --secret-key",
            message.trim_end_matches('.')
        ),
        "NotImplemented" | "InvalidAction" => {
            format!("the server does not support this operation: {message}")
        }
        "" => format!(
            "unexpected response from the endpoint: {message}\nhint: check that it is the S3 port of a Stria server"
        ),
        _ => message.to_owned(),
    }
}

/// An endpoint, and the credentials for it.
pub struct Client {
    /// The server.
    pub server: S3Client,
    /// Where the credentials came from.
    origin: &'static str,
    /// The maximum wait for a response.
    pub timeout: Duration,
    /// Id of the account that all requests are about; `None` for that of the credentials.
    pub account: Option<String>,
}

impl Client {
    /// Creates a client of the server that a command selects.
    ///
    /// # Errors
    /// If there are no credentials, or no server is found.
    pub(crate) fn of_target(target: &Target) -> Result<Self, IamError> {
        Ok(Self::of(target.credentials()?, target.endpoint()?, 1))
    }

    pub(crate) fn of(signing: Signing, endpoint: S3Endpoint, connections: usize) -> Self {
        let origin = signing.source;
        Self { server: signing.into_client(endpoint, connections), origin, timeout: WAIT, account: None }
    }

    /// Calls one API action and returns its result as JSON: elements become object fields, and
    /// member lists become arrays. An empty list becomes an empty string.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error.
    pub fn call(&self, action: &str, fields: &[(&str, &str)]) -> Result<Value, IamError> {
        let account = self.account.iter().map(|id| ("AccountId", id.as_str()));
        let mut form = format!("Action={action}&Version={VERSION}").into_bytes();
        for (name, value) in fields.iter().copied().chain(account) {
            form.extend_from_slice(format!("&{name}=").as_bytes());
            encode(value.as_bytes(), Keep::Unreserved, &mut form);
        }
        let mut request = Request::new("POST", "/").header("content-type", FORM).body(form);
        request.service = "iam";
        let answer = read(&self.send(request, Duration::ZERO)?.body);
        Ok(answer.map(|mut answer| take(&mut answer, &format!("{action}Result"))).unwrap_or_default())
    }

    /// Calls a list action, following pagination. Returns the items of `list`.
    ///
    /// # Errors
    /// The first error of [`Client::call`].
    pub fn list(&self, action: &str, fields: &[(&str, &str)], list: &str) -> Result<Vec<Value>, IamError> {
        let (mut all, mut marker) = (Vec::new(), String::new());
        loop {
            let next = ("Marker", marker.as_str());
            let fields: Vec<(&str, &str)> = fields.iter().copied().chain([next]).collect();
            let mut page = self.call(action, &fields)?;
            if let Value::Array(items) = take(&mut page, list) {
                all.extend(items);
            }
            if text(&page, "IsTruncated") != "true" {
                return Ok(all);
            }
            marker = text(&page, "Marker").to_owned();
        }
    }

    /// Sends a request to a route that responds with JSON.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn json<T: serde::de::DeserializeOwned>(&self, request: Request) -> Result<T, IamError> {
        self.send(request, Duration::ZERO)?.parse().map_err(|error| self.explain(error))
    }

    /// Sends a request, and repeats it after temporary failures for up to `timeout`.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error.
    pub fn send(&self, mut request: Request, timeout: Duration) -> Result<Response, IamError> {
        (request.timeout, request.response_bytes_max) = (self.timeout, RESPONSE_BYTES_MAX);
        retry_for(timeout, || self.server.fetch_once(&request)).map_err(|error| self.explain(error))
    }

    pub(crate) fn explain(&self, error: RequestError) -> IamError {
        match error {
            RequestError::Connection { endpoint, error } => IamError::Unreachable { endpoint, error },
            RequestError::Refused { status, code, message, .. } => {
                let message = if code.is_empty() { status.to_string() } else { message };
                IamError::Refused { code, message, origin: self.origin }
            }
            RequestError::Unexpected(text) => IamError::Usage(text.to_owned()),
        }
    }
}

/// The text of a field; empty when there is none.
#[must_use]
pub fn text<'v>(value: &'v Value, name: &str) -> &'v str {
    value[name].as_str().unwrap_or_default()
}

/// Takes a field out of a value; null when there is none.
fn take(value: &mut Value, name: &str) -> Value {
    value.get_mut(name).map(Value::take).unwrap_or_default()
}

/// The content of the root element of a response; `None` when the response is no XML.
fn read(body: &[u8]) -> Option<Value> {
    let mut builder = Builder { open: vec![Open::default()] };
    xml::read(body, &mut builder).ok()?;
    let root = builder.open.pop()?.fields;
    root.into_iter().next().map(|(_, content)| content)
}

/// An element that is being read.
#[derive(Default)]
struct Open {
    fields: Map<String, Value>,
    items: Vec<Value>,
}

/// Makes JSON values of the elements of a response.
struct Builder {
    open: Vec<Open>,
}

impl Visitor for Builder {
    fn open(&mut self, _: &xml::Path) -> Result<(), XmlError> {
        self.open.push(Open::default());
        Ok(())
    }

    fn close(&mut self, path: &xml::Path, text: &str) -> Result<(), XmlError> {
        let (Some(element), Some(parent)) = (self.open.pop(), self.open.last_mut()) else {
            return Err(XmlError::Malformed);
        };
        let value = match element {
            Open { items, .. } if !items.is_empty() => Value::Array(items),
            Open { fields, .. } if !fields.is_empty() => Value::Object(fields),
            _ => Value::String(text.to_owned()),
        };
        if matches!(path.last(), "member" | "entry") {
            parent.items.push(value);
        } else {
            parent.fields.insert(path.last().to_owned(), value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn xml_responses_become_json() {
        let body = "<?xml version=\"1.0\"?><R xmlns=\"x\"><AResult><Users><member><Name>a &amp; b</Name></member><member><Name>c</Name></member></Users><Tags></Tags></AResult></R>";
        let wanted = json!({"AResult": {"Users": [{"Name": "a & b"}, {"Name": "c"}], "Tags": ""}});
        assert_eq!(read(body.as_bytes()), Some(wanted));
        assert_eq!(read(b"<html"), None);
    }
}
