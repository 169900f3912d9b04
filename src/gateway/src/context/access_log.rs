//! Buffers the server access logs of one core, in S3's format.
//!
//! Logs are best effort, as on S3: lines are dropped and counted if the buffers are full, and a
//! crash loses the buffered ones. Source: S3 user guide, "Amazon S3 server access log format".

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::Write as _,
    sync::{Arc, atomic::Ordering},
};

use stria_base::MIB;
use stria_env::sync::Notify;
use stria_http::percent::{Keep, encode};
use stria_meta::Bucket;
use stria_s3::{Op, Scope};

use super::CoreState;
use crate::telemetry::logs::Entry;

/// The size at which a log object is written without waiting for the interval.
const OBJECT_BYTES: usize = 8 * MIB as usize;
/// The memory of all buffers of a core.
const BUFFERED_BYTES_MAX: usize = 2 * OBJECT_BYTES;

/// The lines of one source bucket that wait to be written.
pub struct LogBuffer {
    /// The bucket, with the logging configuration that it had at the first line.
    pub bucket: Arc<Bucket>,
    /// The time of the first line, in milliseconds since 1970.
    pub first_ms: u64,
    /// The lines.
    pub text: String,
}

/// The access logs of one core.
#[derive(Default)]
pub struct AccessLogs {
    /// Whether any bucket has logging enabled.
    pub(super) is_enabled: Cell<bool>,
    buffers: RefCell<BTreeMap<u64, LogBuffer>>,
    /// The size of the buffers, including those that are being written.
    bytes: Cell<usize>,
    /// Wakes the writer when a buffer has begun or is large enough.
    pub changed: Notify,
    /// The number of lines that were never written.
    pub dropped: Cell<u64>,
}

impl AccessLogs {
    /// Whether requests must record their bucket, key and signer.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.get()
    }

    /// Whether no lines are buffered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffers.borrow().is_empty()
    }

    /// Adds the line of a finished request, if its bucket has logging enabled.
    pub fn record(&self, state: &CoreState, entry: &Entry<'_>, tls_version: Option<&str>) {
        let bucket = entry.subject.bucket().filter(|_| self.is_enabled()).and_then(|name| state.bucket(name));
        let Some(bucket) = bucket.filter(|bucket| bucket.settings.logging.is_some()) else { return };
        let (before, now_ms) = (self.bytes.get(), state.now_ms());
        if before >= BUFFERED_BYTES_MAX {
            return self.dropped.set(self.dropped.get() + 1);
        }
        if before == 0 {
            // A shutdown waits for this count, so the cores still accept the last log objects.
            state.shared.cores_with_access_logs.fetch_add(1, Ordering::Relaxed);
        }
        let line = line(state, &bucket, entry, tls_version);
        self.bytes.set(before + line.len());
        let mut buffers = self.buffers.borrow_mut();
        let buffer =
            buffers.entry(bucket.id).or_insert(LogBuffer { bucket, first_ms: now_ms, text: String::new() });
        buffer.text += &line;
        if before == 0 || self.bytes.get() >= OBJECT_BYTES {
            self.changed.notify_all();
        }
    }

    /// Takes the buffers that began before `before_ms`, or all of them if they are large.
    pub fn take_due(&self, before_ms: u64) -> Vec<LogBuffer> {
        let is_large = self.bytes.get() >= OBJECT_BYTES;
        let mut buffers = self.buffers.borrow_mut();
        buffers
            .extract_if(.., |_, buffer| is_large || buffer.first_ms < before_ms)
            .map(|(_, it)| it)
            .collect()
    }

    /// Releases the memory of a buffer from [`Self::take_due`].
    pub fn release(&self, state: &CoreState, bytes: usize) {
        self.bytes.set(self.bytes.get() - bytes);
        if self.bytes.get() == 0 {
            state.shared.cores_with_access_logs.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The name of an operation in the log, such as `REST.GET.OBJECT`.
fn operation_name(op: Op, method: &str) -> String {
    let row = op.row();
    let resource = match (op, row.query.first().map(|one| one.name()), row.scope) {
        (Op::CopyObject, ..) => return "REST.COPY.OBJECT".into(),
        (Op::UploadPartCopy, ..) => return "REST.COPY.PART".into(),
        (Op::UploadPart, ..) => "PART".into(),
        (Op::DeleteObjects, ..) => "MULTI_OBJECT_DELETE".into(),
        (Op::ListObjectVersions, ..) => "BUCKETVERSIONS".into(),
        (_, Some("uploadId"), _) => "UPLOAD".into(),
        (_, Some("policy"), _) => "BUCKETPOLICY".into(),
        (_, Some("logging"), _) => "LOGGING_STATUS".into(),
        (_, Some("tagging"), Scope::Object) => "OBJECT_TAGGING".into(),
        (Op::PostObject, ..) | (_, None, Scope::Object) => "OBJECT".into(),
        (_, None | Some("list-type"), _) => "BUCKET".into(),
        (_, Some(name), _) => name.to_uppercase().replace('-', "_"),
    };
    format!("REST.{method}.{resource}")
}

/// Makes a client's text safe for a quoted field, so that it cannot forge a field or a line.
fn quoted(text: Option<&[u8]>) -> String {
    let escape = |byte: &u8| match byte {
        b'"' | b'\\' | ..b' ' | 0x7f.. => format!("%{byte:02X}"),
        _ => char::from(*byte).into(),
    };
    format!("\"{}\"", text.unwrap_or(b"-").iter().map(escape).collect::<String>())
}

/// The request line. The credentials of a presigned URL are masked, as on S3.
fn request_line(entry: &Entry<'_>) -> Option<Vec<u8>> {
    let head = entry.head?;
    let mut line = [head.method_bytes(), b" ", head.path()].concat();
    for (at, pair) in head.query().split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).enumerate() {
        let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default();
        let secrets: [&[u8]; 3] = [b"x-amz-signature", b"x-amz-security-token", b"signature"];
        let is_secret = secrets.iter().any(|secret| name.eq_ignore_ascii_case(secret));
        line.push(if at == 0 { b'?' } else { b'&' });
        line.extend(if is_secret { [name, b"=XXXX"].concat() } else { pair.to_vec() });
    }
    Some([&line[..], b" HTTP/1.1"].concat())
}

fn line(state: &CoreState, bucket: &Bucket, entry: &Entry<'_>, tls_version: Option<&str>) -> String {
    let word = |text: Option<&[u8]>| {
        let mut encoded = Vec::new();
        encode(text.filter(|text| !text.is_empty()).unwrap_or(b"-"), Keep::Slash, &mut encoded);
        String::from_utf8_lossy(&encoded).replace("%3A", ":")
    };
    let number = |number: u64| if number == 0 { "-".to_owned() } else { number.to_string() };
    let (served, subject, header) = (entry.served, entry.subject, |name| entry.head?.get(name));
    let date = stria_base::date::format_http(state.now_ms() / 1000);
    let date = String::from_utf8_lossy(&date);
    let method = word(entry.head.map(|head| head.method_bytes()));
    let version = entry.head.and_then(|head| stria_http::Query::new(head.query()).get("versionId").ok()?);
    let (signature, authentication) = match (subject.requester(), header("authorization")) {
        (None, _) => ("-", "-"),
        (Some(_), Some(_)) => ("SigV4", "AuthHeader"),
        (Some(_), None) => ("SigV4", "QueryString"),
    };
    let mut line = format!(
        "{} {} [{}:{} +0000] {} {} {} {} {} {} {} {} {} {} ",
        bucket.owner,
        bucket.name,
        date[5..16].replace(' ', "/"),
        &date[17..25],
        entry.client.map_or("-".into(), |client| client.to_string()),
        word(subject.requester().map(str::as_bytes)),
        entry.request_id,
        entry.operation.map_or("-".into(), |op| operation_name(op, &method)),
        word(subject.key().map(str::as_bytes)),
        quoted(request_line(entry).as_deref()),
        served.status,
        entry.error.map_or("-", |error| error.code.name()),
        number(subject.response_bytes),
        subject.object_bytes.map_or("-".into(), |bytes| bytes.to_string()),
    );
    let _ = writeln!(
        line,
        "{} {} {} {} {} {} {signature} - {authentication} {} {} - -",
        served.timing.total_ns() / 1_000_000,
        served.first_byte_ns.map_or("-".into(), |ns| (ns / 1_000_000).to_string()),
        quoted(header("referer")),
        quoted(header("user-agent")),
        word(version.as_deref()),
        state.shared.host_id,
        word(entry.head.map(|head| head.host())),
        tls_version.map_or("-".into(), |version| format!("TLSv{version}")),
    );
    line
}
