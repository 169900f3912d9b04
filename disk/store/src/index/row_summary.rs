//! The few facts about a row by which the store counts it.
//!
//! This is the only place where the store looks into metadata. It reads the fixed-size fields of
//! object, version, history, upload and part rows (docs/internals/format/rows.md), because only the
//! store sees every row come and go: at startup, on replicas, and in backfills.

use stria_base::limits::PART_BYTES_MIN;

use crate::index::{key_usage::PrefixUsage, packed::RowView};

const KIND_AT: usize = 8;
const OBJECT: u8 = 1;
const VERSION: u8 = 2;
const UPLOAD: u8 = 3;
const PART: u8 = 4;
const OBJECT_HISTORY: u8 = 0x19;
const VERSION_HISTORY: u8 = 0x1a;

const HEAD_BYTES: usize = 38;
const FORMAT: u8 = 1;
const FLAGS_AT: usize = 1;
const SIZE_AT: usize = 4;
const MODIFIED_AT: usize = 12;
const PART_COUNT_AT: usize = 36;

const DELETE_MARKER: u8 = 1;
const NULL: u8 = 2;
const VERSIONED: u8 = 4;

const HOUR_MS: u64 = 3_600_000;

/// Returns the usage of a group that has only this row.
pub(crate) fn summarize(key: &[u8], row: &RowView<'_>) -> PrefixUsage {
    let mut usage = PrefixUsage { rows: 1, body_bytes: row.body_bytes(), ..PrefixUsage::default() };
    if row.coded_body_id().is_some() {
        usage.coded_bytes = usage.body_bytes;
    }
    let Some(head) = row.meta.first_chunk::<HEAD_BYTES>().filter(|head| head[0] == FORMAT) else {
        return usage;
    };
    let has = |flag: u8| head[FLAGS_AT] & flag != 0;
    let number_at = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("8 bytes"));
    let size = number_at(SIZE_AT);
    match key.get(KIND_AT).copied() {
        Some(kind @ (OBJECT | VERSION | OBJECT_HISTORY | VERSION_HISTORY)) => {
            if has(VERSIONED) && !has(DELETE_MARKER) {
                usage.versions = 1;
                usage.version_bytes = size;
            }
            let repeats_version = kind == OBJECT && has(VERSIONED);
            if head[PART_COUNT_AT..] != [0, 0] && usage.body_bytes == 0 && !repeats_version {
                usage.part_bytes = size;
                usage.small_parts = 1;
            }
            usage.null_versions = u64::from(kind == VERSION && has(NULL));
        }
        Some(UPLOAD) => usage.oldest_upload_ms = Some(number_at(MODIFIED_AT) / HOUR_MS * HOUR_MS),
        Some(PART) => {
            usage.part_bytes = size;
            usage.small_parts = u64::from(size < PART_BYTES_MIN);
        }
        _ => {}
    }
    usage
}
