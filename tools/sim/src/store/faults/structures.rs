//! Locates each on-disk structure on the volume that `history` wrote.
//!
//! The locations come from the store itself or from fixed offsets of the format. Nothing is
//! written.

use std::ops::Range;

use stria_store::BodyRef;

use super::history::{NEW_EXTENTS, NEW_INLINE, OLD_EXTENTS, OLD_INLINE};
use crate::{
    drive::Drive,
    store::clients::row_key,
    store::model::Key,
    world::{PAGE_BYTES, SimDisk},
};

/// An on-disk structure that faults are injected into, such as a superblock copy or a log frame.
#[derive(Clone, Debug)]
pub struct Structure {
    /// The name of the structure in the printed table.
    pub name: &'static str,
    /// Where it is on the volume, as a range of bytes.
    pub bytes: Range<u64>,
}

impl Structure {
    fn new(name: &'static str, bytes: Range<u64>) -> Self {
        assert!(!bytes.is_empty(), "{name} has no bytes");
        Self { name, bytes }
    }

    /// The numbers of the pages that the structure is in.
    #[must_use]
    pub fn pages(&self) -> Range<usize> {
        let page = PAGE_BYTES as u64;
        (self.bytes.start / page) as usize..self.bytes.end.div_ceil(page) as usize
    }
}

fn inline_of(drive: &Drive, key: Key) -> Range<u64> {
    drive.store_of(key.0).row(key.0, &row_key(key.1), |row| match row.map(|row| row.body()) {
        Some(BodyRef::Inline(inline)) => inline.offset..inline.offset + u64::from(inline.bytes),
        other => panic!("{key:?} is {other:?}"),
    })
}

fn extents_of(drive: &Drive, key: Key) -> Range<u64> {
    drive.store_of(key.0).row(key.0, &row_key(key.1), |row| match row.map(|row| row.body()) {
        Some(BodyRef::Extents(body)) => {
            let first = body.extents.first().expect("a body has a piece");
            first.offset..first.offset + body.bytes.min(u64::from(first.bytes))
        }
        other => panic!("{key:?} is {other:?}"),
    })
}

/// Offset of the log frame that contains the byte at offset `inside`.
fn frame_start(disk: &SimDisk, inside: u64) -> u64 {
    let page = PAGE_BYTES as u64;
    let mut at = inside / page * page;
    while disk.peek(at, 4) != b"SWF1" {
        at -= page;
    }
    at
}

/// All structures of the volume, after [`super::history::History::continue_writing`].
#[must_use]
pub fn all(drive: &Drive, disk: &SimDisk) -> Vec<Structure> {
    const SLOTS: [u64; 2] = [1 << 20, 2 << 20];
    const MAP_BYTES: u64 = 64 + 4 * 16;
    let (manifest, runs) = drive.stores[0].checkpoint_extents();
    let (_, run) = runs[0];
    let (run_start, run_end) = (run.offset, run.offset + u64::from(run.bytes));
    let body = inline_of(drive, NEW_INLINE);
    let frame = frame_start(disk, body.start);
    let copy = |nth: usize| {
        let copy = manifest[nth];
        copy.offset..copy.offset + u64::from(copy.bytes)
    };
    vec![
        Structure::new("superblock copy 0", 0..4096),
        Structure::new("superblock copy 1", 4096..8192),
        Structure::new("superblock copy 2", (4 << 20) - 8192..(4 << 20) - 4096),
        Structure::new("superblock copy 3", (4 << 20) - 4096..4 << 20),
        Structure::new("device map slot 0", SLOTS[0]..SLOTS[0] + MAP_BYTES),
        Structure::new("device map slot 1", SLOTS[1]..SLOTS[1] + MAP_BYTES),
        Structure::new("manifest copy 0", copy(0)),
        Structure::new("manifest copy 1", copy(1)),
        Structure::new("run, first block", run_start..run_start + 4096),
        Structure::new("run, index", run_end - 4096..run_end),
        Structure::new("frame header", frame..frame + 64),
        Structure::new("frame payload", frame + 64..body.start),
        Structure::new("inline body, behind the checkpoint", body),
        Structure::new("inline body, below it", inline_of(drive, OLD_INLINE)),
        Structure::new("extents body, behind the checkpoint", extents_of(drive, NEW_EXTENTS)),
        Structure::new("extents body, below it", extents_of(drive, OLD_EXTENTS)),
    ]
}
