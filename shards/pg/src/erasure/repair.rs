//! Writes the new fragments of one body, in the same steps as an upload: open, stream, seal,
//! commit.
//!
//! A fragment that only has to move is copied. A lost one is computed from the whole body, which is
//! verified against the layout's checksum before anything is sealed. An old fragment stays in its
//! slot until its replacement is durable.

use std::{ops::Range, rc::Rc};

use bytes::Bytes;
use futures_util::{StreamExt, future::join, stream};
use stria_base::VolumeId;
use stria_engine::{
    EngineError,
    calls::{CommitLayout, OpenLayout},
    layout::{Fragment, FragmentSet},
};
use stria_env::{Env, sync::join_all};
use stria_erasure::Codec;
use stria_placement::{DriveId, replaces_full_drive};
use stria_store::{BlockChecksums, SpaceLevel, StoreError};

use super::{
    ErasureMaintenance,
    survey::{CodedLayout, DamagedFragments},
};
use crate::{
    error::{PgError, RpcError},
    fragments::{
        FragmentReader, FragmentStreams, holder_of,
        placement::{RepairPlan, Urgency},
    },
    rpc::{Attachment, FragmentDamage, RecoveryWork, ReserveRebuildRate, Verification},
    shard::{Pacer, Transfer},
    timeouts,
};

/// A larger body is repaired in several transfers, between which it yields to other work.
const STRIPES_PER_TRANSFER: u64 = 4;
/// Number of stripes of one body that are read at the same time.
const READ_AHEAD_STRIPES: u64 = 2;

impl<E: Env> ErasureMaintenance<E> {
    /// Carries out `plan` and updates `body`. The fragments in `damaged` are read only as a last
    /// resort.
    pub(super) async fn repair(
        &self,
        body: &mut CodedLayout,
        plan: &RepairPlan,
        damaged: &DamagedFragments,
    ) -> Result<(), EngineError> {
        let (client, locator) = (&self.plane.fragments, body.locator);
        let new = client.new_fragments(body.set.data, body.set.cell_log2, &plan.holders);
        let pacer = self.pacer(plan.urgency);
        if plan.urgency != Urgency::Rebuild(0) {
            self.wait_for_holders(body, &new, pacer).await?;
        }
        let reader = FragmentReader::new(
            client,
            locator.pg,
            body.set.clone(),
            body.layout.bytes,
            Verification::Holder,
        );
        (0..)
            .zip(&body.set.slots)
            .filter(|(_, slot)| slot.is_some_and(|old| damaged.contains_key(&old)))
            .for_each(|(index, _)| reader.avoid(index));
        let streams =
            FragmentStreams::new(client, locator, new.clone(), body.layout.bytes, SpaceLevel::Rows, |set| {
                set.fragments().next().is_some()
            });
        let is_rebuild = matches!(plan.urgency, Urgency::Rebuild(_));
        let source = RepairSource { body, new: &new, reader, is_rebuild };
        let written = self.write_fragments(&source, &streams, pacer).await;
        let sealed = written.inspect_err(|_| {
            streams.abort();
            self.router.pg_client().cancel_layout(locator, Some(new.clone()));
        })?;
        client.counters.borrow_mut().repaired_bytes +=
            sealed.fragments().count() as u64 * body.fragment_bytes();
        let repaired = body.set.replaced_by(&sealed);
        let was_corrupt = |old: &Fragment| damaged.get(old) == Some(&FragmentDamage::Corrupt);
        let is_gone = |old: &Fragment| repaired.fragments().all(|kept| kept != *old);
        let corrupt = body.set.fragments().filter(was_corrupt).filter(is_gone).count() as u64;
        self.shard.repairs.update(|stats| {
            stats.bodies_repaired += corrupt;
            stats.body_bytes_repaired += corrupt * body.fragment_bytes();
        });
        body.set = repaired;
        if sealed == new { Ok(()) } else { Err(EngineError::TooFewFragments) }
    }

    /// Writes and commits the new fragments, and returns those that were sealed.
    async fn write_fragments(
        &self,
        source: &RepairSource<'_, E>,
        streams: &Rc<FragmentStreams<E>>,
        pacer: &Pacer<E>,
    ) -> Result<FragmentSet, EngineError> {
        let RepairSource { body, new, .. } = *source;
        let locator = body.locator;
        let transfer = pacer.begin(source.work(), source.memory_bytes()).await;
        let open = OpenLayout {
            space: SpaceLevel::Rows,
            locator,
            bucket: body.layout.bucket,
            bytes: body.layout.bytes,
            expected: Some(body.set.clone()),
            pending: self.plane.fragments.pending(new.clone()),
        };
        let opening = async { self.router.call(locator.pg, open).await.inspect_err(|_| streams.abort()) };
        // The open is awaited in any case, so that neither a seal nor a cancellation overtakes it.
        let (opened, streamed) = join(opening, source.stream_to(streams, pacer, transfer)).await;
        opened?;
        let (transfer, bytes) = streamed?;
        let sealed = streams.seal().await?;
        self.router.call(locator.pg, CommitLayout { locator, pending: new.clone(), sealed }).await?;
        transfer.finish(bytes);
        Ok(new.masked(sealed))
    }

    /// Waits until the holders of `new` may each receive a fragment within their rebalance rates.
    ///
    /// # Errors
    /// `Full` if a fragment would take the space that one of them keeps for clients.
    async fn wait_for_holders(
        &self,
        body: &CodedLayout,
        new: &FragmentSet,
        pacer: &Pacer<E>,
    ) -> Result<(), StoreError> {
        let holders = new.fragments().filter_map(|fragment| holder_of(&self.shard, fragment));
        let requests = holders.map(|holder| {
            let old_holders = || body.set.fragments().map(|old| DriveId(old.drive));
            let is_replacement = old_holders().any(|old| old == holder.drive)
                || replaces_full_drive(&self.shard.map(), holder.drive, old_holders());
            let request = ReserveRebuildRate { bytes: body.fragment_bytes(), is_replacement };
            self.shard.peers.call(holder, request, timeouts::FAST_RPC)
        });
        let mut pause_ns = 0;
        for response in join_all(requests).await {
            match response {
                Err(RpcError::Rejected(PgError::Store(error))) => return Err(error),
                Err(_) => {}
                Ok(reservation) => {
                    pause_ns = pause_ns.max(reservation.pause_ns);
                    pacer.on_peer_load(reservation.has_clients);
                }
            }
        }
        if pause_ns > 0 {
            self.shard.env.sleep(pause_ns).await;
        }
        Ok(())
    }
}

/// Produces the cells of the new fragments of one body.
struct RepairSource<'a, E: Env> {
    body: &'a CodedLayout,
    new: &'a FragmentSet,
    reader: FragmentReader<E>,
    /// Whether the cells are computed from the body, and not copied from the old fragments.
    is_rebuild: bool,
}

impl<E: Env> RepairSource<'_, E> {
    fn new_slots(&self) -> impl Iterator<Item = usize> {
        (0..self.new.slots.len()).filter(|index| self.new.slots[*index].is_some())
    }

    fn work(&self) -> RecoveryWork {
        if self.is_rebuild { RecoveryWork::Rebuild } else { RecoveryWork::Move }
    }

    /// Returns the memory of the cells that are being read, and of those that wait for a holder.
    fn memory_bytes(&self) -> u64 {
        let written = self.new_slots().count() as u64;
        let read = if self.is_rebuild { self.new.data.into() } else { 0 };
        let cells = (read + written) * READ_AHEAD_STRIPES + u64::from(self.new.parity()) + 2;
        (cells << self.new.cell_log2).min((read + written) * self.body.fragment_bytes())
    }

    /// Streams all cells, beginning with `transfer`. Returns the last transfer, which is still
    /// running, and the bytes that it has read.
    async fn stream_to<'p>(
        &self,
        streams: &Rc<FragmentStreams<E>>,
        pacer: &'p Pacer<E>,
        mut transfer: Transfer<'p, E>,
    ) -> Result<(Transfer<'p, E>, u64), EngineError> {
        let mut rebuilder =
            self.is_rebuild.then(|| StripeRebuilder::new(self.body, self.new_slots().collect()));
        let stripes = self.body.layout.bytes.div_ceil(self.reader.striping.stripe_bytes());
        let mut read_bytes = 0;
        for first in (0..stripes).step_by(STRIPES_PER_TRANSFER as usize) {
            if first > 0 {
                transfer.finish(std::mem::take(&mut read_bytes));
                transfer = pacer.begin(self.work(), self.memory_bytes()).await;
            }
            let reads = (first..stripes.min(first + STRIPES_PER_TRANSFER)).map(|stripe| self.read(stripe));
            let mut reads = stream::iter(reads).buffered(READ_AHEAD_STRIPES as usize);
            while let Some(mut cells) = reads.next().await.transpose()? {
                read_bytes += cells.iter().map(|cell| cell.len() as u64).sum::<u64>();
                if let Some(rebuilder) = &mut rebuilder {
                    cells = rebuilder.rebuild(&cells);
                }
                streams
                    .write(self.new_slots().zip(cells.into_iter().map(Attachment::from)).collect())
                    .await?;
            }
        }
        rebuilder.map_or(Ok(()), StripeRebuilder::verify)?;
        // The layout's records wait for the PG's drives. If one of those hangs, the other shards of
        // this core still need the memory.
        streams.drain().await?;
        transfer.release_memory();
        Ok((transfer, read_bytes))
    }

    /// Reads the data cells of a stripe for a rebuild, and otherwise the cells that move.
    async fn read(&self, stripe: u64) -> Result<Vec<Bytes>, EngineError> {
        let striping = self.reader.striping;
        let range = |step: u64, end: u64| -> Range<u64> { stripe * step..end.min((stripe + 1) * step) };
        if self.is_rebuild {
            return self.reader.read(range(striping.stripe_bytes(), striping.padded_bytes())).await;
        }
        let cell = range(1 << self.new.cell_log2, striping.fragment_bytes());
        let reads = self.new_slots().map(|index| self.reader.read_fragment(index, cell.clone()));
        join_all(reads).await.into_iter().collect::<Option<_>>().ok_or(EngineError::TooFewFragments)
    }
}

/// Computes the lost cells of consecutive stripes, and verifies the data that they derive from.
struct StripeRebuilder<'a> {
    body: &'a CodedLayout,
    /// The lost slots, in ascending order.
    slots: Vec<usize>,
    /// `None` until a parity cell is needed.
    codec: Option<Codec>,
    checksums: BlockChecksums,
    unread_bytes: u64,
    /// The body's checksum does not cover the padding of its last stripe, but the parity does.
    is_padding_zero: bool,
}

impl<'a> StripeRebuilder<'a> {
    fn new(body: &'a CodedLayout, slots: Vec<usize>) -> Self {
        let checksums = BlockChecksums::for_coded_body(body.locator.body, body.layout.bytes);
        Self { body, slots, codec: None, checksums, unread_bytes: body.layout.bytes, is_padding_zero: true }
    }

    /// Returns the lost cells of the next stripe, given all its `data` cells.
    fn rebuild(&mut self, data: &[Bytes]) -> Vec<Bytes> {
        let set = &self.body.set;
        assert_eq!(data.len(), usize::from(set.data), "a stripe is read as one piece per cell");
        for cell in data {
            let (content, padding) = cell.split_at(self.unread_bytes.min(cell.len() as u64) as usize);
            self.checksums.update(content);
            self.unread_bytes -= content.len() as u64;
            self.is_padding_zero &= padding.iter().all(|byte| *byte == 0);
        }
        let mut lost = Vec::from_iter(self.slots.iter().filter_map(|index| data.get(*index).cloned()));
        let lost_parity = &self.slots[lost.len()..];
        if !lost_parity.is_empty() {
            let cells =
                Vec::from_iter((0..set.slots.len()).map(|index| data.get(index).map(|cell| &cell[..])));
            let codec = self.codec.get_or_insert_with(|| Codec::new(set.data, set.parity()));
            lost.extend(codec.decode(&cells, lost_parity).into_iter().map(Bytes::from));
        }
        lost
    }

    fn verify(self) -> Result<(), StoreError> {
        let CodedLayout { locator, layout, .. } = self.body;
        if self.is_padding_zero && self.checksums.into_coded_body(layout.bytes).checksum() == layout.checksum
        {
            return Ok(());
        }
        tracing::error!(
            pg = locator.pg.0,
            body = format_args!("{:032x}", locator.body.0),
            "a decoded body does not match its checksum; not rebuilding it"
        );
        Err(StoreError::Corrupt { id: locator.body, block: 0, volume: VolumeId(0) })
    }
}

#[cfg(test)]
mod tests {
    use stria_base::{BucketId, DataId, PgId};
    use stria_engine::{calls::LayoutLocator, layout::Layout};

    use super::*;

    const CELL: usize = 4096;
    const BYTES: u64 = 5_000;

    #[test]
    fn a_rebuild_computes_the_lost_cells_and_rejects_corrupt_data_or_padding() {
        let mut stripe = Vec::from_iter((0..BYTES).map(|at| (at % 251) as u8));
        let mut checksums = BlockChecksums::for_coded_body(DataId(1), BYTES);
        checksums.update(&stripe);
        let checksum = checksums.into_coded_body(BYTES).checksum();
        let body = CodedLayout {
            locator: LayoutLocator { pg: PgId(0), body: DataId(1) },
            layout: Layout {
                bucket: BucketId(1),
                bytes: BYTES,
                checksum,
                current: None,
                pending: None,
                pack: None,
            },
            set: FragmentSet { data: 3, cell_log2: 12, slots: [None; 5].into_iter().collect() },
        };
        stripe.resize(3 * CELL, 0);
        let mut parity = vec![0; 2 * CELL];
        for (index, cell) in stripe.chunks(CELL).enumerate() {
            Codec::new(3, 2).add_to_parity(index, cell, &mut Vec::from_iter(parity.chunks_mut(CELL)));
        }
        let rebuild = |stripe: &[u8]| {
            let mut rebuilder = StripeRebuilder::new(&body, vec![1, 4]);
            let cells = rebuilder.rebuild(&Vec::from_iter(stripe.chunks(CELL).map(Bytes::copy_from_slice)));
            rebuilder.verify().ok().map(|()| cells.concat())
        };
        assert_eq!(rebuild(&stripe), Some([&stripe[CELL..2 * CELL], &parity[CELL..]].concat()));
        for at in [0, BYTES as usize, 3 * CELL - 1] {
            let mut corrupt = stripe.clone();
            corrupt[at] ^= 1;
            assert_eq!(rebuild(&corrupt), None, "byte {at}");
        }
    }
}
