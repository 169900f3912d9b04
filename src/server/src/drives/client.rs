//! Sends HTTP requests to the admin ports of the server's own nodes.
//!
//! Each request has its own loopback connection. Dropping the future closes it, which ends a long
//! poll or a recording in the node.

use std::{io, net::SocketAddr};

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use stria_api::ADMIN_HEADER;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const RESPONSE_BYTES_MAX: u64 = 256 << 20;
/// Headers that describe one connection or a body, and are therefore not passed on.
const HOP_HEADERS: [HeaderName; 3] = [header::CONNECTION, header::TRANSFER_ENCODING, header::EXPECT];

/// A request without a body.
#[derive(Clone)]
pub struct NodeRequest {
    pub method: Method,
    pub target: String,
    pub headers: HeaderMap,
}

/// A node's complete response.
pub struct NodeResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl NodeRequest {
    /// Builds a request of the supervisor itself, which the node treats as local.
    pub fn get(target: &str) -> Self {
        let headers = [(HeaderName::from_static(ADMIN_HEADER), HeaderValue::from_static("1"))];
        Self { method: Method::GET, target: target.to_owned(), headers: headers.into_iter().collect() }
    }

    pub async fn send(&self, admin: SocketAddr) -> io::Result<NodeResponse> {
        // With HTTP/1.0, the response is not chunked and ends with the connection.
        let mut head = format!("{} {} HTTP/1.0\r\n", self.method, self.target).into_bytes();
        for (name, value) in self.headers.iter().filter(|(name, _)| !HOP_HEADERS.contains(name)) {
            head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        head.extend(b"\r\n");
        let (mut stream, mut bytes) = (TcpStream::connect(admin).await?, Vec::new());
        stream.write_all(&head).await?;
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).await?;
        parse(&bytes, self.method == Method::HEAD).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Returns `None` if the response is malformed or truncated.
fn parse(bytes: &[u8], is_head: bool) -> Option<NodeResponse> {
    let mut fields = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut fields);
    let httparse::Status::Complete(length) = head.parse(bytes).ok()? else { return None };
    let (mut headers, body) = (HeaderMap::new(), bytes[length..].to_vec());
    for field in head.headers.iter() {
        headers.append(HeaderName::try_from(field.name).ok()?, HeaderValue::from_bytes(field.value).ok()?);
    }
    headers.remove(header::CONNECTION);
    let is_complete = headers.get(header::CONTENT_LENGTH).is_none_or(|n| *n == HeaderValue::from(body.len()));
    let status = StatusCode::from_u16(head.code?).ok()?;
    (is_complete || is_head).then_some(NodeResponse { status, headers, body })
}

impl NodeResponse {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl IntoResponse for NodeResponse {
    fn into_response(self) -> Response {
        (self.status, self.headers, self.body).into_response()
    }
}
