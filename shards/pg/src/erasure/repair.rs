//! Writes the new fragments of one body, in the same steps as an upload: open, stream, seal,
//! commit.
//!
//! A fragment that only has to move is copied. A lost one is computed by decoding and encoding the
//! whole body, which is verified against the layout's checksum before anything is sealed. An old
//! fragment stays in its slot until its replacement is durable.

use std::{collections::BTreeMap, rc::Rc};

use stria_base::VolumeId;
use stria_engine::{
    EngineError,
    calls::{CommitLayout, OpenLayout},
    layout::{Fragment, FragmentSet},
};
use stria_env::{Env, sync::join_all};
use stria_erasure::Encoder;
use stria_store::{BlockChecksums, StoreError};

use super::{ErasureMaintenance, survey::CodedLayout};
use crate::{
    error::{PgError, RpcError},
    fragments::{
        FragmentReader, FragmentStreams, holder_of,
        placement::{RepairPlan, Urgency},
    },
    rpc::{Attachment, FragmentDamage, ReserveRebuildRate, Verification},
    timeouts,
};

impl<E: Env> ErasureMaintenance<E> {
    /// Carries out `plan` and updates `body`. The fragments in `damaged` are read only as a last
    /// resort.
    pub(super) async fn repair(
        &self,
        body: &mut CodedLayout,
        plan: &RepairPlan,
        damaged: &BTreeMap<Fragment, FragmentDamage>,
    ) -> Result<(), EngineError> {
        let (client, locator) = (&self.plane.fragments, body.locator);
        let new = client.new_fragments(body.set.data, body.set.cell_log2, &plan.holders);
        if plan.urgency != Urgency::Rebuild(0) {
            self.wait_for_holders(body, &new).await?;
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
        let streams = FragmentStreams::new(client, locator, new.clone(), body.layout.bytes, |set| {
            set.fragments().next().is_some()
        });
        let written = async {
            let (bucket, bytes, expected) = (body.layout.bucket, body.layout.bytes, Some(body.set.clone()));
            self.router
                .call(
                    locator.pg,
                    OpenLayout { locator, bucket, bytes, expected, pending: client.pending(new.clone()) },
                )
                .await?;
            match plan.urgency {
                Urgency::Rebuild(_) => rebuild(body, &reader, &streams).await?,
                Urgency::Evacuate | Urgency::Rebalance => copy(body, &new, &reader, &streams).await?,
            }
            let sealed = streams.seal().await?;
            self.router.call(locator.pg, CommitLayout { locator, pending: new.clone(), sealed }).await?;
            Ok(new.masked(sealed))
        };
        let sealed = written.await.inspect_err(|_: &EngineError| {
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

    /// Waits until the holders of `new` may each receive a fragment within their rebalance rates.
    ///
    /// # Errors
    /// `Full` if a fragment would take the space that one of them keeps for clients.
    async fn wait_for_holders(&self, body: &CodedLayout, new: &FragmentSet) -> Result<(), StoreError> {
        let holders = new.fragments().filter_map(|fragment| holder_of(&self.shard, fragment));
        let requests = holders.map(|holder| {
            let is_replacement = body.set.fragments().any(|old| old.drive == holder.drive.0);
            let request = ReserveRebuildRate { bytes: body.fragment_bytes(), is_replacement };
            self.shard.peers.call(holder, request, timeouts::FAST_RPC)
        });
        let mut pause_ns = 0;
        for response in join_all(requests).await {
            match response {
                Err(RpcError::Rejected(PgError::Store(error))) => return Err(error),
                response => pause_ns = pause_ns.max(response.unwrap_or(0)),
            }
        }
        self.shard.env.sleep(pause_ns).await;
        Ok(())
    }
}

/// Decodes the body stripe by stripe, and streams the cells of the new fragments.
async fn rebuild<E: Env>(
    body: &CodedLayout,
    reader: &FragmentReader<E>,
    streams: &Rc<FragmentStreams<E>>,
) -> Result<(), EngineError> {
    let (id, bytes, stripe_bytes) = (body.locator.body, body.layout.bytes, reader.striping.stripe_bytes());
    let mut encoder = Encoder::new(bytes, body.set.data, body.set.parity(), body.set.cell_log2);
    let mut checksums = BlockChecksums::for_coded_body(id, bytes);
    for start in (0..bytes).step_by(stripe_bytes as usize) {
        for piece in reader.read(start..bytes.min(start + stripe_bytes)).await? {
            let mut piece = Attachment::from(piece);
            piece.add_to(&mut checksums);
            streams.encode(&mut encoder, piece).await?;
        }
    }
    if checksums.into_coded_body(bytes).checksum() != body.layout.checksum {
        tracing::error!(
            pg = body.locator.pg.0,
            body = format_args!("{:032x}", id.0),
            "a decoded body does not match its checksum; not rebuilding it"
        );
        return Err(StoreError::Corrupt { id, block: 0, volume: VolumeId(0) }.into());
    }
    Ok(())
}

/// Streams the old fragment of each slot that has a fragment in `new`.
async fn copy<E: Env>(
    body: &CodedLayout,
    new: &FragmentSet,
    reader: &FragmentReader<E>,
    streams: &Rc<FragmentStreams<E>>,
) -> Result<(), EngineError> {
    let (bytes, cell_bytes) = (body.fragment_bytes(), 1 << body.set.cell_log2);
    for start in (0..bytes).step_by(cell_bytes as usize) {
        let slots = (0..new.slots.len()).filter(|index| new.slots[*index].is_some());
        let reads = slots.map(async |index| {
            let piece = reader.read_fragment(index, start..bytes.min(start + cell_bytes)).await?;
            Some((index, Attachment::from(piece)))
        });
        let pieces: Option<Vec<_>> = join_all(reads).await.into_iter().collect();
        streams.write(pieces.ok_or(EngineError::TooFewFragments)?).await?;
    }
    Ok(())
}
