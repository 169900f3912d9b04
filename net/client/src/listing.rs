//! Lists the buckets of a store, and the versions of a bucket key by key.

use std::{cmp::Reverse, collections::VecDeque};

use stria_base::date::parse_iso_ms;
use stria_http::percent::{Plus, decode};
use stria_s3::config::tree::Element;

use crate::{Request, RequestError, S3Client};

/// A page of this many entries stays below the limit for XML documents, even with the longest keys.
const PAGE_ENTRIES: &str = "500";
/// The id of a version that was written without versioning.
pub const NULL: &str = "null";

/// A version as a listing shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedVersion {
    /// The version id.
    pub id: String,
    /// Whether it is a delete marker.
    pub is_delete_marker: bool,
    /// Whether it is the newest version of its key.
    pub is_latest: bool,
    /// The modification time, in milliseconds since 1970.
    pub modified_ms: u64,
    /// The size in bytes.
    pub size: u64,
    /// The ETag without quotes; empty for a delete marker.
    pub etag: String,
}

impl ListedVersion {
    /// The modification time in whole seconds, which is all that S3 and Stria show.
    #[must_use]
    pub fn modified_s(&self) -> u64 {
        self.modified_ms / 1000
    }
}

/// A key with all its versions, oldest first.
pub type KeyVersions = (String, Vec<ListedVersion>);

/// Returns the names of the caller's buckets.
///
/// # Errors
/// If a request fails, or its response is malformed.
pub fn buckets(store: &S3Client) -> Result<Vec<String>, RequestError> {
    let (mut names, mut token) = (Vec::new(), None::<String>);
    loop {
        let page =
            store.fetch(&Request::new("GET", "/").query_if("continuation-token", token.as_deref()))?.xml()?;
        let listed =
            page.child("Buckets").ok_or(RequestError::Unexpected("the response lists no buckets"))?;
        names.extend(listed.all("Bucket").filter_map(|bucket| bucket.text_of("Name")).map(str::to_owned));
        match page
            .text_of("ContinuationToken")
            .filter(|next| !next.is_empty() && Some(*next) != token.as_deref())
        {
            Some(next) => token = Some(next.to_owned()),
            None => return Ok(names),
        }
    }
}

/// A bucket of one store.
#[derive(Clone, Copy)]
pub struct Bucket<'a> {
    /// The store.
    pub store: &'a S3Client,
    /// The name of the bucket.
    pub name: &'a str,
    /// Whether requests name versions. Some stores have no operations on versions at all.
    pub is_versioned: bool,
    /// The account that must own the bucket. The operator could otherwise write to a tenant's.
    pub owner: Option<&'a str>,
}

impl<'a> Bucket<'a> {
    /// Returns a request that fails if the bucket has another owner.
    pub fn request_for(&self, method: &'static str, path: &str) -> Request {
        let request = Request::new(method, path);
        self.owner.into_iter().fold(request, |it, owner| it.header("x-amz-expected-bucket-owner", owner))
    }

    /// Returns a request for the bucket itself.
    pub fn bucket_request(&self, method: &'static str) -> Request {
        self.request_for(method, &format!("/{}", self.name))
    }

    /// Returns a request for a subresource of the bucket.
    pub fn request(&self, method: &'static str, resource: &str) -> Request {
        self.bucket_request(method).query(resource, "")
    }

    /// Returns a request for the current version of a key.
    pub fn key_request(&self, method: &'static str, key: &str) -> Request {
        self.request_for(method, &format!("/{}/{key}", self.name))
    }

    /// Returns a request for one version of a key.
    pub fn version_request(&self, method: &'static str, key: &str, version: &ListedVersion) -> Request {
        self.key_request(method, key).query_if("versionId", self.is_versioned.then_some(&version.id))
    }

    /// Starts a listing of the keys with `prefix`.
    #[must_use]
    pub fn list(self, prefix: &str) -> Listing<'a> {
        Listing {
            bucket: self,
            prefix: prefix.to_owned(),
            entries: VecDeque::new(),
            markers: Some(Vec::new()),
        }
    }

    /// Returns the versions of one key, which precedes all other keys that it is a prefix of.
    ///
    /// # Errors
    /// If a request fails, or its response is malformed.
    pub fn versions_of(self, key: &str) -> Result<Vec<ListedVersion>, RequestError> {
        let first = self.list(key).next_key()?;
        Ok(first.filter(|(listed, _)| listed == key).map(|(_, versions)| versions).unwrap_or_default())
    }
}

/// A listing in progress. It holds one page.
pub struct Listing<'a> {
    bucket: Bucket<'a>,
    prefix: String,
    entries: VecDeque<(String, ListedVersion)>,
    /// The parameters that select the next page; `None` after the last.
    markers: Option<Vec<(&'static str, String)>>,
}

impl Listing<'_> {
    /// Returns the next key; `None` at the end.
    ///
    /// # Errors
    /// If a request fails, or its response is malformed.
    pub fn next_key(&mut self) -> Result<Option<KeyVersions>, RequestError> {
        self.fill()?;
        let Some((key, newest)) = self.entries.pop_front() else { return Ok(None) };
        let mut versions = vec![newest];
        loop {
            self.fill()?;
            let Some((_, version)) = self.entries.pop_front_if(|(next, _)| *next == key) else { break };
            versions.push(version);
        }
        versions.reverse();
        Ok(Some((key, versions)))
    }

    fn fill(&mut self) -> Result<(), RequestError> {
        while self.entries.is_empty()
            && let Some(markers) = &self.markers
        {
            let request = self.bucket.bucket_request("GET");
            let request = if self.bucket.is_versioned {
                request.query("versions", "")
            } else {
                request.query("list-type", "2")
            };
            let request = request
                .query("encoding-type", "url")
                .query("max-keys", PAGE_ENTRIES)
                .query("prefix", &self.prefix);
            let request = markers.iter().fold(request, |request, (name, value)| request.query(name, value));
            let page = parse_page(&self.bucket.store.fetch(&request)?.xml()?);
            let page = page.ok_or(RequestError::Unexpected("the listing is malformed"))?;
            if page.markers == self.markers {
                return Err(RequestError::Unexpected("the listing does not advance"));
            }
            (self.entries, self.markers) = (page.entries.into(), page.markers);
        }
        Ok(())
    }
}

struct Page {
    entries: Vec<(String, ListedVersion)>,
    markers: Option<Vec<(&'static str, String)>>,
}

/// Parses a response of ListObjectVersions or ListObjectsV2.
fn parse_page(page: &Element) -> Option<Page> {
    let is_truncated = page.text_of("IsTruncated")? == "true";
    let key_of = |text: &str| match page.text_of("EncodingType") {
        Some("url") => String::from_utf8(decode(text.as_bytes(), Plus::Space).ok()?.into_owned()).ok(),
        _ => Some(text.to_owned()),
    };
    let mut entries = Vec::new();
    for entry in
        page.children.iter().filter(|it| ["Version", "DeleteMarker", "Contents"].contains(&&*it.name))
    {
        let mut version = ListedVersion {
            id: entry.text_of("VersionId").filter(|id| !id.is_empty()).unwrap_or(NULL).to_owned(),
            is_delete_marker: entry.name == "DeleteMarker",
            is_latest: entry.text_of("IsLatest") != Some("false"),
            modified_ms: parse_iso_ms(entry.text_of("LastModified")?.as_bytes())?,
            ..ListedVersion::default()
        };
        if !version.is_delete_marker {
            version.size = entry.text_of("Size")?.parse().ok()?;
            version.etag = entry.text_of("ETag").unwrap_or_default().trim_matches('"').to_owned();
        }
        entries.push((key_of(entry.text_of("Key")?)?, version));
    }
    // Some stores list delete markers apart from versions, so that only the times give the order.
    let is_separated = entries.windows(2).any(|pair| {
        let [(key, version), (next_key, next)] = pair else { return false };
        version.is_delete_marker != next.is_delete_marker
            && (key > next_key || key == next_key && next.is_latest)
    });
    if is_separated {
        entries
            .sort_by_key(|(key, version)| (key.clone(), Reverse((version.is_latest, version.modified_ms))));
    }
    let given = |name| page.text_of(name).filter(|text| !text.is_empty());
    let mut markers = Vec::new();
    markers.extend(given("NextContinuationToken").map(|token| ("continuation-token", token.to_owned())));
    markers.extend(given("NextKeyMarker").and_then(key_of).map(|key| ("key-marker", key)));
    markers.extend(given("NextVersionIdMarker").map(|id| ("version-id-marker", id.to_owned())));
    (!is_truncated || !markers.is_empty())
        .then_some(Page { entries, markers: is_truncated.then_some(markers) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(content: &str) -> Option<Page> {
        parse_page(
            &Element::read(format!("<R><EncodingType>url</EncodingType>{content}</R>").as_bytes()).unwrap(),
        )
    }

    fn entry(kind: &str, key: &str, id: &str, second: u8, is_latest: bool) -> String {
        format!(
            "<{kind}><Key>{key}</Key><VersionId>{id}</VersionId><IsLatest>{is_latest}</IsLatest><Size>1</Size>\
             <LastModified>2026-01-01T00:00:0{second}.000Z</LastModified></{kind}>"
        )
    }

    fn ids(entries: &[String]) -> Vec<String> {
        let page = parse(&format!("<IsTruncated>false</IsTruncated>{}", entries.concat())).unwrap();
        page.entries.into_iter().map(|(key, version)| format!("{key}:{}", version.id)).collect()
    }

    #[test]
    fn listed_order_takes_precedence_over_times() {
        let listed = [entry("Version", "a+%2B", "2", 1, true), entry("DeleteMarker", "a+%2B", "1", 5, false)];
        assert_eq!(ids(&listed), ["a +:2", "a +:1"]);
    }

    #[test]
    fn separately_listed_delete_markers_are_merged() {
        let listed = [
            entry("Version", "a", "3", 3, true),
            entry("Version", "a", "1", 1, false),
            entry("Version", "b", "1", 1, true),
            entry("DeleteMarker", "a", "2", 2, false),
        ];
        assert_eq!(ids(&listed), ["a:3", "a:2", "a:1", "b:1"]);
    }

    #[test]
    fn page_that_could_end_a_listing_early_is_refused() {
        assert!(parse("").is_none());
        assert!(parse("<IsTruncated>true</IsTruncated>").is_none());
    }
}
