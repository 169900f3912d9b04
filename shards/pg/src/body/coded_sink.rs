//! Writes a new body as erasure-coded fragments: open, stream, seal.
//!
//! The layout is opened at the primary while the cells are already streaming to their holders. The
//! fragments are sealed only once the open has committed. The call that puts the body's row then
//! commits the layout.

use std::rc::Rc;

use stria_base::{BucketId, DataId, PgId};
use stria_engine::{
    EngineError,
    calls::{LayoutLocator, OpenLayout},
    layout::FragmentSet,
};
use stria_env::{
    Env,
    sync::{Either, Permit, Receiver, oneshot, race},
};
use stria_erasure::Encoder;
use stria_placement::{Drive, DriveId, ErasureProfile, coded_body_id};
use stria_store::{BlockChecksums, NewBody, SpaceLevel};

use crate::{
    PgClient,
    fragments::{
        FragmentStreams, new_data_id,
        placement::{add_full_holders, choose_holders, is_write_quorum},
    },
    rpc::Scratch,
    timeouts::{self, Clock},
};

/// The fragments that must be durable for a write to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FragmentsRequired {
    /// `k` and half of the parity, with `k` left after the loss of any failure domain.
    Quorum,
    /// All `k + m`, but none on a bypassed drive, as long as that leaves a quorum.
    AllButBypassed,
    /// All `k + m`.
    All,
}

/// Returns the drives that a new body with the cluster's profile gets if none of them is full.
/// `random` is the result of [`new_data_id`] from which its id is made.
#[must_use]
pub fn holders_of_new_body<E: Env>(pg_client: &PgClient<E>, random: DataId) -> Vec<DriveId> {
    let Some(client) = pg_client.client() else { return Vec::new() };
    let topology = client.view.topology().clone();
    let map = client.view.map();
    let Some(profile) = map.erasure_profile() else { return Vec::new() };
    choose_holders(&map, &topology, coded_body_id(random), profile, |_| false).into_iter().flatten().collect()
}

/// The place, the length and the code of a new coded body.
#[derive(Clone, Copy)]
pub(crate) struct CodedShape {
    pub(crate) pg: PgId,
    pub(crate) bucket: BucketId,
    pub(crate) length: u64,
    pub(crate) profile: ErasureProfile,
    pub(crate) cell_log2: u8,
    /// The space that each holder and replica needs.
    pub(crate) space: SpaceLevel,
}

/// A coded body that is being written. Dropping it cancels the write.
pub(crate) struct CodedSink<E: Env> {
    guard: WriteGuard<E>,
    length: u64,
    encoder: Encoder<Scratch<E::Buf>>,
    checksums: BlockChecksums,
    _memory: Permit,
}

/// Cancels an unfinished write when it is dropped.
struct WriteGuard<E: Env> {
    pg_client: PgClient<E>,
    locator: LayoutLocator,
    streams: Rc<FragmentStreams<E>>,
    /// The outcome of the open. `None` once it has been taken.
    opened: Option<Receiver<Result<(), EngineError>>>,
    was_opened: bool,
    is_sealed: bool,
}

impl<E: Env> Drop for WriteGuard<E> {
    fn drop(&mut self) {
        if self.is_sealed {
            return;
        }
        self.streams.abort();
        let (pg_client, locator, opened) = (self.pg_client.clone(), self.locator, self.opened.take());
        let was_opened = self.was_opened;
        self.pg_client.env().spawn(async move {
            // A cancellation that overtook the open would find nothing to cancel.
            let is_open_known = match opened {
                Some(opened) => !matches!(opened.await, None | Some(Err(EngineError::Unreachable))),
                None => was_opened,
            };
            pg_client.cancel_layout(locator, None);
            if !is_open_known {
                // The open may still be waiting at the primary, but not for longer than this.
                pg_client.env().sleep_for(timeouts::call(0)).await;
                pg_client.cancel_layout(locator, None);
            }
        });
    }
}

impl<E: Env> CodedSink<E> {
    /// Starts a body. Returns `None` if too few holders are up, or if other coded writes keep the
    /// core's memory for them busy.
    pub(crate) async fn start(
        pg_client: &PgClient<E>,
        shape: CodedShape,
        required: FragmentsRequired,
    ) -> Option<Self> {
        let CodedShape { pg, bucket, length, profile, cell_log2, space } = shape;
        let (client, env) = (&pg_client.client()?.fragments, pg_client.env());
        let memory = client.write_memory.take(FragmentStreams::<E>::memory_bytes(profile.parity, cell_log2));
        let Either::First(_memory) = race(memory, env.sleep_for(timeouts::CODED_WRITE_MEMORY)).await else {
            return None;
        };
        let locator = LayoutLocator { pg, body: coded_body_id(new_data_id(env)) };
        let topology = client.view.topology().clone();
        let mut holders = choose_holders(&client.view.map(), &topology, locator.body, profile, |drive| {
            client.is_full(drive)
        });
        let omits_bypassed = required == FragmentsRequired::AllButBypassed;
        let is_omitted = |drive: &Drive| omits_bypassed && drive.space.is_bypassed;
        if space == SpaceLevel::Packs {
            add_full_holders(&client.view.map(), &topology, locator.body, &mut holders, is_omitted);
        }
        let omitted = client.view.map().storage_drives().filter(|(_, drive)| is_omitted(drive)).count();
        let fragments_min = holders.iter().flatten().count().max(holders.len().saturating_sub(omitted));
        let set = client.new_fragments(profile.data, cell_log2, &holders);
        let is_enough = move |set: &FragmentSet| {
            is_write_quorum(topology.domains(), set)
                && (required == FragmentsRequired::Quorum || set.fragments().count() >= fragments_min)
        };
        if !is_enough(&set) {
            return None;
        }
        let open = OpenLayout {
            locator,
            bucket,
            bytes: length,
            expected: None,
            pending: client.pending(set.clone()),
            space,
        };
        let ((sender, opened), caller) = (oneshot(), pg_client.clone());
        env.spawn(async move { sender.send(caller.call(locator.pg, open).await) });
        let streams = FragmentStreams::new(client, locator, set, length, space, is_enough);
        Some(Self {
            guard: WriteGuard {
                pg_client: pg_client.clone(),
                locator,
                streams,
                opened: Some(opened),
                was_opened: false,
                is_sealed: false,
            },
            length,
            encoder: Encoder::new(length, profile.data, profile.parity, cell_log2),
            checksums: BlockChecksums::for_coded_body(locator.body, length),
            _memory,
        })
    }

    /// Returns the id of the body.
    pub(crate) fn id(&self) -> DataId {
        self.guard.locator.body
    }

    /// Encodes and sends the next bytes. Unless they end the body, they are a multiple of 4 KiB.
    pub(crate) async fn push(&mut self, buffer: E::Buf) -> Result<(), EngineError> {
        let client = self.guard.pg_client.client().expect("only a cluster has fragments");
        let mut chunk = client.view.peers.attachments().admit(buffer);
        chunk.add_to(&mut self.checksums);
        self.guard.streams.encode(&mut self.encoder, chunk).await
    }

    /// Makes enough fragments durable, so that a row may reference the body.
    pub(crate) async fn finish(mut self) -> Result<NewBody, EngineError> {
        assert!(self.encoder.is_complete(), "a coded body has the length that was announced");
        let opened = self.guard.opened.take().expect("only `finish` and `drop` take it");
        opened.await.ok_or(EngineError::Unreachable)??;
        self.guard.was_opened = true;
        let sealed = Some(self.guard.streams.seal().await?);
        self.guard.is_sealed = true;
        Ok(NewBody::Coded { body: Box::new(self.checksums.into_coded_body(self.length)), sealed })
    }
}
