//! Buffers the server access logs of one core, in S3's format.
//!
//! A request has a line in the log of its bucket, and each other object that it touches has one in
//! the log of that object's bucket. The actions of lifecycle rules have lines too.
//!
//! Logs are best effort, as on S3: lines are dropped and counted if the buffers are full, and a
//! crash loses the buffered ones. Source: S3 user guide, "Amazon S3 server access log format".

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use stria_base::MIB;
use stria_env::{Env, sync::Notify};
use stria_http::{
    Query, Version,
    percent::{Keep, Plus, decode, encode},
};
use stria_meta::Bucket;
use stria_s3::{
    Op, Scope,
    ops::{SubResource, SubResourceSet},
};

use super::CoreState;
use crate::telemetry::logs::{Entry, ObjectAccess};

/// The size at which a log object is written without waiting for the interval.
const OBJECT_BYTES: usize = 8 * MIB as usize;
/// The memory of all buffers of a core.
const BUFFERED_BYTES_MAX: usize = 2 * OBJECT_BYTES;

/// The negotiated parameters of a TLS connection.
#[derive(Clone, Copy)]
pub struct TlsParameters {
    /// The protocol version, such as `1.3`.
    pub version: &'static str,
    /// The name of the cipher suite in rustls.
    pub cipher_suite: Option<&'static str>,
}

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

    /// Adds the lines of a finished request to the logs of the buckets that it has touched.
    pub fn record(&self, state: &CoreState, entry: &Entry<'_>, tls: impl Fn() -> Option<TlsParameters>) {
        let bucket = entry.subject.bucket().filter(|_| self.is_enabled()).and_then(|name| state.bucket(name));
        if let Some(bucket) = bucket.filter(|bucket| bucket.settings.logging.is_some()) {
            self.append(state, &bucket, LogLine::of_request(entry, &bucket, tls()));
        }
        for (bucket, access) in &entry.subject.accesses {
            self.append(state, bucket, LogLine::of_request(entry, bucket, tls()).about(access));
        }
    }

    /// Adds the line of an action that the server has taken itself, if `bucket` has a log.
    pub fn record_own(&self, state: &CoreState, bucket: &Bucket, access: impl FnOnce() -> ObjectAccess) {
        let current = state.bucket(&bucket.name).filter(|current| current.id == bucket.id);
        let Some(bucket) = current.filter(|bucket| bucket.settings.logging.is_some()) else { return };
        let line = LogLine {
            requester: Some("AmazonS3".into()),
            request_id: Some(format!("{:016X}", state.env.random())),
            ..LogLine::default()
        };
        self.append(state, &bucket, line.about(&access()));
    }

    fn append(&self, state: &CoreState, bucket: &Arc<Bucket>, line: LogLine) {
        let (before, now_ms) = (self.bytes.get(), state.now_ms());
        if before >= BUFFERED_BYTES_MAX {
            return self.dropped.set(self.dropped.get() + 1);
        }
        if before == 0 {
            // A shutdown waits for this count, so the cores still accept the last log objects.
            state.shared.cores_with_access_logs.fetch_add(1, Ordering::Relaxed);
        }
        let line = line.format(state, bucket);
        self.bytes.set(before + line.len());
        let mut buffers = self.buffers.borrow_mut();
        let buffer = buffers.entry(bucket.id).or_insert_with(|| LogBuffer {
            bucket: bucket.clone(),
            first_ms: now_ms,
            text: String::new(),
        });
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
fn operation_name(op: Op, method: &str, is_website: bool) -> String {
    let row = op.row();
    let sub_resource = row.query.without(SubResourceSet::of(&[SubResource::Id])).first();
    let resource = match (op, sub_resource.map(|one| one.name()), row.scope) {
        _ if is_website => return format!("WEBSITE.{method}.OBJECT"),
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

/// Makes a client's text safe for a field without quotes; `None` if it is empty.
fn word(text: &[u8]) -> Option<String> {
    let mut encoded = Vec::new();
    encode(text, Keep::Slash, &mut encoded);
    Some(String::from_utf8_lossy(&encoded).replace("%3A", ":")).filter(|word| !word.is_empty())
}

/// Whether the value of a query parameter with this encoded name is a credential or a key.
fn is_secret(name: &[u8]) -> bool {
    let endings: [&[u8]; 3] = [b"signature", b"-security-token", b"-customer-key"];
    let name = decode(name, Plus::Space).map(|name| name.to_ascii_lowercase());
    name.ok().is_none_or(|name| endings.iter().any(|ending| name.ends_with(ending)))
}

/// The request line. The credentials of a presigned URL are masked, as on S3.
fn request_line(entry: &Entry<'_>) -> Option<Vec<u8>> {
    let head = entry.head?;
    let mut line = [head.method_bytes(), b" ", head.path()].concat();
    for (at, pair) in head.query().split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).enumerate() {
        let name = pair.split(|byte| *byte == b'=').next().unwrap_or_default();
        line.push(if at == 0 { b'?' } else { b'&' });
        line.extend(if is_secret(name) { [name, b"=XXXX"].concat() } else { pair.to_vec() });
    }
    line.extend(if head.version() == Version::Http10 { b" HTTP/1.0" } else { b" HTTP/1.1" });
    Some(line)
}

/// The fields of a line that do not follow from its bucket, escaped. `None` is printed as `-`.
#[derive(Default)]
struct LogLine {
    client: Option<String>,
    requester: Option<String>,
    request_id: Option<String>,
    operation: Option<String>,
    key: Option<String>,
    request_line: Option<Vec<u8>>,
    status: Option<u16>,
    error: Option<&'static str>,
    response_bytes: Option<u64>,
    object_bytes: Option<u64>,
    total_ms: Option<u64>,
    first_byte_ms: Option<u64>,
    referer: Option<Vec<u8>>,
    user_agent: Option<Vec<u8>>,
    version: Option<String>,
    signature_version: Option<&'static str>,
    authentication: Option<&'static str>,
    host: Option<String>,
    tls: Option<TlsParameters>,
    is_acl_required: bool,
}

impl LogLine {
    fn of_request(entry: &Entry<'_>, bucket: &Bucket, tls: Option<TlsParameters>) -> Self {
        let Entry { head, subject, served, .. } = *entry;
        let header = |name| head?.get(name);
        let query = Query::new(head.map(|head| head.query()).unwrap_or_default());
        let method = head.and_then(|head| word(head.method_bytes())).unwrap_or_default();
        let claims_v2 = head.is_some_and(stria_sigv4::claims_v2);
        let (is_v2, authentication) = match entry.operation {
            Some(Op::PostObject) => (subject.is_v2_form, "HtmlForm"),
            _ if header("authorization").is_some() => (claims_v2, "AuthHeader"),
            _ => (claims_v2, "QueryString"),
        };
        let is_signed = subject.requester().is_some();
        Self {
            client: entry.client.map(|client| client.to_string()),
            requester: subject.requester().and_then(|requester| word(requester.as_bytes())),
            request_id: Some(entry.request_id.to_owned()),
            operation: entry.operation.map(|op| operation_name(op, &method, subject.is_website)),
            key: subject.key().and_then(|key| word(key.as_bytes())),
            request_line: request_line(entry),
            status: Some(served.status),
            error: entry.error.map(|error| error.code.name()),
            response_bytes: Some(subject.response_bytes).filter(|bytes| *bytes > 0),
            object_bytes: subject.object_bytes,
            total_ms: Some(served.timing.total_ns() / 1_000_000),
            first_byte_ms: served.first_byte_ns.map(|ns| ns / 1_000_000),
            referer: header("referer").map(<[u8]>::to_vec),
            user_agent: header("user-agent").map(<[u8]>::to_vec),
            version: query.get("versionId").ok().flatten().and_then(|version| word(&version)),
            signature_version: is_signed.then_some(if is_v2 { "SigV2" } else { "SigV4" }),
            authentication: is_signed.then_some(authentication),
            host: head.and_then(|head| word(head.host())),
            tls,
            is_acl_required: subject.is_acl_required(bucket),
        }
    }

    /// Turns the line of a request into that of one of its accesses. The URL is left out, because
    /// the owner of a copy's source must not learn the name of the copy.
    fn about(self, access: &ObjectAccess) -> Self {
        let (status, error) = match access.outcome {
            None => (self.status, self.error),
            Some(Ok(status)) => (Some(status), None),
            Some(Err(code)) => (Some(code.status()), Some(code.name())),
        };
        Self {
            operation: Some(access.operation.to_owned()),
            key: word(access.key.as_bytes()),
            request_line: None,
            status,
            error,
            response_bytes: None,
            object_bytes: access.object_bytes,
            total_ms: None,
            first_byte_ms: None,
            referer: None,
            user_agent: None,
            version: access.version.as_ref().and_then(|version| word(version.as_bytes())),
            ..self
        }
    }

    fn format(self, state: &CoreState, bucket: &Bucket) -> String {
        let date = stria_base::date::format_http(state.now_ms() / 1000);
        let date = String::from_utf8_lossy(&date);
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        let fields = [
            Some(bucket.owner.clone()),
            Some(bucket.name.clone()),
            Some(format!("[{}:{} +0000]", date[5..16].replace(' ', "/"), &date[17..25])),
            self.client,
            self.requester,
            self.request_id,
            self.operation,
            self.key,
            Some(quoted(self.request_line.as_deref())),
            number(self.status.map(u64::from)),
            self.error.map(str::to_owned),
            number(self.response_bytes),
            number(self.object_bytes),
            number(self.total_ms),
            number(self.first_byte_ms),
            Some(quoted(self.referer.as_deref())),
            Some(quoted(self.user_agent.as_deref())),
            self.version,
            Some(state.shared.host_id.clone()),
            self.signature_version.map(str::to_owned),
            self.tls.and_then(|tls| tls.cipher_suite).map(|suite| suite.replace("TLS13_", "TLS_")),
            self.authentication.map(str::to_owned),
            self.host,
            self.tls.map(|tls| format!("TLSv{}", tls.version)),
            // There are no access points.
            None,
            self.is_acl_required.then(|| "Yes".to_owned()),
        ];
        fields.map(|field| field.unwrap_or_else(|| "-".to_owned())).join(" ") + "\n"
    }
}
