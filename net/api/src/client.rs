//! A blocking client of the admin port, used by commands such as `stria scrub` and `stria info`.
//!
//! Each request uses its own connection, and every step of it has a timeout.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use stria_base::{Credentials, Secret};
use stria_sigv4::sign::{Request, Signer};

use crate::{ADMIN_HEADER, SERVICE};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Signed requests may wait for a Raft commit or for a lock.
const SIGNED_TIMEOUT: Duration = Duration::from_secs(40);
const BODY_TIMEOUT: Duration = Duration::from_secs(300);
/// The largest responses describe the volumes for a backup, with up to 3 MiB per volume.
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

/// A request to the admin port failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No HTTP response arrived.
    #[error(
        "cannot reach a server at {address}: {error}\nhint: start the server, or set --admin-listen to its admin port"
    )]
    Unreachable {
        /// The address of the admin port.
        address: SocketAddr,
        /// The cause.
        #[source]
        error: std::io::Error,
    },
    /// The response has an error status.
    #[error("the server at {address} {}", explain(*status))]
    Refused {
        /// The address of the admin port.
        address: SocketAddr,
        /// The HTTP status.
        status: u16,
    },
    /// The server has explained why it did not execute the request; the text is its message.
    #[error("{0}")]
    Rejected(String),
}

fn explain(status: u16) -> String {
    match status {
        401 => "requires a metrics token\nhint: pass the server's token with --metrics-token".into(),
        403 => "requires root's signature on remote requests, or that of a user with stria:ViewCluster or stria:ManageCluster\nhint: check --root-access-key and --root-secret-key, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into(),
        503 => "is still starting\nhint: its log shows what it is waiting for".into(),
        _ => format!("returned HTTP status {status}\nhint: check that this is the admin port of a Stria server of the same release"),
    }
}

/// A client that retries a request with root's signature if the server demands one, as it does for
/// remote clients, or if it demands a metrics token and the client has none.
#[derive(Clone)]
pub struct AdminClient {
    /// The address of the admin port.
    pub address: SocketAddr,
    /// The bearer token for `/metrics`, `/top` and `/usage`.
    pub token: Option<Secret>,
    /// The credentials to sign with.
    pub root: Option<Credentials>,
}

impl AdminClient {
    /// Sends a request and returns the status and body of the response, whatever the status.
    ///
    /// # Errors
    /// [`AdminError::Unreachable`].
    pub fn request(&self, method: &str, path: &str) -> Result<(u16, String), AdminError> {
        self.exchange(method, path, Duration::ZERO).map(as_text)
    }

    /// Sends a GET request on which the server works for `duration`, and returns the body of a
    /// successful response.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error status.
    pub fn download(&self, path: &str, duration: Duration) -> Result<Vec<u8>, AdminError> {
        // The server needs more time after a recording to encode its result.
        match self.exchange("GET", path, duration + SIGNED_TIMEOUT)? {
            (200..300, body) => Ok(body),
            (400 | 409 | 422 | 500, body) => {
                Err(AdminError::Rejected(String::from_utf8_lossy(&body).trim_end().to_owned()))
            }
            (status, _) => Err(AdminError::Refused { address: self.address, status }),
        }
    }

    /// Sends a request, and waits `extra` longer than usual for the response.
    fn exchange(&self, method: &str, path: &str, extra: Duration) -> Result<(u16, Vec<u8>), AdminError> {
        let signed = |root| send_signed(self.address, method, path, root, SIGNED_TIMEOUT + extra);
        let token =
            self.token.as_ref().map(|token| ("authorization".to_owned(), format!("Bearer {}", token.0)));
        let response = send(self.address, method, path, token.as_slice(), TIMEOUT + extra)?;
        match (&self.root, response.0) {
            (Some(root), 403) => signed(root),
            (Some(root), 401) if self.token.is_none() => signed(root),
            _ => Ok(response),
        }
    }

    /// Sends a request and returns the body of a successful response.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error status.
    pub fn call(&self, method: &str, path: &str) -> Result<String, AdminError> {
        match self.request(method, path)? {
            (200..300, body) => Ok(body),
            // `/health` returns 503 for an unhealthy server, with the reason in the body.
            (503, body) if path == "/health" => Ok(body),
            (status, _) => Err(AdminError::Refused { address: self.address, status }),
        }
    }
}

/// Sends an unsigned request and returns the body of a successful response.
///
/// # Errors
/// If the server is unreachable or returns an error status.
pub fn call(address: SocketAddr, method: &str, path: &str) -> Result<String, AdminError> {
    AdminClient { address, token: None, root: None }.call(method, path)
}

/// Sends an unsigned request and returns the status and body of the response, whatever the status.
///
/// # Errors
/// [`AdminError::Unreachable`].
pub fn request(address: SocketAddr, method: &str, path: &str) -> Result<(u16, String), AdminError> {
    send(address, method, path, &[], TIMEOUT).map(as_text)
}

/// Sends a request signed by root and returns the status and body of the response, whatever the
/// status.
///
/// # Errors
/// [`AdminError::Unreachable`].
///
/// # Panics
/// If `path` contains invalid percent escapes.
pub fn request_signed(
    address: SocketAddr,
    method: &str,
    path: &str,
    root: &Credentials,
) -> Result<(u16, String), AdminError> {
    send_signed(address, method, path, root, SIGNED_TIMEOUT).map(as_text)
}

fn as_text((status, body): (u16, Vec<u8>)) -> (u16, String) {
    (status, String::from_utf8_lossy(&body).into_owned())
}

fn send_signed(
    address: SocketAddr,
    method: &str,
    path: &str,
    root: &Credentials,
    timeout: Duration,
) -> Result<(u16, Vec<u8>), AdminError> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // The server accepts each signature once. Without a nonce, two equal requests in the same
    // second would have the same signature.
    let nonce = now.as_nanos().to_string();
    let headers = vec![("host".to_owned(), address.to_string()), ("x-stria-nonce".to_owned(), nonce)];
    let (only_path, query) = path.split_once('?').unwrap_or((path, ""));
    let mut request = Request { method, path: only_path, query, headers };
    let (access_key, secret) = (&*root.access_key, &*root.secret_key.0);
    let signer = Signer { access_key, secret, region: "us-east-1", service: SERVICE, session_token: None };
    signer.sign(&mut request, "UNSIGNED-PAYLOAD", now.as_secs()).expect("the path has no escapes");
    send(address, method, path, &request.headers, timeout)
}

fn send(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(String, String)],
    timeout: Duration,
) -> Result<(u16, Vec<u8>), AdminError> {
    let agent = ureq::Agent::config_builder()
        // Ignore `HTTP_PROXY`: the server trusts local requests only if they arrive directly.
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_connect(Some(TIMEOUT))
        .timeout_send_request(Some(timeout))
        .timeout_recv_response(Some(timeout))
        .timeout_recv_body(Some(BODY_TIMEOUT))
        .build()
        .new_agent();
    let mut request = ureq::http::Request::builder()
        .method(method)
        .uri(format!("http://{address}{path}"))
        .header(ADMIN_HEADER, "1")
        .header("connection", "close");
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let exchange = || -> Result<_, ureq::Error> {
        // An explicit empty body is sent with `Content-Length: 0` instead of chunked encoding.
        let mut response = match method {
            "POST" | "PUT" => agent.run(request.body("")?)?,
            _ => agent.run(request.body(())?)?,
        };
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok((response.status().as_u16(), body))
    };
    exchange().map_err(|error| AdminError::Unreachable { address, error: error.into_io() })
}
