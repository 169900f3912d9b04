//! Encodes the metadata of rows to bytes and decodes it. The layout is drawn in
//! docs/internals/format/rows.md: fixed-size fields that a listing reads without looking further,
//! then tagged fields. The store counts rows by some of the fixed-size fields.
//!
//! Invariant: decoding any bytes ends in a value or in `None`, never in a panic; unknown tags are
//! an error, because a newer release wrote them and would lose them here.

use crate::{
    bucket_replication::{Arrival, ReplicationMeta},
    history::{Lifetime, Removal},
    keys::UploadId,
    lock::Lock,
    object::{
        ChecksumAlgorithm, ContentHeader, Etag, ObjectMeta, PartRun, PartTable, StorageClass, StoredChecksum,
        Version, VersionId,
    },
    tier::{FRAME_BYTES, TierState},
};
use serde::{Deserialize, Serialize};
use stria_base::{Hlc, history::SnapshotId};

/// First byte of every row's metadata: the version of the format.
pub const ROW_FORMAT: u8 = 1;
/// Length in bytes of the fixed-size fields at the start of a row's metadata.
pub const HEAD_BYTES: usize = 38;

mod tag {
    pub const CHECKSUM: u8 = 1;
    pub const PARTS: u8 = 2;
    pub const USER: u8 = 4;
    pub const TAGS: u8 = 5;
    pub const VERSION: u8 = 6;
    pub const ACL: u8 = 7;
    pub const SEAL: u8 = 8;
    pub const LOCK: u8 = 9;
    pub const REPLACES: u8 = 10;
    pub const CRC64NVME: u8 = 11;
    pub const REPLICATION: u8 = 12;
    pub const TIER: u8 = 13;
    pub const LIFETIME: u8 = 14;
    // The tags 16..=22 stand for content headers: they are the numbers of `ContentHeader`.
}

mod flag {
    pub const DELETE_MARKER: u8 = 1;
    pub const NULL: u8 = 2;
    pub const VERSIONED: u8 = 4;
    pub const KNOWN: u8 = 7;
}

/// The fields of a row that a listing shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowHead {
    /// Size of the object in bytes.
    pub size: u64,
    /// When the object was last modified, in milliseconds since 1970.
    pub modified_ms: u64,
    /// ETag of the object.
    pub etag: Etag,
    /// Storage class of the object.
    pub storage_class: StorageClass,
    /// Algorithm of the checksum, and whether the checksum is composite; `None` when the object has
    /// none.
    pub checksum: Option<(ChecksumAlgorithm, bool)>,
    /// Whether the row is a delete marker.
    pub is_delete_marker: bool,
    /// Whether clients know the version as `null`.
    pub is_null: bool,
    /// Whether the key has versions.
    pub is_versioned: bool,
}

/// Encodes the metadata of a row.
///
/// # Panics
/// When a field exceeds 4 GiB, which the limits on heads and parts exclude.
#[must_use]
pub fn encode(meta: &ObjectMeta) -> Box<[u8]> {
    let mut out = Vec::with_capacity(HEAD_BYTES + 48);
    let checksum = meta.checksum.as_ref();
    out.push(ROW_FORMAT);
    out.push(flags(meta));
    out.push(meta.storage_class as u8);
    out.push(checksum.map_or(0, |c| c.algorithm as u8 | u8::from(c.composite) << 7));
    out.extend_from_slice(&meta.size.to_le_bytes());
    out.extend_from_slice(&meta.modified_ms.to_le_bytes());
    out.extend_from_slice(&meta.etag.md5);
    out.extend_from_slice(&meta.etag.part_count.to_le_bytes());
    assert_eq!(out.len(), HEAD_BYTES);
    if let Some(checksum) = checksum {
        field(&mut out, tag::CHECKSUM, &[&checksum.value]);
    }
    if let Some(parts) = &meta.parts {
        let runs: Vec<u8> = parts.runs.iter().flat_map(encode_run).collect();
        field(&mut out, tag::PARTS, &[&parts.id.0.to_le_bytes(), &runs]);
    }
    if !meta.tags.is_empty() {
        field(&mut out, tag::TAGS, &[&meta.tags]);
    }
    if !meta.acl.is_empty() {
        field(&mut out, tag::ACL, &[&meta.acl]);
    }
    if !meta.seal.is_empty() {
        field(&mut out, tag::SEAL, &[&meta.seal]);
    }
    if let Some(lock) = meta.lock.encode() {
        field(&mut out, tag::LOCK, &[&lock]);
    }
    if let Some(replaces_ms) = meta.replaces_ms {
        field(&mut out, tag::REPLACES, &[&replaces_ms.to_le_bytes()]);
    }
    if let Some(crc64nvme) = &meta.crc64nvme {
        field(&mut out, tag::CRC64NVME, &[crc64nvme]);
    }
    if let Some(replication) = &meta.replication {
        field(&mut out, tag::REPLICATION, &[&encode_value(replication)]);
    }
    if let Some(tier) = &meta.tier {
        field(&mut out, tag::TIER, &[&encode_value(tier)]);
    }
    if let Some(version) = meta.version {
        field(&mut out, tag::VERSION, &[&version.id.0.to_le_bytes()]);
    }
    match meta.lifetime.as_deref() {
        None => {}
        Some(Lifetime { born, removal: None }) => field(&mut out, tag::LIFETIME, &[&born.0.to_le_bytes()]),
        Some(Lifetime { born, removal: Some(Removal { died, hlc, time_ms, is_lost }) }) => {
            let numbers = [born.0, died.0, hlc.0, *time_ms].map(u64::to_le_bytes);
            field(&mut out, tag::LIFETIME, &[numbers.as_flattened(), &[u8::from(*is_lost)]]);
        }
    }
    for (header, value) in &meta.headers {
        field(&mut out, *header as u8, &[value]);
    }
    for (name, value) in &meta.user {
        let name_bytes = u16::try_from(name.len()).expect("user metadata is bounded by the request head");
        field(&mut out, tag::USER, &[&name_bytes.to_le_bytes(), name, value]);
    }
    out.into_boxed_slice()
}

/// The first byte of a value that [`encode_value`] wrote. An incompatible change raises it.
const VALUE_FORMAT: u8 = 1;

/// Encodes the value of an outbox, tombstone or conflict row, or the replication state of a
/// version: a format byte, then postcard.
pub(crate) fn encode_value(value: &impl Serialize) -> Box<[u8]> {
    let mut bytes = vec![VALUE_FORMAT];
    postcard::to_extend(value, &mut bytes).expect("the types have no unsized maps");
    bytes.into()
}

/// Decodes the output of [`encode_value`]; `None` if it is invalid or of another format.
pub(crate) fn decode_value<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes.strip_prefix(&[VALUE_FORMAT])?).ok()?;
    rest.is_empty().then_some(value)
}

fn flags(meta: &ObjectMeta) -> u8 {
    let mut flags = 0;
    if meta.is_delete_marker {
        flags |= flag::DELETE_MARKER;
    }
    if let Some(version) = meta.version {
        flags |= flag::VERSIONED;
        if version.is_null {
            flags |= flag::NULL;
        }
    }
    flags
}

fn field(out: &mut Vec<u8>, tag: u8, pieces: &[&[u8]]) {
    let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
    out.push(tag);
    out.extend_from_slice(&u32::try_from(bytes).expect("a field is far below 4 GiB").to_le_bytes());
    for piece in pieces {
        out.extend_from_slice(piece);
    }
}

fn encode_run(run: &PartRun) -> [u8; 12] {
    let mut out = [0u8; 12];
    out[..2].copy_from_slice(&run.first.to_le_bytes());
    out[2..4].copy_from_slice(&run.count.to_le_bytes());
    out[4..].copy_from_slice(&run.bytes.to_le_bytes());
    out
}

/// Decodes the fixed-size fields at the start of a row's metadata; `None` when they are invalid.
#[must_use]
#[inline]
pub fn decode_head(bytes: &[u8]) -> Option<RowHead> {
    let head = bytes.first_chunk::<HEAD_BYTES>()?;
    if head[0] != ROW_FORMAT || head[1] & !flag::KNOWN != 0 {
        return None;
    }
    let checksum = match head[3] {
        0 => None,
        byte => Some((ChecksumAlgorithm::from_stored(byte & 0x7f)?, byte & 0x80 != 0)),
    };
    Some(RowHead {
        size: u64_at(head, 4),
        modified_ms: u64_at(head, 12),
        etag: Etag {
            md5: head[20..36].try_into().expect("16 bytes of a 38-byte head"),
            part_count: u16::from_le_bytes([head[36], head[37]]),
        },
        storage_class: StorageClass::from_stored(head[2])?,
        checksum,
        is_delete_marker: head[1] & flag::DELETE_MARKER != 0,
        is_null: head[1] & flag::VERSIONED == 0 || head[1] & flag::NULL != 0,
        is_versioned: head[1] & flag::VERSIONED != 0,
    })
}

/// The owner in a row's ACL, or empty if the bucket's owner owns the object.
#[must_use]
pub fn decode_owner(bytes: &[u8]) -> &[u8] {
    owner_of_acl(decode_acl(bytes))
}

/// A row's ACL. Listings call this for every row, so it stops at the first field after the ACL.
pub(crate) fn decode_acl(bytes: &[u8]) -> &[u8] {
    for (tag, value) in fields(bytes) {
        match tag {
            tag::ACL => return value,
            // Only these fields come before the access control list: a row whose next field is
            // another one has no list.
            tag::CHECKSUM | tag::PARTS | tag::TAGS => {}
            _ => break,
        }
    }
    &[]
}

/// The arrival in a row's replication state, without decoding the other fields.
pub(crate) fn decode_arrival(bytes: &[u8]) -> Option<Arrival> {
    let (_, value) = fields(bytes).find(|(tag, _)| *tag == tag::REPLICATION)?;
    decode_value::<ReplicationMeta>(value)?.arrival
}

/// The lifetime of a row, without decoding the other fields; `None` if it is invalid.
pub(crate) fn decode_lifetime(bytes: &[u8]) -> Option<Lifetime> {
    let found = fields(bytes).find(|(tag, _)| *tag == tag::LIFETIME);
    found.map_or(Some(Lifetime::default()), |(_, value)| lifetime_of_field(value))
}

fn lifetime_of_field(value: &[u8]) -> Option<Lifetime> {
    let number = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
    let (born, removal) = match value.as_chunks() {
        ([born], []) => (born, None),
        ([born, died, hlc, time_ms], [is_lost @ (0 | 1)]) => {
            let (died, hlc) = (SnapshotId(number(died)), Hlc(number(hlc)));
            (born, Some(Removal { died, hlc, time_ms: number(time_ms), is_lost: *is_lost == 1 }))
        }
        _ => return None,
    };
    Some(Lifetime { born: SnapshotId(number(born)), removal })
}

/// Whether a row has a part table, without decoding any field.
pub(crate) fn has_part_table(bytes: &[u8]) -> bool {
    fields(bytes).any(|(tag, _)| tag == tag::PARTS)
}

/// The tag and value of each field of a row, up to the first that is truncated.
fn fields(bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = bytes.get(HEAD_BYTES..).unwrap_or_default();
    std::iter::from_fn(move || {
        let (tag, after_tag) = rest.split_first()?;
        let (length, after_length) = after_tag.split_first_chunk::<4>()?;
        let (value, after) = after_length.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        rest = after;
        Some((*tag, value))
    })
}

/// The owner of a stored ACL, which is its first line.
#[must_use]
pub fn owner_of_acl(acl: &[u8]) -> &[u8] {
    acl.split(|byte| *byte == b'\n').next().unwrap_or_default()
}

fn u64_at(head: &[u8; HEAD_BYTES], at: usize) -> u64 {
    u64::from_le_bytes(head[at..at + 8].try_into().expect("8 bytes of a 38-byte head"))
}

/// Decodes the metadata of a row; `None` when any of it is invalid or unknown.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<ObjectMeta> {
    let head = decode_head(bytes)?;
    let mut meta = ObjectMeta {
        size: head.size,
        modified_ms: head.modified_ms,
        etag: head.etag,
        storage_class: head.storage_class,
        checksum: head.checksum.map(|(algorithm, composite)| StoredChecksum {
            algorithm,
            composite,
            value: Box::default(),
        }),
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
        version: head.is_versioned.then_some(Version { id: VersionId(0), is_null: head.is_null }),
        is_delete_marker: head.is_delete_marker,
        tier: None,
        lifetime: None,
    };
    let mut rest = &bytes[HEAD_BYTES..];
    while let Some((&tag, after_tag)) = rest.split_first() {
        let (length, after_length) = after_tag.split_first_chunk::<4>()?;
        let (value, after) = after_length.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        decode_field(&mut meta, tag, value)?;
        rest = after;
    }
    Some(meta)
}

fn decode_field(meta: &mut ObjectMeta, tag: u8, value: &[u8]) -> Option<()> {
    match tag {
        tag::CHECKSUM => meta.checksum.as_mut()?.value = value.into(),
        tag::PARTS => meta.parts = Some(decode_parts(value)?),
        tag::VERSION => meta.version.as_mut()?.id = VersionId(u128::from_le_bytes(value.try_into().ok()?)),
        tag::TAGS => meta.tags = value.into(),
        tag::ACL => meta.acl = value.into(),
        tag::SEAL => meta.seal = value.into(),
        tag::LOCK => meta.lock = Lock::decode(value)?,
        tag::REPLACES => meta.replaces_ms = Some(u64::from_le_bytes(value.try_into().ok()?)),
        tag::CRC64NVME => meta.crc64nvme = Some(value.try_into().ok()?),
        tag::REPLICATION => meta.replication = Some(decode_value(value)?),
        tag::TIER => meta.tier = Some(Box::new(decode_value(value).filter(is_valid_tier_state)?)),
        tag::LIFETIME => meta.lifetime = Some(Box::new(lifetime_of_field(value)?)),
        tag::USER => {
            let (name_bytes, rest) = value.split_first_chunk::<2>()?;
            let (name, value) = rest.split_at_checked(usize::from(u16::from_le_bytes(*name_bytes)))?;
            meta.user.push((name.into(), value.into()));
        }
        other => meta.headers.push((ContentHeader::from_stored(other)?, value.into())),
    }
    Some(())
}

/// Readers index a pointer's frames by offset, so their number must match its length.
fn is_valid_tier_state(state: &TierState) -> bool {
    state
        .pointer
        .as_ref()
        .is_none_or(|it| it.frames.len() as u64 == it.bytes.div_ceil(FRAME_BYTES) && it.offset < 1 << 62)
}

fn decode_parts(value: &[u8]) -> Option<PartTable> {
    let (id, runs) = value.split_first_chunk::<16>()?;
    let (runs, []) = runs.as_chunks::<12>() else { return None };
    let mut parts_total = 0u32;
    let mut bytes_total = 0u64;
    let mut table =
        PartTable { id: UploadId(u128::from_le_bytes(*id)), runs: Vec::with_capacity(runs.len()) };
    for run in runs {
        let run = PartRun {
            first: u16::from_le_bytes([run[0], run[1]]),
            count: u16::from_le_bytes([run[2], run[3]]),
            bytes: u64::from_le_bytes(run[4..].try_into().ok()?),
        };
        // The sums in `PartTable` must not overflow, even for a forged row or undetected
        // corruption.
        run.first.checked_add(run.count)?;
        parts_total += u32::from(run.count);
        bytes_total = bytes_total.checked_add(run.bytes.checked_mul(u64::from(run.count))?)?;
        table.runs.push(run);
    }
    (parts_total <= u32::from(u16::MAX) && table.runs.iter().all(|run| run.count > 0)).then_some(table)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::tier::{Frame, Restore, SegmentId, TierPointer};
    use proptest::prelude::*;

    /// These numbers are stored in rows, so they must never change.
    #[test]
    fn the_numbers_of_checksum_algorithms_are_stored() {
        let numbers = ChecksumAlgorithm::ALL.map(|algorithm| algorithm as u8);
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
        let names = ChecksumAlgorithm::ALL.map(|algorithm| format!("{algorithm:?}"));
        let known = "Crc32 Crc32c Crc64Nvme Sha1 Sha256 Sha512 Md5 Xxhash64 Xxhash3 Xxhash128";
        assert_eq!(names.join(" "), known);
        for algorithm in ChecksumAlgorithm::ALL {
            assert_eq!(ChecksumAlgorithm::from_stored(algorithm as u8), Some(algorithm));
        }
        assert_eq!([0, 11, 0x7f].map(ChecksumAlgorithm::from_stored), [None; 3]);
    }

    /// Returns metadata with every tag but the lifetime. Its encoding is frozen in `golden.txt`.
    pub(crate) fn sample() -> ObjectMeta {
        ObjectMeta {
            size: 12_345,
            modified_ms: 1_700_000_000_123,
            etag: Etag { md5: [7; 16], part_count: 2 },
            storage_class: StorageClass::Glacier,
            checksum: Some(StoredChecksum {
                algorithm: ChecksumAlgorithm::Sha256,
                composite: true,
                value: vec![9; 32].into(),
            }),
            headers: vec![
                (ContentHeader::ContentType, b"text/plain"[..].into()),
                (ContentHeader::Expires, b"x"[..].into()),
            ],
            user: vec![(b"mtime"[..].into(), b"1.5"[..].into()), (b"empty"[..].into(), Box::default())],
            parts: Some(PartTable::new(UploadId(77), [(1, 10_000), (2, 2_345)])),
            tags: b"tags"[..].into(),
            acl: b"owner"[..].into(),
            seal: b"seal"[..].into(),
            lock: Lock { retention: None, hold: Some(true) },
            replaces_ms: Some(1_700_000_000_000),
            crc64nvme: Some([5; 8]),
            replication: Some(Box::default()),
            version: Some(Version { id: VersionId(9 << 70), is_null: true }),
            is_delete_marker: false,
            tier: Some(Box::new(TierState {
                pointer: Some(TierPointer {
                    class: StorageClass::Glacier,
                    segment: SegmentId(3),
                    offset: 7,
                    bytes: 12_345,
                    frames: vec![Frame { bytes: 99, crc: [1; 4] }],
                }),
                restore: Some(Restore::Done { until_ms: 8 }),
            })),
            lifetime: None,
        }
    }

    #[test]
    fn tier_state_keeps_its_encoding() {
        let encoded = encode_value(&sample().tier.expect("it is tiered"));
        assert_eq!(const_hex::encode(encoded), "0101050307b960016301010101010108");
    }

    #[test]
    fn tier_state_and_delete_marker_survive_a_message() {
        let local = ObjectMeta { tier: None, ..sample() };
        for meta in [sample(), ObjectMeta { is_delete_marker: true, ..local.clone() }, local] {
            assert_eq!(decode_value(&encode_value(&meta)), Some(meta));
        }
    }

    #[test]
    fn survives_encoding() {
        let meta = sample();
        let bytes = encode(&meta);
        assert_eq!(decode(&bytes), Some(meta.clone()));
        assert_eq!(decode_head(&bytes).map(|h| (h.size, h.etag)), Some((meta.size, meta.etag)));
    }

    #[test]
    fn the_owner_is_the_first_line_of_the_list() {
        let owned = ObjectMeta { acl: b"owner\nf*"[..].into(), ..sample() };
        assert_eq!(decode_owner(&encode(&owned)), b"owner");
        assert_eq!(decode_owner(&encode(&sample())), b"owner");
        assert_eq!(decode_owner(&encode(&ObjectMeta { acl: Box::default(), ..sample() })), b"");
        let bytes = encode(&owned);
        for end in 0..bytes.len() {
            let found = decode_owner(&bytes[..end]);
            assert!(found.is_empty() || found == b"owner", "at {end}");
        }
    }

    #[test]
    fn every_truncation_is_refused_or_drops_whole_fields() {
        let bytes = encode(&sample());
        for end in 0..bytes.len() {
            if let Some(cut) = decode(&bytes[..end]) {
                assert_eq!(cut.size, 12_345, "at {end}");
            }
        }
        assert_eq!(decode(&bytes[..HEAD_BYTES - 1]), None);
    }

    #[test]
    fn a_row_of_a_newer_release_is_refused() {
        let mut bytes = encode(&sample()).into_vec();
        bytes[0] = ROW_FORMAT + 1;
        assert_eq!(decode(&bytes), None);
        let mut bytes = encode(&ObjectMeta::new(0, [0; 16])).into_vec();
        bytes.extend_from_slice(&[200, 0, 0, 0, 0]);
        assert_eq!(decode(&bytes), None);
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes: Vec<u8>) {
            let _ = decode(&bytes);
            let mut prefixed = encode(&ObjectMeta::new(1, [1; 16])).into_vec();
            prefixed.extend_from_slice(&bytes);
            if let Some(parts) = decode(&prefixed).and_then(|meta| meta.parts) {
                let _ = parts.at_offset(u64::MAX);
                let _ = parts.at_ordinal(u16::MAX);
            }
        }
    }
}
