//! A blocking client of the admin port, used by commands such as `stria scrub` and `stria info`.
//!
//! Each request uses its own connection, and every step of it has a timeout. A server on this
//! machine is reached through its Unix socket.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use stria_base::Credentials;
use stria_client::agent;
use stria_sigv4::sign::{Request, Signer};
use ureq::{Agent, unversioned::resolver::DefaultResolver};

use crate::{SERVICE, local_socket::LocalSocket, routes::Call};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Signed requests may wait for a Raft commit or for a lock.
const SIGNED_TIMEOUT: Duration = Duration::from_secs(40);
const BODY_TIMEOUT: Duration = Duration::from_secs(300);
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

/// A request to the admin port failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No HTTP response arrived.
    #[error("cannot reach a server at {address}: {error}\nhint: {}", connection_hint(error))]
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

fn connection_hint(error: &std::io::Error) -> &'static str {
    match stria_client::is_about_certificate(error) {
        true => stria_client::CERTIFICATE_HINT,
        false => "start the server, or set --admin-listen to its admin port",
    }
}

fn explain(status: u16) -> String {
    match status {
        403 => "requires root's signature, or that of a user with stria:ViewCluster or stria:ManageCluster\nhint: on its machine, pass --data; or check --root-access-key and --root-secret-key, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into(),
        426 => "requires TLS\nhint: pass --admin-tls true, and the name in its certificate as --admin-listen".into(),
        503 => "is still starting\nhint: its log shows what it is waiting for".into(),
        _ => format!("returned HTTP status {status}\nhint: check that this is the admin port of a Stria server of the same release"),
    }
}

/// A client of one admin port.
#[derive(Clone)]
pub struct AdminClient {
    /// The address of the port.
    pub address: SocketAddr,
    /// The host name for which its certificate must be valid; `None` for plain HTTP.
    pub tls_name: Option<String>,
    /// The credentials with which requests are signed if the server demands that.
    pub credentials: Option<Credentials>,
    /// The token that accompanies every signature, if the credentials are temporary.
    pub session_token: Option<String>,
    /// Whether it signs every request, so that the credentials decide even for a local client.
    pub always_signs: bool,
    /// The id of the user that owns the server's data, if it is known.
    pub owner: Option<u32>,
}

impl AdminClient {
    /// Returns a client without credentials or TLS.
    #[must_use]
    pub fn unsigned(address: SocketAddr) -> Self {
        Self {
            address,
            tls_name: None,
            credentials: None,
            session_token: None,
            always_signs: false,
            owner: None,
        }
    }

    /// Returns whether the server runs on this machine, and each side trusts the other.
    #[must_use]
    pub fn is_local(&self) -> bool {
        LocalSocket::connect(self.address, self.owner).is_some()
    }

    /// Calls a route that responds with JSON, with these `values` of its path's parameters. A
    /// health check has such a response also when it fails.
    ///
    /// # Errors
    /// If the server is unreachable or returns another error.
    pub fn call<C: Call>(&self, values: &[&str]) -> Result<C::Response, AdminError> {
        let (status, body) = self.request(C::METHOD, &C::path(values))?;
        serde_json::from_str(&body).map_err(|_| match status {
            400 | 409 | 500 => AdminError::Rejected(body.trim_end().to_owned()),
            _ => AdminError::Refused { address: self.address, status },
        })
    }

    /// Sends a request and returns the status and body of the response, whatever the status.
    ///
    /// # Errors
    /// [`AdminError::Unreachable`].
    pub fn request(&self, method: &str, path: &str) -> Result<(u16, String), AdminError> {
        self.exchange(method, path, Duration::ZERO).map(as_text)
    }

    /// Like [`Self::request`], but signs with `credentials` at once.
    ///
    /// # Errors
    /// [`AdminError::Unreachable`].
    ///
    /// # Panics
    /// If `path` contains invalid percent escapes.
    pub fn request_signed(
        &self,
        method: &str,
        path: &str,
        credentials: &Credentials,
    ) -> Result<(u16, String), AdminError> {
        self.send(method, path, Some(credentials), SIGNED_TIMEOUT).map(as_text)
    }

    /// Sends a request on which the server works for `duration`, and returns the body of a
    /// successful response.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error status.
    pub fn download(&self, method: &str, path: &str, duration: Duration) -> Result<Vec<u8>, AdminError> {
        // The server needs more time after a recording to encode its result.
        match self.exchange(method, path, duration + SIGNED_TIMEOUT)? {
            (200..300, body) => Ok(body),
            (400 | 409 | 422 | 500, body) => {
                Err(AdminError::Rejected(String::from_utf8_lossy(&body).trim_end().to_owned()))
            }
            (status, _) => Err(AdminError::Refused { address: self.address, status }),
        }
    }

    /// Sends a request, and again with a signature if that is missing. Waits `extra` longer than
    /// usual for the response.
    fn exchange(&self, method: &str, path: &str, extra: Duration) -> Result<(u16, Vec<u8>), AdminError> {
        if self.always_signs {
            return self.send(method, path, self.credentials.as_ref(), TIMEOUT + extra);
        }
        let response = self.send(method, path, None, TIMEOUT + extra)?;
        match (&self.credentials, response.0) {
            (Some(credentials), 401 | 403) => {
                self.send(method, path, Some(credentials), SIGNED_TIMEOUT + extra)
            }
            _ => Ok(response),
        }
    }

    /// Returns a client for one request, and the scheme and authority of its URL.
    fn connect(&self, timeout: Duration) -> (Agent, &'static str, String) {
        let socket = LocalSocket::connect(self.address, self.owner);
        let (config, scheme, authority) = match self.tls_name.as_ref().filter(|_| socket.is_none()) {
            Some(name) => (agent::config(timeout), "https", format!("{name}:{}", self.address.port())),
            None => (Agent::config_builder(), "http", self.address.to_string()),
        };
        let config = config
            .proxy(None)
            .max_redirects(0)
            .http_status_as_error(false)
            .timeout_global(None)
            .timeout_connect(Some(TIMEOUT))
            .timeout_send_request(Some(timeout))
            .timeout_recv_response(Some(timeout))
            .timeout_recv_body(Some(BODY_TIMEOUT))
            .build();
        match socket {
            Some(socket) => {
                (Agent::with_parts(config, socket, DefaultResolver::default()), scheme, authority)
            }
            None => (config.new_agent(), scheme, authority),
        }
    }

    fn send(
        &self,
        method: &str,
        path: &str,
        credentials: Option<&Credentials>,
        timeout: Duration,
    ) -> Result<(u16, Vec<u8>), AdminError> {
        let (agent, scheme, authority) = self.connect(timeout);
        let request =
            ureq::http::Request::builder().method(method).uri(format!("{scheme}://{authority}{path}"));
        let token = self.session_token.as_deref();
        let headers = credentials.map(|credentials| sign(method, path, authority, credentials, token));
        let request =
            headers.into_iter().flatten().fold(request, |request, (name, value)| request.header(name, value));
        let request = request.header("connection", "close");
        let exchange = || -> Result<_, ureq::Error> {
            // An explicit empty body is sent with `Content-Length: 0` instead of chunked encoding.
            let mut response = match method {
                "POST" | "PUT" => agent.run(request.body("")?)?,
                _ => agent.run(request.body(())?)?,
            };
            let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
            Ok((response.status().as_u16(), body))
        };
        exchange().map_err(|error| AdminError::Unreachable { address: self.address, error: error.into_io() })
    }
}

/// Sends an unsigned request and returns the body of a successful response.
///
/// # Errors
/// If the server is unreachable or returns an error status.
pub fn call(address: SocketAddr, method: &str, path: &str) -> Result<String, AdminError> {
    match AdminClient::unsigned(address).request(method, path)? {
        (200..300, body) => Ok(body),
        (status, _) => Err(AdminError::Refused { address, status }),
    }
}

fn as_text((status, body): (u16, Vec<u8>)) -> (u16, String) {
    (status, String::from_utf8_lossy(&body).into_owned())
}

/// Returns the headers of a signed request.
fn sign(
    method: &str,
    target: &str,
    host: String,
    credentials: &Credentials,
    session_token: Option<&str>,
) -> Vec<(String, String)> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // The server accepts each signature once. Without a nonce, two equal requests in the same
    // second would have the same signature.
    let headers = vec![("host".to_owned(), host), ("x-stria-nonce".to_owned(), now.as_nanos().to_string())];
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut request = Request { method, path, query, headers };
    let (access_key, secret) = (&*credentials.access_key, &*credentials.secret_key.0);
    let signer = Signer { access_key, secret, region: "us-east-1", service: SERVICE, session_token };
    signer.sign(&mut request, "UNSIGNED-PAYLOAD", now.as_secs()).expect("the path has no escapes");
    request.headers
}
