//! The client of `stria-bench` behind a blocking interface, for tests that give each connection a
//! thread.
//!
//! Invariant: a response is returned only when its whole body has arrived; anything less is an
//! error. Any thread, one owner.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use stria_base::{Credentials, Secret};
pub use stria_bench::http::{Response, elements};
use stria_bench::{
    http::{BodySink, Connection, Request},
    s3::Target,
};
pub use stria_harness::{ACCESS_KEY, SECRET_KEY};
use stria_http::base64;
use stria_s3::ErrorCode;
use stria_sigv4::sign::Signer;
use tokio::runtime::Runtime;

/// Default timeout for the server to send or accept bytes.
const TIMEOUT: Duration = Duration::from_secs(30);
const REGION: &str = "us-east-1";
/// The bucket of [`bench_target`].
pub const BENCH_BUCKET: &str = "bucket";

/// Returns the target for the load generator. Its keys have no prefix.
pub fn bench_target(address: SocketAddr) -> Target {
    Target {
        endpoints: vec![address.into()],
        credentials: Credentials {
            access_key: ACCESS_KEY.to_owned(),
            secret_key: Secret(SECRET_KEY.to_owned()),
        },
        session_token: None,
        region: REGION.to_owned(),
        bucket: BENCH_BUCKET.to_owned(),
        prefix: String::new(),
        timeout: TIMEOUT,
    }
}

/// Returns the status of the error that is the whole of `body`, if it is one.
fn late_error_status(body: &[u8]) -> Option<u16> {
    let (_declaration, root) = std::str::from_utf8(body).ok()?.split_once("?>")?;
    let code = elements(root.trim_start().strip_prefix("<Error>")?, "Code").next()?;
    ErrorCode::from_name(code).map(ErrorCode::status)
}

/// One connection to a server, made when first needed and again after it broke.
pub struct Client {
    connection: Connection,
    /// The event loop of the connection, made when first needed.
    runtime: Option<Runtime>,
}

impl Client {
    /// A client of the server at this address, which need not run yet.
    #[must_use]
    pub fn new(address: SocketAddr) -> Self {
        Self::of_user(address, ACCESS_KEY, SECRET_KEY)
    }

    /// A client that signs with this key instead of root's.
    #[must_use]
    pub fn of_user(address: SocketAddr, access_key: &str, secret: &str) -> Self {
        Self::of_service(address, "s3", access_key, secret)
    }

    /// A client of the admin port at this address.
    #[must_use]
    pub fn of_admin(address: SocketAddr) -> Self {
        Self::of_service(address, "stria", ACCESS_KEY, SECRET_KEY)
    }

    fn of_service(address: SocketAddr, service: &str, access_key: &str, secret: &str) -> Self {
        let signer = Signer { access_key, secret, region: REGION, service, session_token: None };
        Self { connection: Connection::new(address.into(), &signer, TIMEOUT), runtime: None }
    }

    /// Sets another local source address, so that the server sees a different client.
    #[must_use]
    pub fn from(mut self, source: IpAddr) -> Self {
        self.connection.source = Some(source);
        self
    }

    /// Sets the timeout for the server to send or accept bytes.
    #[must_use]
    pub fn within(mut self, timeout: Duration) -> Self {
        self.connection.timeout = timeout;
        self
    }

    /// Sends a signed request and reads the response; `target` is path and query, percent-encoded.
    /// A slow copy or completion that fails after the status 200 gets the status of its error.
    ///
    /// # Errors
    /// When the connection fails. It is closed then, and whether the request was done is unknown.
    pub fn request(&mut self, method: &str, target: &str, body: &[u8]) -> io::Result<Response> {
        self.request_with(None, method, target, body)
    }

    /// [`Client::request`] with one more header.
    ///
    /// # Errors
    /// As `request`.
    pub fn request_with(
        &mut self,
        header: Option<(&str, &str)>,
        method: &str,
        target: &str,
        body: &[u8],
    ) -> io::Result<Response> {
        // Objects can be larger than the bodies that the connection collects itself.
        let mut received = Vec::new();
        let mut collect = |data: &[u8]| received.extend_from_slice(data);
        let request = Request { method, target, headers: header.as_slice(), body: &[body] };
        let mut response = self.send(&request, Some(&mut collect))?;
        if response.is_success() {
            response.body = received;
            if matches!(method, "PUT" | "POST") {
                response.status = late_error_status(&response.body).unwrap_or(response.status);
            }
        }
        Ok(response)
    }

    /// Sends a request. The body of a successful response goes to `sink`, if there is one.
    ///
    /// # Errors
    /// As `request`.
    pub fn send(&mut self, request: &Request<'_>, sink: Option<BodySink<'_>>) -> io::Result<Response> {
        let runtime = match &mut self.runtime {
            Some(runtime) => runtime,
            none => none.insert(tokio::runtime::Builder::new_current_thread().enable_all().build()?),
        };
        runtime.block_on(self.connection.send(request, sink)).cloned()
    }

    /// The bytes of a signed request with the checksum of its body, which operations on many
    /// objects demand.
    ///
    /// # Errors
    /// When the target cannot be decoded.
    pub fn signed_request(&mut self, method: &str, target: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let sum = base64::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body).as_ref());
        let request = Request { method, target, headers: &[("x-amz-checksum-sha256", &sum)], body: &[] };
        Ok([self.connection.signed_head(&request, body.len())?, body].concat())
    }

    /// The head of a signed request; the body is not part of the signature.
    ///
    /// # Errors
    /// When the target cannot be decoded.
    pub fn signed_head(&mut self, method: &str, target: &str, body_bytes: usize) -> io::Result<Vec<u8>> {
        Ok(self
            .connection
            .signed_head(&Request { method, target, ..Request::default() }, body_bytes)?
            .to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_at_the_root_replaces_the_status() {
        let status = |root: &str| late_error_status(format!("<?xml version=\"1.0\"?>\n   {root}").as_bytes());
        assert_eq!(status("<Error><Code>SlowDown</Code></Error>"), Some(503));
        assert_eq!(status("<DeleteResult><Error><Code>SlowDown</Code></Error></DeleteResult>"), None);
    }
}
