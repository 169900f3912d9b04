//! Validates the rows that another store sends. The sender may be any client with a permission to
//! replicate, so nothing in them is trusted.

use stria_base::limits::{PART_COUNT_MAX, PUT_BYTES_MAX};
use stria_engine::{codec, object::ObjectMeta};
use stria_sse::KeyEnvelope;

/// The largest encoded metadata of a version. No request can create more.
const ROW_BYTES_MAX: usize = 48 << 10;
/// The last millisecond of the year 9999, beyond which dates cannot be formatted.
const DATE_MS_MAX: u64 = 253_402_300_799_999;

/// A version as the receiving bucket stores it.
pub struct ReceivedVersion {
    /// The metadata, without a part table.
    pub meta: ObjectMeta,
    /// The number and metadata of each part.
    pub parts: Vec<(u16, ObjectMeta)>,
}

impl ReceivedVersion {
    /// Decodes and validates the row of a version, and the number and row of each of its parts.
    ///
    /// # Errors
    /// Those of [`Self::validate`], and if a row is unreadable.
    pub fn decode(
        row: &[u8],
        parts: impl Iterator<Item = (u16, Vec<u8>)>,
        has_bodies: bool,
    ) -> Result<Self, &'static str> {
        let parts = parts.map(|(number, row)| Ok((number, part_fields(decode_row(&row)?))));
        let version = Self { meta: decode_row(row)?, parts: parts.collect::<Result<_, &str>>()? };
        version.validate(has_bodies).map(|()| version)
    }

    /// Checks everything that readers of a row take for granted. Without bodies, only the registers
    /// of the version are used.
    ///
    /// # Errors
    /// A clause that says what is wrong.
    pub fn validate(&self, has_bodies: bool) -> Result<(), &'static str> {
        let Self { meta, parts } = self;
        let method = |meta: &ObjectMeta| KeyEnvelope::decode(&meta.seal).map(|seal| seal.method);
        let is_valid_part = |(number, part): &(u16, ObjectMeta)| {
            (1..=PART_COUNT_MAX).contains(number)
                && part.size <= PUT_BYTES_MAX
                && method(part) == method(meta)
        };
        let dates =
            parts.iter().map(|(_, part)| part.modified_ms).chain(meta.lock.retention.map(|it| it.until_ms));
        match () {
            () if meta.version.is_none() => Err("it is no version"),
            () if dates.chain([meta.modified_ms]).any(|date_ms| date_ms > DATE_MS_MAX) => {
                Err("a date is out of range")
            }
            () if meta.tags.len() > 16 << 10 => Err("its tags are too long"),
            () if meta.is_delete_marker && (meta.size > 0 || !parts.is_empty()) => {
                Err("a delete marker has a body")
            }
            () if !has_bodies => Ok(()),
            () if usize::from(meta.etag.part_count) != parts.len() => Err("the number of parts is wrong"),
            () if parts.is_empty() && meta.size > PUT_BYTES_MAX => Err("it is too large"),
            () if !parts.iter().all(is_valid_part) || !parts.is_sorted_by(|a, b| a.0 < b.0) => {
                Err("a part is invalid")
            }
            () if !parts.is_empty() && parts.iter().map(|(_, part)| part.size).sum::<u64>() != meta.size => {
                Err("the sizes of the parts do not add up")
            }
            () => Ok(()),
        }
    }
}

fn decode_row(bytes: &[u8]) -> Result<ObjectMeta, &'static str> {
    let meta = Some(bytes).filter(|bytes| bytes.len() <= ROW_BYTES_MAX).and_then(codec::decode);
    let meta = meta.filter(|meta| meta.seal.is_empty() || KeyEnvelope::decode(&meta.seal).is_some());
    // Part tables and pointers would let the sender read the bodies of other objects.
    Ok(ObjectMeta { parts: None, tier: None, replaces_ms: None, ..meta.ok_or("a row is unreadable")? })
}

/// Drops the fields that no part has, whose memory would otherwise be charged to no account.
fn part_fields(row: ObjectMeta) -> ObjectMeta {
    let ObjectMeta { size, modified_ms, etag, storage_class, checksum, crc64nvme, seal, .. } = row;
    ObjectMeta { modified_ms, storage_class, checksum, crc64nvme, seal, ..ObjectMeta::new(size, etag.md5) }
}
