//! Serves one client connection: reads requests and sends responses until the connection closes.
//!
//! Responses are sent in request order, with the head and the first body bytes in one send. A
//! request whose body was not read to its end is the last on its connection. Each connection is one
//! task on the accepting core, which [`balance`] chooses.

pub mod balance;
pub mod body;
mod body_reader;
pub mod body_stream;
pub mod early_response;
pub mod error_map;
pub mod failure;
mod input;
mod parts;
pub mod proxy;
pub mod rate_limit;
pub mod reply;
pub mod stream;
mod tiered_body;
pub mod version_id;
mod wire;

use std::{
    cell::{Cell, OnceCell, RefCell},
    io,
    net::IpAddr,
    pin::pin,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::limits::{HEAD_TIMEOUT_MS, IDLE_TIMEOUT_MS};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_http::{Head, HeadError, Method};
use stria_linux::phases::{Phase, Timing};
use stria_pg::READ_CHUNK_BYTES;
use stria_qos::ConnSlot;
use stria_runtime::TcpStream;
use stria_s3::{
    ErrorCode, Op, S3Error,
    error::{ErrorContext, write_error, write_query_api_error},
};

use self::{
    balance::{Arrival, IdleConnection},
    body::Body,
    failure::Failure,
    input::{HeadReadError, Input},
    rate_limit::AnonymousCharge,
    reply::{Reply, ReplyTo},
    wire::Wire,
};
use crate::{
    context::{CoreState, connections::ConnectionCount},
    telemetry::{
        logs::{Entry, with_request_id},
        metrics::{STATUS_CLIENT_CLOSED, Served},
    },
};

/// Time limit for a client to receive [`READ_CHUNK_BYTES`] of a response, in nanoseconds.
const SEND_TIMEOUT_NS: u64 = 60_000_000_000;

/// Average delay of the response to a client that has too many requests queued, in nanoseconds.
/// Without it, clients that retry immediately would keep a proxy busy and delay all other clients
/// behind it.
const REFUSAL_NS: u64 = 1_000_000_000;

/// Chunks up to this size, in bytes, are charged to the client, because they may be copies made for
/// this response alone.
const SMALL_PIECE_BYTES_MAX: usize = 64 << 10;

/// How a request ended.
pub enum Outcome {
    /// The request has a response. The flag says whether the connection can carry another request:
    /// it cannot when the body of this one was not read to its end.
    Reply(Reply, bool),
    /// The request failed, and the connection closes.
    Failed(Failure),
    /// The request is answered with an error. Its body was read to the end, so the connection can
    /// carry another request.
    FailedKeepAlive(S3Error),
}

impl Outcome {
    fn error(&self) -> Option<&S3Error> {
        match self {
            Self::Failed(Failure::Error(error)) | Self::FailedKeepAlive(error) => Some(error),
            Self::Reply(..) | Self::Failed(Failure::Gone) => None,
        }
    }
}

/// Turns requests into responses. It is a type parameter of `serve`, so calls are static.
pub trait Handler: Copy + Send + 'static {
    /// Whether the request is a health check. These are served even during shutdown, and without
    /// a metadata lease.
    fn is_health_check(state: &CoreState, head: &Head) -> bool;

    /// Whether a request that is no health check is served without a metadata lease.
    fn is_served_without_lease(state: &CoreState, head: &Head) -> bool;

    /// Handles one request. Sets `operation` as soon as it is known, for metrics and logs.
    fn handle(
        self,
        state: &Rc<CoreState>,
        input: &mut Input,
        head: &Head,
        to: &ReplyTo<'_>,
        operation: &mut Option<Op>,
    ) -> impl Future<Output = Outcome>;
}

/// The client of a connection that the admin port has forwarded.
#[derive(Clone)]
pub struct ForwardedClient {
    /// The remote address of its connection to the admin port.
    pub address: IpAddr,
    /// The TLS version of that connection; `None` for plain HTTP.
    pub tls_version: Option<&'static str>,
    /// Tells the admin port that the request is authenticated.
    pub signer: stria_peer::limiter::ConnectionSigner,
}

/// The action to take on a connection after a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Read the next request.
    Request,
    /// Close after the client, which may still be sending, has had time to read the response.
    Linger,
    /// Close immediately.
    Close,
}

/// Registers a connection with this core. For a new one, it also reads the PROXY header and
/// performs the TLS handshake, and returns `None` if either fails.
async fn establish(state: &CoreState, mut stream: TcpStream, arrival: Arrival) -> Option<(ConnSlot, Input)> {
    let runtime = state.env.runtime();
    let mut peer = match &arrival {
        Arrival::New(None) => stream.peer_addr().ok().map(|peer| peer.ip().to_canonical()),
        Arrival::New(Some(client)) => Some(client.address),
        Arrival::Moved(idle) => idle.peer,
    };
    let slot = state.shares.enter(peer, stream.abort_handle(), runtime.now_ns());
    let input_of = |wire, peer, is_proxy| {
        Input::new(runtime.clone(), wire, state.shares.clone(), slot.holder.clone(), peer, is_proxy)
    };
    let forwarded = match arrival {
        Arrival::New(forwarded) => forwarded,
        Arrival::Moved(idle) => {
            let mut input = input_of(idle.wire.attach(stream), peer, idle.is_proxy);
            input.idle_since_ns = idle.idle_since_ns;
            return Some((slot, input));
        }
    };
    let is_trusted = |peer| state.shared.proxies.trust(peer);
    if forwarded.is_none() && peer.is_some_and(is_trusted) {
        peer = Box::pin(read_proxy_header(state, &mut stream)).await.ok()?.or(peer);
        state.shares.reassign(&slot.holder, peer);
    }
    let settings = state.tls.borrow().clone();
    let forwarded_signer = forwarded.as_ref().map(|client| client.signer.clone());
    let handshake = runtime.timeout(HEAD_TIMEOUT_MS * 1_000_000, Wire::accept(stream, settings, forwarded));
    let Ok(Ok(wire)) = handshake.await else {
        state.counters.handshakes_failed.set(state.counters.handshakes_failed.get() + 1);
        return None;
    };
    // A connection whose PROXY header names a client belongs to it alone, like a direct one.
    let mut input = input_of(wire, peer, peer.is_some_and(is_trusted));
    input.forwarded_signer = forwarded_signer;
    Some((slot, input))
}

/// Serves one client connection until it closes or moves to another core. `count` includes it in
/// the number of open connections. It is `None` if the connection arrived during shutdown, in which
/// case only health checks are served.
async fn serve<H: Handler>(
    handler: H,
    state: Rc<CoreState>,
    mut count: Option<ConnectionCount>,
    stream: TcpStream,
    arrival: Arrival,
) {
    let is_late = count.is_none();
    let Some((slot, mut input)) = establish(&state, stream, arrival).await else { return };
    let peer = input.peer();
    let is_proxy = input.is_proxied;
    let mut interrupt = pin!(state.interrupt_idle.notified());
    loop {
        if state.stopping.get() && input.data().is_empty() && !is_late {
            break;
        }
        let Either::First(head) =
            race(input.head(IDLE_TIMEOUT_MS, HEAD_TIMEOUT_MS), interrupt.as_mut()).await
        else {
            // The server is shutting down, or the core has too many connections. The loop ends if
            // the connection is idle, and continues if a head is partly received.
            interrupt.set(state.interrupt_idle.notified());
            if let Some(counted) = &mut count
                && balance::prepare_move(&state, &mut input, counted).await
                && let Some(count) = count.take()
            {
                let (stream, wire) = input.wire.detach();
                let idle = IdleConnection { wire, peer, is_proxy, idle_since_ns: input.idle_since_ns };
                return balance::dispatch(handler, &state, count, stream, Arrival::Moved(Box::new(idle)));
            }
            continue;
        };
        if let (true, Some(from), Ok(head)) = (is_proxy, peer, &head) {
            input.set_peer(Some(state.shared.proxies.client_of(head, from)));
        }
        if matches!(head, Err(HeadReadError::Closed)) {
            break;
        }
        input.step().await;
        let timing = Timing::begun(input.head_begun_ns);
        if !state.shares.admits_request(&slot.holder, state.env.runtime().now_ns())
            && !head.as_ref().is_ok_and(|head| H::is_health_check(&state, head))
        {
            Box::pin(refuse_excess(&state, &mut input, &head)).await;
            return input.linger().await;
        }
        let responding = Box::pin(respond(handler, &state, &mut input, &head, is_late));
        let retained =
            state.shares.charge(&slot.holder, size_of_val(&*responding), state.env.runtime().now_ns());
        let next = state.env.stopwatch().time(timing, slot.holder.worked_ns(), responding).await;
        drop(retained);
        input.end_bandwidth_limit();
        match next {
            Next::Request => {}
            Next::Linger => return input.linger().await,
            Next::Close => break,
        }
    }
    input.close().await;
}

/// Reads the client address from a trusted proxy's PROXY header; `None` if it reports none. The
/// idle timeout applies, because proxies may open connections long before they use them.
async fn read_proxy_header(state: &CoreState, stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let read_proxy_header =
        state.env.runtime().timeout(IDLE_TIMEOUT_MS * 1_000_000, proxy::read_proxy_header(stream));
    read_proxy_header.await.unwrap_or(Err(io::ErrorKind::TimedOut.into()))
}

/// Responds to a request, or to a failure to read its head. `is_late` is true if the connection
/// arrived during shutdown.
async fn respond<H: Handler>(
    handler: H,
    state: &Rc<CoreState>,
    input: &mut Input,
    head: &Result<Head, HeadReadError>,
    is_late: bool,
) -> Next {
    let error = match head {
        Ok(head) if H::is_health_check(state, head) || !is_late && may_serve::<H>(state, head).await => {
            let id = state.env.random();
            return with_request_id(id, pin!(serve_request(handler, state, input, head, id))).await;
        }
        Ok(_) if is_late => S3Error::new(ErrorCode::ServiceUnavailable, "The server is stopping."),
        Ok(_) => {
            let lease = &state.shared.lease;
            let text = if lease.is_read_only() {
                "This server has no quorum, and is read-only."
            } else if lease.is_valid() && lease.lacks_cluster_time() {
                "Too few hosts agree on the time. The operator should correct their clocks, or run `stria cluster recover` if the others are lost."
            } else {
                "This server reaches too few drives for a quorum. Try another host. The operator should check the network, and run `stria status`."
            };
            S3Error::new(ErrorCode::ServiceUnavailable, text)
        }
        Err(HeadReadError::Closed) => return Next::Close,
        Err(HeadReadError::TimedOut) => ErrorCode::RequestTimeout.into(),
        Err(HeadReadError::Malformed(error)) => head_error(error),
    };
    let is_head = is_head_request(input, head);
    refuse(state, input, &error, is_head).await
}

/// Whether the method is HEAD. A head that could not be read is still in `input`.
fn is_head_request(input: &Input, head: &Result<Head, HeadReadError>) -> bool {
    head.as_ref().map_or_else(|_| input.data().starts_with(b"HEAD "), |head| head.method() == Method::Head)
}

/// Whether the core's metadata is recent enough for a request. A host without a quorum may still
/// serve reads.
async fn may_serve<H: Handler>(state: &CoreState, head: &Head) -> bool {
    let lease = &state.shared.lease;
    if lease.allows_writes() || H::is_served_without_lease(state, head) {
        return true;
    }
    let is_read = matches!(head.method(), Method::Get | Method::Head | Method::Options);
    is_read && lease.is_read_only()
        || state.has_lease().await && lease.allows_writes()
        || is_read && lease.is_read_only()
}

/// The S3 error for a malformed head.
fn head_error(error: &HeadError) -> S3Error {
    let code = match error {
        HeadError::HeadTooLarge | HeadError::TooManyHeaders => ErrorCode::RequestHeaderSectionTooLarge,
        HeadError::BadTransferEncoding => ErrorCode::NotImplemented,
        HeadError::BadVersion | HeadError::Http2Preface => ErrorCode::HttpVersionNotSupported,
        _ => ErrorCode::BadRequest,
    };
    S3Error::new(code, error.reason())
}

/// Waits for about [`REFUSAL_NS`].
async fn delay_refusal(state: &CoreState, input: &mut Input) {
    input.release_recv_buffer();
    // During the delay, the connection can be evicted like that of a slow client.
    input.holder.waits(state.env.runtime().now_ns());
    // Add jitter: a thousand simultaneous responses would also keep the proxy busy.
    state.env.sleep(REFUSAL_NS / 2 + state.env.random() % REFUSAL_NS).await;
    input.holder.works();
}

/// Refuses a request of a client that has too many in progress. It holds neither the state of a
/// request nor the received bytes, so the connection must be closed afterwards.
async fn refuse_excess(state: &Rc<CoreState>, input: &mut Input, head: &Result<Head, HeadReadError>) {
    let is_head = is_head_request(input, head);
    input.consume(input.data().len());
    delay_refusal(state, input).await;
    Box::pin(refuse(state, input, &too_many_requests(), is_head)).await;
}

/// The error for a request that [`stria_qos::FairShare::admits_request`] refuses.
pub(crate) fn too_many_requests() -> S3Error {
    S3Error::new(ErrorCode::SlowDown, "This client has too many requests in progress.")
}

/// Sends an error without calling the handler, and closes the connection.
async fn refuse(state: &Rc<CoreState>, input: &mut Input, error: &S3Error, is_head: bool) -> Next {
    let request_id = RequestId::new(state.env.random());
    let holder = &input.holder.clone();
    let to = ReplyTo {
        state,
        holder,
        request_id: request_id.text(),
        is_head,
        close: true,
        cors: OnceCell::new(),
        path: RefCell::new(None),
        subject: state.logs.subject(state.access_logs.is_enabled()),
        forwarded_signer: None,
        anonymous_charge: Cell::new(AnonymousCharge::Settled),
    };
    let reply = error_reply(&to, error, None, None);
    let record = RequestRecord { to: &to, head: None, operation: None, error: Some(error) };
    if send(&record, input, reply).await { Next::Linger } else { Next::Close }
}

/// Serves one request, and returns what to do with the connection.
async fn serve_request<H: Handler>(
    handler: H,
    state: &Rc<CoreState>,
    input: &mut Input,
    head: &Head,
    id: u64,
) -> Next {
    let _in_flight = state.counters.begin();
    let request_id = RequestId::new(id);
    let keep = head.keep_alive() && !state.stopping.get();
    let mut after = if keep { Next::Request } else { Next::Close };
    let holder = &input.holder.clone();
    let is_limited = state.shared.anonymous_rate.is_some() && !H::is_health_check(state, head);
    let mut to = ReplyTo {
        state,
        holder,
        request_id: request_id.text(),
        is_head: head.method() == Method::Head,
        close: !keep,
        cors: OnceCell::new(),
        path: RefCell::new(None),
        subject: state.logs.subject(state.access_logs.is_enabled()),
        forwarded_signer: input.forwarded_signer.take(),
        anonymous_charge: Cell::new(if is_limited { AnonymousCharge::Due } else { AnonymousCharge::Settled }),
    };
    let mut operation = None;
    let mut outcome = handler.handle(state, input, head, &to, &mut operation).await;
    let is_refused = holder.take_refusal();
    if let Some(mut streamed) = input.streamed.take() {
        if streamed.is_early {
            streamed = Box::pin(early_response::finish(&to, input, head, &outcome, streamed)).await;
        }
        let error = outcome.error();
        let record = RequestRecord { to: &to, head: Some(head), operation, error };
        record_request(&record, input, streamed.status, Some(streamed.first_byte_ns));
        return streamed.next;
    }
    if to.anonymous_charge.get() == AnonymousCharge::Due {
        outcome = Box::pin(rate_limit::charge_failure(&to, outcome)).await;
    }
    if is_refused || to.anonymous_charge.get() == AnonymousCharge::Refused {
        delay_refusal(state, input).await;
    }
    let (mut reply, error) = match outcome {
        Outcome::Reply(reply, body_done) => {
            if !body_done {
                after = Next::Linger;
            }
            (reply, None)
        }
        Outcome::Failed(Failure::Gone) => {
            let record = RequestRecord { to: &to, head: Some(head), operation, error: None };
            record_request(&record, input, STATUS_CLIENT_CLOSED, None);
            return Next::Close;
        }
        Outcome::Failed(Failure::Error(error)) => {
            to.close = true;
            after = Next::Linger;
            (error_reply(&to, &error, Some(head), operation), Some(error))
        }
        Outcome::FailedKeepAlive(error) => (error_reply(&to, &error, Some(head), operation), Some(error)),
    };
    if after == Next::Request && state.stopping.get() {
        after = Next::Close;
    }
    // The response head was built before we knew that the connection must close, because of an
    // unread request body or a shutdown.
    if after != Next::Request && !to.close {
        reply.announce_close();
    }
    let record = RequestRecord { to: &to, head: Some(head), operation, error: error.as_ref() };
    if send(&record, input, reply).await { after } else { Next::Close }
}

/// A request and its outcome, for metrics and logs.
struct RequestRecord<'a> {
    to: &'a ReplyTo<'a>,
    /// The head of the request; `None` when it was malformed.
    head: Option<&'a Head>,
    /// The operation; `None` when the request named none.
    operation: Option<Op>,
    /// The error in the response, if any.
    error: Option<&'a S3Error>,
}

/// Sends the response, then records the request in metrics and logs. Returns whether the response
/// was sent completely.
async fn send(record: &RequestRecord<'_>, input: &mut Input, mut reply: Reply) -> bool {
    let (status, stopwatch) = (reply.status, record.to.state.env.stopwatch());
    stopwatch.enter(Phase::Send);
    let timing = stopwatch.read();
    if let Some(path) = record.to.path.take() {
        reply.add_lines(explanation(&path, &timing).as_bytes());
    }
    let first_byte_ns = timing.total_ns();
    let is_complete = send_reply(record.to.state, input, reply).await;
    record_request(record, input, status, Some(first_byte_ns));
    is_complete
}

/// Builds the headers that report a request's path, and the duration of each phase before the
/// response in microseconds.
fn explanation(path: &str, timing: &Timing) -> String {
    let mut line = format!("x-stria-path: {path}\r\nx-stria-explained:");
    for (phase, ns) in Phase::ALL.iter().zip(timing.ns).filter(|(phase, _)| **phase != Phase::Send) {
        line += &format!(" {}={}", phase.field(), ns / 1000);
    }
    line + "\r\n"
}

/// Records a finished request in metrics and logs. `first_byte_ns` is the time to the first byte of
/// the response; `None` if there was no response.
fn record_request(record: &RequestRecord<'_>, input: &Input, status: u16, first_byte_ns: Option<u64>) {
    let RequestRecord { to, head, operation, error } = *record;
    if to.state.counters.latencies.is_recording() {
        // Read the clock. The cached time may lack the system call that has sent the response.
        to.state.env.stopwatch().enter(Phase::Send);
    }
    let served = Served {
        status,
        timing: to.state.env.stopwatch().read(),
        first_byte_ns,
        received_bytes: input.received_bytes,
        sent_bytes: input.sent_bytes,
    };
    to.state.counters.served(operation, &served);
    if let Some(error) = error {
        tracing::debug!(
            operation = operation.map(Op::name),
            status,
            code = error.code.name(),
            "request failed"
        );
    }
    if let Some(subject) = &to.subject {
        let (request_id, client, subject) = (to.request_id, input.peer(), &subject.borrow());
        let entry = Entry { request_id, client, head, operation, subject, error, served: &served };
        to.state.logs.write(&entry);
        let exists = |name: &&str| to.state.snapshot.borrow().buckets.contains_key(*name);
        if let Some(bucket) = subject.bucket().filter(|_| to.state.shared.logs.counts_buckets).filter(exists)
        {
            to.state.counters.traffic.record(bucket, &served);
        }
        to.state.access_logs.record(to.state, &entry, || input.wire.tls_parameters());
    }
}

async fn send_reply(state: &CoreState, input: &mut Input, mut reply: Reply) -> bool {
    // The client may read slowly, and must not hold a shared receive buffer meanwhile.
    input.release_recv_buffer();
    let held = reply.held.take();
    let (head, first, rest) = reply.into_sends();
    // Charge the client for response bytes beyond the reservation. If memory runs short, a client
    // that does not read its response is evicted.
    let excess = held.as_ref().map(|held| (first.len() as u64).saturating_sub(held.bytes()));
    let _retained = excess
        .filter(|bytes| *bytes > 0)
        .map(|bytes| state.shares.charge(&input.holder, bytes as usize, state.env.runtime().now_ns()));
    let is_counted = rest.as_ref().is_some_and(|rest| rest.is_counted());
    if !send_piece(state, input, head, first, is_counted).await {
        return false;
    }
    let Some(mut rest) = rest else { return true };
    loop {
        match rest.next().await {
            Ok(None) => return true,
            Ok(Some(piece)) => {
                input.step().await;
                if !send_piece(state, input, Bytes::new(), piece, rest.is_counted()).await {
                    return false;
                }
            }
            Err(error) => {
                // The response head has been sent, so the error can only be logged, which
                // `s3_error` does. The client sees the connection break.
                drop(error_map::s3_error(error));
                return false;
            }
        }
    }
}

/// Sends one chunk of a response, and returns whether that succeeded. The chunk stays in memory
/// until the client has read it.
async fn send_piece(
    state: &CoreState,
    input: &mut Input,
    head: Bytes,
    piece: Bytes,
    is_counted: bool,
) -> bool {
    let (runtime, holder) = (state.env.runtime(), input.holder.clone());
    // A larger chunk that has no reservation is in the body cache, which accounts for it.
    let is_small = (1..=SMALL_PIECE_BYTES_MAX).contains(&piece.len());
    let piece_bytes = if is_small && !is_counted { piece.len() } else { 0 };
    let retained_bytes = piece_bytes + input.wire.copy_bytes(piece.len());
    let _retained = state.shares.charge(&holder, retained_bytes, runtime.now_ns());
    holder.waits(runtime.now_ns());
    let bytes = (head.len() + piece.len()) as u64;
    let timeout_ns = SEND_TIMEOUT_NS * (bytes / READ_CHUNK_BYTES).max(1);
    let sent = runtime.timeout(timeout_ns, input.wire.send(head, piece)).await;
    holder.works();
    let is_sent = matches!(sent, Ok(Ok(())));
    input.sent_bytes += if is_sent { bytes } else { 0 };
    is_sent
}

fn error_reply(to: &ReplyTo<'_>, error: &S3Error, head: Option<&Head>, operation: Option<Op>) -> Reply {
    let resource = head.map(Head::path).unwrap_or_default();
    let status = error.status();
    if matches!(error.code, ErrorCode::NotModified) {
        return to.empty(304, |_| {});
    }
    let is_query_api = operation == Some(Op::QueryApi);
    if is_query_api && resource.starts_with(stria_madmin::PREFIX.as_bytes()) {
        let text = stria_madmin::error_body(error.code.name(), error.message(), to.request_id);
        return to.bytes(status, Some("application/json"), text.into(), |_| {});
    }
    let mut xml = Vec::with_capacity(512);
    if is_query_api || head.is_some_and(stria_s3::control::is_request) {
        write_query_api_error(error, to.request_id, &mut xml);
    } else {
        let context = ErrorContext { resource, request_id: to.request_id, host_id: &to.state.shared.host_id };
        write_error(error, &context, &mut xml);
    }
    to.bytes(status, Some("application/xml"), xml.into(), |out| {
        for line in &error.headers {
            reply::field(out, line.name, &line.value);
        }
        if to.is_head {
            // A response to HEAD has no body. MinIO's clients read the code from this header to
            // tell a wrong secret from a missing permission.
            reply::field(out, "x-minio-error-code", error.code.name().as_bytes());
        }
    })
}

/// Id of a request: 16 hex digits, unique enough to find the request in a log.
struct RequestId([u8; 16]);

impl RequestId {
    fn new(id: u64) -> Self {
        Self(std::array::from_fn(|at| b"0123456789ABCDEF"[(id >> (60 - 4 * at) & 15) as usize]))
    }

    fn text(&self) -> &str {
        std::str::from_utf8(&self.0).expect("hex digits are ASCII")
    }
}

/// Makes the reader of a request's body.
pub fn body_of<'c>(
    state: &Rc<CoreState>,
    input: &'c mut Input,
    head: &Head,
    aws: Option<stria_sigv4::aws_chunked::Decoder>,
) -> Body<'c> {
    if !state.shared.are_all_cores_writable() {
        // Writes may wait a long time for the index to load, and must not hold a shared receive
        // buffer meanwhile.
        input.release_recv_buffer();
    }
    Body::new(input, state.env.clone(), head, aws)
}

pub use self::input::Input as ConnectionInput;
