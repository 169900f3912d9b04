//! Reads an erasure-coded body for a client, and verifies it against the checksums of its row.
//!
//! A member of a pack is a range of the pack's fragments, and has checksums of its own.

use std::{cell::RefCell, ops::Range, rc::Rc, sync::Arc};

use stria_base::{
    PgId, VolumeId,
    checksum::{Crc32c, block_seed, seed_crc},
};
use stria_engine::{
    EngineError,
    calls::{GetLayout, LayoutLocator},
    layout::FragmentSet,
};
use stria_env::Env;
use stria_store::{CodedBody, StoreError};

use super::pieces::Pieces;
use crate::{
    PgClient,
    fragments::{FragmentClient, FragmentReader},
    rpc::Verification,
};

/// Number of times that one read is attempted, with other fragments or a newer layout.
const ATTEMPTS_MAX: usize = 5;

/// A coded body, and a reader of its fragments as they were last known.
pub(super) struct CodedSource<E: Env> {
    pub(super) body: Arc<CodedBody>,
    client: Rc<FragmentClient<E>>,
    pg: PgId,
    reader: RefCell<Rc<FragmentReader<E>>>,
}

impl<E: Env> CodedSource<E> {
    pub(super) fn new(
        client: &Rc<FragmentClient<E>>,
        pg: PgId,
        body: Arc<CodedBody>,
        set: FragmentSet,
    ) -> Self {
        let coded_bytes = body.member.map_or(body.bytes, |member| member.pack_bytes.into());
        let reader =
            RefCell::new(Rc::new(FragmentReader::new(client, pg, set, coded_bytes, Verification::Reader)));
        Self { body, client: client.clone(), pg, reader }
    }

    /// Returns where a range of the body is in the bytes that its fragments encode.
    fn coded_range(&self, range: &Range<u64>) -> Range<u64> {
        let offset = self.body.member.map_or(0, |member| u64::from(member.offset));
        offset + range.start..offset + range.end
    }

    pub(super) fn data_fragments(&self) -> u64 {
        self.reader.borrow().set.data.into()
    }

    pub(super) fn buffer_bytes(&self, blocks: Range<u64>, capacity_of: fn(u64) -> u64) -> u64 {
        self.reader.borrow().buffer_bytes(self.coded_range(&blocks), capacity_of)
    }

    /// Reads a range that consists of whole checksum blocks.
    pub(super) async fn read(
        &self,
        pg_client: &PgClient<E>,
        blocks: Range<u64>,
    ) -> Result<Pieces, EngineError> {
        if !self.body.has_checksums(blocks.clone()) {
            return Err(StoreError::MissingChecksums.into());
        }
        let mut error = EngineError::TooFewFragments;
        for _ in 0..ATTEMPTS_MAX {
            let reader = self.reader.borrow().clone();
            let verification = reader.verification.get();
            let read = reader.read(self.coded_range(&blocks)).await;
            if let Err(error @ EngineError::Store(StoreError::NoBuffer)) = read {
                return Err(error);
            }
            let Ok(pieces) = read else {
                // The fragments may have moved since the lookup.
                let set = pg_client
                    .call(self.pg, GetLayout(LayoutLocator { pg: self.pg, body: self.body.layout_id() }))
                    .await?;
                let set = set.filter(|set| *set != reader.set).ok_or(EngineError::TooFewFragments)?;
                self.reader.replace(Rc::new(FragmentReader::new(
                    &self.client,
                    self.pg,
                    set,
                    reader.striping.body_bytes(),
                    reader.verification.get(),
                )));
                continue;
            };
            let pieces = Pieces::new(blocks.start, pieces);
            let Some(corrupt) = self.first_corrupt_block(&pieces) else { return Ok(pieces) };
            error = StoreError::Corrupt {
                id: self.body.id,
                block: corrupt.start >> self.body.block_log2,
                volume: VolumeId(0),
            }
            .into();
            // Only the holders can tell which fragment is corrupt, so they verify from now on. If
            // they have done so already, the damage happened in transit or in memory.
            if verification == Verification::Holder {
                reader.striping.cells(self.coded_range(&corrupt)).for_each(|cell| reader.avoid(cell.index));
            }
            reader.verification.set(Verification::Holder);
        }
        Err(error)
    }

    /// Verifies whole blocks, and returns the range of the first corrupt one.
    fn first_corrupt_block(&self, pieces: &Pieces) -> Option<Range<u64>> {
        let CodedBody { id, block_log2, first_block, crcs, bytes, .. } = &*self.body;
        let starts = pieces.range().step_by(1 << block_log2);
        starts.map(|start| start..(start + (1 << block_log2)).min(*bytes)).find(|block| {
            let index = block.start >> block_log2;
            let mut crc = Crc32c::default();
            pieces.slices(block.clone()).for_each(|slice| crc.update(slice));
            crcs[index as usize - *first_block as usize] != seed_crc(block_seed(*id, index), crc.finish())
        })
    }
}
