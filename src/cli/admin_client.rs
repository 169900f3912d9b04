//! Client of the admin port, with which commands such as `stria scrub` and `stria info` ask a running server.
//!
//! Invariant: each request has a connection of its own, and no step of it waits for ever. Runs on the
//! main thread of a command; may block.

use std::{
    fmt,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, SystemTime},
};

use stria_sigv4::sign::{Request, Signer};

use crate::{
    admin::{ADMIN_HEADER, signature::SERVICE},
    cli::info::root_credentials,
    config::{Config, Secret},
    datadir::Credentials,
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a step of a signed request: nodes may have to agree first, or a client waits for its turn.
const ORDER_TIMEOUT: Duration = Duration::from_secs(40);
/// Largest answer that is read, bytes. The longest answers describe the volumes for a backup, with up to 3 MiB for each
/// volume.
const ANSWER_BYTES_MAX: u64 = 1 << 30;

/// Why the admin port gives no answer.
#[derive(Debug)]
pub enum AdminError {
    /// No server answers at the address of the admin port.
    Unreachable {
        /// Address of the admin port that was asked.
        address: SocketAddr,
        /// Why the connection or the request failed.
        error: io::Error,
    },
    /// The answer is an error, or does not come from the admin port of a Stria server.
    Refused {
        /// Address of the admin port that was asked.
        address: SocketAddr,
        /// HTTP status of the answer; 0 when the answer is no HTTP.
        status: u16,
    },
}

impl fmt::Display for AdminError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { address, error } => write!(
                f,
                "no server answers on {address}: {error}; start one, or name its admin port with --admin-listen"
            ),
            Self::Refused { address, status: 401 } => {
                write!(f, "{address} wants the token that its server was given: --metrics-token")
            }
            Self::Refused { address, status: 403 } => write!(
                f,
                "{address} requires root's signature from other machines, and got none or a wrong one; check --root-access-key and --root-secret-key"
            ),
            Self::Refused { address, status: 503 } => {
                write!(f, "the server at {address} starts, and says in its log what it waits for")
            }
            Self::Refused { address, status } => {
                write!(f, "{address} answered {status}; is it the admin port of a stria of this release?")
            }
        }
    }
}

impl std::error::Error for AdminError {}

/// Sends one request to the admin port and returns the body of the answer.
///
/// # Errors
/// When no server answers, or the answer is an error.
pub fn ask(address: SocketAddr, method: &str, path: &str) -> Result<String, AdminError> {
    AdminClient { address, token: None, root: None }.ask(method, path)
}

/// A client that signs as root when the server demands it, as it does of other machines.
#[derive(Clone)]
pub struct AdminClient {
    /// Address of the admin port.
    pub address: SocketAddr,
    token: Option<Secret>,
    root: Option<Credentials>,
}

impl AdminClient {
    /// A client with the metrics token and the root credentials of `config`, as far as it has them.
    #[must_use]
    pub fn new(address: SocketAddr, config: &Config) -> Self {
        Self { address, token: config.observe.metrics_token.clone(), root: root_credentials(config).ok() }
    }

    /// Sends a request and returns status and body of the response, also of an error.
    ///
    /// # Errors
    /// When no server responds, or the response is no HTTP.
    pub fn request(&self, method: &str, path: &str) -> Result<(u16, String), AdminError> {
        let token = self.token.as_ref().map(|token| format!("authorization: Bearer {}\r\n", token.0));
        let response = ask_status_with(self.address, method, path, &token.unwrap_or_default(), TIMEOUT)?;
        match (&self.root, response.0) {
            (Some(root), 403) => order(self.address, method, path, root),
            _ => Ok(response),
        }
    }

    /// Sends a request and returns the body of the response.
    ///
    /// # Errors
    /// When no server responds, or the response is an error.
    pub fn ask(&self, method: &str, path: &str) -> Result<String, AdminError> {
        match self.request(method, path)? {
            // `/health` answers 503 for an unhealthy server, with a body that says why.
            (200..300, body) => Ok(body),
            (503, body) if path == "/health" => Ok(body),
            (status, _) => Err(AdminError::Refused { address: self.address, status }),
        }
    }
}

/// Sends one request to the admin port and returns status and body of the answer, also of an error.
///
/// # Errors
/// When no server answers, or the answer is no HTTP.
pub fn ask_status(address: SocketAddr, method: &str, path: &str) -> Result<(u16, String), AdminError> {
    ask_status_with(address, method, path, "", TIMEOUT)
}

/// Sends a request that root signs, and returns status and body of the answer, also of an error.
///
/// # Errors
/// When no server answers, or the answer is no HTTP.
///
/// # Panics
/// When `path` has escapes.
pub fn order(
    address: SocketAddr,
    method: &str,
    path: &str,
    root: &Credentials,
) -> Result<(u16, String), AdminError> {
    // A signature counts once, and two requests of the same second would have the same.
    let nonce = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_nanos()).to_string();
    let headers = vec![("host".to_owned(), address.to_string()), ("x-stria-nonce".to_owned(), nonce)];
    let (only_path, query) = path.split_once('?').unwrap_or((path, ""));
    let mut request = Request { method, path: only_path, query, headers };
    let (access_key, secret) = (&*root.access_key, &*root.secret_key.0);
    let signer = Signer { access_key, secret, region: "us-east-1", service: SERVICE, session_token: None };
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs());
    signer.sign(&mut request, "UNSIGNED-PAYLOAD", now).expect("the path has no escapes");
    let signed = request.headers.iter().filter(|(name, _)| name != "host");
    let headers: String = signed.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    ask_status_with(address, method, path, &headers, ORDER_TIMEOUT)
}

fn ask_status_with(
    address: SocketAddr,
    method: &str,
    path: &str,
    more: &str,
    wait: Duration,
) -> Result<(u16, String), AdminError> {
    let answer = exchange(address, method, path, more, wait)
        .map_err(|error| AdminError::Unreachable { address, error })?;
    let status = answer.get(9..12).and_then(|text| text.parse().ok()).unwrap_or(0);
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
    body.filter(|_| status > 0).map(|body| (status, body)).ok_or(AdminError::Refused { address, status })
}

/// Sends a request with the further header lines `more`, and reads the whole answer.
fn exchange(address: SocketAddr, method: &str, path: &str, more: &str, wait: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(wait))?;
    stream.set_write_timeout(Some(wait))?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\n{ADMIN_HEADER}: 1\r\n{more}content-length: 0\r\nconnection: close\r\n\r\n"
    )?;
    let mut answer = Vec::new();
    stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}
