//! Makes requests from rows of the table of operations, sends them, and counts the calls to storage
//! that the server makes for them.
//!
//! Invariant: where S3 has a way to do it, a request is made so that it changes nothing even if it
//! is allowed: by a condition that does not hold, or a malformed document. [`Requester::calls`]
//! counts everything that reads or changes stored data.

use std::collections::BTreeMap;

use stria_s3::{
    checksum::{Algorithm, Hasher, base64_encode},
    ops::{HeaderMark, Operation, Scope, SubResource, SubResourceSet},
};

use crate::{
    form::{BOUNDARY, Form},
    server::Ports,
    *,
};

pub const BUCKET: &str = "/matrix";
/// A key that exists, and one that does not.
pub const KEYS: [&str; 2] = ["key", "missing"];
/// Kinds of calls to storage that do not count, because an earlier read, scrubbing or the metrics
/// make them, not the request.
const BESIDE: [&str; 3] = ["Unpin", "GetReferencedSpace", "GetBucketUsage"];

/// The way in which a request is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SigningMode {
    Header,
    Presigned,
    /// By a signature in the headers, as with `Header`; the body comes in signed chunks.
    Chunked,
    /// By the fields of a browser's form, which is the body.
    Form,
    Unsigned,
}

/// The request for a row of the table, about this key and this upload, without a signature.
pub fn request_of(row: &Operation, key: &str, upload: &str) -> Request {
    let mut request = request(row.method.as_str(), &target(row, key, upload)).body(body_of(row, key));
    request = match row.header {
        HeaderMark::None => request,
        HeaderMark::CopySource => request.with("x-amz-copy-source", "/readable/key"),
        HeaderMark::WriteOffset => request.with("x-amz-write-offset-bytes", "0"),
        HeaderMark::FormData => {
            request.with("content-type", &format!("multipart/form-data; boundary={BOUNDARY}"))
        }
        HeaderMark::FormUrlEncoded => request.with("content-type", "application/x-www-form-urlencoded"),
        HeaderMark::RequestRoute => request.with("x-amz-request-route", "x"),
        HeaderMark::S3Control => request.with("x-amz-account-id", "111122223333"),
    };
    match row.op.name() {
        "GetObjectAttributes" => request.with("x-amz-object-attributes", "ETag"),
        "PutObject" | "CopyObject" => request.with("if-none-match", "*"),
        "DeleteObject" => request.with("if-match", "\"another\""),
        "DeleteObjects" => {
            let md5 = Hasher::of(Algorithm::Md5, &request.body);
            request.with("content-md5", &base64_encode(md5.digest.as_bytes()))
        }
        _ => request,
    }
}

fn target(row: &Operation, key: &str, upload: &str) -> String {
    let path = match row.scope {
        Scope::Service if row.header == HeaderMark::RequestRoute => "/WriteGetObjectResponse".to_owned(),
        Scope::Service => "/".to_owned(),
        Scope::Bucket if row.header == HeaderMark::S3Control => {
            format!("/v20180820/tags/arn:aws:s3:::{}", &BUCKET[1..])
        }
        Scope::Bucket => BUCKET.to_owned(),
        Scope::Object => format!("{BUCKET}/{key}"),
    };
    let named = SubResource::ALL.iter().filter(|one| SubResourceSet::of(&[**one]).is_subset(row.query));
    let query: Vec<String> = named
        .map(|one| match one.name() {
            "uploadId" => format!("uploadId={upload}"),
            "partNumber" => "partNumber=1".to_owned(),
            "list-type" => "list-type=2".to_owned(),
            "id" => "id=x".to_owned(),
            // With a valid interval, the response would never end.
            "events" => "events=s3%3AObjectCreated%3APut&ping=0".to_owned(),
            other => other.to_owned(),
        })
        .collect();
    if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }
}

fn body_of(row: &Operation, key: &str) -> Vec<u8> {
    let text = match row.op.name() {
        "CreateBucket" | "CopyObject" | "CreateMultipartUpload" | "UploadPartCopy" => "",
        "DeleteObjects" => "<Delete><Object><Key>gone</Key></Object></Delete>",
        "PutObjectTagging" => "<Tagging><TagSet/></Tagging>",
        "SelectObjectContent" => {
            "<SelectRequest><Expression>SELECT * FROM S3Object</Expression><ExpressionType>SQL</ExpressionType>\
             <InputSerialization><CSV/></InputSerialization><OutputSerialization><CSV/></OutputSerialization>\
             </SelectRequest>"
        }
        "PostObject" => return Form::unsigned(key).file("x").bytes(),
        // This is no XML, so a request that needs a document changes nothing; a part or an object
        // may have this body.
        _ if matches!(row.method.as_str(), "PUT" | "POST") => "x",
        _ => "",
    };
    text.into()
}

/// Head and body of a request as it is sent in this way.
fn sent(request: &Request, way: SigningMode) -> (Vec<u8>, Vec<u8>) {
    match way {
        SigningMode::Header => request.parts(),
        SigningMode::Presigned => request.presigned().unsigned_parts(),
        SigningMode::Chunked => request.clone().payload(Payload::Chunks).parts(),
        SigningMode::Unsigned => request.unsigned_parts(),
        SigningMode::Form => {
            let key = request.path.strip_prefix(&format!("{BUCKET}/")).unwrap_or(KEYS[0]);
            let form = Form::by(&request.signer, "2099-01-01T00:00:00Z", BUCKET, key, "").file("x");
            let mut request = request.clone().body(form.bytes());
            request.headers.retain(|(name, _)| name != "content-type");
            let kind = format!("multipart/form-data; boundary={BOUNDARY}");
            request.with("content-type", &kind).unsigned_parts()
        }
    }
}

/// Summarizes what a response reveals to the caller, without ids and times. `Connection` is
/// ignored, because it depends on how much of the body has arrived.
pub fn summary(response: &Response) -> String {
    let names = response.headers.iter().map(|(name, _)| name.as_str()).filter(|name| *name != "Connection");
    let names: Vec<&str> = names.collect();
    let output = |name| response.element(name).unwrap_or_default();
    format!("{} {} {} {}", response.status, output("Code"), output("Message"), names.join(" "))
}

/// Two connections to a server: one to the S3 port for requests, one to the admin port for the
/// counters.
pub struct Requester {
    ports: Ports,
    s3: Connection,
    admin: Connection,
}

impl Requester {
    pub fn new(ports: Ports) -> Self {
        Self { ports, s3: Connection::open_to(ports.s3), admin: Connection::open_to(ports.admin) }
    }

    /// Sends a request with its body, and reads the response.
    pub fn ask(&mut self, request: &Request, way: SigningMode) -> Response {
        let (head, body) = sent(request, way);
        self.s3.write(&head);
        self.s3.write(&body);
        let response = self.s3.response(request.method);
        self.reopen_after(&response);
        response
    }

    /// Sends the head of a request, and its body only if the server asks for it: then the response
    /// is `100 Continue`.
    pub fn send_head_first(&mut self, request: &Request, way: SigningMode) -> Response {
        if request.body.is_empty() {
            return self.ask(request, way);
        }
        let (head, _) = sent(&request.clone().unsigned("expect", "100-continue"), way);
        self.s3.write(&head);
        let response = self.s3.response(request.method);
        self.reopen_after(&response);
        response
    }

    fn reopen_after(&mut self, response: &Response) {
        if response.status == 100 || response.header("connection") == Some("close") {
            self.s3 = Connection::open_to(self.ports.s3);
        }
    }

    /// How many calls to storage the server has made so far, by kind; all changes of buckets are
    /// one kind.
    pub fn calls(&mut self) -> BTreeMap<String, u64> {
        self.admin.write(&get("/metrics").unsigned_parts().0);
        let text = self.admin.response("GET").expect(200).text();
        let mut calls = BTreeMap::new();
        for line in text.lines() {
            let Some((name, count)) = line.rsplit_once(' ') else { continue };
            let kind = match name.split_once('{') {
                Some(("stria_calls_total", labels)) => labels.split('"').nth(3).expect("core and kind"),
                Some(("stria_bucket_changes_total", _)) => "a change of buckets",
                _ => continue,
            };
            *calls.entry(kind.to_owned()).or_default() += count.parse::<u64>().expect("a number");
        }
        assert!(calls.len() > 20, "the metrics have other names now");
        calls
    }

    /// The kinds of calls that were made since `before`.
    pub fn called_since(&mut self, before: &BTreeMap<String, u64>) -> Vec<String> {
        let mut calls = self.calls();
        calls.retain(|kind, count| before[kind] != *count && !BESIDE.contains(&kind.as_str()));
        calls.into_keys().collect()
    }
}
