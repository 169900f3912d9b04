//! Row keys inside a PG. Their byte order is the order of listings, so the encoding is part of the
//! disk format (docs/internals/format/rows.md).
//!
//! ```text
//! object   bucket:8be 01 key
//! version  bucket:8be 02 escaped(key) !id:16be
//! upload   bucket:8be 03 escaped(key) id:16be
//! part     bucket:8be 04 id:16be number:2be
//! conflict bucket:8be 08 !winner:16be loser:16be hash(key):8be
//! deleted  bucket:8be 13 escaped(key) !id:16be
//! ledger   bucket:8be 14..17 level:1 number:8be
//! history  bucket:8be 19 escaped(key) died:16be hlc:8be      of an object
//! history  bucket:8be 1a escaped(key) !id:16be hlc:8be       of a version
//! cut      bucket:8be 1b
//! layout   ff:8       05 body_id:16be
//! retired  ff:8       06 body_id:16be
//! fragment ff:8       07 fragment_id:16be
//! job      ff:8       10 queue:17 pg_seq:8be index:2be
//! failed   ff:8       11 queue:17 pg_seq:8be index:2be
//! scan     ff:8       12 queue:17
//! segment  ff:8       18 bucket:8be segment_id:16be
//! ```
//! Versions sort newest first, because their ids are inverted. `escaped` ends a key so that a
//! longer key sorts after a shorter one whatever follows: `00` becomes `00 ff`, the end is `00 01`.

use std::{borrow::Cow, ops::Range};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, DataId, Hlc, hash::hash64, history::SnapshotId};

pub use crate::row_kind::RowKind;
use crate::{codec::RowHead, object::VersionId};

/// The bucket id of rows that belong to no bucket: layout, retired, fragment, outbox and
/// segment rows, and the cut row for all buckets.
pub const RESERVED_BUCKET: BucketId = BucketId(u64::MAX);

/// Id of a multipart upload: the timestamp of its beginning, 48 random bits, and a 16-bit hash of
/// its key. The ids of one key sort by the time at which the uploads began. Once the upload is
/// completed, its parts keep the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UploadId(pub u128);

impl UploadId {
    pub(crate) fn new(begun: Hlc, random: u64, key: &[u8]) -> Self {
        let low = random << 16 | u64::from(hash64(begun.0, key) as u16);
        Self(u128::from(begun.0) << 64 | u128::from(low))
    }

    /// Whether the id ends with the hash of `key`. Stores may also have ids that end with random
    /// bits.
    #[must_use]
    pub fn has_hash_of(self, key: &[u8]) -> bool {
        self.0 as u16 == hash64((self.0 >> 64) as u64, key) as u16
    }
}

const BUCKET_AND_KIND_BYTES: usize = 9;

pub(crate) fn start(bucket: BucketId, kind: RowKind, capacity: usize) -> Vec<u8> {
    let mut row = Vec::with_capacity(BUCKET_AND_KIND_BYTES + capacity);
    row.extend_from_slice(&bucket.0.to_be_bytes());
    row.push(kind.into());
    row
}

/// Row key of the current version of the object `key`.
#[must_use]
#[inline]
pub fn object(bucket: BucketId, key: &[u8]) -> Box<[u8]> {
    let mut row = start(bucket, RowKind::Object, key.len());
    row.extend_from_slice(key);
    row.into_boxed_slice()
}

/// The object key inside the row key of an object; `None` when `row` is no object row of `bucket`.
#[must_use]
pub fn object_key(bucket: BucketId, row: &[u8]) -> Option<&[u8]> {
    let rest = row.strip_prefix(&bucket.0.to_be_bytes())?;
    rest.strip_prefix(&[RowKind::Object.into()])
}

/// Row key of one version of the object `key`.
#[must_use]
pub fn version(bucket: BucketId, key: &[u8], id: VersionId) -> Box<[u8]> {
    let mut row = start(bucket, RowKind::Version, key.len() + 18);
    escape_into(&mut row, key);
    row.extend_from_slice(&(!id.0).to_be_bytes());
    row.into_boxed_slice()
}

/// The smallest row key for versions of `key` or later keys. Versions of `key` itself start after
/// (are older than) `after`.
#[must_use]
pub fn versions_from(bucket: BucketId, key: &[u8], after: Option<VersionId>) -> Box<[u8]> {
    let mut row = start(bucket, RowKind::Version, key.len() + 19);
    escape_into(&mut row, key);
    if let Some(id) = after {
        row.extend_from_slice(&(!id.0).to_be_bytes());
        row.push(0);
    }
    row.into_boxed_slice()
}

/// Row key of an object, or of the version or upload that has this rank in a listing.
pub(crate) fn listed(bucket: BucketId, kind: RowKind, key: &[u8], rank: u128) -> Vec<u8> {
    let mut row = listed_prefix(bucket, kind, key);
    if kind != RowKind::Object {
        row.extend_from_slice(&[0, 1]);
        row.extend_from_slice(&rank.to_be_bytes());
    }
    row
}

/// The start of the row keys of all objects, versions or uploads whose keys have this prefix.
pub(crate) fn listed_prefix(bucket: BucketId, kind: RowKind, prefix: &[u8]) -> Vec<u8> {
    let mut row = start(bucket, kind, prefix.len() + 18);
    if kind == RowKind::Object {
        row.extend_from_slice(prefix);
    } else {
        escape_into(&mut row, prefix);
        // The end mark is cut off, because longer keys continue there.
        row.truncate(row.len() - 2);
    }
    row
}

/// The start of the keys of all version, upload or history rows of `key`.
pub(crate) fn rows_of(bucket: BucketId, kind: RowKind, key: &[u8]) -> Vec<u8> {
    let mut row = start(bucket, kind, key.len() + 26);
    escape_into(&mut row, key);
    row
}

/// The least row key above all that start with [`rows_of`].
pub(crate) fn after_rows_of(bucket: BucketId, kind: RowKind, key: &[u8]) -> Vec<u8> {
    after_prefix(&rows_of(bucket, kind, key)).expect("an escaped key ends with 01")
}

/// Row key of the history of an object or a `version`, which was removed at `hlc` under the cut
/// `died`.
#[must_use]
pub fn history(
    bucket: BucketId,
    key: &[u8],
    version: Option<VersionId>,
    died: SnapshotId,
    hlc: Hlc,
) -> Box<[u8]> {
    let (kind, order) = match version {
        Some(id) => (RowKind::VersionHistory, !id.0),
        None => (RowKind::ObjectHistory, died.0.into()),
    };
    let mut row = rows_of(bucket, kind, key);
    row.extend_from_slice(&order.to_be_bytes());
    row.extend_from_slice(&hlc.0.to_be_bytes());
    row.into_boxed_slice()
}

/// Whether `row` is the key of a history row.
#[must_use]
pub fn is_history(row: &[u8]) -> bool {
    bucket_and_kind(row).is_some_and(|(_, kind)| kind.is_history())
}

/// The key of a cut row.
pub type CutKey = [u8; BUCKET_AND_KIND_BYTES];

/// Row key of the cut of `bucket`. That of [`RESERVED_BUCKET`] applies to all buckets.
#[must_use]
#[inline]
pub fn cut(bucket: BucketId) -> CutKey {
    let mut row = [RowKind::Cut as u8; BUCKET_AND_KIND_BYTES];
    row[..8].copy_from_slice(&bucket.0.to_be_bytes());
    row
}

/// The bucket and the object key inside the key of a row that [may own parts](RowKind::owns_parts).
#[must_use]
pub fn object_of(row: &[u8]) -> Option<(BucketId, Cow<'_, [u8]>)> {
    let (bucket, _) = bucket_and_kind(row).filter(|(_, kind)| kind.owns_parts())?;
    Some((bucket, listed_parts(row)?.0))
}

/// The object key and rank inside a row key that [`listed`] or [`history`] made. An object row has
/// no rank.
#[inline]
pub(crate) fn listed_parts(row: &[u8]) -> Option<(Cow<'_, [u8]>, Option<u128>)> {
    let ([.., kind], rest) = row.split_first_chunk::<BUCKET_AND_KIND_BYTES>()?;
    if *kind == RowKind::Object as u8 {
        return Some((rest.into(), None));
    }
    let has_hlc = *kind == RowKind::ObjectHistory as u8 || *kind == RowKind::VersionHistory as u8;
    let rest = if has_hlc { rest.split_last_chunk::<8>()?.0 } else { rest };
    let (escaped, rank) = rest.split_last_chunk()?;
    let key = escaped.strip_suffix(&[0, 1])?;
    let key = if key.contains(&0) { Cow::Owned(unescape(escaped)?.0) } else { Cow::Borrowed(key) };
    Some((key, Some(u128::from_be_bytes(*rank))))
}

/// Object key and version id inside the row key of a version; `None` when `row` is no version row
/// of `bucket`.
#[must_use]
pub fn version_of(bucket: BucketId, row: &[u8]) -> Option<(Vec<u8>, VersionId)> {
    let rest = row.strip_prefix(&bucket.0.to_be_bytes())?.strip_prefix(&[RowKind::Version.into()])?;
    let (key, id) = unescape(rest)?;
    Some((key, VersionId(!u128::from_be_bytes(id.try_into().ok()?))))
}

/// The id at the end of a row key that is known to be that of a version.
pub(crate) fn id_of_version(row: &[u8]) -> Option<VersionId> {
    row.last_chunk().map(|id| VersionId(!u128::from_be_bytes(*id)))
}

/// Row key of the tombstone of a version.
#[must_use]
pub fn tombstone(bucket: BucketId, key: &[u8], id: VersionId) -> Box<[u8]> {
    let mut row = version(bucket, key, id);
    row[BUCKET_AND_KIND_BYTES - 1] = RowKind::Tombstone.into();
    row
}

/// The prefix of the row keys of all tombstones of `key`.
pub(crate) fn tombstones_of(bucket: BucketId, key: &[u8]) -> Box<[u8]> {
    let mut row = versions_from(bucket, key, None);
    row[BUCKET_AND_KIND_BYTES - 1] = RowKind::Tombstone.into();
    row
}

/// Object key and version id inside the row key of a tombstone of `bucket`.
#[must_use]
pub fn tombstone_of(bucket: BucketId, row: &[u8]) -> Option<(Vec<u8>, VersionId)> {
    let rest = row.strip_prefix(&bucket.0.to_be_bytes())?.strip_prefix(&[RowKind::Tombstone.into()])?;
    let (key, id) = unescape(rest)?;
    Some((key, VersionId(!u128::from_be_bytes(id.try_into().ok()?))))
}

/// Row key of one of a ledger's own rows. Only hashes have a `level` above 0.
pub(crate) fn ledger(bucket: BucketId, kind: RowKind, level: u8, number: u64) -> Box<[u8]> {
    let mut row = start(bucket, kind, 9);
    row.push(level);
    row.extend_from_slice(&number.to_be_bytes());
    row.into_boxed_slice()
}

/// Row key of a multipart upload in progress.
#[must_use]
pub fn upload(bucket: BucketId, key: &[u8], id: UploadId) -> Box<[u8]> {
    let mut row = start(bucket, RowKind::Upload, key.len() + 18);
    escape_into(&mut row, key);
    row.extend_from_slice(&id.0.to_be_bytes());
    row.into_boxed_slice()
}

/// Object key and upload id inside the row key of an upload; `None` when `row` is no upload row of
/// `bucket`.
#[must_use]
pub fn upload_parts_of(bucket: BucketId, row: &[u8]) -> Option<(Vec<u8>, UploadId)> {
    let rest = row.strip_prefix(&bucket.0.to_be_bytes())?.strip_prefix(&[RowKind::Upload.into()])?;
    let (key, id) = unescape(rest)?;
    Some((key, UploadId(u128::from_be_bytes(id.try_into().ok()?))))
}

/// Row key of part `number` of the upload `id`.
#[must_use]
pub fn part(bucket: BucketId, id: UploadId, number: u16) -> Box<[u8]> {
    let mut row = start(bucket, RowKind::Part, 18);
    row.extend_from_slice(&id.0.to_be_bytes());
    row.extend_from_slice(&number.to_be_bytes());
    row.into_boxed_slice()
}

/// Upload id and part number inside the row key of a part; `None` when `row` is no part row of
/// `bucket`.
#[must_use]
pub fn part_of(bucket: BucketId, row: &[u8]) -> Option<(UploadId, u16)> {
    let rest = row.strip_prefix(&bucket.0.to_be_bytes())?.strip_prefix(&[RowKind::Part.into()])?;
    let (id, number) = rest.split_at_checked(16)?;
    Some((UploadId(u128::from_be_bytes(id.try_into().ok()?)), u16::from_be_bytes(number.try_into().ok()?)))
}

/// A range of row keys that contains all object and version rows of a bucket.
#[must_use]
pub fn objects_and_versions(bucket: BucketId) -> Range<Box<[u8]>> {
    start(bucket, RowKind::Object, 0).into()..start(bucket, RowKind::Upload, 0).into()
}

/// A range of row keys that contains all history rows of a bucket.
#[must_use]
pub fn history_rows(bucket: BucketId) -> Range<Box<[u8]>> {
    start(bucket, RowKind::ObjectHistory, 0).into()..start(bucket, RowKind::Cut, 0).into()
}

/// A range of row keys that contains all part rows of an upload.
#[must_use]
pub fn parts(bucket: BucketId, id: UploadId) -> Range<Box<[u8]>> {
    part(bucket, id, 0)..part(bucket, id, u16::MAX)
}

/// Whether `row` is the key of an object or version row.
#[must_use]
pub fn is_object(row: &[u8]) -> bool {
    bucket_and_kind(row).is_some_and(|(_, kind)| kind.is_object())
}

/// Whether a row is the object row of a versioned key, which only repeats its newest version.
pub(crate) fn is_repetition(row: &[u8], head: &RowHead) -> bool {
    head.is_versioned && bucket_and_kind(row).is_some_and(|(_, of)| of == RowKind::Object)
}

/// Row key of the layout, retired or fragment row with this id.
#[must_use]
pub fn reserved(kind: RowKind, id: DataId) -> Box<[u8]> {
    let mut row = start(RESERVED_BUCKET, kind, 16);
    row.extend_from_slice(&id.0.to_be_bytes());
    row.into_boxed_slice()
}

/// The id inside a key that [`reserved`] made; `None` when `row` is of another kind.
#[must_use]
pub fn reserved_id(kind: RowKind, row: &[u8]) -> Option<DataId> {
    let id = row.strip_prefix(&RESERVED_BUCKET.0.to_be_bytes())?.strip_prefix(&[kind.into()])?;
    Some(DataId(u128::from_be_bytes(id.try_into().ok()?)))
}

/// Row key of the layout of the erasure-coded body `id`.
#[must_use]
pub fn layout(id: DataId) -> Box<[u8]> {
    reserved(RowKind::Layout, id)
}

/// The bucket inside any row key; `None` when `row` is too short.
#[must_use]
pub fn bucket_of(row: &[u8]) -> Option<BucketId> {
    row.first_chunk().map(|bucket| BucketId(u64::from_be_bytes(*bucket)))
}

/// Bucket and kind inside a row key; `None` when `row` is too short or of an unknown kind.
#[must_use]
pub fn bucket_and_kind(row: &[u8]) -> Option<(BucketId, RowKind)> {
    bucket_of(row).zip(RowKind::from_byte(*row.get(BUCKET_AND_KIND_BYTES - 1)?))
}

/// The least key above every key that starts with `prefix`; `None` when there is none (all `ff`).
#[must_use]
pub fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut next = prefix[..=last].to_vec();
    next[last] += 1;
    Some(next)
}

fn escape_into(row: &mut Vec<u8>, key: &[u8]) {
    for &byte in key {
        row.push(byte);
        if byte == 0 {
            row.push(0xff);
        }
    }
    row.extend_from_slice(&[0, 1]);
}

fn unescape(bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut key = Vec::with_capacity(bytes.len());
    let mut at = 0;
    loop {
        let byte = *bytes.get(at)?;
        if byte != 0 {
            key.push(byte);
            at += 1;
            continue;
        }
        match *bytes.get(at + 1)? {
            0xff => key.push(0),
            1 => return Some((key, &bytes[at + 2..])),
            _ => return None,
        }
        at += 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BUCKET: BucketId = BucketId(0x0102_0304);

    proptest! {
        #[test]
        fn uploads_sort_by_key_then_id(a: Vec<u8>, b: Vec<u8>, x: u128, y: u128) {
            let (left, right) = (upload(BUCKET, &a, UploadId(x)), upload(BUCKET, &b, UploadId(y)));
            prop_assert_eq!(left.cmp(&right), (&a, x).cmp(&(&b, y)));
            prop_assert_eq!(upload_parts_of(BUCKET, &left), Some((a, UploadId(x))));
        }

        #[test]
        fn versions_sort_by_key_then_newest_first(a: Vec<u8>, b: Vec<u8>, x: u128, y: u128) {
            let (left, right) = (version(BUCKET, &a, VersionId(x)), version(BUCKET, &b, VersionId(y)));
            prop_assert_eq!(left.cmp(&right), (&a, !x).cmp(&(&b, !y)));
            prop_assert_eq!(version_of(BUCKET, &left), Some((a.clone(), VersionId(x))));
            prop_assert!(left.starts_with(&listed_prefix(BUCKET, RowKind::Version, &a[..a.len() / 2])));
            prop_assert!(versions_from(BUCKET, &a, None) < left);
            prop_assert!(versions_from(BUCKET, &a, Some(VersionId(x))) > left);
        }

        #[test]
        fn history_sorts_by_key_first(a: Vec<u8>, b: Vec<u8>, id: Option<u128>, died: u64, hlc: u64) {
            let row = |key| history(BUCKET, key, id.map(VersionId), SnapshotId(died), Hlc(hlc));
            let (left, right) = (row(&a), row(&b));
            prop_assert_eq!(left.cmp(&right), a.cmp(&b));
            prop_assert_eq!(object_of(&left), Some((BUCKET, Cow::from(&a))));
            let after = after_rows_of(BUCKET, bucket_and_kind(&left).expect("it is known").1, &a);
            prop_assert_eq!(*right < *after, b <= a);
        }

        #[test]
        fn decoding_never_panics(bytes: Vec<u8>) {
            let _ = version_of(BUCKET, &bytes);
            let _ = upload_parts_of(BUCKET, &bytes);
            let _ = part_of(BUCKET, &bytes);
            let _ = object_key(BUCKET, &bytes);
            let _ = object_of(&bytes);
        }

        #[test]
        fn after_prefix_is_the_least_upper_bound(prefix: Vec<u8>, rest: Vec<u8>) {
            let inside = [prefix.clone(), rest].concat();
            match after_prefix(&prefix) {
                Some(next) => prop_assert!(inside < next && !next.starts_with(&prefix)),
                None => prop_assert!(prefix.iter().all(|&b| b == 0xff)),
            }
        }
    }

    #[test]
    fn an_upload_scan_resumes_at_the_marker() {
        let marker = listed(BUCKET, RowKind::Upload, b"k", 7).into_boxed_slice();
        assert_eq!(upload(BUCKET, b"k", UploadId(7)), marker);
        assert!(upload(BUCKET, b"k", UploadId(8)) > marker);
        assert!(upload(BUCKET, b"k\0", UploadId(0)) > marker);
        assert!(*listed_prefix(BUCKET, RowKind::Upload, b"k") < *upload(BUCKET, b"k", UploadId(0)));
    }
}
