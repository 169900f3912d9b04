//! Reads the metadata and the content of a version.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    time::Duration,
};

use stria_base::date::{format_iso_ms, parse_iso_ms};
use stria_http::percent::Keep;
use stria_s3::content::{ContentHeader, DEFAULT_CONTENT_TYPE, StorageClass};
use ureq::{BodyReader, http::HeaderMap};

use crate::{
    Migration,
    client::{Headers, REQUEST_TIMEOUT, RequestError, escape, header},
    import::Retention,
    listing::{Bucket, ListedVersion},
    lock,
};

/// A transfer times out if it averages fewer bytes per second than this.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// Transfers may lead the rate limit by this much, because short pauses take longer than asked.
const THROTTLE_LEAD: Duration = Duration::from_millis(50);

/// The metadata of a version that a listing does not show.
#[derive(Debug, Default)]
pub(crate) struct Metadata {
    /// Content headers and user metadata.
    pub headers: BTreeMap<String, Vec<u8>>,
    pub tags: BTreeMap<String, String>,
    pub retention: Option<Retention>,
    pub is_held: bool,
    /// The method of server-side encryption.
    pub encryption: Option<String>,
    /// The storage class, if S3 has one of that name.
    storage_class: Option<String>,
}

impl Retention {
    /// Returns the mode and the end as S3 writes them.
    pub(crate) fn texts(self) -> (&'static str, String) {
        let mode = if self.is_compliance { "COMPLIANCE" } else { "GOVERNANCE" };
        (mode, String::from_utf8_lossy(&format_iso_ms(self.until_ms)).into_owned())
    }
}

fn is_stored(name: &str) -> bool {
    name.starts_with("x-amz-meta-")
        || name == "x-amz-website-redirect-location"
        || ContentHeader::ALL.iter().any(|header| header.name().eq_ignore_ascii_case(name))
}

impl Metadata {
    /// Reads the metadata of a version with HeadObject.
    pub fn fetch(bucket: Bucket<'_>, key: &str, version: &ListedVersion) -> Result<Self, RequestError> {
        let response = bucket.store.fetch(&bucket.version_request("HEAD", key, version))?;
        Self::of(&response.headers, bucket, key, version)
    }

    /// Parses the headers of GetObject or HeadObject, and fetches the tags if there are any.
    fn of(
        headers: &HeaderMap,
        bucket: Bucket<'_>,
        key: &str,
        version: &ListedVersion,
    ) -> Result<Self, RequestError> {
        let text = |name| header(headers, name).filter(|text| !text.is_empty());
        let mut metadata = Self {
            is_held: text("x-amz-object-lock-legal-hold") == Some("ON"),
            encryption: text("x-amz-server-side-encryption").map(str::to_owned),
            storage_class: text("x-amz-storage-class")
                .filter(|class| StorageClass::from_name(class.as_bytes()).is_some())
                .map(str::to_owned),
            ..Self::default()
        };
        for name in headers.keys().filter(|name| is_stored(name.as_str())) {
            let values: Vec<&[u8]> = headers.get_all(name).iter().map(|value| value.as_bytes()).collect();
            let value = values.join(&b","[..]);
            // Stria does not store these, so they would count as differences.
            if name.as_str().starts_with("x-amz-meta-") || !(value.is_empty() || value == b"aws-chunked") {
                metadata.headers.insert(name.to_string(), value);
            }
        }
        metadata.headers.entry("content-type".to_owned()).or_insert_with(|| DEFAULT_CONTENT_TYPE.into());
        if let Some(mode) = text("x-amz-object-lock-mode") {
            let until_ms =
                text("x-amz-object-lock-retain-until-date").and_then(|date| parse_iso_ms(date.as_bytes()));
            let until_ms = until_ms.ok_or(RequestError::Unexpected("the retention has no valid date"))?;
            metadata.retention =
                Some(Retention { is_compliance: mode.eq_ignore_ascii_case("COMPLIANCE"), until_ms });
        }
        if text("x-amz-tagging-count").is_some_and(|count| count != "0") {
            metadata.fetch_tags(bucket, key, version)?;
        }
        Ok(metadata)
    }

    pub fn fetch_tags(
        &mut self,
        bucket: Bucket<'_>,
        key: &str,
        version: &ListedVersion,
    ) -> Result<(), RequestError> {
        let request = bucket.version_request("GET", key, version).query("tagging", "");
        let Some(response) = bucket.store.fetch_optional(&request)? else { return Ok(()) };
        for tag in response.xml()?.all("TagSet").flat_map(|set| set.all("Tag")) {
            let [name, value] =
                ["Key", "Value"].map(|field| tag.text_of(field).unwrap_or_default().to_owned());
            self.tags.insert(name, value);
        }
        Ok(())
    }

    /// Drops the name of a tier of MinIO. It reads from every tier, whereas an archive class of
    /// that name would make the copy unreadable.
    pub fn leave_minio_tier(&mut self) {
        self.storage_class.take_if(|class| class != "REDUCED_REDUNDANCY");
    }

    /// Returns the headers that give a new object this metadata, except for locks and encryption.
    pub fn request_headers(&self) -> Headers {
        let mut headers: Headers = self.headers.clone().into_iter().collect();
        headers
            .extend(self.storage_class.clone().map(|class| ("x-amz-storage-class".to_owned(), class.into())));
        let tags = self
            .tags
            .iter()
            .map(|(name, value)| [name, value].map(|it| escape(it, Keep::Unreserved)).join("="));
        let tags = tags.collect::<Vec<_>>().join("&");
        headers.extend((!tags.is_empty()).then(|| ("x-amz-tagging".to_owned(), tags.into())));
        headers
    }
}

/// The content of a version. A stream that ends early is an error.
pub(crate) struct Content<'a> {
    body: BodyReader<'static>,
    unread_bytes: u64,
    /// The migration whose rate limit applies.
    throttled_by: Option<&'a Migration<'a>>,
    on_bytes: &'a dyn Fn(u64),
}

impl Read for Content<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Small steps keep the pauses of a throttled transfer below the idle timeouts of servers.
        let step = if self.throttled_by.is_some() { 16 << 10 } else { usize::MAX };
        let wanted = buffer.len().min(step);
        let read = self.body.read(&mut buffer[..wanted])?;
        if read as u64 > self.unread_bytes || read == 0 && wanted > 0 && self.unread_bytes > 0 {
            return Err(io::Error::other("the content does not have the listed size"));
        }
        self.unread_bytes -= read as u64;
        if read > 0 && self.unread_bytes == 0 && self.body.read(&mut [0])? > 0 {
            return Err(io::Error::other("the content is longer than listed"));
        }
        (self.on_bytes)(read as u64);
        if let Some(Migration { throttle: Some(throttle), started, .. }) = self.throttled_by {
            let pause_ns = lock(throttle).pause_ns(started.elapsed().as_nanos() as u64, read as u64);
            std::thread::sleep(Duration::from_nanos(pause_ns).saturating_sub(THROTTLE_LEAD));
        }
        Ok(read)
    }
}

impl Migration<'_> {
    /// Returns the time that the transfer of `bytes` bytes may take.
    pub(crate) fn transfer_timeout(&self, bytes: u64) -> Duration {
        let share =
            self.options.bytes_per_second.map(|rate| rate.get() / self.options.concurrency.get() as u64 / 2);
        let rate = share.unwrap_or(u64::MAX).clamp(1, BYTES_PER_SECOND_MIN);
        REQUEST_TIMEOUT + Duration::from_secs((bytes / rate).min(u32::MAX.into()))
    }

    /// Starts reading a version at `offset`. Fails if it has changed since it was listed.
    pub(crate) fn open<'a>(
        &'a self,
        bucket: Bucket<'_>,
        (key, version): (&str, &ListedVersion),
        offset: u64,
        on_bytes: &'a dyn Fn(u64),
    ) -> Result<(Metadata, Content<'a>), RequestError> {
        let mut request = bucket.version_request("GET", key, version);
        let unread_bytes = version.size - offset;
        if offset > 0 {
            request = request.header("range", format!("bytes={offset}-"));
        }
        request.timeout = self.transfer_timeout(unread_bytes);
        let (head, body) = bucket.store.open(&request)?.into_parts();
        let etag = header(&head.headers, "etag").unwrap_or_default().trim_matches('"');
        let size = header(&head.headers, "content-length").and_then(|size| size.parse().ok());
        if etag != version.etag || size.is_some_and(|size: u64| size != unread_bytes) {
            return Err(RequestError::Unexpected("has changed since it was listed; run the migration again"));
        }
        let is_throttled = self.throttle.is_some() && std::ptr::eq(bucket.store, self.source);
        let throttled_by = is_throttled.then_some(self);
        let content = Content { body: body.into_reader(), unread_bytes, throttled_by, on_bytes };
        Ok((Metadata::of(&head.headers, bucket, key, version)?, content))
    }
}
