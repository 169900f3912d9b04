//! Sends a client's request to another site, and relays the response.
//!
//! Both bodies are streamed. Chunk signatures are verified here, so an aws-chunked body travels on
//! with unsigned chunks, and keeps its trailing checksum.

use std::time::Duration;

use bytes::Bytes;
use stria_base::{SiteName, limits::XML_BYTES_MAX};
use stria_env::sync::{Either, race};
use stria_http::{BodyFraming, Method, response};
use stria_qos::Pool;
use stria_remote::{HttpRequest, HttpResponse, RequestBody};
use stria_s3::{ErrorCode, Op, S3Error, checksum::Algorithm};
use tokio::sync::mpsc;

use super::caller::{CALLER, CONTENT_ENCODING, Caller};
use crate::{
    auth::request::Request,
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, ReplyBody, field},
    },
    context::{
        link::{SiteLink, site_unavailable},
        remotes::{Lane, Remotes},
    },
};

const CHUNK_BYTES: u64 = 64 << 10;
/// The number of chunks that may wait between the core and a service thread.
const QUEUED_CHUNKS: usize = 4;
/// The time that the other site may take to copy an object before it responds.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);

/// Request headers that belong to the client's connection or signature.
const DROPPED_HEADERS: [&str; 16] = [
    CONTENT_ENCODING,
    "authorization",
    "connection",
    "content-length",
    "date",
    "expect",
    "forwarded",
    "host",
    "keep-alive",
    "te",
    "transfer-encoding",
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-security-token",
    "x-forwarded-for",
    "x-real-ip",
];
/// Response headers that this site sets itself.
const OWN_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "date",
    "server",
    "transfer-encoding",
    "vary",
    "x-amz-id-2",
    "x-amz-request-id",
    "x-stria-lsn",
];

/// The body of a proxied request as it is sent on.
struct Framing {
    payload_bytes: u64,
    is_aws_chunked: bool,
    /// The algorithm of the trailing checksum, if there is one.
    trailer: Option<Algorithm>,
}

impl Framing {
    fn wire_bytes(&self) -> u64 {
        if !self.is_aws_chunked {
            return self.payload_bytes;
        }
        let framed = |bytes: u64| if bytes == 0 { 0 } else { format!("{bytes:x}").len() as u64 + bytes + 4 };
        let trailer = self.trailer.map_or(0, |it| it.header().len() + it.digest_bytes().div_ceil(3) * 4 + 3);
        self.payload_bytes / CHUNK_BYTES * framed(CHUNK_BYTES)
            + framed(self.payload_bytes % CHUNK_BYTES)
            + trailer as u64
            + 5
    }

    /// Passes the client's body to `chunks`. The last piece is sent only once the body is verified.
    async fn pump(&self, body: &mut Body<'_>, chunks: mpsc::Sender<Bytes>) -> Result<(), Failure> {
        let (mut left, mut piece) = (self.payload_bytes, Vec::new());
        while left > 0 {
            if !piece.is_empty() && chunks.send(piece.into()).await.is_err() {
                return Ok(());
            }
            let data = body.read_exact(left.min(CHUNK_BYTES) as usize).await?;
            left -= data.len() as u64;
            piece = match self.is_aws_chunked {
                true => [format!("{:x}\r\n", data.len()).as_bytes(), &data, b"\r\n"].concat(),
                false => data,
            };
        }
        body.read_all(0, ErrorCode::IncompleteBody).await?;
        if self.is_aws_chunked {
            piece.extend(b"0\r\n");
            if let Some(algorithm) = self.trailer {
                let checksum = body
                    .trailer(algorithm.header())
                    .and_then(|it| stria_s3::checksum::Checksum::parse(algorithm, it));
                piece.extend(
                    format!(
                        "{}:{}\r\n",
                        algorithm.header(),
                        checksum.ok_or(ErrorCode::MalformedTrailerError)?.to_base64()
                    )
                    .bytes(),
                );
            }
            piece.extend(b"\r\n");
        }
        drop(chunks.send(piece.into()).await);
        Ok(())
    }
}

fn outgoing_head(request: &Request<'_>) -> HttpRequest {
    let method = match request.head.method() {
        Method::Head => "HEAD",
        Method::Put => "PUT",
        Method::Post => "POST",
        Method::Delete => "DELETE",
        _ => "GET",
    };
    let key = request.route.key.as_ref().map(|key| format!("/{key}")).unwrap_or_default();
    let mut outgoing = HttpRequest::new(method, format!("/{}{key}", request.route.bucket()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    // The `x-amz-` parameters of a presigned URL are its signature, or have become headers.
    let is_signature = |name: &str| {
        name.to_ascii_lowercase().starts_with("x-amz-")
            || ["AWSAccessKeyId", "Signature", "Expires"].contains(&name)
    };
    let parameters = request.route.query.decoded().flatten().map(|(name, value)| (text(&name), text(&value)));
    outgoing.query = parameters.filter(|(name, _)| !is_signature(name)).collect();
    let headers =
        request.head.headers().map(|(name, value)| (text(name).to_ascii_lowercase(), value.to_vec()));
    outgoing.headers = headers.filter(|(name, _)| !DROPPED_HEADERS.contains(&&**name)).collect();
    for (name, _) in outgoing.headers.iter_mut().filter(|(name, _)| name == "content-encoding") {
        *name = CONTENT_ENCODING.into();
    }
    let is_slow = matches!(request.route.op(), Op::CopyObject | Op::UploadPartCopy | Op::SelectObjectContent);
    HttpRequest { timeout: is_slow.then_some(COPY_TIMEOUT), ..outgoing }
}

/// Sends the request to `site`, and returns the head of its response.
pub(super) async fn send(
    request: &Request<'_>,
    body: &mut Body<'_>,
    site: SiteName,
) -> Result<HttpResponse, Failure> {
    let (state, unavailable) = (request.state, |error| Failure::from(site_unavailable(site, &error)));
    let memory = state.shares.take(&state.env, request.to.holder, Pool::Buffers, 4 * CHUNK_BYTES, true).await;
    let _memory = memory.ok_or(ErrorCode::SlowDown)?;
    let account = request.principal().map_or("", |principal| &principal.canonical_id);
    let lane = Lane::Proxy(stria_base::hash::hash64(0, account.as_bytes()));
    let client = Remotes(state).site(site, lane).await.map_err(unavailable)?.client.clone();
    let mut outgoing = outgoing_head(request);
    let caller = Caller::seal(request, &SiteLink(state).transport_key(site).await.map_err(unavailable)?);
    outgoing.headers.push((CALLER.to_owned(), caller.into()));
    let payload_bytes = match (body.decoded(), request.head.framing()) {
        (Some(bytes), _) | (None, BodyFraming::Length(bytes)) => bytes,
        (None, BodyFraming::None) => 0,
        (None, BodyFraming::Chunked) => {
            outgoing.body = RequestBody::Bytes(
                body.read_all(XML_BYTES_MAX, ErrorCode::MissingContentLength).await?.into(),
            );
            0
        }
    };
    let trailer =
        request.head.get("x-amz-trailer").and_then(|name| Algorithm::from_header(name.trim_ascii()));
    let framing = Framing { payload_bytes, is_aws_chunked: request.payload.is_streaming(), trailer };
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
    if framing.wire_bytes() > 0 {
        outgoing.body = RequestBody::Stream { length: framing.wire_bytes(), chunks };
    }
    let mut response = std::pin::pin!(Remotes(state).run(async move { client.request(outgoing).await }));
    // The body is not abandoned in the middle of a read, which would leave the connection unusable.
    let mut pump = std::pin::pin!(framing.pump(body, sender));
    let response = match race(pump.as_mut(), response.as_mut()).await {
        Either::First(pumped) => {
            pumped?;
            response.await
        }
        Either::Second(response) => pump.await.map(|()| response)?,
    };
    response.map_err(unavailable)
}

/// Replaces the ids in another site's error document with those of this site's response headers.
fn with_own_ids(request: &Request<'_>, document: &[u8]) -> Bytes {
    let mut text = String::from_utf8_lossy(document).into_owned();
    for (tag, id) in
        [("<RequestId>", request.to.request_id), ("<HostId>", request.state.shared.host_id.as_str())]
    {
        if let Some(start) = text.find(tag).map(|at| at + tag.len())
            && let Some(length) = text[start..].find('<')
        {
            text.replace_range(start..start + length, id);
        }
    }
    text.into()
}

/// Sends another site's response to the client.
pub(super) async fn relay(
    request: &Request<'_>,
    body: &mut Body<'_>,
    response: HttpResponse,
) -> Result<Reply, Failure> {
    let length = response.header("content-length").and_then(|length| length.parse::<u64>().ok());
    let (HttpResponse { status, headers, body: mut source }, to) = (response, request.to);
    let fields = |out: &mut response::Head<'_>| {
        let is_own = |name: &str| OWN_HEADERS.contains(&name) || name.starts_with("access-control-");
        for (name, value) in headers.iter().filter(|(name, _)| !is_own(name)) {
            // Some clients look for this one header in its usual spelling.
            field(out, if name == "etag" { "ETag" } else { name }, value);
        }
    };
    if matches!(status, 204 | 304) {
        return Ok(to.empty(status, fields));
    }
    if to.is_head || length == Some(0) {
        return Ok(to.object(status, length.unwrap_or(0), ReplyBody::None, fields));
    }
    if status >= 400 {
        let document = Remotes(request.state).run(source.collect(XML_BYTES_MAX)).await;
        let document = document.map_err(|_| ErrorCode::ServiceUnavailable)?;
        return Ok(to.bytes(status, None, with_own_ids(request, &document), fields));
    }
    let (sender, mut chunks) = mpsc::channel(QUEUED_CHUNKS);
    let _reader = request.state.shared.services.threads.spawn(async move {
        while let Some(chunk) = source.next().await.transpose() {
            let has_failed = chunk.is_err();
            if sender.send(chunk.map(Some)).await.is_err() || has_failed {
                return;
            }
        }
        drop(sender.send(Ok(None)).await);
    });
    let mut stream = to.stream_with_length(body, (status, length), fields).await?;
    loop {
        match chunks.recv().await {
            Some(Ok(Some(chunk))) => stream.send(&chunk).await?,
            Some(Ok(None)) => return stream.finish().await,
            _ => return Err(S3Error::from(ErrorCode::ServiceUnavailable).into()),
        }
    }
}
