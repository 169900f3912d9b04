//! The S3 operation SelectObjectContent.
//!
//! A worker process runs the query. This core serves its reads from one pinned version of the
//! object, decrypted, and frames its records for the client. The response head waits for the first
//! message, so that an early error gets an HTTP status. Runs on the accepting core.

use bytes::BytesMut;
use stria_engine::calls::{Found, ObjectLocator};
use stria_env::{
    Env,
    sync::{Either, race},
};
use stria_identity::keyring::BodyKeys;
use stria_runtime::TcpStream;
use stria_s3::{
    ErrorCode, S3Error,
    conditions::refuse_preconditions,
    encryption::{ClientKey, check_not_requested},
};
use stria_sandbox::ChildExit;
use stria_select::{
    REQUEST_BYTES_MAX, SelectRequest,
    event_stream::{self, ScanStats},
    worker::{Job, WorkerMessage},
};

use super::{encryption, store_body::read_checked, versions};
use crate::{
    auth::{find, request::Request},
    conn::{body::Body, failure::Failure, reply::Reply, stream::ObjectStream},
    context::{control::ControlRequest, select_workers::WorkerLease},
};

/// Longest silence before a Cont message, in nanoseconds.
const KEEPALIVE_INTERVAL_NS: u64 = 10_000_000_000;
/// Time between Progress messages, in nanoseconds.
const PROGRESS_INTERVAL_NS: u64 = 2_000_000_000;

/// Runs an SQL query on an object, and streams the result.
pub async fn select_object_content(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    check_not_requested(request.head)?;
    refuse_preconditions(request.head)?;
    let key = ClientKey::parse(request.head)?;
    let bucket = request.bucket()?;
    let (mut found, _pin) = find(request, bucket, true).await?;
    super::restore_object::check_readable(request, &found.meta)?;
    let keys = encryption::open(request, bucket, &mut found, key.as_ref()).await?;
    let xml = read_checked(request, body, REQUEST_BYTES_MAX).await?;
    let wants_progress = SelectRequest::parse(&xml)?.wants_progress;
    let job = Job { object_bytes: found.meta.size, now_ms: request.state.now_ms(), request: xml };
    let (socket, lease) = unless_closed(body.closed(), start_worker(request, job)).await?;
    let mut query = RunningQuery {
        request,
        locator: request.locator(bucket),
        found: &found,
        keys,
        socket,
        lease: Some(lease),
        received: BytesMut::new(),
        stats: ScanStats::default(),
        wants_progress,
        report_at_ns: 0,
    };
    query.schedule_report();
    let mut messages = unless_closed(body.closed(), query.next_messages()).await?;
    let mut out = request
        .to
        .stream(body, 200, |head| {
            head.constant("Content-Type", "application/octet-stream");
            encryption::write(head, request, &found.meta.seal, key.as_ref());
            versions::write_id(head, bucket, found.meta.version);
        })
        .await?;
    loop {
        let now_ns = request.state.env.mono_ns();
        let retained = request.state.shares.charge(request.to.holder, messages.len(), now_ns);
        out.send(&messages).await?;
        drop(retained);
        if query.lease.is_none() {
            return out.finish().await;
        }
        messages = match unless_closed(out.closed(), query.next_messages()).await {
            Ok(messages) => messages,
            Err(Failure::Error(error)) => {
                drop(query);
                out.send(&event_stream::error(&error)).await?;
                // The client has its response. The error is returned for the request log.
                return out.finish().await.and(Err(error.into()));
            }
            Err(Failure::Gone) => return Err(Failure::Gone),
        };
    }
}

/// Runs `work`, but abandons it if the client disconnects.
async fn unless_closed<T>(
    closed: impl Future<Output = ()>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    match race(work, closed).await {
        Either::First(result) => result,
        Either::Second(()) => Err(Failure::Gone),
    }
}

/// Waits for a worker, and sends it the job.
async fn start_worker(request: &Request<'_>, job: Job) -> Result<(TcpStream, WorkerLease), Failure> {
    let state = request.state;
    if state.shared.select_workers.config.workers == 0 {
        return Err(S3Error::new(ErrorCode::NotImplemented, "S3 Select is turned off on this server.").into());
    }
    let account = request.principal().map_or("", |principal| &principal.canonical_id);
    let (wanted, lease, connected) = state.shared.select_workers.request(account);
    state.control.try_send(ControlRequest::SelectWorker(wanted)).map_err(|_| ErrorCode::SlowDown)?;
    let descriptor = connected.await.map_err(|_| ErrorCode::ServiceUnavailable)??;
    let mut socket = state.env.runtime().adopt(descriptor).map_err(|_| ErrorCode::ServiceUnavailable)?;
    match socket.send_bytes(job.encode().into()).await {
        Ok(()) => Ok((socket, lease)),
        Err(_) => Err(cause_of_exit(Some(lease)).await),
    }
}

/// Returns the error for a worker that has ended early or violated the protocol.
async fn cause_of_exit(lease: Option<WorkerLease>) -> Failure {
    let reaped = if let Some(lease) = lease { lease.reap().await } else { Ok(None) };
    let message = match reaped {
        Err(preempted) => return preempted.into(),
        Ok(Some(ChildExit::OutOfCpuTime)) => "The query exceeded the server's limit of CPU time.",
        Ok(Some(ChildExit::OutOfMemory)) => "The query exceeded the server's limit of memory.",
        Ok(exit) => {
            tracing::warn!(?exit, "an S3 Select worker ended unexpectedly");
            return ErrorCode::InternalError.into();
        }
    };
    S3Error::new(ErrorCode::InvalidRequest, message).into()
}

/// A query whose worker has received its job.
struct RunningQuery<'q> {
    request: &'q Request<'q>,
    locator: ObjectLocator,
    found: &'q Found,
    keys: Option<BodyKeys>,
    socket: TcpStream,
    /// `None` once the worker has ended.
    lease: Option<WorkerLease>,
    /// Bytes from the worker that are not a complete message yet.
    received: BytesMut,
    stats: ScanStats,
    wants_progress: bool,
    /// When the next Progress or Cont message is due, on the monotonic clock.
    report_at_ns: u64,
}

impl RunningQuery<'_> {
    fn schedule_report(&mut self) {
        let interval_ns = if self.wants_progress { PROGRESS_INTERVAL_NS } else { KEEPALIVE_INTERVAL_NS };
        self.report_at_ns = self.request.state.env.mono_ns() + interval_ns;
    }

    /// Serves the worker until there is something to send to the client, and returns it encoded.
    async fn next_messages(&mut self) -> Result<Vec<u8>, Failure> {
        loop {
            match self.receive().await? {
                None => {
                    self.schedule_report();
                    return Ok(match self.wants_progress {
                        true => event_stream::progress(self.stats),
                        false => event_stream::continuation(),
                    });
                }
                Some(WorkerMessage::Read { offset, length, decompressed }) => {
                    self.count_processed(decompressed);
                    self.serve_read(offset, length).await?;
                }
                Some(WorkerMessage::Records(records)) => {
                    self.stats.returned += records.len() as u64;
                    if !self.wants_progress {
                        self.schedule_report();
                    }
                    return Ok(event_stream::records(&records));
                }
                Some(WorkerMessage::Done { decompressed }) => {
                    self.count_processed(decompressed);
                    self.lease = None;
                    let progress = self.wants_progress.then(|| event_stream::progress(self.stats));
                    return Ok([progress.unwrap_or_default(), event_stream::end(self.stats)].concat());
                }
                Some(WorkerMessage::Failed(error)) => return Err(error.into()),
            }
        }
    }

    /// Without compression, every byte that is scanned is also processed.
    fn count_processed(&mut self, decompressed: u64) {
        self.stats.processed = if decompressed > 0 { decompressed } else { self.stats.scanned };
    }

    /// Returns the worker's next message, or `None` when a report is due.
    async fn receive(&mut self) -> Result<Option<WorkerMessage>, Failure> {
        let env = &self.request.state.env;
        loop {
            let Some(wait_ns) = self.report_at_ns.checked_sub(env.mono_ns()) else { return Ok(None) };
            match WorkerMessage::decode(&mut self.received) {
                Ok(None) => {}
                Ok(message) => return Ok(message),
                Err(_) => break,
            }
            match env.runtime().timeout(wait_ns, self.socket.recv()).await {
                Ok(Ok(bytes)) if !bytes.is_empty() => self.received.extend_from_slice(&bytes),
                Ok(_) => break,
                Err(_) => return Ok(None),
            }
        }
        Err(cause_of_exit(self.lease.take()).await)
    }

    async fn serve_read(&mut self, offset: u64, length: u64) -> Result<(), Failure> {
        let (state, client) = (self.request.state, self.request.to.holder);
        let Some(end) = offset.checked_add(length).filter(|end| *end <= self.found.meta.size) else {
            return Err(cause_of_exit(self.lease.take()).await);
        };
        let mut stream =
            ObjectStream::new(state, client, &self.locator, self.found, offset..end, None, self.keys.clone());
        while let Some(piece) = stream.next().await? {
            self.stats.scanned += piece.len() as u64;
            if self.socket.send_bytes(piece).await.is_err() {
                return Err(cause_of_exit(self.lease.take()).await);
            }
            state.shares.step(state.env.runtime(), client).await;
        }
        Ok(())
    }
}
