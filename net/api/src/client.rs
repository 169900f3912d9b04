//! The blocking client with which commands call either port of a Stria server.
//!
//! The admin port of a server on this machine is reached through its Unix socket. Reads are
//! repeated briefly after a temporary failure. Other requests are sent once, because a command such
//! as the rotation of a key must not run twice.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use stria_base::{Credentials, Secret};
use stria_client::{
    REQUEST_TIMEOUT, Request, RequestError, Response, S3Client,
    agent::{Agent, agent, direct_agent, local_agent, unix_agent},
    error_fields, header,
    retry::retry_for,
};

pub use crate::error::ApiError;
use crate::{
    SERVICE, local_socket,
    routes::{self, Access, Call, Port},
};

const S3_TIMEOUT: Duration = Duration::from_secs(30);
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A signed request to the admin port may also wait this long for a Raft commit or for a lock.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The sum of the pauses between the attempts of a read. A person is waiting for it.
const READ_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

/// Credentials, and where they came from.
pub struct Signing {
    /// The access key and its secret.
    pub credentials: Credentials,
    /// The token of temporary credentials.
    pub session_token: Option<String>,
    /// The flag, variable or file, for error messages.
    pub source: &'static str,
}

/// A client of one port.
#[derive(Clone)]
pub struct ApiClient {
    /// The port's URL and connections, and the credentials.
    pub server: S3Client,
    /// The longest wait for a response.
    pub timeout: Duration,
    /// Whether the credentials decide even where a local client would need none.
    pub always_signs: bool,
    /// The origin of the credentials; `None` if there are none.
    origin: Option<&'static str>,
    /// The address of the port, if it is an admin port.
    admin_address: Option<SocketAddr>,
    /// The id of the user that owns the server's data, if it is known.
    owner: Option<u32>,
}

impl ApiClient {
    fn new(agent: Agent, endpoint: String, timeout: Duration) -> Self {
        let credentials = Credentials { access_key: String::new(), secret_key: Secret(String::new()) };
        let server =
            S3Client { agent, endpoint, region: "us-east-1".to_owned(), credentials, session_token: None };
        Self { server, timeout, always_signs: false, origin: None, admin_address: None, owner: None }
    }

    /// Returns a client of the S3 port at `url` that keeps up to `connections` open. `is_local`
    /// says that a trusted process on this machine holds the port, whatever its certificate.
    #[must_use]
    pub fn of_s3_port(url: String, is_local: bool, connections: usize) -> Self {
        let connect = if is_local { local_agent } else { agent };
        Self::new(connect(REQUEST_TIMEOUT, connections), url, S3_TIMEOUT)
    }

    /// Returns a client of an admin port. It uses TLS if it has the name in the certificate.
    /// `owner` is the user of the server's data, whose socket the superuser may trust.
    #[must_use]
    pub fn of_admin_port(address: SocketAddr, tls_name: Option<&str>, owner: Option<u32>) -> Self {
        let url = match tls_name {
            Some(name) => format!("https://{name}:{}", address.port()),
            None => format!("http://{address}"),
        };
        Self {
            admin_address: Some(address),
            owner,
            ..Self::new(direct_agent(tls_name.is_some()), url, ADMIN_TIMEOUT)
        }
    }

    /// Returns a client of an admin port, without credentials or TLS.
    #[must_use]
    pub fn unsigned(address: SocketAddr) -> Self {
        Self::of_admin_port(address, None, None)
    }

    /// Gives the client credentials.
    #[must_use]
    pub fn signed_by(mut self, signing: Signing) -> Self {
        self.server.credentials = signing.credentials;
        self.server.session_token = signing.session_token;
        Self { origin: Some(signing.source), ..self }
    }

    /// Returns the address of the admin port.
    ///
    /// # Panics
    /// If this is a client of the S3 port.
    #[must_use]
    pub fn admin_address(&self) -> SocketAddr {
        self.admin_address.expect("it is a client of the admin port")
    }

    /// Returns whether this is an admin port on this machine, and each side trusts the other.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.admin_address.and_then(|address| local_socket::connect(address, self.owner)).is_some()
    }

    /// Calls a route with these `values` of its path's parameters.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error.
    pub fn call<C: Call<Request = ()>>(&self, values: &[&str]) -> Result<C::Response, ApiError> {
        self.call_with::<C>(values, &[], &())
    }

    /// Like [`Self::call`], with a query and a message. Empty query parameters are left out.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error.
    pub fn call_with<C: Call>(
        &self,
        values: &[&str],
        query: &[(&str, &str)],
        body: &C::Request,
    ) -> Result<C::Response, ApiError> {
        let given = query.iter().filter(|(_, value)| !value.is_empty());
        let request = given.fold(C::request_with(values, body), |it, (name, value)| it.query(name, value));
        self.send(&request)?.parse().map_err(|error| self.explain(error))
    }

    /// Sends any request. The report of a failed health check counts as a response.
    ///
    /// # Errors
    /// If the server is unreachable or returns an error.
    pub fn send(&self, request: &Request) -> Result<Response, ApiError> {
        let timeout = if request.method == "GET" { READ_RETRY_TIMEOUT } else { Duration::ZERO };
        retry_for(timeout, || {
            let response = self.exchange(request.clone())?;
            let content_type = header(&response.headers, "content-type").unwrap_or_default();
            let is_admin = self.admin_address.is_some();
            let status = response.status;
            let [code, message] = match status {
                200..300 => return Ok(response),
                503 if is_admin && content_type == "application/json" => return Ok(response),
                _ if is_admin && content_type.starts_with("text/plain") => {
                    [String::new(), response.text().trim_end().to_owned()]
                }
                _ => error_fields(&response.body),
            };
            let endpoint = self.server.endpoint.clone();
            Err(self.explain(RequestError::Refused { endpoint, status, code, message }))
        })
    }

    /// Sends a request for the percent-encoded `target` once, and returns the status and the body.
    ///
    /// # Errors
    /// If no response arrives.
    pub fn request(&self, method: &'static str, target: &str) -> Result<(u16, String), ApiError> {
        self.exchange(Request::encoded(method, target)).map(|response| (response.status, response.text()))
    }

    /// Like [`Self::request`], signed with `credentials`.
    ///
    /// # Errors
    /// If no response arrives.
    pub fn request_signed(
        &self,
        method: &'static str,
        target: &str,
        credentials: &Credentials,
    ) -> Result<(u16, String), ApiError> {
        let signing = Signing { credentials: credentials.clone(), session_token: None, source: "the caller" };
        Self { always_signs: true, ..self.clone() }.signed_by(signing).request(method, target)
    }

    /// Adds the remedy to an error of [`Self::server`].
    #[must_use]
    pub fn explain(&self, cause: RequestError) -> ApiError {
        let port = if self.admin_address.is_some() { Port::Admin } else { Port::S3 };
        ApiError { cause: Box::new(cause), port, origin: self.origin }
    }

    fn exchange(&self, mut request: Request) -> Result<Response, ApiError> {
        let mut server = self.server.clone();
        request.timeout = self.timeout;
        request.response_bytes_max = RESPONSE_BYTES_MAX;
        request.is_anonymous |= self.origin.is_none();
        if let Some(address) = self.admin_address {
            let socket = local_socket::connect(address, self.owner);
            request = for_admin_port(request, socket.is_some() && !self.always_signs);
            if let Some(socket) = socket {
                server.agent = unix_agent(socket);
                server.endpoint = format!("http://{address}");
            }
        }
        let response = server.exchange(&request).and_then(|response| server.collect(&request, response));
        response.map_err(|error| self.explain(error))
    }
}

/// Leaves out the signature if the route needs none, from anyone or from a client that `is_local`.
fn for_admin_port(mut request: Request, is_local: bool) -> Request {
    let access = routes::find(Port::Admin, request.method, &request.path).map(|(route, _)| route.access);
    request.closes_connection = true;
    if request.is_anonymous
        || access.is_ok_and(|it| it == Access::Public || is_local && it.admits_local_clients())
    {
        return request.anonymous();
    }
    request.service = SERVICE;
    request.timeout += COMMIT_TIMEOUT;
    // The server accepts each signature once. Without a nonce, two equal requests in the same
    // second would have the same signature.
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    request.header("x-stria-nonce", now.as_nanos().to_string())
}

/// Sends an unsigned request to an admin port, and returns the body as [`ApiClient::send`] does.
///
/// # Errors
/// If the server is unreachable or returns an error.
pub fn call(address: SocketAddr, method: &'static str, target: &str) -> Result<String, ApiError> {
    ApiClient::unsigned(address).send(&Request::encoded(method, target)).map(|response| response.text())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
    };

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the fake server needs a thread")]
    fn reads_are_repeated_and_commands_are_not() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = ApiClient::of_s3_port(format!("http://{}", listener.local_addr().unwrap()), true, 0);
        std::thread::spawn(move || {
            for status in [503, 503, 200] {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                    .unwrap();
            }
        });
        let send = |method| client.send(&Request::new(method, "/")).map(drop).map_err(|error| error.status());
        assert_eq!(send("POST"), Err(Some(503)));
        assert_eq!(send("GET"), Ok(()));
    }
}
