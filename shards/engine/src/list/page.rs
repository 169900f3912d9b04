//! A page of a listing. Its entries are packed into one buffer, so that merging an entry is one
//! copy, sending a page is another, and the memory of a page is known.
//!
//! ```text
//! entry    key_bytes:4 details_bytes:4 key details
//! details  flags:1 rank:16 stored_ms:8 head:38 acl      (empty for a common prefix)
//! ```
//! Numbers are little-endian. Pages travel between hosts, but are never stored.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{LAST_RANK, ListKind, ListMarker};
use crate::{
    codec::{self, HEAD_BYTES, RowHead},
    keys::UploadId,
    object::VersionId,
};

const IS_LATEST: u8 = 1;
const IS_REMOVED: u8 = 2;

const LENGTHS_BYTES: usize = 8;
const RANK_AT: usize = 1;
const STORED_AT: usize = RANK_AT + 16;
const HEAD_AT: usize = STORED_AT + 8;
const ACL_AT: usize = HEAD_AT + HEAD_BYTES;

/// A listed object, version, upload or common prefix.
#[derive(Clone, Copy, Debug)]
pub struct ListEntry<'a> {
    /// The key or common prefix.
    pub key: &'a [u8],
    details: &'a [u8],
    /// The whole entry.
    packed: &'a [u8],
}

impl<'a> ListEntry<'a> {
    /// Returns the listed attributes; `None` for a common prefix.
    #[must_use]
    #[inline]
    pub fn head(&self) -> Option<RowHead> {
        codec::decode_head(self.details.get(HEAD_AT..)?)
    }

    /// Returns the id and attributes in a listing of versions; `None` for a common prefix.
    #[must_use]
    pub fn version(&self) -> Option<(VersionId, RowHead)> {
        Some((VersionId(!self.rank()), self.head()?))
    }

    /// Returns the id and attributes in a listing of uploads; `None` for a common prefix.
    #[must_use]
    pub fn upload(&self) -> Option<(UploadId, RowHead)> {
        Some((UploadId(self.rank()), self.head()?))
    }

    /// Returns the ACL of an upload. Other entries have only its first line, the owner.
    #[must_use]
    #[inline]
    pub fn acl(&self) -> &'a [u8] {
        self.details.get(ACL_AT..).unwrap_or_default()
    }

    /// Returns the canonical id of the owner; empty for the bucket's owner.
    #[must_use]
    pub fn owner(&self) -> &'a [u8] {
        codec::owner_of_acl(self.acl())
    }

    /// Whether the entry is the newest version of its key.
    #[must_use]
    pub fn is_latest(&self) -> bool {
        self.details.first().is_some_and(|flags| flags & IS_LATEST != 0)
    }

    /// Whether a version of a past state has been replaced or removed since.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.details.first().is_some_and(|flags| flags & IS_REMOVED != 0)
    }

    /// Returns the time since which the bucket has a version, in milliseconds since 1970. Unlike
    /// the modification time of a replica or an import, no sender can choose it.
    #[must_use]
    pub fn stored_ms(&self) -> u64 {
        self.field(STORED_AT).map_or(0, u64::from_le_bytes)
    }

    #[inline]
    pub(super) fn rank(&self) -> u128 {
        self.field(RANK_AT).map_or(LAST_RANK, u128::from_le_bytes)
    }

    #[inline]
    pub(super) fn position(&self) -> (&'a [u8], u128) {
        (self.key, self.rank())
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.packed.len()
    }

    #[inline]
    fn field<const N: usize>(&self, at: usize) -> Option<[u8; N]> {
        self.details.get(at..)?.first_chunk().copied()
    }
}

/// A row that a scan has found. `head` was decoded from `meta`.
pub(super) struct ScannedRow<'a> {
    pub(super) rank: u128,
    pub(super) head: RowHead,
    pub(super) meta: &'a [u8],
    /// Whether it is a history row.
    pub(super) is_removed: bool,
}

/// Consecutive entries of a listing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ListPage {
    #[serde(serialize_with = "serialize_packed", deserialize_with = "deserialize_packed")]
    packed: Vec<u8>,
    count: usize,
    /// The offset of the last entry.
    last_at: usize,
    /// Whether more entries follow. A truncated page is never empty.
    pub is_truncated: bool,
    /// The place up to which a page of a past state is complete, if its search has used up its
    /// budget there. Such a page is not truncated, and may be empty.
    pub(super) paused_at: Option<ListMarker>,
}

fn serialize_packed<S: Serializer>(packed: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(packed)
}

fn deserialize_packed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    Bytes::deserialize(deserializer).map(Vec::from)
}

impl ListPage {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { packed: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether the page has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the size of the entries in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.packed.len()
    }

    /// Returns the entries in order.
    pub fn entries(&self) -> impl Iterator<Item = ListEntry<'_>> {
        self.entries_from(0)
    }

    /// Returns the last entry if more follow it.
    #[must_use]
    pub fn truncated_at(&self) -> Option<ListEntry<'_>> {
        self.last().filter(|_| self.is_truncated)
    }

    /// Returns the marker of the next page; `None` at the end of the listing.
    #[must_use]
    pub fn next_marker(&self) -> Option<ListMarker> {
        self.truncated_at().map(|last| ListMarker { key: last.key.into(), rank: last.rank() })
    }

    /// Leaves all but the first `count` entries, and at least one, to the next page.
    pub fn truncate(&mut self, count: usize) {
        let count = count.max(1);
        if count < self.count {
            self.last_at = self.entries().take(count - 1).map(|entry| entry.bytes()).sum();
            self.packed.truncate(self.last_at + self.last().map_or(0, |last| last.bytes()));
            self.count = count;
            self.is_truncated = true;
        }
    }

    /// Makes a paused page an ordinary one. If it is empty, returns the marker with which the
    /// search must be repeated instead.
    pub fn take_pause(&mut self) -> Option<ListMarker> {
        let marker = self.paused_at.take()?;
        self.is_truncated = !self.is_empty();
        self.is_empty().then_some(marker)
    }

    /// Drops the entries above `marker`, and pauses there unless the page is truncated before it.
    pub(super) fn pause_at(&mut self, marker: ListMarker) {
        let count = self.entries().take_while(|entry| entry.position() <= (&marker.key, marker.rank)).count();
        if count == 0 {
            *self = Self::default();
        } else if count == self.count && self.is_truncated {
            return;
        }
        self.truncate(count);
        (self.is_truncated, self.paused_at) = (false, Some(marker));
    }

    /// Appends the page that follows this one.
    pub fn append(&mut self, next: Self) {
        if self.is_empty() {
            *self = next;
        } else {
            self.packed.reserve_exact(next.bytes());
            next.entries().for_each(|entry| self.push(entry));
            self.is_truncated = next.is_truncated;
        }
    }

    pub(super) fn entries_from(&self, mut offset: usize) -> impl Iterator<Item = ListEntry<'_>> {
        std::iter::from_fn(move || self.entry_at(offset).inspect(|entry| offset += entry.bytes()))
    }

    #[inline]
    pub(super) fn entry_at(&self, offset: usize) -> Option<ListEntry<'_>> {
        let packed = self.packed.get(offset..)?;
        let (key_bytes, rest) = packed.split_first_chunk()?;
        let (details_bytes, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_bytes) as usize)?;
        let (details, rest) = rest.split_at_checked(u32::from_le_bytes(*details_bytes) as usize)?;
        Some(ListEntry { key, details, packed: &packed[..packed.len() - rest.len()] })
    }

    #[inline]
    pub(super) fn last(&self) -> Option<ListEntry<'_>> {
        self.entry_at(self.last_at)
    }

    /// Appends an entry of another page. Only the first version of a key stays its latest, because
    /// the key may have changed between the scans that found its versions.
    #[inline]
    pub(super) fn push(&mut self, entry: ListEntry<'_>) {
        let is_superseded = entry.is_latest() && self.ends_with(entry.key);
        self.last_at = self.packed.len();
        self.count += 1;
        self.packed.extend_from_slice(entry.packed);
        if is_superseded {
            self.clear_latest(self.last_at);
        }
    }

    /// Appends a row, or the common prefix `key` if there is none.
    #[inline]
    pub(super) fn push_row(&mut self, kind: ListKind, key: &[u8], row: Option<&ScannedRow<'_>>) {
        let Some(row) = row else { return self.begin_entry(key, 0) };
        let acl = match kind {
            ListKind::Uploads => codec::decode_acl(row.meta),
            ListKind::Objects | ListKind::Versions => codec::decode_owner(row.meta),
        };
        let is_latest = kind == ListKind::Versions && !self.ends_with(key);
        self.begin_entry(key, ACL_AT + acl.len());
        self.packed.extend_from_slice(&[0; ACL_AT]);
        let fixed = self.packed.last_chunk_mut::<ACL_AT>().expect("it was just appended");
        fixed[RANK_AT..STORED_AT].copy_from_slice(&row.rank.to_le_bytes());
        fixed[HEAD_AT..].copy_from_slice(&row.meta[..HEAD_BYTES]);
        if kind == ListKind::Versions {
            let stored_ms = codec::decode_arrival(row.meta).map_or(row.head.modified_ms, |it| it.time_ms);
            fixed[0] = u8::from(is_latest) * IS_LATEST + u8::from(row.is_removed) * IS_REMOVED;
            fixed[STORED_AT..HEAD_AT].copy_from_slice(&stored_ms.to_le_bytes());
        }
        if !acl.is_empty() {
            self.packed.extend_from_slice(acl);
        }
    }

    /// Marks the version at `offset` as noncurrent.
    pub(super) fn clear_latest(&mut self, offset: usize) {
        if let Some(entry) = self.entry_at(offset).filter(ListEntry::is_latest) {
            let details_at = offset + LENGTHS_BYTES + entry.key.len();
            self.packed[details_at] &= !IS_LATEST;
        }
    }

    fn ends_with(&self, key: &[u8]) -> bool {
        self.last().is_some_and(|last| last.key == key)
    }

    #[inline]
    fn begin_entry(&mut self, key: &[u8], details_bytes: usize) {
        self.last_at = self.packed.len();
        self.count += 1;
        let lengths = [key.len(), details_bytes].map(|bytes| (bytes as u32).to_le_bytes());
        self.packed.extend_from_slice(lengths.as_flattened());
        self.packed.extend_from_slice(key);
    }
}
