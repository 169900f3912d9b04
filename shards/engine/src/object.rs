//! The metadata of objects, uploads and parts.
//!
//! Invariant: a value of these types survives `codec` unchanged. Plain values on any core; rows
//! keep the encoded form only.

use serde::{Deserialize, Serialize};
pub use stria_base::Versioning;
use stria_base::{Hlc, SiteName};
use stria_bucket::replication::VersionKind;
use stria_sse::{KeyEnvelope, Method};

use crate::{
    bucket_replication::{ReplicationMeta, SenderId},
    history::Lifetime,
    keys::UploadId,
    lock::Lock,
    tier::TierState,
};

/// The MD5 of a delete marker that a lifecycle rule has added. That of other markers is zero, and
/// clients see neither.
pub(crate) const EXPIRATION_MARKER_MD5: [u8; 16] = [0xff; 16];

/// An S3 ETag: the MD5 of the body, or of the part MD5s with their count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Etag {
    /// The MD5 of the body, or of the part MD5s.
    pub md5: [u8; 16],
    /// Number of parts; 0 for an object put in one piece.
    pub part_count: u16,
}

impl std::fmt::Display for Etag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(const_hex::Buffer::<16>::new().format(&self.md5))?;
        if self.part_count > 0 {
            write!(f, "-{}", self.part_count)?;
        }
        Ok(())
    }
}

/// The algorithms of the checksums that rows have. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum ChecksumAlgorithm {
    /// CRC-32/ISO-HDLC.
    Crc32 = 1,
    /// CRC-32/ISCSI.
    Crc32c = 2,
    /// CRC-64/NVME.
    Crc64Nvme = 3,
    /// SHA-1.
    Sha1 = 4,
    /// SHA-256.
    Sha256 = 5,
    /// SHA-512.
    Sha512 = 6,
    /// MD5.
    Md5 = 7,
    /// XXH64.
    Xxhash64 = 8,
    /// XXH3 of 64 bits.
    Xxhash3 = 9,
    /// XXH3 of 128 bits.
    Xxhash128 = 10,
}

impl ChecksumAlgorithm {
    /// All checksum algorithms.
    pub const ALL: [Self; 10] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
        Self::Sha512,
        Self::Md5,
        Self::Xxhash64,
        Self::Xxhash3,
        Self::Xxhash128,
    ];

    /// The algorithm with this stored number; `None` when there is none.
    #[must_use]
    pub fn from_stored(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|known| *known as u8 == number)
    }
}

/// The stored checksum of an object or part. In an upload's row the value is empty, and the
/// checksum only records the requested algorithm and type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredChecksum {
    /// The algorithm that computes the checksum.
    pub algorithm: ChecksumAlgorithm,
    /// Whether the checksum covers the part checksums (true) or the bytes of the whole object
    /// (false).
    pub composite: bool,
    /// The digest, big-endian as S3 encodes it; empty in an upload's row.
    pub value: Box<[u8]>,
}

/// S3's storage classes. A class is only a label unless the operator has set a tier for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[repr(u8)]
pub enum StorageClass {
    /// STANDARD.
    #[default]
    Standard = 0,
    /// REDUCED_REDUNDANCY.
    ReducedRedundancy = 1,
    /// STANDARD_IA.
    StandardIa = 2,
    /// ONEZONE_IA.
    OnezoneIa = 3,
    /// INTELLIGENT_TIERING.
    IntelligentTiering = 4,
    /// GLACIER.
    Glacier = 5,
    /// DEEP_ARCHIVE.
    DeepArchive = 6,
    /// GLACIER_IR.
    GlacierIr = 7,
}

impl StorageClass {
    const NAMES: [(Self, &'static str); 8] = [
        (Self::Standard, "STANDARD"),
        (Self::ReducedRedundancy, "REDUCED_REDUNDANCY"),
        (Self::StandardIa, "STANDARD_IA"),
        (Self::OnezoneIa, "ONEZONE_IA"),
        (Self::IntelligentTiering, "INTELLIGENT_TIERING"),
        (Self::Glacier, "GLACIER"),
        (Self::DeepArchive, "DEEP_ARCHIVE"),
        (Self::GlacierIr, "GLACIER_IR"),
    ];

    /// The name of the storage class in headers and XML.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize].1
    }

    /// The storage class with this name in headers and XML; `None` when there is none.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::NAMES.iter().find(|(_, known)| known.as_bytes() == name).map(|(class, _)| *class)
    }

    /// The storage class with this stored number; `None` when there is none.
    #[must_use]
    pub fn from_stored(number: u8) -> Option<Self> {
        Self::NAMES.get(usize::from(number)).map(|(class, _)| *class)
    }
}

/// Content headers kept with an object. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u8)]
pub enum ContentHeader {
    /// `Content-Type`.
    ContentType = 16,
    /// `Cache-Control`.
    CacheControl = 17,
    /// `Content-Disposition`.
    ContentDisposition = 18,
    /// `Content-Encoding`.
    ContentEncoding = 19,
    /// `Content-Language`.
    ContentLanguage = 20,
    /// `Expires`.
    Expires = 21,
    /// `x-amz-website-redirect-location`.
    WebsiteRedirect = 22,
}

impl ContentHeader {
    const ALL: [Self; 7] = [
        Self::ContentType,
        Self::CacheControl,
        Self::ContentDisposition,
        Self::ContentEncoding,
        Self::ContentLanguage,
        Self::Expires,
        Self::WebsiteRedirect,
    ];

    /// Name of the header, in lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ContentType => "content-type",
            Self::CacheControl => "cache-control",
            Self::ContentDisposition => "content-disposition",
            Self::ContentEncoding => "content-encoding",
            Self::ContentLanguage => "content-language",
            Self::Expires => "expires",
            Self::WebsiteRedirect => "x-amz-website-redirect-location",
        }
    }

    /// The header with this lower-case name; `None` when it is not kept with objects.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.name() == name)
    }

    /// The header with this stored number; `None` when there is none.
    #[must_use]
    pub fn from_stored(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|known| *known as u8 == number)
    }
}

/// Parts of equal size with consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRun {
    /// Number of the first part.
    pub first: u16,
    /// Number of parts.
    pub count: u16,
    /// Size of each part in bytes.
    pub bytes: u64,
}

/// The layout of a multipart object, whose data is in the part rows of upload `id`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartTable {
    /// Id of the upload from which the parts came.
    pub id: UploadId,
    /// The parts in order of their numbers.
    pub runs: Vec<PartRun>,
}

/// One part of an object, with its offset in the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartAt {
    /// Number of the part in its upload.
    pub number: u16,
    /// The 1-based position of the part in the object.
    pub ordinal: u16,
    /// Offset of the part's first byte in the object.
    pub start: u64,
    /// Size of the part in bytes.
    pub bytes: u64,
}

impl PartTable {
    /// Makes the table from number and size of each part, in order.
    #[must_use]
    pub fn new(id: UploadId, parts: impl IntoIterator<Item = (u16, u64)>) -> Self {
        let mut runs: Vec<PartRun> = Vec::new();
        for (number, bytes) in parts {
            match runs.last_mut() {
                Some(run) if run.bytes == bytes && run.first.checked_add(run.count) == Some(number) => {
                    run.count += 1
                }
                _ => runs.push(PartRun { first: number, count: 1, bytes }),
            }
        }
        Self { id, runs }
    }

    /// Number of parts in the table.
    #[must_use]
    pub fn part_count(&self) -> u16 {
        self.runs.iter().map(|run| run.count).sum()
    }

    /// The part that holds the byte at `offset` of the object; `None` beyond the end of the object.
    #[must_use]
    pub fn at_offset(&self, offset: u64) -> Option<PartAt> {
        let (mut start, mut ordinal) = (0u64, 1u16);
        for run in &self.runs {
            let run_bytes = run.bytes * u64::from(run.count);
            if offset < start + run_bytes {
                let within = ((offset - start) / run.bytes) as u16;
                return Some(PartAt {
                    number: run.first + within,
                    ordinal: ordinal + within,
                    start: start + u64::from(within) * run.bytes,
                    bytes: run.bytes,
                });
            }
            start += run_bytes;
            ordinal += run.count;
        }
        None
    }

    /// The part at the 1-based position `ordinal`, as used by GET's `partNumber`. `None` if the
    /// object has fewer parts.
    #[must_use]
    pub fn at_ordinal(&self, ordinal: u16) -> Option<PartAt> {
        let (mut start, mut first_ordinal) = (0u64, 1u16);
        for run in &self.runs {
            let within = ordinal.checked_sub(first_ordinal)?;
            if within < run.count {
                return Some(PartAt {
                    number: run.first + within,
                    ordinal,
                    start: start + u64::from(within) * run.bytes,
                    bytes: run.bytes,
                });
            }
            start += run.bytes * u64::from(run.count);
            first_ordinal += run.count;
        }
        None
    }

    /// The number of every part, in order.
    pub fn numbers(&self) -> impl Iterator<Item = u16> + '_ {
        self.runs.iter().flat_map(|run| run.first..run.first + run.count)
    }
}

/// Id of a version of a key: newer versions have greater ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VersionId(pub u128);

impl VersionId {
    /// The counter in the timestamp of an id from [`Self::of_plain`].
    const PLAIN_COUNTER: u16 = u16::MAX;

    /// The id by which an object written before versioning was enabled is ordered among its key's
    /// versions.
    ///
    /// The object ranks last in the millisecond `modified_ms`. The timestamp of its row cannot
    /// decide the order, because rewrapping, tiering, conversion, resharding, tagging and restores
    /// all write the row again. That timestamp only tells the states of the row apart, so that a
    /// lifecycle rule does not act on an object that has changed since it was listed.
    #[must_use]
    pub fn of_plain(modified_ms: u64, row_hlc: Hlc) -> Self {
        Self(u128::from(Hlc::new(modified_ms, Self::PLAIN_COUNTER).0) << 64 | u128::from(row_hlc.0 << 1))
    }

    /// The id of a version in a replicated bucket: the timestamp, the site's name and a spare bit.
    /// The highest id is current, which is last-writer-wins with the site as the tie-break.
    #[must_use]
    pub fn at_site(hlc: Hlc, site: SiteName) -> Self {
        Self(u128::from(hlc.0) << 64 | u128::from(site.code()) << 1)
    }

    /// The timestamp of the write.
    #[must_use]
    pub fn hlc(self) -> Hlc {
        Hlc((self.0 >> 64) as u64)
    }

    /// The site that wrote the version (its home region), if [`Self::at_site`] made the id.
    #[must_use]
    pub fn site(self) -> SiteName {
        if self.hlc().counter() == Self::PLAIN_COUNTER {
            return SiteName::default();
        }
        SiteName::from_code(self.0 as u64 >> 1)
    }
}

/// Which version of its key an object is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Id of the version, which also orders the versions of a key.
    pub id: VersionId,
    /// Whether clients know the version as `null`: it was written while versioning was suspended,
    /// or before it was enabled.
    pub is_null: bool,
}

/// A version as a request names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionSelector {
    /// The current version.
    Current,
    /// The version called `null`.
    Null,
    /// The version with this id.
    Id(VersionId),
}

impl VersionSelector {
    /// Names `version`, which is `None` for an object from before versioning.
    #[must_use]
    pub fn of(version: Option<Version>) -> Self {
        version.filter(|version| !version.is_null).map_or(Self::Null, |version| Self::Id(version.id))
    }
}

/// Everything about an object but its bytes. The metadata of uploads (with size 0) and of parts has
/// this type, too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectMeta {
    /// Size of the object in bytes.
    pub size: u64,
    /// When the object was made, in milliseconds since 1970.
    pub modified_ms: u64,
    /// ETag of the object.
    pub etag: Etag,
    /// Storage class of the object.
    pub storage_class: StorageClass,
    /// Checksum of the object; `None` when it has none.
    pub checksum: Option<StoredChecksum>,
    /// Content headers of the object, each with its value.
    pub headers: Vec<(ContentHeader, Box<[u8]>)>,
    /// User metadata: names of `x-amz-meta-*` without the prefix, in lower case, and values.
    pub user: Vec<(Box<[u8]>, Box<[u8]>)>,
    /// The parts of a completed multipart object; `None` for any other object.
    pub parts: Option<PartTable>,
    /// Tags of the object, as `stria_bucket::TagSet` encodes them; empty for none.
    pub tags: Box<[u8]>,
    /// Owner and access control list, as `stria_bucket::Acl` encodes them; empty when only the
    /// bucket's owner has access.
    pub acl: Box<[u8]>,
    /// How the bytes of the object are encrypted, in the form of `stria-sse`; empty when they are
    /// not.
    pub seal: Box<[u8]>,
    /// The object lock of this version.
    pub lock: Lock,
    /// `modified_ms` of the object that the key had when this upload began, 0 for none; `None` for
    /// anything but an upload.
    pub replaces_ms: Option<u64>,
    /// The CRC64NVME of a part that was sent with a different checksum although its upload
    /// specified no algorithm. Otherwise `None`.
    pub crc64nvme: Option<[u8; 8]>,
    /// The replication state; `None` for a version that was never part of any replication.
    pub replication: Option<Box<ReplicationMeta>>,
    /// Which version of its key the object is. If it is set, the version's own row carries the
    /// body, and the row of the current version does not. `None` for an object from before
    /// versioning: its one row carries the body.
    pub version: Option<Version>,
    /// Whether this version is a delete marker.
    pub is_delete_marker: bool,
    /// The pointer and the restore of a row in a cold tier; `None` for any other row.
    pub tier: Option<Box<TierState>>,
    /// The cuts between which the row has existed; `None` for a live row that all snapshots see.
    /// The engine sets it for a new object, whatever the writer has given.
    pub lifetime: Option<Box<Lifetime>>,
}

impl ObjectMeta {
    /// Returns the span in which the object or version has existed.
    #[must_use]
    pub fn lifetime(&self) -> Lifetime {
        self.lifetime.as_deref().copied().unwrap_or_default()
    }

    /// Returns the row of an upload that collects the parts of a replica or an import, which
    /// will have the ETag of `object`.
    #[must_use]
    pub fn of_replica_upload(object: &Self) -> Self {
        let replication = ReplicationMeta { is_replica: true, ..ReplicationMeta::default() };
        Self { replication: Some(Box::new(replication)), ..Self::new(0, object.etag.md5) }
    }

    /// Returns the original of a version that a migration has imported; `None` for any other row.
    #[must_use]
    pub fn import_source(&self) -> Option<SenderId> {
        Some(self.replication.as_ref().filter(|it| !it.is_replica)?.arrival?.sender)
    }

    /// Whether the row of an upload comes from [`Self::of_replica_upload`].
    #[must_use]
    pub fn is_replica_upload(&self) -> bool {
        self.replication.is_some()
    }

    /// The kind of this version, as replication rules distinguish it.
    #[must_use]
    pub fn version_kind(&self) -> VersionKind {
        match KeyEnvelope::decode(&self.seal).map(|seal| seal.method) {
            _ if self.is_delete_marker && self.etag.md5 == EXPIRATION_MARKER_MD5 => {
                VersionKind::ExpirationMarker
            }
            _ if self.is_delete_marker => VersionKind::DeleteMarker,
            Some(Method::Named { .. }) => VersionKind::KmsObject,
            _ => VersionKind::Object,
        }
    }

    /// Makes metadata that has no more than size and MD5 of a body.
    #[must_use]
    pub fn new(size: u64, md5: [u8; 16]) -> Self {
        Self {
            size,
            modified_ms: 0,
            etag: Etag { md5, part_count: 0 },
            storage_class: StorageClass::Standard,
            checksum: None,
            headers: Vec::new(),
            user: Vec::new(),
            parts: None,
            tags: Box::default(),
            acl: Box::default(),
            seal: Box::default(),
            lock: Lock::default(),
            replaces_ms: None,
            crc64nvme: None,
            replication: None,
            version: None,
            is_delete_marker: false,
            tier: None,
            lifetime: None,
        }
    }

    /// The value of one content header; `None` when the object has none.
    #[must_use]
    #[inline]
    pub fn header(&self, which: ContentHeader) -> Option<&[u8]> {
        self.headers.iter().find(|(header, _)| *header == which).map(|(_, value)| &**value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_version_wins_and_the_site_breaks_a_tie() {
        let [east, west] = ["east", "west"].map(|name| SiteName::parse(name).expect("a name"));
        let tied = [east, west].map(|site| VersionId::at_site(Hlc::new(1_000, 0), site));
        assert!(tied[0] < tied[1]);
        assert!(tied[1] < VersionId::at_site(Hlc::new(1_000, 1), east));
        assert!(tied.map(VersionId::site) == [east, west]);
    }

    #[test]
    fn part_table_finds_parts_by_offset_and_by_ordinal() {
        let table = PartTable::new(UploadId(1), [(2, 10), (3, 10), (7, 10), (9, 4)]);
        assert_eq!(table.runs.len(), 3);
        assert_eq!(table.part_count(), 4);
        assert_eq!(table.at_offset(19).map(|p| (p.number, p.start)), Some((3, 10)));
        assert_eq!(table.at_offset(20).map(|p| (p.number, p.ordinal)), Some((7, 3)));
        assert_eq!(table.at_offset(34), None);
        assert_eq!(table.at_ordinal(4).map(|p| (p.number, p.start, p.bytes)), Some((9, 30, 4)));
        assert_eq!((table.at_ordinal(0), table.at_ordinal(5)), (None, None));
        assert_eq!(table.numbers().collect::<Vec<_>>(), [2, 3, 7, 9]);
    }

    #[test]
    fn an_etag_prints_as_clients_see_it() {
        let md5 = [0xd4; 16];
        assert_eq!(Etag { md5, part_count: 0 }.to_string(), "d4".repeat(16));
        assert_eq!(Etag { md5, part_count: 3 }.to_string(), format!("{}-3", "d4".repeat(16)));
    }

    #[test]
    fn storage_class_numbers_match_their_names() {
        for (i, (class, name)) in StorageClass::NAMES.iter().enumerate() {
            assert_eq!(*class as usize, i);
            assert_eq!(StorageClass::from_name(name.as_bytes()), Some(*class));
        }
    }
}
