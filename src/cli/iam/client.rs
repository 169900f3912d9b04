//! A blocking client of the IAM API on the S3 port. It signs every request, and converts XML
//! responses to JSON values.

use std::{path::Path, time::Duration};

use clap::ArgMatches;
use serde_json::{Map, Value};
use stria_admin::client;
use stria_base::Secret;
use stria_datadir::{DataDir, DataDirError, read_credentials};
use stria_http::percent::{Keep, encode};
use stria_s3::{
    checksum::{Algorithm, Hasher},
    xml::{self, Visitor, XmlError},
};
use stria_sigv4::sign::{Request, Signer};
use ureq::Agent;

use crate::config::tls;

/// Maximum wait for a response.
const WAIT: Duration = Duration::from_secs(30);
/// The version of the IAM API.
const VERSION: &str = "2010-05-08";
/// The endpoint of a local server with default options.
const ENDPOINT: &str = "http://127.0.0.1:9000";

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

/// `source` says where the credentials came from.
fn refused_message(code: &str, message: &str, source: &str) -> String {
    match code {
        "InvalidAccessKeyId" | "InvalidClientTokenId" => format!(
            "the server does not know the access key from {source}: it may be removed, disabled, or from another server\nhint: pass another with --access-key and --secret-key"
        ),
        "SignatureDoesNotMatch" => {
            format!("the secret key from {source} does not match its access key")
        }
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

/// Credentials, and where they came from.
struct Signing {
    access_key: String,
    secret_key: Secret,
    session_token: Option<String>,
    source: &'static str,
}

impl Signing {
    /// Returns the first credentials found in the flags, the environment or the data directory
    /// `data`. An incomplete pair is an error, because falling back would run the command as root
    /// instead of as the intended user.
    fn find(flags: &ArgMatches, env: &dyn Fn(&str) -> Option<String>, data: &str) -> Result<Self, IamError> {
        let flag = |name: &str| flags.get_one::<String>(name).cloned();
        let secret = flag("secret-key").or_else(|| env("AWS_SECRET_ACCESS_KEY"));
        let (access_key, session_token, source) = match flag("access-key") {
            Some(access_key) => (Some(access_key), None, "--access-key"),
            None => (env("AWS_ACCESS_KEY_ID"), env("AWS_SESSION_TOKEN"), "the variable AWS_ACCESS_KEY_ID"),
        };
        match (access_key, secret) {
            (Some(access_key), Some(secret_key)) => {
                return Ok(Self { access_key, secret_key: Secret(secret_key), session_token, source });
            }
            (Some(_), None) => {
                return Err(IamError::Usage(format!(
                    "the access key from {source} has no secret key\nhint: pass --secret-key or set AWS_SECRET_ACCESS_KEY"
                )));
            }
            (None, Some(_)) => {
                let text = "a secret key is set, but no access key\nhint: pass --access-key or set AWS_ACCESS_KEY_ID";
                return Err(IamError::Usage(text.to_owned()));
            }
            (None, None) => {}
        }
        let kept = read_credentials(Path::new(data)).map_err(|error| error.to_string())?;
        let kept = kept.ok_or_else(|| {
            format!(
                "no credentials: {data} has no credentials.json\nhint: pass --access-key and --secret-key, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set --data to the server's data directory"
            )
        })?;
        Ok(Self {
            access_key: kept.access_key,
            secret_key: kept.secret_key,
            session_token: None,
            source: "credentials.json of the data directory",
        })
    }
}

/// Returns the S3 endpoint of the server that has locked a data directory, if there is one and it
/// reports its endpoint.
fn server_of(data: &Path) -> Option<String> {
    // `DataDir::hold` would make a directory that is not there.
    let is_store = data.join("store.json").exists();
    let held = is_store.then(|| DataDir::hold(data))?;
    let Err(DataDirError::Held { pid, admin: Some(admin), .. }) = held else { return None };
    let health: Value = serde_json::from_str(&client::call(admin, "GET", "/health").ok()?).ok()?;
    let is_holder = health["pid"].as_u64() == pid.map(u64::from);
    health["s3"].as_str().filter(|_| is_holder).map(str::to_owned)
}

/// The address of the server that the flags, the environment or the data directory `data` name,
/// without a slash at its end.
fn endpoint(flags: &ArgMatches, env: &dyn Fn(&str) -> Option<String>, data: &str) -> String {
    let given = flags.get_one::<String>("endpoint").cloned().or_else(|| env("AWS_ENDPOINT_URL"));
    let listen = || {
        let scheme = if env("STRIA_TLS_CERT").is_some() { "https" } else { "http" };
        env("STRIA_LISTEN").map(|address| format!("{scheme}://{address}"))
    };
    let found = given.or_else(|| server_of(Path::new(data))).or_else(listen);
    let found = found.unwrap_or_else(|| ENDPOINT.to_owned());
    let found = if found.contains("://") { found } else { format!("http://{found}") };
    // A server that listens on all addresses is on this one, too.
    let found = found.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:");
    found.trim_end_matches('/').to_owned()
}

/// An endpoint, and the credentials for it.
pub struct Client {
    agent: Agent,
    /// Address of the server, without a slash at its end.
    pub endpoint: String,
    signing: Signing,
    /// Id of the account that all requests are about; `None` for that of the credentials.
    pub account: Option<String>,
}

impl Client {
    /// Creates a client from the flags, or else the environment. Sends nothing yet.
    ///
    /// # Errors
    /// If there are no credentials.
    pub fn new(flags: &ArgMatches, env: &dyn Fn(&str) -> Option<String>) -> Result<Self, IamError> {
        let env = |name: &str| env(name).filter(|value| !value.is_empty());
        let data = flags.get_one::<String>("data").cloned().or_else(|| env("STRIA_DATA"));
        let data = data.unwrap_or_else(|| "stria-data".to_owned());
        let signing = Signing::find(flags, &env, &data)?;
        Ok(Self { agent: tls::client(WAIT), endpoint: endpoint(flags, &env, &data), signing, account: None })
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
        let (status, body) = self.send(&form)?;
        let answer = read(&body);
        if status == 200 {
            return Ok(answer
                .map(|mut answer| take(&mut answer, &format!("{action}Result")))
                .unwrap_or_default());
        }
        let mut answer = answer.unwrap_or_default();
        // Errors of signatures have the form of S3, in which the error is the root element.
        let error = if answer["Error"].is_object() { take(&mut answer, "Error") } else { answer };
        let (code, message) = (text(&error, "Code"), text(&error, "Message"));
        let message = if code.is_empty() { status.to_string() } else { message.to_owned() };
        Err(IamError::Refused { code: code.to_owned(), message, origin: self.signing.source })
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

    /// Sends a form. Returns status and body of the response.
    fn send(&self, form: &[u8]) -> Result<(u16, Vec<u8>), IamError> {
        let unreachable = |error| IamError::Unreachable { endpoint: self.endpoint.clone(), error };
        let host = self.endpoint.split("://").nth(1).unwrap_or_default();
        let kind = "application/x-www-form-urlencoded; charset=utf-8";
        let headers =
            vec![("host".to_owned(), host.to_owned()), ("content-type".to_owned(), kind.to_owned())];
        let mut signed = Request { method: "POST", path: "/", query: "", headers };
        let signer = Signer {
            access_key: &self.signing.access_key,
            secret: &self.signing.secret_key.0,
            region: "us-east-1",
            service: "iam",
            session_token: self.signing.session_token.as_deref(),
        };
        let hash = Hasher::of(Algorithm::Sha256, form).digest;
        let hash = const_hex::encode(hash.as_bytes());
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs());
        signer.sign(&mut signed, &hash, now).expect("the path has no escapes");
        let mut request = self.agent.post(format!("{}/", self.endpoint));
        for (name, value) in &signed.headers {
            request = request.header(name.as_str(), value.as_str());
        }
        let mut answer = request.send(form).map_err(unreachable)?;
        let body = answer.body_mut().read_to_vec().map_err(unreachable)?;
        Ok((answer.status().as_u16(), body))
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
