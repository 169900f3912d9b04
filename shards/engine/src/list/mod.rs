//! Listings of objects, versions and multipart uploads.
//!
//! Keys are hashed to PGs, so a listing merges all PGs of a bucket. Every level answers the same
//! [`ListQuery`] with a [`ListPage`]: a PG scans its rows, a shard merges its PGs, a host merges
//! its shards, and the gateway merges the hosts. All of them use [`merge()`].
//!
//! Invariant: a page is a prefix of the entries above the query's marker. Entries are ordered by
//! key and then by *rank*, which is the id of an upload or the inverted id of a version, as in the
//! row keys. A common prefix appears once, however many PGs have it.
//!
//! A past state may lack any number of rows between two entries. A PG therefore *pauses* its page
//! after a bounded search, and a merge ends at the first pause of its sources. The gateway resumes
//! there; see [`ListPage::take_pause`].

mod merge;
mod page;
mod past;
mod scan;
#[cfg(test)]
mod tests;
mod tournament;

use serde::{Deserialize, Serialize};
use stria_base::history::AsOf;

pub(crate) use self::scan::PAGED_SCANS_MAX;
pub use self::{
    merge::{FetchCost, merge},
    page::{ListEntry, ListPage},
};
use crate::{keys::UploadId, object::VersionId};

/// The rank of an object or a common prefix. No entry of the same key follows it.
const LAST_RANK: u128 = u128::MAX;

/// The subject of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListKind {
    /// Current objects.
    Objects,
    /// Versions and delete markers, the newest of each key first.
    Versions,
    /// Multipart uploads in progress, the oldest of each key first.
    Uploads,
}

/// The position after which a listing continues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListMarker {
    key: Box<[u8]>,
    rank: u128,
}

impl ListMarker {
    /// Skips all entries of a key, or all keys of a common prefix.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        Self { key: key.into(), rank: LAST_RANK }
    }

    /// Continues with the older versions of `key`.
    #[must_use]
    pub fn version(key: &[u8], id: VersionId) -> Self {
        Self { key: key.into(), rank: !id.0 }
    }

    /// Continues with the later uploads of `key`.
    #[must_use]
    pub fn upload(key: &[u8], id: UploadId) -> Self {
        Self { key: key.into(), rank: id.0 }
    }
}

/// Selects one page of a listing. Texts are bytes, not characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListQuery {
    /// The subject of the listing.
    pub kind: ListKind,
    /// The past state to list; `None` for the present one.
    pub as_of: Option<AsOf>,
    /// Only keys that start with this are listed.
    pub prefix: Box<[u8]>,
    /// Keys that have this text after the prefix are rolled up to a common prefix; empty means no
    /// roll-up.
    pub delimiter: Box<[u8]>,
    /// Only rows above this marker are listed; `None` for all.
    pub after: Option<ListMarker>,
    /// The largest number of entries on the page; at least 1.
    pub entries_max: usize,
    /// The page ends with the entry that brings [`ListPage::bytes`] to this size.
    pub bytes_max: usize,
}

impl ListQuery {
    /// Selects the first page of a whole bucket, with room for 1,000 of the longest keys.
    #[must_use]
    pub fn new(kind: ListKind, entries_max: usize) -> Self {
        Self {
            kind,
            as_of: None,
            prefix: Box::default(),
            delimiter: Box::default(),
            after: None,
            entries_max,
            bytes_max: 1280 << 10,
        }
    }

    /// Moves a marker that is inside a common prefix to its end. Without this, the prefix is listed
    /// if it has keys above the marker, which only ListObjectsV2 does.
    #[must_use]
    pub fn skipping_marked_prefix(mut self) -> Self {
        if let Some(prefix) = self.after.as_ref().and_then(|after| self.common_prefix(&after.key)) {
            self.after = Some(ListMarker::key(prefix));
        }
        self
    }

    /// Returns the common prefix to which `key` is rolled up, if there is one.
    #[inline]
    fn common_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let first = self.delimiter.first()?;
        let mut windows = key.strip_prefix(&*self.prefix)?.windows(self.delimiter.len());
        let at = windows.position(|window| window[0] == *first && *window == *self.delimiter)?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// Whether `page` can take no further entry. An empty page always can.
    #[inline]
    fn is_filled_by(&self, page: &ListPage) -> bool {
        !page.is_empty() && (page.len() >= self.entries_max || page.bytes() >= self.bytes_max)
    }
}
