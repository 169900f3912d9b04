//! The S3 operation ListMultipartUploads.

use stria_engine::{
    calls::{ListUploads, UploadEntry},
    codec::owner_of_acl,
    keys::UploadId,
};
use stria_s3::{
    request::ListMultipartUploads,
    response::{self, ListUploadsResult, list_uploads},
};

use crate::{
    auth::{
        Owners,
        request::{Request, parse_upload_id},
    },
    conn::{failure::Failure, reply::Reply},
    handlers::{
        acl::of_completed,
        bucket::list_objects::{check_sharding, pgs_of, rolled_up, shorten},
        object::object_meta::{checksum_type, wire_algorithm, wire_class},
        print_upload_id,
    },
};

/// A listed upload or common prefix.
enum Entry {
    Upload(Box<UploadEntry>),
    Prefix(String),
}

impl Entry {
    fn key(&self) -> &[u8] {
        match self {
            Self::Upload(upload) => &upload.key,
            Self::Prefix(prefix) => prefix.as_bytes(),
        }
    }

    fn marker(&self) -> (String, String) {
        match self {
            Self::Upload(upload) => {
                (String::from_utf8_lossy(&upload.key).into_owned(), print_upload_id(upload.id))
            }
            Self::Prefix(prefix) => (prefix.clone(), String::new()),
        }
    }
}

/// Returns the uploads in progress, in order of their keys, and of the time they began.
pub async fn list_multipart_uploads(request: &Request<'_>) -> Result<Reply, Failure> {
    let wanted = ListMultipartUploads::parse(request.route)?;
    let bucket = request.bucket()?;
    let (entries, more) = page(request, bucket, &wanted).await?;
    let next = entries.last().filter(|_| more).map(Entry::marker);
    let owners = Owners::of(request.identities, bucket);
    let shown: Vec<(String, String, &UploadEntry, Box<[u8]>)> = entries
        .iter()
        .filter_map(|entry| match entry {
            Entry::Upload(upload) => Some((
                String::from_utf8_lossy(&upload.key).into_owned(),
                print_upload_id(upload.id),
                &**upload,
                of_completed(bucket, &upload.meta.acl),
            )),
            Entry::Prefix(_) => None,
        })
        .collect();
    let uploads: Vec<response::UploadEntry<'_>> = shown
        .iter()
        .map(|(key, upload_id, upload, object_acl)| response::UploadEntry {
            key,
            upload_id,
            initiator: owners.writer(owner_of_acl(&upload.meta.acl)),
            owner: owners.shown(owner_of_acl(object_acl)),
            storage_class: wire_class(upload.meta.storage_class),
            initiated_unix_ms: upload.meta.modified_ms,
            checksum: upload
                .meta
                .checksum
                .as_ref()
                .map(|asked| (wire_algorithm(asked.algorithm), checksum_type(asked.composite))),
        })
        .collect();
    let prefixes: Vec<&str> = entries
        .iter()
        .filter_map(|entry| match entry {
            Entry::Prefix(prefix) => Some(prefix.as_str()),
            Entry::Upload(_) => None,
        })
        .collect();
    let result = ListUploadsResult {
        bucket: &bucket.name,
        prefix: &wanted.prefix,
        delimiter: wanted.delimiter.as_deref(),
        key_marker: wanted.key_marker.as_deref().unwrap_or_default(),
        upload_id_marker: wanted.upload_id_marker.as_deref().unwrap_or_default(),
        next: next.as_ref().map(|(key, id)| (key.as_str(), id.as_str())),
        max_uploads: wanted.max_uploads,
        encode_url: wanted.encode_url,
        uploads: &uploads,
        common_prefixes: &prefixes,
    };
    let mut out = Vec::with_capacity(400 * entries.len() + 512);
    list_uploads(&mut out, &result);
    Ok(request.to.xml(200, out))
}

/// Collects one page of the listing; the flag says whether more follows.
async fn page(
    request: &Request<'_>,
    bucket: &stria_meta::Bucket,
    wanted: &ListMultipartUploads,
) -> Result<(Vec<Entry>, bool), Failure> {
    let marker_id = wanted.upload_id_marker.as_deref().map(parse_upload_id).transpose()?;
    let mut page = Page::new(wanted, marker_id);
    loop {
        let (found, more) = uploads(request, bucket, wanted, page.after.clone()).await?;
        if let Some(more) = page.take(found, more) {
            let mut page = (page.entries, more);
            shorten(&mut page, Entry::key);
            return Ok(page);
        }
    }
}

/// The place after which a listing continues: a key, or an upload of this key.
type After = Option<(Box<[u8]>, Option<UploadId>)>;

/// A listing page that is being filled. All uploads below a common prefix form one entry. If a
/// prefix extends past the uploads that the shards returned, they are queried again from after it.
struct Page<'w> {
    wanted: &'w ListMultipartUploads,
    entries: Vec<Entry>,
    after: After,
}

impl<'w> Page<'w> {
    /// Makes an empty page that begins after the request's markers. When these are inside a common
    /// prefix, the page begins after the whole prefix.
    fn new(wanted: &'w ListMultipartUploads, marker_id: Option<UploadId>) -> Self {
        let after = wanted.key_marker.as_deref().map(|key| match prefix_of(key, wanted) {
            Some(end) => (behind(&key[..end]), None),
            None => (key.as_bytes().into(), marker_id),
        });
        Self { wanted, entries: Vec::new(), after }
    }

    /// Takes the uploads that follow `after`; `more` says whether the shards have others after
    /// them. Returns whether more entries follow the page once the page is finished; `None` when
    /// the shards have to be asked again.
    fn take(&mut self, found: Vec<UploadEntry>, more: bool) -> Option<bool> {
        let mut rolled: Option<String> = None;
        for upload in found {
            let key = String::from_utf8_lossy(&upload.key).into_owned();
            if rolled.as_ref().is_some_and(|prefix| key.starts_with(prefix)) {
                continue;
            }
            if self.entries.len() == self.wanted.max_uploads {
                return Some(true);
            }
            rolled = prefix_of(&key, self.wanted).map(|end| key[..end].to_owned());
            match &rolled {
                Some(prefix) => self.entries.push(Entry::Prefix(prefix.clone())),
                None => {
                    self.after = Some((upload.key.clone(), Some(upload.id)));
                    self.entries.push(Entry::Upload(Box::new(upload)));
                }
            }
        }
        if let Some(prefix) = &rolled {
            self.after = Some((behind(prefix), None));
        }
        let is_full = self.entries.len() == self.wanted.max_uploads && rolled.is_none();
        (!more || is_full).then_some(more)
    }
}

fn prefix_of(key: &str, wanted: &ListMultipartUploads) -> Option<usize> {
    rolled_up(key, &wanted.prefix, wanted.delimiter.as_deref())
}

/// A marker that sorts after every key that starts with `prefix`: no key contains the byte `ff`.
fn behind(prefix: &str) -> Box<[u8]> {
    [prefix.as_bytes(), &[0xff]].concat().into()
}

async fn uploads(
    request: &Request<'_>,
    bucket: &stria_meta::Bucket,
    wanted: &ListMultipartUploads,
    after: After,
) -> Result<(Vec<UploadEntry>, bool), Failure> {
    let (mut all, mut more) = (Vec::new(), false);
    let call = |pgs| ListUploads {
        bucket: bucket.bucket_id(),
        pgs,
        prefix: wanted.prefix.as_bytes().into(),
        after: after.clone(),
        uploads_max: wanted.max_uploads.max(1),
    };
    for page in request.state.gateway.call_each(pgs_of(request, bucket), call).await? {
        more |= page.more;
        all.extend(page.uploads);
    }
    check_sharding(request, bucket)?;
    all.sort_by(|a, b| (&a.key, a.id).cmp(&(&b.key, b.id)));
    more |= all.len() > wanted.max_uploads.max(1);
    all.truncate(wanted.max_uploads.max(1));
    Ok((all, more))
}

#[cfg(test)]
mod tests {
    use stria_engine::object::ObjectMeta;

    use super::*;

    /// Regression test: querying the shards once per common prefix made a listing of 3,000 uploads
    /// take nine seconds. A page of 1,000 prefixes must need at most two queries.
    #[test]
    fn a_page_of_prefixes_asks_the_shards_twice() {
        let upload = |nth: u128| UploadEntry {
            key: format!("p{nth:05}/x").into_bytes().into(),
            id: UploadId(nth),
            meta: ObjectMeta::new(0, [0; 16]),
        };
        let all: Vec<UploadEntry> = (0..3_000).map(upload).collect();
        let mut wanted = ListMultipartUploads {
            prefix: String::new(),
            delimiter: Some("/".into()),
            key_marker: None,
            upload_id_marker: None,
            max_uploads: 1_000,
            encode_url: false,
        };
        for first in [0, 1_000, 2_000] {
            let mut page = Page::new(&wanted, None);
            let mut asked = 0;
            let more = loop {
                asked += 1;
                let begin =
                    page.after.as_ref().map_or(0, |(key, _)| all.partition_point(|it| it.key <= *key));
                let found = &all[begin..all.len().min(begin + wanted.max_uploads)];
                if let Some(more) = page.take(found.to_vec(), begin + found.len() < all.len()) {
                    break more;
                }
            };
            assert!(asked <= 2, "{asked} queries");
            assert_eq!((page.entries.len(), more), (1_000, first < 2_000));
            assert_eq!(page.entries[0].marker().0, format!("p{first:05}/"));
            let last = page.entries.last().map(|entry| entry.marker().0);
            wanted.key_marker = last;
        }
    }
}
