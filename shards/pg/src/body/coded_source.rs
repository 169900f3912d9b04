//! Reads an erasure-coded body for a client, and verifies it against the checksums of its row.

use std::{cell::RefCell, ops::Range, rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_base::{PgId, VolumeId, checksum::block_crc};
use stria_engine::{
    EngineError,
    calls::{GetLayout, LayoutLocator},
    layout::FragmentSet,
};
use stria_env::Env;
use stria_store::{CodedBody, StoreError};

use crate::{
    Gateway,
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
        let reader =
            RefCell::new(Rc::new(FragmentReader::new(client, pg, set, body.bytes, Verification::Reader)));
        Self { body, client: client.clone(), pg, reader }
    }

    /// Reads `bytes` bytes at `offset`, or fewer at the end of the body.
    pub(super) async fn read(
        &self,
        gateway: &Gateway<E>,
        offset: u64,
        bytes: u64,
    ) -> Result<Bytes, EngineError> {
        let (block_bytes, end) = (1 << self.body.block_log2, (offset + bytes).min(self.body.bytes));
        let blocks =
            offset / block_bytes * block_bytes..end.next_multiple_of(block_bytes).min(self.body.bytes);
        let mut error = EngineError::TooFewFragments;
        for _ in 0..ATTEMPTS_MAX {
            let reader = self.reader.borrow().clone();
            let verification = reader.verification.get();
            let Ok(mut pieces) = reader.read(blocks.clone()).await else {
                // The fragments may have moved since the lookup.
                let set = gateway
                    .call(self.pg, GetLayout(LayoutLocator { pg: self.pg, body: self.body.id }))
                    .await?;
                let set = set.filter(|set| *set != reader.set).ok_or(EngineError::TooFewFragments)?;
                self.reader.replace(Rc::new(FragmentReader::new(
                    &self.client,
                    self.pg,
                    set,
                    self.body.bytes,
                    reader.verification.get(),
                )));
                continue;
            };
            let whole = if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() };
            let Some(corrupt) = self.first_corrupt_block(blocks.start, &whole) else {
                return Ok(whole.slice((offset - blocks.start) as usize..(end - blocks.start) as usize));
            };
            error = StoreError::Corrupt {
                id: self.body.id,
                block: corrupt.start / block_bytes,
                volume: VolumeId(0),
            }
            .into();
            // Only the holders can tell which fragment is corrupt, so they verify from now on. If
            // they have done so already, the damage happened in transit or in memory.
            if verification == Verification::Holder {
                reader.striping.cells(corrupt).for_each(|cell| reader.avoid(cell.index));
            }
            reader.verification.set(Verification::Holder);
        }
        Err(error)
    }

    /// Verifies whole blocks that begin at `start`, and returns the range of the first corrupt one.
    fn first_corrupt_block(&self, start: u64, bytes: &[u8]) -> Option<Range<u64>> {
        let CodedBody { id, block_log2, crcs, .. } = &*self.body;
        let mut blocks = (start >> block_log2..).zip(bytes.chunks(1 << block_log2));
        let (index, block) =
            blocks.find(|(index, block)| crcs[*index as usize] != block_crc(*id, *index, block))?;
        Some(index << block_log2..(index << block_log2) + block.len() as u64)
    }
}
