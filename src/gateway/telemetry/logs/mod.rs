//! The request log, the audit log and the export of traces, with one line or span per request.
//!
//! Logging never blocks a core. Each core buffers lines in its [`CoreLogs`] and passes them to the
//! log's writer thread. If the queue between them is full, lines are dropped and counted.

mod access;
mod changes;
mod collector;
mod drive;
mod escape;
mod file;
mod json;
mod line;
mod request_id;
mod server;
mod subject;
mod trace;
mod writer;

use std::{cell::RefCell, net::IpAddr, path::PathBuf, rc::Rc, thread::JoinHandle};

use stria_config::{AuditLog, Format, Rotation, TelemetryConfig};
use stria_env::Env;
use stria_http::{Head, Method};
use stria_linux::{env::LinuxEnv, phases::Phase};
use stria_s3::{ErrorCode, Op, S3Error, Scope};

pub use self::{
    access::ObjectAccess,
    changes::ChangeRecord,
    collector::Collector,
    drive::drive_span,
    file::{LogFile, Output},
    request_id::with_request_id,
    server::{end_server_log, start_server_log},
    subject::{Subject, describe_parameters},
    writer::{Batch, Target, Writer},
};
use self::{
    subject::{AGENT_BYTES_MAX, VALUE_BYTES_MAX},
    trace::{SpanExporter, TraceParent, write_span},
};
use crate::telemetry::metrics::Served;

/// Lines wait at most this long on their core, in nanoseconds.
const GATHER_NS: u64 = 100_000_000;
/// A core hands its lines over when it has gathered this many bytes.
const GATHER_BYTES: usize = 32 << 10;

/// A finished request, as logged.
pub struct Entry<'a> {
    /// Value of the header `x-amz-request-id` of the response.
    pub request_id: &'a str,
    /// Address of the client; `None` when it is not known.
    pub client: Option<IpAddr>,
    /// The head of the request; `None` when it was malformed.
    pub head: Option<&'a Head>,
    /// The operation; `None` when the request named none.
    pub operation: Option<Op>,
    /// The details recorded by the handler.
    pub subject: &'a Subject,
    /// The error that was answered; `None` when there was none.
    pub error: Option<&'a S3Error>,
    /// Status, times and bytes.
    pub served: &'a Served,
}

/// The value of a field of a line.
pub enum Value<'a> {
    /// Bytes that came from the client, or a text.
    Text(&'a [u8]),
    /// A number.
    Number(u64),
}

impl Entry<'_> {
    /// Whether the request belongs in the audit log: it was denied, or it tried to change a bucket,
    /// a setting or permissions.
    fn is_audited(&self) -> bool {
        let changes = |op: Op| match op {
            Op::DeleteObjects | Op::PostObject | Op::WriteBatch => false,
            Op::QueryApi => !self.subject.only_reads,
            Op::PutObjectAcl
            | Op::PutObjectRetention
            | Op::PutObjectLegalHold
            | Op::UpdateObjectEncryption => true,
            _ => {
                let is_read = matches!(op.row().method, Method::Get | Method::Head | Method::Options);
                op.row().scope == Scope::Bucket && !is_read
            }
        };
        self.is_denied() || self.subject.is_privileged || self.operation.is_some_and(changes)
    }

    fn is_denied(&self) -> bool {
        matches!(self.served.status, 401 | 403)
            || self.subject.has_denied_entry
            || matches!(self.code(), Some(ErrorCode::InvalidToken | ErrorCode::ExpiredToken))
    }

    /// The error of the request, or the denial of one of its entries.
    fn code(&self) -> Option<ErrorCode> {
        self.error
            .map(|error| error.code)
            .or(self.subject.has_denied_entry.then_some(ErrorCode::AccessDenied))
    }

    /// The status by which the audit log admits the request. Anyone can cause a denied entry.
    fn admission_status(&self) -> u16 {
        if self.subject.has_denied_entry && !self.subject.is_privileged { 403 } else { self.served.status }
    }

    /// Passes the fields of the line to `put`, in order. Fields without a value are omitted.
    /// `piece` selects among the pieces of the request's changes.
    fn fields(&self, now_ms: u64, piece: usize, put: &mut dyn FnMut(&str, Value<'_>)) {
        let changes = self.subject.changes.get(piece);
        let mut text = |name: &str, value: Option<&[u8]>| {
            if let Some(value) = value {
                let bytes_max = match name {
                    "agent" => AGENT_BYTES_MAX,
                    "about" if changes.is_some() => usize::MAX,
                    // That of the management API has a path, which escapes can make longer.
                    "action" if self.subject.signer.is_some() && self.served.status < 400 => usize::MAX,
                    _ => VALUE_BYTES_MAX,
                };
                put(name, Value::Text(&value[..value.len().min(bytes_max)]));
            }
        };
        let client = self.client.map(|client| client.to_string());
        // Log the access key that a denied request claims. It is unverified, so no user name is
        // logged.
        let claimed =
            self.error.and_then(|error| error.details.iter().find(|one| one.name == "AWSAccessKeyId"));
        let (access_key, name) = match (&self.subject.signer, claimed) {
            (Some((access_key, name)), _) => (Some(access_key.as_bytes()), Some(name.as_bytes())),
            (None, claimed) => (claimed.map(|claimed| &*claimed.value), None),
        };
        text("time", Some(&stria_base::date::format_iso_ms(now_ms)));
        text("id", Some(self.request_id.as_bytes()));
        let trace_id = self.head.and_then(TraceParent::of).map(|parent| const_hex::encode(parent.trace_id));
        text("trace_id", trace_id.as_deref().map(str::as_bytes));
        text("client", client.as_deref().map(str::as_bytes));
        text("access_key", access_key);
        text("name", name);
        text("account", self.subject.account.as_deref().map(str::as_bytes));
        text("method", self.head.map(Head::method_bytes));
        text("operation", self.operation.map(|operation| operation.name().as_bytes()));
        text("action", self.subject.action.as_deref().map(str::as_bytes));
        text("user", self.subject.user.as_deref().map(str::as_bytes));
        text("login", self.subject.login.as_deref().map(str::as_bytes));
        text("about", changes.or(self.subject.about.as_ref()).map(String::as_bytes));
        text("path", self.head.filter(|_| self.operation.is_none()).map(Head::path));
        text("bucket", self.subject.bucket.as_deref().map(str::as_bytes));
        text("key", self.subject.key.as_deref().map(str::as_bytes));
        text("code", self.code().map(|code| code.name().as_bytes()));
        text("agent", self.head.and_then(|head| head.get("user-agent")));
        let timing = &self.served.timing;
        let numbers = [
            ("status", u64::from(self.served.status)),
            ("received_bytes", self.served.received_bytes),
            ("sent_bytes", self.served.sent_bytes),
            ("total_us", timing.total_ns() / 1000),
        ];
        numbers.into_iter().for_each(|(name, value)| put(name, Value::Number(value)));
        for (phase, ns) in Phase::ALL.iter().zip(timing.ns) {
            put(phase.field(), Value::Number(ns / 1000));
        }
    }
}

/// One core's buffer for a log. It passes batches of lines to the log's thread.
#[derive(Clone)]
struct Lines(Rc<LineBuffer>);

struct LineBuffer {
    env: LinuxEnv,
    format: Format,
    writer: Writer,
    batch: RefCell<Batch>,
}

impl Lines {
    fn new(env: &LinuxEnv, writer: &Writer) -> Self {
        let (env, writer, batch) = (env.clone(), writer.clone(), RefCell::default());
        Self(Rc::new(LineBuffer { env, format: writer.format(), writer, batch }))
    }

    fn write(&self, entry: &Entry<'_>, piece: usize) {
        self.append(|out| {
            line::write(self.0.format, out, |put| entry.fields(self.0.env.wall_ms(), piece, put))
        });
    }

    /// Writes the span of one request in `one_in`. A caller who has signed the request decides
    /// instead, if it sends its own span.
    fn trace(&self, entry: &Entry<'_>, one_in: u64) {
        let (env, parent) = (&self.0.env, entry.head.and_then(TraceParent::of));
        let decided = parent.filter(|_| entry.subject.signer.is_some()).map(|parent| parent.is_sampled);
        if decided.unwrap_or_else(|| one_in > 0 && env.random().is_multiple_of(one_in)) {
            self.append(|out| write_span(out, entry, parent, || env.random()));
        }
    }

    fn append(&self, line: impl FnOnce(&mut Vec<u8>)) {
        let (is_first, bytes) = {
            let mut batch = self.0.batch.borrow_mut();
            line(&mut batch.bytes);
            batch.lines += 1;
            (batch.lines == 1, batch.bytes.len())
        };
        if bytes >= GATHER_BYTES {
            self.hand_over();
        } else if is_first {
            let lines = self.clone();
            self.0.env.spawn(async move {
                lines.0.env.sleep(GATHER_NS).await;
                lines.hand_over();
            });
        }
    }

    fn hand_over(&self) {
        let batch = self.0.batch.take();
        if batch.lines > 0 {
            self.0.writer.take(batch);
        }
    }
}

/// All logs of requests of this process, and their threads.
#[derive(Default)]
pub struct Logs {
    /// The queues to the writer threads.
    pub writers: Writers,
    threads: Vec<(Writer, JoinHandle<()>)>,
}

/// A log cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The log file cannot be opened.
    #[error("cannot write to {}: {error}\nhint: set --{option} to a file in an existing directory", path.display())]
    Open {
        /// The option that names the file.
        option: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        #[source]
        error: std::io::Error,
    },
    /// The writer thread cannot be spawned.
    #[error("cannot start the log writer thread: {0}")]
    Thread(#[source] std::io::Error),
}

impl Logs {
    /// Opens the logs that the options ask for. `host_id` is the id of this host in its cluster.
    ///
    /// # Errors
    /// When a file cannot be opened.
    pub fn start(config: &TelemetryConfig, host_id: Option<u16>) -> Result<Self, LogError> {
        let mut logs = Self::default();
        let open = |option, path: &PathBuf, rotation| match LogFile::open(path, rotation) {
            Ok(file) => Ok(Box::new(file) as Box<dyn Target>),
            Err(error) => Err(LogError::Open { option, path: path.clone(), error }),
        };
        if let Some(path) = &config.request_log {
            let target: Box<dyn Target> = match config.takes_output() {
                true => Box::new(Output),
                false => open("request-log", path, config.request_log_rotation)?,
            };
            logs.writers.requests = Some(logs.add("request log", config.request_log_format, target)?);
        }
        if let Some(audit) = &config.audit_log {
            let target: Box<dyn Target> = match audit {
                AuditLog::Collector(url) => {
                    Box::new(Collector::new(url.clone(), "application/x-ndjson", Vec::new()))
                }
                AuditLog::File(path) => open("audit-log", path, Rotation::NEVER)?,
            };
            logs.writers.audit = Some(logs.add("audit log", Format::Json, target)?);
        }
        if let Some(traces) = &config.traces {
            let exporter = Box::new(SpanExporter::new(traces, host_id));
            logs.writers.traces = Some((logs.add("trace export", Format::Json, exporter)?, traces.one_in));
        }
        logs.writers.server = server::server_log_writer().cloned();
        logs.writers.counts_buckets = config.bucket_metrics;
        Ok(logs)
    }

    fn add(
        &mut self,
        name: &'static str,
        format: Format,
        target: Box<dyn Target>,
    ) -> Result<Writer, LogError> {
        let (writer, thread) = Writer::start(name, format, target).map_err(LogError::Thread)?;
        self.threads.push((writer.clone(), thread));
        Ok(writer)
    }

    /// Flushes the queues and stops the threads. Call it after the cores have stopped.
    pub fn end(&self) {
        self.threads.iter().for_each(|(writer, thread)| writer.end(thread));
    }
}

/// The queue of each log; `None` if that log is disabled.
#[derive(Clone, Default)]
pub struct Writers {
    /// The request log, which has a line for each request.
    pub requests: Option<Writer>,
    /// The audit log: denied requests, and changes to buckets, settings and permissions.
    pub audit: Option<Writer>,
    /// The export of spans, and the number of requests of which one is sampled.
    pub traces: Option<(Writer, u64)>,
    /// The file of the server log, which outlives the other logs.
    pub server: Option<Writer>,
    /// Whether requests are counted for each bucket, which needs their [`Subject`] like a log.
    pub counts_buckets: bool,
}

/// A request on the admin port, as the audit log shows it.
pub struct AdminEntry<'a> {
    /// The address of the client.
    pub client: IpAddr,
    /// The access key of an authorized signature, if there is one.
    pub access_key: Option<&'a str>,
    /// The method.
    pub method: &'a str,
    /// The path.
    pub path: &'a str,
    /// The parameters that the route uses, from [`describe_parameters`].
    pub about: Option<&'a str>,
    /// The status of the response.
    pub status: u16,
}

impl Writers {
    /// Writes a line to the audit log, if there is one. Any thread may call it.
    pub fn audit(&self, entry: &AdminEntry<'_>) {
        let Some(writer) = self.audit.as_ref().filter(|writer| writer.admits(entry.status)) else { return };
        let mut batch = Batch { bytes: Vec::new(), lines: 1 };
        line::write(writer.format(), &mut batch.bytes, |put| {
            put("time", Value::Text(&stria_base::date::format_iso_ms(stria_peer::clock::now_ms())));
            put("client", Value::Text(entry.client.to_string().as_bytes()));
            entry.access_key.inspect(|key| put("access_key", Value::Text(key.as_bytes())));
            put("method", Value::Text(entry.method.as_bytes()));
            put("operation", Value::Text(b"AdminPort"));
            let bytes_max = if entry.status < 400 { usize::MAX } else { VALUE_BYTES_MAX };
            put("path", Value::Text(&entry.path.as_bytes()[..entry.path.len().min(bytes_max)]));
            entry.about.inspect(|about| put("about", Value::Text(about.as_bytes())));
            put("status", Value::Number(entry.status.into()));
        });
        writer.take(batch);
    }

    /// The writers of all logs there are.
    pub fn all(&self) -> impl Iterator<Item = &Writer> {
        self.of_requests().chain(&self.server)
    }

    fn of_requests(&self) -> impl Iterator<Item = &Writer> {
        [&self.requests, &self.audit]
            .into_iter()
            .flatten()
            .chain(self.traces.iter().map(|(writer, _)| writer))
    }
}

/// The logs of requests as one core writes them.
pub struct CoreLogs {
    requests: Option<Lines>,
    audit: Option<Lines>,
    traces: Option<(Lines, u64)>,
    needs_subject: bool,
}

impl CoreLogs {
    /// Creates the log buffers of the core of `env`.
    #[must_use]
    pub fn new(env: &LinuxEnv, writers: &Writers) -> Self {
        let lines = |writer: &Option<Writer>| writer.as_ref().map(|writer| Lines::new(env, writer));
        Self {
            requests: lines(&writers.requests),
            audit: lines(&writers.audit),
            traces: writers.traces.as_ref().map(|(writer, one_in)| (Lines::new(env, writer), *one_in)),
            needs_subject: writers.counts_buckets || writers.of_requests().next().is_some(),
        }
    }

    /// Returns an empty record for a handler to fill in; `None` if no log needs one.
    #[must_use]
    pub fn subject(&self, has_access_logs: bool) -> Option<Box<RefCell<Subject>>> {
        (has_access_logs || self.needs_subject).then(Box::default)
    }

    /// Writes the line of a request.
    pub fn write(&self, entry: &Entry<'_>) {
        self.requests.iter().for_each(|lines| lines.write(entry, 0));
        if let Some(lines) = self.audit.as_ref().filter(|_| entry.is_audited())
            && lines.0.writer.admits(entry.admission_status())
        {
            (0..entry.subject.changes.len().max(1)).for_each(|piece| lines.write(entry, piece));
        }
        self.traces.iter().for_each(|(spans, one_in)| spans.trace(entry, *one_in));
    }

    /// Flushes the buffers when the core stops.
    pub fn end(&self) {
        [&self.requests, &self.audit].into_iter().flatten().for_each(Lines::hand_over);
        self.traces.iter().for_each(|(spans, _)| spans.hand_over());
    }
}

#[cfg(test)]
mod tests {
    use stria_linux::phases::Timing;
    use stria_s3::ErrorCode;

    use super::*;

    /// The URL of a webhook is often its secret, and was logged as the value of an attribute.
    #[test]
    fn only_known_parameters_are_logged() {
        let about = |form: &str| {
            let mut subject = Subject::default();
            subject.record_action(&stria_http::Query::new(form.as_bytes()));
            subject.about.unwrap_or_default()
        };
        let attribute = "Attributes.entry.1.key=push-endpoint&Attributes.entry.1.value=https://hook/secret";
        assert_eq!(about(&format!("Action=CreateTopic&Name=hook&{attribute}&Url=secret")), "Name=hook");
        let assume = "Action=AssumeRole&ExternalId=secret&X-Amz-Signature=secret&RoleName=decoy&RoleArn=r&RoleArn=decoy";
        assert_eq!(about(assume), "RoleArn=r");
        let denied =
            format!("Resource={}&Action=AttachGroupPolicy&GroupName=a+b&PolicyArn=p", "x".repeat(500));
        assert_eq!(about(&denied), r#"GroupName="a b" PolicyArn=p"#);
    }

    /// Log collectors parse these field names.
    #[test]
    fn log_lines_keep_their_field_names() {
        let head = stria_http::head::parse(b"PUT /b/k HTTP/1.1\r\nhost: x\r\nuser-agent: ua\r\n\r\n");
        let (head, _) = head.expect("well formed").expect("complete");
        let text = |text: &str| Some(text.to_owned());
        let subject = Subject {
            bucket: text("b"),
            key: text("k"),
            signer: Some(("AK".into(), "root".into())),
            account: text("1"),
            action: text("CreateUser"),
            user: text("ann"),
            about: text("p"),
            ..Subject::default()
        };
        let mut timing = Timing::begun(0);
        timing.ns = [1_000, 2_000, 3_000, 0, 0, 0, 0, 4_000, 5_000, 6_000];
        let entry = Entry {
            request_id: "ID",
            client: Some([192, 0, 2, 7].into()),
            head: Some(&head),
            operation: Some(Op::PutObject),
            subject: &subject,
            error: Some(&ErrorCode::AccessDenied.into()),
            served: &Served { status: 403, timing, first_byte_ns: None, received_bytes: 7, sent_bytes: 8 },
        };
        let mut line = Vec::new();
        line::write(Format::Json, &mut line, |put| entry.fields(1_000, 0, put));
        let expected = concat!(
            r#"{"time":"1970-01-01T00:00:01.000Z","id":"ID","client":"192.0.2.7","access_key":"AK","#,
            r#""name":"root","account":"1","method":"PUT","operation":"PutObject","action":"CreateUser","#,
            r#""user":"ann","about":"p","bucket":"b","key":"k","code":"AccessDenied","agent":"ua","#,
            r#""status":403,"received_bytes":7,"sent_bytes":8,"total_us":21,"head_us":1,"auth_us":2,"#,
            r#""storage_us":3,"ring_us":0,"disk_us":0,"wal_us":0,"replication_us":0,"#,
            r#""body_us":4,"work_us":5,"send_us":6}"#,
            "\n"
        );
        assert_eq!(String::from_utf8_lossy(&line), expected);
    }
}
