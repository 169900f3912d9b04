//! The run format. A run is a sorted checkpoint file of one PG: blocks of rows followed by a block
//! index. This module does no I/O. Layout: docs/internals/format/runs.md.
//!
//! Invariant: a row is decoded only from a block that matches its checksum in the index, and the
//! index only if it matches its hash in the manifest. Decoding never panics. Runs on any core.

use stria_base::{Hlc, PgId, VolumeId, checksum::crc32c_seeded, hash::hash64, units::align_up};
use stria_env::disk::BLOCK_BYTES;

use crate::{
    index::{
        leaf::shared_bytes,
        packed::RowView,
        view::{RunRowView, build_filter, filter_hash},
    },
    row::{BodyRef, Extent, LogLocation, Row},
};

pub(crate) const MAGIC: [u8; 8] = *b"STRIARUN";
/// The version of the run format.
pub(crate) const FORMAT: u32 = 3;
pub(crate) const INDEX_HEADER_BYTES: usize = 64;
pub(crate) const ENTRY_HEADER_BYTES: usize = 16;
pub(crate) const ROW_HEADER_BYTES: usize = 40;
pub(crate) const INLINE_BYTES: usize = 40;
pub(crate) const BODY_INLINE: u8 = 1;
pub(crate) const BODY_EXTENTS: u8 = 2;
pub(crate) const BODY_CODED: u8 = 3;
pub(crate) const TOMBSTONE: u8 = 4;

/// The bytes of separators, which stay in memory, that each row of a run may cause.
const SEPARATOR_BYTES_PER_ROW: usize = 32;
/// A block of this size ends however long the next separator is, because a lookup reads all of it.
const LARGE_BLOCK_BYTES: usize = 256 << 10;

const _: () = assert!(ROW_HEADER_BYTES + INLINE_BYTES < BLOCK_BYTES as usize);

/// A row or tombstone in a run.
#[derive(Debug)]
pub struct RunRow {
    /// The key of the row.
    pub key: Box<[u8]>,
    /// The sequence number of the change that made or deleted the row.
    pub seq: u64,
    /// The timestamp of the change that made or deleted the row; 0 for a tombstone whose timestamp
    /// is not known.
    pub hlc: Hlc,
    /// The row; `None` for a tombstone.
    pub row: Option<Row>,
}

impl RunRow {
    /// A borrowed view of the row.
    pub(crate) fn view(&self) -> RunRowView<'_> {
        RunRowView { seq: self.seq, hlc: self.hlc, row: self.row.as_ref().map(Row::view) }
    }
}

/// The manifest's description of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The id of the run.
    pub id: u64,
    /// The number of rows in the run, tombstones included.
    pub rows: u64,
    /// Bytes of the run's blocks and index.
    pub bytes: u64,
    /// Bytes of the run's index, which follows the blocks.
    pub index_bytes: u32,
    /// The hash of the run's index.
    pub index_hash: u64,
    /// The extents that hold the run, in order, and then its parity pages if it has any.
    pub extents: Vec<Extent>,
}

impl Run {
    /// Bytes of all extents of the run.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| u64::from(extent.bytes)).sum()
    }

    /// Whether parity pages follow the index.
    pub(crate) fn has_parity(&self) -> bool {
        self.stored_bytes() > self.bytes
    }

    /// Byte offset in the run at which its index begins; `None` when the index claims more bytes
    /// than the run has.
    pub(crate) fn index_at(&self) -> Option<u64> {
        self.bytes.checked_sub(u64::from(self.index_bytes))
    }
}

pub(crate) fn block_seed(uuid: u128, run: u64, block: u64) -> u64 {
    let mut place = [0u8; 24];
    place[..16].copy_from_slice(&uuid.to_le_bytes());
    place[16..].copy_from_slice(&run.to_le_bytes());
    hash64(block, &place)
}

/// Builds a run row by row. The memory that this takes is bounded by how often
/// [`RunBuilder::take_blocks`] is called.
pub struct RunBuilder {
    uuid: u128,
    pg: PgId,
    id: u64,
    blocks: Vec<u8>,
    open: Vec<u8>,
    open_rows: u32,
    open_separator: Box<[u8]>,
    last_key: Vec<u8>,
    entries: Vec<u8>,
    block_count: u32,
    rows: u64,
    hashes: Vec<u64>,
}

impl RunBuilder {
    /// An empty run number `id` of `pg` in the store `uuid`.
    pub fn new(uuid: u128, pg: PgId, id: u64) -> Self {
        Self {
            uuid,
            pg,
            id,
            blocks: Vec::new(),
            open: Vec::with_capacity(BLOCK_BYTES as usize),
            open_rows: 0,
            open_separator: Box::default(),
            last_key: Vec::new(),
            entries: Vec::new(),
            block_count: 0,
            rows: 0,
            hashes: Vec::new(),
        }
    }

    /// The number of rows that were added so far, tombstones included.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Bytes of finished blocks that [`RunBuilder::take_blocks`] has not taken yet.
    pub fn block_bytes(&self) -> usize {
        self.blocks.len()
    }

    /// Takes the finished blocks, to be written after the blocks that were taken before.
    pub fn take_blocks(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.blocks)
    }

    /// Adds the next row to the run, or the tombstone of a key (`row` is `None`).
    ///
    /// # Panics
    /// When `key` is not above the key of the row before.
    pub fn push(&mut self, key: &[u8], seq: u64, hlc: Hlc, row: Option<RowView<'_>>) {
        assert!(self.rows == 0 || key > &self.last_key[..], "the rows of a run must be in key order");
        let described = row.map(|row| encode_body(&row)).unwrap_or_default();
        let meta = row.map_or(&[][..], |row| row.meta);
        let mut shared = shared_bytes(&self.last_key, key);
        let row_bytes = ROW_HEADER_BYTES + key.len() - shared + meta.len() + described.len();
        if self.rows == 0 {
            self.open_separator = key.into();
        } else if self.ends_block(row_bytes, shared + 1) {
            self.close_block();
            // The shortest key that is above the previous block, as in LevelDB.
            self.open_separator = key[..=shared].into();
            shared = 0;
        }
        let location =
            row.map_or(LogLocation { volume: VolumeId(0), segment: 0, bytes: 0 }, |row| row.location);
        self.open.extend_from_slice(&[flags(row.as_ref()), 0]);
        self.open.extend_from_slice(&(shared as u16).to_le_bytes());
        self.open.extend_from_slice(&((key.len() - shared) as u16).to_le_bytes());
        self.open.extend_from_slice(&location.volume.0.to_le_bytes());
        self.open.extend_from_slice(&(meta.len() as u32).to_le_bytes());
        self.open.extend_from_slice(&(described.len() as u32).to_le_bytes());
        self.open.extend_from_slice(&seq.to_le_bytes());
        self.open.extend_from_slice(&hlc.0.to_le_bytes());
        self.open.extend_from_slice(&location.segment.to_le_bytes());
        self.open.extend_from_slice(&location.bytes.to_le_bytes());
        for part in [&key[shared..], meta, &described] {
            self.open.extend_from_slice(part);
        }
        self.hashes.push(filter_hash(self.id, key));
        self.open_rows += 1;
        self.rows += 1;
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
    }

    /// Whether the open block ends before a row of `row_bytes`, with which the next block would get
    /// a separator of `separator_bytes`.
    fn ends_block(&self, row_bytes: usize, separator_bytes: usize) -> bool {
        let padded = align_up(self.open.len() as u64, BLOCK_BYTES) as usize;
        let has_enough_rows = separator_bytes <= SEPARATOR_BYTES_PER_ROW * self.open_rows as usize;
        self.open.len() + row_bytes > padded && (has_enough_rows || padded >= LARGE_BLOCK_BYTES)
    }

    fn close_block(&mut self) {
        let padded = align_up(self.open.len() as u64, BLOCK_BYTES) as usize;
        self.open.resize(padded, 0);
        let crc = crc32c_seeded(block_seed(self.uuid, self.id, u64::from(self.block_count)), &self.open);
        self.entries.extend_from_slice(&(padded as u32).to_le_bytes());
        self.entries.extend_from_slice(&self.open_rows.to_le_bytes());
        self.entries.extend_from_slice(&crc.to_le_bytes());
        self.entries.extend_from_slice(&(self.open_separator.len() as u16).to_le_bytes());
        self.entries.extend_from_slice(&[0; 2]);
        self.entries.extend_from_slice(&self.open_separator);
        self.blocks.append(&mut self.open);
        self.block_count += 1;
        self.open_rows = 0;
    }

    /// Ends the run. Returns the blocks not taken yet followed by the index, then the bytes of the
    /// index and its hash.
    pub fn finish(mut self) -> (Vec<u8>, u32, u64) {
        if self.open_rows > 0 {
            self.close_block();
        }
        let mut index = vec![0u8; INDEX_HEADER_BYTES];
        index[..8].copy_from_slice(&MAGIC);
        index[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        index[12..14].copy_from_slice(&self.pg.0.to_le_bytes());
        index[16..24].copy_from_slice(&self.id.to_le_bytes());
        index[24..32].copy_from_slice(&self.rows.to_le_bytes());
        index[32..36].copy_from_slice(&self.block_count.to_le_bytes());
        let mut filter = build_filter(&self.hashes);
        index[40..44].copy_from_slice(&(self.entries.len() as u32).to_le_bytes());
        index[44..48].copy_from_slice(&(filter.len() as u32).to_le_bytes());
        index.append(&mut self.entries);
        index.append(&mut filter);
        index.resize(align_up(index.len() as u64, BLOCK_BYTES) as usize, 0);
        let (bytes, hash) = (index.len() as u32, hash64(self.id, &index));
        self.blocks.append(&mut index);
        (self.blocks, bytes, hash)
    }
}

fn flags(row: Option<&RowView<'_>>) -> u8 {
    match row.map(RowView::body) {
        None => TOMBSTONE,
        Some(BodyRef::None) => 0,
        Some(BodyRef::Inline(_)) => BODY_INLINE,
        Some(BodyRef::Extents(_)) => BODY_EXTENTS,
        Some(BodyRef::Coded(_)) => BODY_CODED,
    }
}

fn encode_body(row: &RowView<'_>) -> Vec<u8> {
    match row.body() {
        BodyRef::None => Vec::new(),
        BodyRef::Inline(inline) => {
            let mut out = Vec::with_capacity(INLINE_BYTES);
            out.extend_from_slice(&inline.id.0.to_le_bytes());
            out.extend_from_slice(&inline.volume.0.to_le_bytes());
            out.extend_from_slice(&[0; 2]);
            out.extend_from_slice(&inline.bytes.to_le_bytes());
            out.extend_from_slice(&inline.crc.to_le_bytes());
            out.extend_from_slice(&[0; 4]);
            out.extend_from_slice(&inline.offset.to_le_bytes());
            out
        }
        BodyRef::Extents(body) => body.encode(),
        BodyRef::Coded(body) => body.encode(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::rc::Rc;

    use crate::{
        index::{
            run_cursor::RunCursor,
            view::{BlockCursor, RunView},
        },
        row::{ExtentBody, InlineRef},
    };
    use proptest::prelude::*;
    use stria_base::DataId;

    #[derive(Debug, Default)]
    struct DecodedRun {
        /// Rows of the blocks that verify, in order.
        rows: Vec<RunRow>,
        /// Whether the index or a block fails verification.
        is_corrupt: bool,
    }

    /// Decodes a whole run: `bytes` are its blocks and index as they are in its extents.
    fn decode(uuid: u128, pg: PgId, run: &Run, bytes: &[u8]) -> DecodedRun {
        let blocks_bytes = run.index_at();
        let split = blocks_bytes.and_then(|blocks| bytes.split_at_checked(blocks as usize));
        let view = split
            .and_then(|(_, index)| RunView::parse(uuid, pg, run, index.get(..run.index_bytes as usize)?));
        let Some(view) = view else { return DecodedRun { is_corrupt: true, ..DecodedRun::default() } };
        let mut decoded = DecodedRun::default();
        let (blocks, bytes) = (view.blocks(), Rc::new(bytes.to_vec()));
        let mut cursor = RunCursor::new(Rc::new(view), 0);
        cursor.push_blocks(blocks, bytes);
        loop {
            if cursor.advance().is_err() {
                decoded.is_corrupt = true;
                continue;
            }
            let Some(key) = cursor.key() else { break };
            let found = cursor.row().expect("a verified block decodes");
            let (seq, hlc) = (found.seq, found.hlc);
            decoded.rows.push(RunRow { key: key.into(), seq, hlc, row: found.row.map(|row| row.to_row()) });
        }
        decoded.is_corrupt |= decoded.rows.len() as u64 != run.rows;
        decoded
    }

    proptest! {
        /// Corrupt bytes are decoded as if their checksum were right, too.
        #[test]
        fn decoding_never_panics(bytes: Vec<u8>, at in 0usize..200, byte: u8, rows in 0u32..9) {
            let (run, mut whole) = sample(9);
            whole[at] = byte;
            for block in [&whole[..4096], &bytes] {
                let mut place = BlockCursor::before(rows);
                while let Ok(Some(row)) = place.advance(block) {
                    let _ = row.view().map(|found| found.row.map(|row| row.to_row()));
                }
            }
            let mut index = whole[whole.len() - run.index_bytes as usize..].to_vec();
            index[at] = byte;
            let _ = RunView::parse_verified(9, PgId(3), &run, &index);
            let _ = RunView::parse_verified(9, PgId(3), &run, &bytes);
        }
    }

    fn row(seq: u64, body: BodyRef) -> Row {
        let location = LogLocation { volume: VolumeId(2), segment: 5, bytes: 77 };
        Row { seq, hlc: Hlc(seq + 1), meta: Box::from(&b"metadata"[..]), body, location }
    }

    fn sample(rows: u32) -> (Run, Vec<u8>) {
        let mut builder = RunBuilder::new(9, PgId(3), 44);
        let mut bytes = Vec::new();
        for i in 0..rows {
            let key = format!("some/prefix/{i:06}");
            let inline = InlineRef {
                id: DataId(7),
                volume: VolumeId(2),
                bytes: 10,
                crc: i,
                offset: u64::from(i) << 33,
            };
            let made = match i % 4 {
                0 => None,
                1 => Some(row(u64::from(i), BodyRef::Inline(inline))),
                2 => Some(row(u64::from(i), BodyRef::None)),
                _ => Some(row(
                    u64::from(i),
                    BodyRef::Extents(std::sync::Arc::new(ExtentBody {
                        drive: 0,
                        id: DataId(5),
                        bytes: 4000,
                        block_log2: 16,
                        extents: vec![Extent { volume: VolumeId(0), offset: 1 << 22, bytes: 4096 }],
                        first_block: 0,
                        crcs: vec![9],
                    })),
                )),
            };
            builder.push(key.as_bytes(), u64::from(i), Hlc(u64::from(i) + 1), made.as_ref().map(Row::view));
            bytes.append(&mut builder.take_blocks());
        }
        let count = builder.rows();
        let (mut rest, index_bytes, index_hash) = builder.finish();
        bytes.append(&mut rest);
        let run = Run {
            id: 44,
            rows: count,
            bytes: bytes.len() as u64,
            index_bytes,
            index_hash,
            extents: Vec::new(),
        };
        (run, bytes)
    }

    #[test]
    fn rows_come_back_as_they_were() {
        let (run, bytes) = sample(500);
        assert_eq!(run.bytes % BLOCK_BYTES, 0);
        let decoded = decode(9, PgId(3), &run, &bytes);
        assert!(!decoded.is_corrupt && decoded.rows.len() == 500);
        for (i, found) in decoded.rows.iter().enumerate() {
            assert_eq!(&found.key[..], format!("some/prefix/{i:06}").as_bytes());
            assert_eq!((found.seq, found.hlc.0), (i as u64, i as u64 + 1));
            match (i % 4, found.row.as_ref().map(|row| &row.body)) {
                (0, None) | (2, Some(BodyRef::None)) => {}
                (1, Some(BodyRef::Inline(inline))) => {
                    assert_eq!((inline.offset, inline.crc), ((i as u64) << 33, i as u32));
                }
                (3, Some(BodyRef::Extents(body))) => assert_eq!(body.crcs, [9]),
                other => panic!("{other:?}"),
            }
            assert!(
                found
                    .row
                    .as_ref()
                    .is_none_or(|row| row.location.segment == 5 && &row.meta[..] == b"metadata")
            );
        }
    }

    #[test]
    fn a_large_row_gets_a_large_block() {
        let mut builder = RunBuilder::new(9, PgId(3), 44);
        let mut large = row(1, BodyRef::None);
        large.meta = vec![1; 9000].into();
        builder.push(b"a", 1, Hlc(1), Some(large.view()));
        builder.push(b"b", 2, Hlc(2), None);
        let (bytes, index_bytes, index_hash) = builder.finish();
        let run =
            Run { id: 44, rows: 2, bytes: bytes.len() as u64, index_bytes, index_hash, extents: Vec::new() };
        assert_eq!(run.bytes, 3 * 4096 + 4096, "12 KiB for both rows, and the index");
        let decoded = decode(9, PgId(3), &run, &bytes);
        assert!(!decoded.is_corrupt && decoded.rows.len() == 2);
    }

    /// Returns the index of a run with these ascending keys, after checking that it finds each.
    fn view_of(keys: &[Vec<u8>], meta_bytes: usize) -> RunView {
        let mut builder = RunBuilder::new(9, PgId(3), 44);
        let made = Row { meta: vec![1; meta_bytes].into(), ..row(1, BodyRef::None) };
        for key in keys {
            builder.push(key, 1, Hlc(1), Some(made.view()));
        }
        let rows = builder.rows();
        let (bytes, index_bytes, index_hash) = builder.finish();
        let run =
            Run { id: 44, rows, bytes: bytes.len() as u64, index_bytes, index_hash, extents: Vec::new() };
        let decoded = decode(9, PgId(3), &run, &bytes);
        assert!(decoded.rows.iter().map(|found| &*found.key).eq(keys.iter().map(Vec::as_slice)));
        let index = &bytes[bytes.len() - index_bytes as usize..];
        let view = RunView::parse(9, PgId(3), &run, index).expect("it was just built");
        let blocks = (0..view.blocks())
            .flat_map(|number| std::iter::repeat_n(number, view.block(number).rows as usize));
        for (key, number) in keys.iter().zip(blocks) {
            assert_eq!(view.block_of(key), Some(number));
        }
        view
    }

    /// Returns 1,000 keys of 1 KiB that differ only in the four bytes from `at` on.
    fn long_keys(at: usize) -> Vec<Vec<u8>> {
        let key = |number: u32| {
            let mut key = vec![b'k'; 1024];
            key[at..at + 4].copy_from_slice(&number.to_be_bytes());
            key
        };
        (0..1_000).map(key).collect()
    }

    #[test]
    fn long_keys_take_little_memory_wherever_they_differ() {
        for at in [0, 500, 1020] {
            for meta_bytes in [0, 300, 4_000] {
                let bytes = view_of(&long_keys(at), meta_bytes).bytes();
                assert!(bytes < 40 * 1_000, "{bytes} bytes; keys differ at {at}, {meta_bytes} of metadata");
            }
        }
    }

    #[test]
    fn large_rows_with_long_keys_do_not_make_huge_blocks() {
        let view = view_of(&long_keys(1020)[..40], 100_000);
        assert!((0..view.blocks()).all(|number| view.block(number).bytes < 400_000));
    }

    proptest! {
        #[test]
        fn each_key_is_in_the_block_that_the_separators_name(
            keys in prop::collection::btree_set(prop::collection::vec(0u8..2, 0..8), 1..40),
            meta_bytes in 0usize..3_000,
        ) {
            view_of(&Vec::from_iter(keys), meta_bytes);
        }
    }

    #[test]
    fn any_flipped_bit_is_seen() {
        let (run, bytes) = sample(60);
        for at in 0..bytes.len() {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 1 << (at % 8);
            let decoded = decode(9, PgId(3), &run, &corrupted);
            assert!(decoded.is_corrupt && decoded.rows.len() < 60, "byte {at}");
        }
        assert!(decode(8, PgId(3), &run, &bytes).is_corrupt, "of another store");
        assert!(decode(9, PgId(4), &run, &bytes).is_corrupt, "of another PG");
        for end in (0..bytes.len()).step_by(511) {
            assert!(decode(9, PgId(3), &run, &bytes[..end]).is_corrupt);
        }
    }
}
