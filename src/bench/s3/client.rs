//! The S3 requests of a benchmark. Each checks the response, so success means a correct result.

use std::{
    fmt::Write,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use stria_hashlanes::Md5;
use stria_http::{
    base64,
    percent::{Keep, encode},
};
use stria_sigv4::sign::Signer;

use super::Benchmark;
use crate::{
    Content,
    http::{Connection, Request, Response, elements},
};

/// Numbers are padded to this width, so that keys sort as their numbers do.
const KEY_DIGITS: usize = 12;
/// A connection that was unused for this long is replaced, because the server may have closed it.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Returns the key of the object with this number.
#[must_use]
pub fn object_key(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:0KEY_DIGITS$}")
}

/// Returns the number of `key` if [`object_key`] can have produced it.
pub(super) fn key_number(prefix: &str, key: &str) -> Option<u64> {
    let digits = key.strip_prefix(prefix)?;
    (digits.len() == KEY_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| digits.parse().ok())?
}

/// A request failed or had a wrong result.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The connection failed or timed out.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The server responded with an error, or with another status than the expected one.
    #[error("{}", format!("status {status} {code}").trim_end())]
    Status {
        /// The HTTP status.
        status: u16,
        /// The S3 error code; empty if the response has none.
        code: String,
    },
    /// The response is successful but wrong; the text says how.
    #[error("{0}")]
    Wrong(String),
}

impl RequestError {
    fn of(response: &Response) -> Self {
        let body = String::from_utf8_lossy(&response.body);
        let code = elements(&body, "Code").next().unwrap_or_default();
        Self::Status {
            status: response.status,
            code: code.chars().filter(char::is_ascii_graphic).take(64).collect(),
        }
    }

    pub(super) fn hint(&self) -> &'static str {
        match self {
            Self::Connection(error) if error.to_string().contains("certificate") => {
                "set SSL_CERT_FILE to the certificate of its issuer, and use a host name that it covers"
            }
            Self::Connection(_) => "check that the server is running, and the scheme and port in --endpoint",
            Self::Status { status: 401 | 403, .. } => {
                "check --access-key, --secret-key and --region, and that they may use --bucket"
            }
            Self::Status { status: 500.., .. } => "check the server's health and free space",
            Self::Status { .. } | Self::Wrong(_) => {
                "check --bucket and --region, and that --endpoint is an S3 port"
            }
        }
    }
}

fn escape(text: &str) -> String {
    let mut escaped = Vec::new();
    encode(text.as_bytes(), Keep::Unreserved, &mut escaped);
    String::from_utf8(escaped).expect("escapes are ASCII")
}

fn success(response: &Response) -> Result<&Response, RequestError> {
    if response.is_success() { Ok(response) } else { Err(RequestError::of(response)) }
}

/// Returns the XML body of a successful response. S3 may report an error in it despite status 200.
fn document(response: &Response) -> Result<&str, RequestError> {
    let xml = std::str::from_utf8(&success(response)?.body);
    let xml = xml.map_err(|_| RequestError::Wrong("the response is not UTF-8".to_owned()))?;
    if elements(xml, "Error").next().is_some() { Err(RequestError::of(response)) } else { Ok(xml) }
}

/// One connection of a benchmark. Objects are identified by their numbers.
pub(super) struct Client {
    benchmark: Arc<Benchmark>,
    connection: Connection,
    /// The path and query of the current request.
    target: String,
    last_used: Instant,
}

impl Client {
    /// Creates the connection with this index, which selects its endpoint.
    pub fn new(benchmark: &Arc<Benchmark>, index: usize) -> Self {
        let target = &benchmark.target;
        let signer = Signer {
            access_key: &target.credentials.access_key,
            secret: &target.credentials.secret_key.0,
            region: &target.region,
            service: "s3",
            session_token: target.session_token.as_ref().map(|token| token.0.as_str()),
        };
        let mut connection = Connection::new(benchmark.endpoint(index).clone(), &signer, target.timeout);
        connection.payload = benchmark.workload.payload;
        Self { benchmark: benchmark.clone(), connection, target: String::new(), last_used: Instant::now() }
    }

    /// Sets the target of the next request to the bucket, followed by `rest`.
    fn address(&mut self, rest: std::fmt::Arguments<'_>) {
        let now = Instant::now();
        if now - std::mem::replace(&mut self.last_used, now) > IDLE_MAX {
            self.connection.close();
        }
        self.target.clear();
        write!(self.target, "/{}{rest}", self.benchmark.target.bucket).expect("writing to memory succeeds");
    }

    /// Sets the target of the next request to an object. Returns its key and body.
    fn address_object(&mut self, object: u64, suffix: &str) -> (String, Content) {
        let key = object_key(&self.benchmark.target.prefix, object);
        self.address(format_args!("/{key}{suffix}"));
        let content = Content::of(&key, self.benchmark.workload.object_bytes);
        (key, content)
    }

    async fn send(&mut self, method: &str, body: &[&[u8]]) -> io::Result<&Response> {
        self.connection.send(&Request { method, target: &self.target, headers: &[], body }, None).await
    }

    pub async fn put(&mut self, object: u64) -> Result<(), RequestError> {
        let body: Vec<&[u8]> = self.address_object(object, "").1.collect();
        success(self.send("PUT", &body).await?).map(drop)
    }

    /// Reads an object and compares every byte.
    pub async fn get(&mut self, object: u64) -> Result<(), RequestError> {
        let (key, expected) = self.address_object(object, "");
        self.read(&key, None, expected).await
    }

    /// Reads a range of an object and compares every byte. The range must not be empty.
    pub async fn get_range(&mut self, object: u64, offset: u64, bytes: u64) -> Result<(), RequestError> {
        let (key, mut content) = self.address_object(object, "");
        let _skipped = content.split_to(offset);
        let range = format!("bytes={offset}-{}", offset + bytes - 1);
        self.read(&key, Some(&range), content.split_to(bytes)).await
    }

    async fn read(
        &mut self,
        key: &str,
        range: Option<&str>,
        mut expected: Content,
    ) -> Result<(), RequestError> {
        let expected_bytes = expected.remaining();
        let (mut is_equal, mut received) = (true, 0);
        let mut verify = |data: &[u8]| {
            is_equal &= expected.verify(data);
            received += data.len() as u64;
        };
        let header = range.map(|range| ("range", range));
        let request = Request { method: "GET", target: &self.target, headers: header.as_slice(), body: &[] };
        success(self.connection.send(&request, Some(&mut verify)).await?)?;
        Self::check_size(key, Some(received), expected_bytes)?;
        if is_equal { Ok(()) } else { Err(RequestError::Wrong(format!("wrong bytes in {key}"))) }
    }

    /// Reads a key that directly follows an object and does not exist.
    pub async fn get_missing(&mut self, object: u64) -> Result<(), RequestError> {
        self.address_object(object, "-missing");
        let response = self.send("GET", &[]).await?;
        if response.status == 404 { Ok(()) } else { Err(RequestError::of(response)) }
    }

    pub async fn head(&mut self, object: u64) -> Result<(), RequestError> {
        let (key, _) = self.address_object(object, "");
        let response = success(self.send("HEAD", &[]).await?)?;
        let size = response.header("content-length").and_then(|size| size.parse().ok());
        Self::check_size(&key, size, self.benchmark.workload.object_bytes)
    }

    fn check_size(key: &str, size: Option<u64>, expected: u64) -> Result<(), RequestError> {
        match size {
            Some(size) if size == expected => Ok(()),
            Some(size) => Err(RequestError::Wrong(format!("{key} has {size} bytes instead of {expected}"))),
            None => Err(RequestError::Wrong(format!("{key} has no size"))),
        }
    }

    pub async fn delete(&mut self, object: u64) -> Result<(), RequestError> {
        self.address_object(object, "");
        success(self.send("DELETE", &[]).await?).map(drop)
    }

    /// Returns the XML of a page of the keys that have the prefix and follow the key `after`.
    pub async fn list(&mut self, after: Option<&str>, keys_max: u64) -> Result<&str, RequestError> {
        let prefix = escape(&self.benchmark.target.prefix);
        let after = after.map(|key| format!("&start-after={}", escape(key))).unwrap_or_default();
        self.address(format_args!("?list-type=2&max-keys={keys_max}&prefix={prefix}{after}"));
        document(self.send("GET", &[]).await?)
    }

    /// Lists `count` objects from the object `first`, and checks every key.
    pub async fn list_objects(&mut self, first: u64, count: u64) -> Result<(), RequestError> {
        let benchmark = self.benchmark.clone();
        let prefix = &benchmark.target.prefix;
        let after = first.checked_sub(1).map(|previous| object_key(prefix, previous));
        let listed =
            elements(self.list(after.as_deref(), count).await?, "Key").map(|key| key_number(prefix, key));
        match listed.eq((first..first + count).map(Some)) {
            true => Ok(()),
            false => {
                Err(RequestError::Wrong(format!("wrong keys in the page from {}", object_key(prefix, first))))
            }
        }
    }

    /// Deletes up to 1,000 objects with one request.
    pub async fn delete_objects(&mut self, objects: &[u64]) -> Result<(), RequestError> {
        let key = |object: &u64| object_key(&self.benchmark.target.prefix, *object);
        let keys: String =
            objects.iter().map(|object| format!("<Object><Key>{}</Key></Object>", key(object))).collect();
        let xml = format!("<Delete><Quiet>true</Quiet>{keys}</Delete>");
        let md5 = base64::encode(&Md5::of(xml.as_bytes()));
        self.address(format_args!("?delete="));
        let (headers, body) = ([("content-md5", md5.as_str())], [xml.as_bytes()]);
        let request = Request { method: "POST", target: &self.target, headers: &headers, body: &body };
        document(self.connection.send(&request, None).await?).map(drop)
    }

    pub async fn create_bucket(&mut self) -> Result<(), RequestError> {
        let xml = match self.benchmark.target.region.as_str() {
            "us-east-1" => String::new(),
            region => format!(
                "<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint></CreateBucketConfiguration>"
            ),
        };
        self.address(format_args!(""));
        success(self.send("PUT", &[xml.as_bytes()]).await?).map(drop)
    }

    /// Whether the bucket keeps the objects that are overwritten or deleted.
    pub async fn is_versioned(&mut self) -> Result<bool, RequestError> {
        self.address(format_args!("?versioning="));
        Ok(elements(document(self.send("GET", &[]).await?)?, "Status").any(|status| status == "Enabled"))
    }

    pub async fn delete_bucket(&mut self) -> Result<(), RequestError> {
        self.address(format_args!(""));
        success(self.send("DELETE", &[]).await?).map(drop)
    }

    pub async fn create_upload(&mut self, object: u64) -> Result<Upload, RequestError> {
        let (_, unsent) = self.address_object(object, "?uploads=");
        let id = elements(document(self.send("POST", &[]).await?)?, "UploadId").next().map(escape);
        let id = id.ok_or_else(|| RequestError::Wrong("the response has no upload id".to_owned()))?;
        Ok(Upload { object, id, unsent, parts: 0, manifest: String::new() })
    }

    /// Uploads the next part, and returns its size.
    pub async fn upload_part(&mut self, upload: &mut Upload, part_bytes: u64) -> Result<u64, RequestError> {
        upload.parts += 1;
        let (number, part) = (upload.parts, upload.unsent.split_to(part_bytes));
        self.address_object(upload.object, &format!("?partNumber={number}&uploadId={}", upload.id));
        let (bytes, body) = (part.remaining(), part.collect::<Vec<_>>());
        let etag = success(self.send("PUT", &body).await?)?.header("etag");
        let etag = etag.ok_or_else(|| RequestError::Wrong("the response has no ETag".to_owned()))?;
        upload.manifest += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        Ok(bytes)
    }

    pub async fn complete_upload(&mut self, upload: &Upload) -> Result<(), RequestError> {
        self.address_object(upload.object, &format!("?uploadId={}", upload.id));
        let xml = format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", upload.manifest);
        document(self.send("POST", &[xml.as_bytes()]).await?).map(drop)
    }

    pub async fn abort_upload(&mut self, upload: &Upload) -> Result<(), RequestError> {
        self.address_object(upload.object, &format!("?uploadId={}", upload.id));
        success(self.send("DELETE", &[]).await?).map(drop)
    }
}

/// A multipart upload in progress.
pub(super) struct Upload {
    object: u64,
    /// The upload id, percent-encoded.
    id: String,
    pub unsent: Content,
    parts: u16,
    /// The `Part` elements of the parts that were uploaded.
    manifest: String,
}
