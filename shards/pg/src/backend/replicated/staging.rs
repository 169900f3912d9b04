//! Receives bodies from other drives and holds them until a record references them.
//!
//! A body is *streaming* while its chunks arrive, and *staged* once it is durable. A record claims
//! the staged body. The sender may crash at any point, so everything held here expires.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
    time::Duration,
};

use stria_base::DataId;
use stria_env::{
    Env,
    sync::{Notify, Permit, race},
};
use stria_placement::quorum;
use stria_store::{BodyWriter, ExtentBody, StoreError};

use super::BodyRelay;
use crate::{
    error::PgError,
    peering::DriveId,
    rpc::{Attachment, BodyHeader, Origin, UploadBody},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Maximum number of bodies that a shard copies from primaries ahead of their records. Further
/// bodies are fetched when their records arrive.
const PULLS_MAX: usize = 256;
/// A replica rejects a new body stream from a primary while this many bodies are streaming. It
/// copies the rejected body after the upload instead.
const STREAMS_MAX: usize = 32;

/// A body whose chunks are arriving.
struct InboundStream<E: Env> {
    writer: BodyWriter<E>,
    /// On the primary: forwards the chunks to the replicas.
    relay: Option<BodyRelay<E>>,
    /// The gateway to which the uploading client is connected. `None` on a replica, which receives
    /// the body from the primary.
    gateway: Option<Origin>,
}

struct StreamSlot<E: Env> {
    last_chunk_at: Duration,
    /// `None` while a chunk is being written.
    stream: Option<InboundStream<E>>,
}

struct StagedBody {
    body: ExtentBody,
    expires_at: Duration,
}

/// A body that the primary is relaying to this replica.
struct InboundRelay {
    primary: DriveId,
    /// When the relay counts as abandoned unless another chunk arrives.
    idle_at: Duration,
}

/// The bodies that one shard holds on behalf of other drives.
pub(crate) struct BodyStaging<E: Env> {
    shard: Rc<Shard<E>>,
    streams: RefCell<BTreeMap<DataId, StreamSlot<E>>>,
    relays: RefCell<BTreeMap<DataId, InboundRelay>>,
    pulls: RefCell<BTreeSet<DataId>>,
    staged: RefCell<BTreeMap<DataId, StagedBody>>,
    /// The last [`PULLS_MAX`] bodies whose records have arrived. A record can overtake the request
    /// to pull its body, which would then copy the body again and keep that until it expires.
    recorded: RefCell<VecDeque<DataId>>,
    /// Notified when a relay or a pull ends, successfully or not.
    transfer_ended: Notify,
    /// A graceful shutdown waits until this time, because a peer that recently read or uploaded a
    /// body here may send more requests for it.
    in_use_until: Cell<Duration>,
}

impl<E: Env> BodyStaging<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self {
            shard,
            streams: RefCell::default(),
            relays: RefCell::default(),
            pulls: RefCell::default(),
            staged: RefCell::default(),
            recorded: RefCell::default(),
            transfer_ended: Notify::default(),
            in_use_until: Cell::default(),
        }
    }

    /// On the primary: starts to relay a body to the healthy replicas that its gateway does not
    /// feed. See [`BodyRelay::start`].
    pub(crate) fn start_relay(&self, header: BodyHeader) -> Option<BodyRelay<E>> {
        let shard = &self.shard;
        let mut targets =
            shard.map().mapping(header.pg).filter(|it| it.primary == shard.drive())?.acting.clone();
        let is_needed = quorum::write(targets.len()) > 1 + usize::from(header.fed_by_gateway.is_some());
        targets.retain(|drive| {
            *drive != shard.drive() && Some(*drive) != header.fed_by_gateway && shard.is_healthy(*drive)
        });
        BodyRelay::start(&shard.view, header, targets, is_needed)
    }

    /// On the primary: starts to receive a body that a client sends to `gateway`.
    pub(crate) fn begin_upload(&self, gateway: Origin, header: BodyHeader) -> Result<(), PgError> {
        if !self.shard.is_serving(header.pg) {
            return Err(PgError::NotPrimary);
        }
        self.open_stream(header, self.start_relay(header), Some(gateway));
        Ok(())
    }

    /// On the primary: stores a body that consists of one chunk.
    pub(crate) async fn upload(
        &self,
        gateway: Origin,
        request: UploadBody,
        chunk: Attachment<E::Buf>,
    ) -> Result<Box<ExtentBody>, PgError> {
        self.begin_upload(gateway, request.header)?;
        self.finish_body(request.header.id, chunk, request.checksum).await
    }

    /// On a replica: starts to receive a body that the primary or a gateway relays. A replica that
    /// is being backfilled rejects it, because the backfill copies the body.
    pub(crate) fn begin_relay(&self, sender: Origin, header: BodyHeader) -> Result<(), PgError> {
        let replica = self.shard.find_replica(header.pg)?.borrow();
        let primary = replica.mapping().primary;
        if sender != Origin::Drive(primary) && header.fed_by_gateway != Some(self.shard.drive()) {
            return Err(PgError::EpochMismatch);
        }
        if !replica.peering.is_complete() || replica.is_recovering() {
            return Err(PgError::Incomplete);
        }
        if self.streams.borrow().len() >= STREAMS_MAX {
            return Err(PgError::Busy);
        }
        let idle_at = self.shard.env.now() + timeouts::RELAY_IDLE;
        self.relays.borrow_mut().insert(header.id, InboundRelay { primary, idle_at });
        self.open_stream(header, None, None);
        Ok(())
    }

    /// Appends a chunk to a streaming body. After an error the body is discarded.
    pub(crate) async fn write_chunk(&self, id: DataId, chunk: Attachment<E::Buf>) -> Result<(), PgError> {
        let stream = self.streams.borrow_mut().get_mut(&id).and_then(|slot| slot.stream.take());
        let mut stream = stream.ok_or(PgError::UnknownBody)?;
        if let Some(relay) = self.relays.borrow_mut().get_mut(&id) {
            relay.idle_at = self.shard.env.now() + timeouts::RELAY_IDLE;
        }
        if let Some(relay) = &stream.relay {
            relay.push(&chunk).await;
        }
        let written = match reserve_write(&self.shard, &chunk).await {
            Ok(permit) => write_chunk(&self.shard, &mut stream.writer, chunk, Some(permit)).await,
            Err(error) => Err(error),
        };
        let mut streams = self.streams.borrow_mut();
        // During the write, the body may have been aborted (its slot is gone) or restarted (its
        // slot holds a new stream). In both cases this stream is discarded below.
        if let Some(slot) = streams.get_mut(&id).filter(|slot| slot.stream.is_none()) {
            if written.is_ok() {
                *slot = StreamSlot { last_chunk_at: self.shard.env.now(), stream: Some(stream) };
                return Ok(());
            }
            streams.remove(&id);
        }
        drop(streams);
        self.discard(Some(stream));
        Err(written.err().map_or(PgError::UnknownBody, PgError::Store))
    }

    /// Appends the `last` chunk unless it is empty, makes the body durable, and holds it until a
    /// record references it. A body that does not match the sender's `checksum` is discarded.
    pub(crate) async fn finish_body(
        &self,
        id: DataId,
        last: Attachment<E::Buf>,
        checksum: u32,
    ) -> Result<Box<ExtentBody>, PgError> {
        if !last.is_empty() {
            self.write_chunk(id, last).await.inspect_err(|_| self.end_relay(id))?;
        }
        let stream = self.streams.borrow_mut().remove(&id).and_then(|slot| slot.stream);
        let is_relayed = self.relays.borrow().contains_key(&id);
        if !is_relayed {
            self.record_body_access_by_peer();
        }
        let finished = match stream {
            Some(stream) if stream.writer.checksums().summary() != checksum => {
                tracing::warn!(
                    body = format_args!("{:032x}", id.0),
                    "an object's body was corrupted in transit; discarding it"
                );
                self.discard(Some(stream));
                Err(PgError::ChecksumMismatch)
            }
            Some(InboundStream { writer, relay, .. }) => {
                relay.into_iter().for_each(|relay| relay.finish(writer.checksums()));
                finish_writer(&self.shard, writer).await.map_err(PgError::Store)
            }
            None => Err(PgError::UnknownBody),
        };
        if let Ok(body) = &finished {
            if is_relayed && !self.relays.borrow().contains_key(&id) {
                // The relay was aborted during the flush, when there was nothing to free yet.
                self.shard.store().release(body.extents.clone());
                return Err(PgError::UnknownBody);
            }
            self.stage(body.clone());
        }
        self.end_relay(id);
        finished.map(Box::new)
    }

    /// Frees a partly or fully received body that no record will reference.
    pub(crate) async fn abort_body(&self, id: DataId) {
        let stream = self.streams.borrow_mut().remove(&id).and_then(|slot| slot.stream);
        let extents = match stream {
            Some(stream) => stream.writer.abort().await,
            None => {
                self.staged.borrow_mut().remove(&id).map(|staged| staged.body.extents).unwrap_or_default()
            }
        };
        self.shard.store().release(extents);
        self.end_relay(id);
    }

    /// Holds a durable body until a record claims it or it expires.
    pub(crate) fn stage(&self, body: ExtentBody) {
        let expires_at = self.shard.env.now() + timeouts::PEER_RESOURCE_TTL;
        let duplicate = self.staged.borrow_mut().insert(body.id, StagedBody { body, expires_at });
        self.shard.store().release(duplicate.map(|staged| staged.body.extents).unwrap_or_default());
    }

    /// Takes ownership of the copy of `body` that was received ahead of its record, if there is
    /// one.
    pub(crate) fn claim(&self, body: &ExtentBody) -> Option<ExtentBody> {
        self.is_staged(body)
            .then(|| self.staged.borrow_mut().remove(&body.id))
            .flatten()
            .map(|staged| staged.body)
    }

    /// Like [`Self::claim`], but first waits for any transfer of the body to this drive to end.
    pub(super) async fn wait_for_staged_body(&self, body: &ExtentBody) -> Option<ExtentBody> {
        self.recorded.borrow_mut().truncate(PULLS_MAX - 1);
        self.recorded.borrow_mut().push_front(body.id);
        loop {
            let transfer_ended = self.transfer_ended.notified();
            let (claimed, relay_time) = (self.claim(body), self.relay_time_left(body.id));
            if claimed.is_some() || relay_time.is_none() && !self.pulls.borrow().contains(&body.id) {
                return claimed;
            }
            race(transfer_ended, self.shard.env.sleep_for(relay_time.unwrap_or(timeouts::RELAY_IDLE))).await;
        }
    }

    /// Waits until the primary is no longer streaming the body here, and returns whether the caller
    /// must still copy (pull) it from the primary. If so, the caller must call [`Self::end_pull`]
    /// afterwards.
    pub(super) async fn begin_pull_if_missing(&self, body: &ExtentBody) -> Result<bool, PgError> {
        loop {
            let transfer_ended = self.transfer_ended.notified();
            let Some(relay_time) = self.relay_time_left(body.id) else { break };
            race(transfer_ended, self.shard.env.sleep_for(relay_time)).await;
        }
        if self.is_staged(body) || self.recorded.borrow().contains(&body.id) {
            return Ok(false);
        }
        let mut pulls = self.pulls.borrow_mut();
        if pulls.len() >= PULLS_MAX { Err(PgError::Busy) } else { Ok(pulls.insert(body.id)) }
    }

    /// Records that copying body `id` from the primary has ended. A successful `copy` is held until
    /// its record arrives.
    pub(super) fn end_pull(&self, id: DataId, copy: Option<ExtentBody>) {
        self.pulls.borrow_mut().remove(&id);
        copy.into_iter().for_each(|body| self.stage(body));
        self.transfer_ended.notify_all();
    }

    /// Stops waiting for the bodies that `drive` was streaming here, because it went down.
    pub(crate) fn on_drive_down(&self, drive: DriveId) {
        self.relays.borrow_mut().retain(|_, relay| relay.primary != drive);
        self.transfer_ended.notify_all();
    }

    /// Records that a peer has just read or uploaded a local body, which briefly delays a graceful
    /// shutdown.
    pub(crate) fn record_body_access_by_peer(&self) {
        self.in_use_until.set(self.shard.env.now() + timeouts::SHUTDOWN_READ_GRACE);
    }

    /// Whether a gateway or another drive is uploading to this shard or reading from it.
    pub(crate) fn is_in_use_by_peers(&self) -> bool {
        let now = self.shard.env.now();
        let is_upload = |stream: &InboundStream<E>| {
            stream.gateway.is_some_and(|origin| self.shard.is_participating(origin))
        };
        let is_active = |slot: &StreamSlot<E>| {
            slot.stream.as_ref().is_none_or(is_upload)
                && now < slot.last_chunk_at + timeouts::SHUTDOWN_UPLOAD_IDLE
        };
        now < self.in_use_until.get() || self.streams.borrow().values().any(is_active)
    }

    /// Frees the bodies whose senders have abandoned them.
    pub(crate) fn expire(&self, now: Duration) {
        self.streams.borrow_mut().retain(|_, slot| {
            let is_live = now < slot.last_chunk_at + timeouts::PEER_RESOURCE_TTL;
            self.discard(slot.stream.take_if(|_| !is_live));
            is_live
        });
        // Keep an idle relay's entry for as long as its partial body is kept, because a late chunk
        // resumes the relay.
        self.relays.borrow_mut().retain(|_, relay| now < relay.idle_at + timeouts::PEER_RESOURCE_TTL);
        self.staged.borrow_mut().retain(|_, staged| {
            let is_live = now < staged.expires_at;
            if !is_live {
                self.shard.store().release(std::mem::take(&mut staged.body.extents));
            }
            is_live
        });
    }

    fn open_stream(&self, header: BodyHeader, relay: Option<BodyRelay<E>>, gateway: Option<Origin>) {
        let writer = BodyWriter::new(self.shard.engine.volumes().clone(), header.id, header.length);
        let stream = Some(InboundStream { writer, relay, gateway });
        let slot = StreamSlot { last_chunk_at: self.shard.env.now(), stream };
        let duplicate = self.streams.borrow_mut().insert(header.id, slot);
        self.discard(duplicate.and_then(|slot| slot.stream));
    }

    /// Frees the extents of an unfinished body in the background.
    fn discard(&self, stream: Option<InboundStream<E>>) {
        let Some(stream) = stream else { return };
        let shard = self.shard.clone();
        self.shard.env.spawn(async move { shard.store().release(stream.writer.abort().await) });
    }

    /// Whether a fully received body with the same id and length is held here. The checksums must
    /// match too if both bodies use the same block size.
    fn is_staged(&self, body: &ExtentBody) -> bool {
        self.staged.borrow().get(&body.id).is_some_and(|StagedBody { body: staged, .. }| {
            staged.bytes == body.bytes && (staged.block_log2 != body.block_log2 || staged.crcs == body.crcs)
        })
    }

    /// Returns how much longer to wait for the primary's next chunk of body `id`, or `None` if the
    /// primary is not streaming it or has timed out.
    fn relay_time_left(&self, id: DataId) -> Option<Duration> {
        let idle_at = self.relays.borrow().get(&id)?.idle_at;
        idle_at.checked_sub(self.shard.env.now()).filter(|left| !left.is_zero())
    }

    fn end_relay(&self, id: DataId) {
        if self.relays.borrow_mut().remove(&id).is_some() {
            self.transfer_ended.notify_all();
        }
    }
}

/// Waits until the drive may write a chunk that has been sent to it, but no longer than its sender.
pub(crate) async fn reserve_write<E: Env>(shard: &Shard<E>, chunk: &[u8]) -> Result<Permit, StoreError> {
    let permit = shard.write_budget.take_within(&shard.env, chunk.len() as u64, timeouts::DATA_RPC).await;
    permit.ok_or(StoreError::NoBuffer)
}

/// Appends a chunk to a body, allocating extents as needed. `permit` lasts as long as the write.
pub(crate) async fn write_chunk<E: Env>(
    shard: &Shard<E>,
    writer: &mut BodyWriter<E>,
    chunk: Attachment<E::Buf>,
    permit: Option<Permit>,
) -> Result<(), StoreError> {
    while writer.remaining_bytes() < chunk.len() as u64 {
        writer.add_extents(shard.store().allocate(writer.next_allocation_bytes()).await?.extents);
    }
    let (buffer, crcs) = chunk.into_buffer(&shard.env).await;
    writer.push_chunk(buffer, crcs, permit).await
}

/// Makes a body durable and releases the extents that it does not use.
pub(crate) async fn finish_writer<E: Env>(
    shard: &Shard<E>,
    writer: BodyWriter<E>,
) -> Result<ExtentBody, StoreError> {
    let (finished, unused) = match writer.finish().await {
        Ok((body, unused)) => (Ok(body), unused),
        Err((error, extents)) => (Err(error), extents),
    };
    shard.store().release(unused);
    finished
}
