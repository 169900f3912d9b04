//! The body back end that keeps a full copy on every replica.
//!
//! A replica writes a row only after it has the row's body. The body gets there in the first of
//! three ways that works:
//!
//! 1. **Relay.** The primary forwards the chunks of a body while the client sends
//!    them ([`BodyRelay`]). A replica that cannot keep up is dropped from the relay.
//! 2. **Pull.** Before it creates the record, the primary asks each replica to pull the body, and
//!    waits for a quorum. For a relayed body this only waits for the relay to finish.
//! 3. **Fetch.** A replica that applies a record without having its body fetches the body then.
//!    This stalls the later records of the PG, which is why the other two ways exist.
//!
//! The receiver of a streamed body compares the block checksums that it computes for its drive with
//! the sender's. A body that is pulled or fetched is verified when the sender reads it, and each
//! chunk has a checksum for the transfer. A body that waits for its record is *staged*
//! ([`BodyStaging`]), and is freed if no record comes.

mod intact_copy;
mod pins;
mod relay;
mod replica_reads;
mod staging;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{DataId, MIB, PgId, VolumeId, checksum::crc32c};
use stria_env::{
    Disk, Env, IoBuf,
    disk::BLOCK_BYTES,
    sync::{Either, Notify, Permit, race},
};
use stria_placement::quorum;
use stria_store::{
    BodyWriter, ExtentBody, NewBody, SUPERBLOCK_OFFSETS, StoreError, VolumeRange, read_blocks, read_extents,
};

pub(crate) use self::{
    pins::{HeldPins, RemotePin},
    relay::BodyRelay,
    replica_reads::{ReplicaReads, locate_copy, other_replicas, read_row_for_peer},
    staging::{BodyStaging, reserve_write, write_chunk},
};
use super::{BodyBackend, BodyLocation, BodyOwnerRow};
use crate::{
    error::{PgError, ReplicationError, RpcError},
    peering::{DriveId, epoch_of},
    replica::ConsecutiveFailures,
    rpc::{
        AbortBody, Attachment, FetchLog, FetchRows, PullBody, ReadBlocks, ReadBody, ReadDestination,
        RemoteBody, TransferBudget,
    },
    shard::Shard,
    timeouts::{self, Clock},
};

/// Largest part of a body in one request or response, in bytes.
pub(crate) const CHUNK_BYTES: u64 = MIB;
/// The size of each of the two budgets for copies of bodies, in bytes.
const COPY_BUDGET_BYTES: u64 = crate::memory_limits::COPY_BYTES / 2;
/// Number of failed attempts to read a drive's copy of a body after which that copy is treated as
/// lost.
const READ_ATTEMPTS_MAX: u32 = 5;
/// The number of times that the check of a drive reads each copy of its superblock.
const DRIVE_CHECK_READS: usize = 8;
/// The number of times that a new placeholder is queued for repair. The first may precede its row.
const PLACEHOLDER_CHECKS: u32 = 5;

/// Counts the responses to the primary's requests that the replicas copy (pull) one body.
#[derive(Default)]
struct BodyPullProgress {
    pending: Cell<usize>,
    /// Number of other replicas that have stored the body and have acknowledged a record of the
    /// current epoch.
    stored: Cell<usize>,
    /// The reason why a replica cannot store the body.
    error: Cell<Option<StoreError>>,
    changed: Notify,
}

/// Copies large bodies between the replicas of one shard's PGs.
pub(crate) struct ReplicatedBackend<E: Env> {
    shard: Rc<Shard<E>>,
    staging: Rc<BodyStaging<E>>,
    /// One budget for bodies below [`CHUNK_BYTES`] and one for the rest, so that small bodies do
    /// not wait behind long copies.
    copy_budgets: [TransferBudget; 2],
    /// For each PG: how often the body of the next record to apply was unreadable on the drive that
    /// sent the record.
    unreadable: RefCell<BTreeMap<PgId, ConsecutiveFailures>>,
}

fn first_volume(body: &ExtentBody) -> VolumeId {
    body.extents.first().map_or(VolumeId(0), |extent| extent.volume)
}

fn corruption_error(id: DataId, volume: VolumeId) -> ReplicationError {
    StoreError::Corrupt { id, block: 0, volume }.into()
}

fn new_extent_body(body: ExtentBody) -> NewBody {
    NewBody::Extents(Box::new(body))
}

impl<E: Env> BodyBackend for ReplicatedBackend<E> {
    async fn write(&self, pg: PgId, body: &ExtentBody) -> Result<(), StoreError> {
        let Ok(replica) = self.shard.find_replica(pg) else { return Ok(()) };
        let tally = Rc::new(BodyPullProgress::default());
        let needed = {
            let (replica, own) = (replica.borrow(), self.shard.drive());
            let mapping = replica.mapping();
            if mapping.primary != own {
                return Ok(());
            }
            // Lagging replicas are skipped: they would hold the body for a long time before they
            // reach the record that references it.
            let is_target =
                |drive: &&DriveId| **drive != own && replica.peering.progress().is_caught_up(**drive);
            for drive in mapping.acting.iter().filter(is_target) {
                tally.pending.set(tally.pending.get() + 1);
                self.shard.env.spawn(request_pull(
                    self.shard.clone(),
                    *drive,
                    pg,
                    body.clone(),
                    tally.clone(),
                ));
            }
            quorum::write(mapping.acting.len()) - 1
        };
        loop {
            let changed = tally.changed.notified();
            if tally.stored.get() >= needed {
                return Ok(());
            }
            if tally.pending.get() == 0 {
                return tally.error.take().map_or(Ok(()), Err);
            }
            changed.await;
        }
    }

    fn free_replica_copies(&self, pg: PgId, id: DataId) {
        let acting = self.shard.replica(pg).mapping().acting.clone();
        for drive in acting.into_iter().filter(|drive| *drive != self.shard.drive()) {
            let shard = self.shard.clone();
            // Errors are ignored: if the request is lost, the replica frees its copy after a
            // timeout.
            self.shard.env.spawn(async move { drop(shard.call(drive, pg, AbortBody { id }).await) });
        }
    }

    async fn copy_from_previous_primary(
        &self,
        from: DriveId,
        body: &ExtentBody,
    ) -> Result<ExtentBody, ReplicationError> {
        self.copy(from, body).await
    }

    async fn copy_body_for_record(
        &self,
        row: BodyOwnerRow<'_>,
        body: &ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError> {
        if let Some(staged) = self.staging.wait_for_staged_body(body).await {
            return Ok(Some(new_extent_body(staged)));
        }
        let fetched = self.fetch(row, body).await;
        if matches!(fetched, Ok(None)) {
            self.check_replacement_is_committed(row).await?;
        }
        let is_lost = fetched.as_ref().is_err_and(ReplicationError::is_corrupt)
            && self.unreadable.borrow_mut().entry(row.pg).or_default().count_failure_at(row.seq)
                >= READ_ATTEMPTS_MAX;
        if is_lost { self.copy_body_from_any_replica(row, body.clone()).await.map(Some) } else { fetched }
    }

    async fn copy_body_for_backfill(
        &self,
        row: BodyOwnerRow<'_>,
        body: ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError> {
        match self.fetch(row, &body).await {
            Err(error) if error.is_corrupt() => self.copy_body_from_any_replica(row, body).await.map(Some),
            fetched => fetched,
        }
    }

    async fn copy_body_from_any_replica(
        &self,
        row: BodyOwnerRow<'_>,
        lost: ExtentBody,
    ) -> Result<NewBody, ReplicationError> {
        if let Some(body) = self.copy_body_from_local_row(row, lost.id).await? {
            return Ok(body);
        }
        let BodyOwnerRow { pg, key, .. } = row;
        let mut others: BTreeSet<DriveId> = {
            let replica = self.shard.replica(pg);
            replica.mapping().acting.iter().chain(&replica.mapping().last_acting).copied().collect()
        };
        others.retain(|drive| *drive != row.drive && *drive != self.shard.drive());
        for drive in others {
            match self.copy_current_body(BodyOwnerRow { drive, ..row }, lost.id).await {
                Ok(Some(body)) => return Ok(body),
                Err(error @ ReplicationError::Store(StoreError::Full { .. } | StoreError::NoBuffer)) => {
                    return Err(error);
                }
                // A replica that is up may well have the body, although it has not responded.
                Err(
                    error @ ReplicationError::Rpc(
                        RpcError::NotSent | RpcError::NoResponse | RpcError::Rejected(PgError::Busy),
                    ),
                ) if self.shard.is_reachable(drive) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        // A placeholder counts as a replica. A drive that is failing may come back intact, so the
        // body is lost only if it is unreadable between two checks that the drive passes.
        self.check_drive(row.drive, first_volume(&lost)).await?;
        if let Some(body) = self.copy_current_body(row, lost.id).await? {
            return Ok(body);
        }
        self.check_drive(row.drive, first_volume(&lost)).await?;
        self.shard.env.spawn(repair_placeholder(self.shard.clone(), pg, key.into()));
        let key = String::from_utf8_lossy(key);
        tracing::warn!(
            pg = pg.0,
            ?key,
            "no replica can read this object's body; storing a placeholder, so reads of the object will fail"
        );
        let extents = self.shard.store().allocate(lost.bytes).await?.extents;
        Ok(new_extent_body(BodyLocation::Local.applied_to(ExtentBody { extents, ..lost })))
    }
}

/// Has the placeholder of a row repaired, in case its source or an unreachable replica recovers.
async fn repair_placeholder<E: Env>(shard: Rc<Shard<E>>, pg: PgId, key: Box<[u8]>) {
    for check in 0..PLACEHOLDER_CHECKS {
        shard.env.sleep_for(timeouts::BODY_REPAIR_RETRY * 4_u32.pow(check)).await;
        shard.store().request_body_check(pg, &key);
    }
}

async fn request_pull<E: Env>(
    shard: Rc<Shard<E>>,
    drive: DriveId,
    pg: PgId,
    body: ExtentBody,
    tally: Rc<BodyPullProgress>,
) {
    let timeout = timeouts::call(body.bytes);
    match shard.call_within(drive, pg, PullBody { body: Box::new(body) }, timeout).await {
        Ok(()) if shard.replica(pg).peering.progress().is_following(drive) => {
            tally.stored.set(tally.stored.get() + 1);
        }
        Err(RpcError::Rejected(PgError::Store(
            error @ (StoreError::Corrupt { .. } | StoreError::Io { .. } | StoreError::Full { .. }),
        ))) => tally.error.set(Some(error)),
        _ => {}
    }
    tally.pending.set(tally.pending.get() - 1);
    tally.changed.notify_all();
}

impl<E: Env> ReplicatedBackend<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>, staging: Rc<BodyStaging<E>>) -> Self {
        let budget = |_| TransferBudget::new(COPY_BUDGET_BYTES);
        Self { shard, staging, copy_budgets: std::array::from_fn(budget), unreadable: RefCell::default() }
    }

    /// On a replica: handles [`PullBody`] by copying the body from the primary `from` and holding
    /// it until its record arrives.
    pub(crate) async fn pull_body_from_primary(
        &self,
        from: DriveId,
        body: &ExtentBody,
    ) -> Result<(), PgError> {
        if !self.staging.begin_pull_if_missing(body).await? {
            return Ok(());
        }
        let copied = self.copy(from, body).await;
        self.staging.end_pull(body.id, copied.as_ref().ok().cloned());
        Ok(copied.map(drop)?)
    }

    /// Reads up to one chunk of a body from the local drive. Handles [`ReadBody`].
    pub(crate) async fn read_local(
        &self,
        body: &ExtentBody,
        offset: u64,
        bytes: u64,
    ) -> Result<Bytes, PgError> {
        if offset >= body.bytes || bytes == 0 {
            return Err(PgError::UnknownBody);
        }
        let _permit = self.reserve_read(bytes.min(body.bytes).min(CHUNK_BYTES), &mut None).await?;
        let mut attempts = 1;
        loop {
            let buffer_freed = self.shard.env.buf_returned();
            match read_extents(self.shard.engine.volumes(), body, offset, bytes.min(CHUNK_BYTES)).await {
                Err(StoreError::NoBuffer) => buffer_freed.await,
                // Even rare errors would make every copy of a large body fail.
                Err(StoreError::Io { .. }) if attempts < READ_ATTEMPTS_MAX => attempts += 1,
                read => return Ok(read?),
            }
        }
    }

    /// Reads a range of a volume of this shard without verifying it, if possible into the buffer
    /// `destination` of the reader. Handles `ReadBlocks`.
    pub(crate) async fn read_blocks(
        &self,
        range: VolumeRange,
        mut destination: Option<ReadDestination<E::Buf>>,
    ) -> Result<Bytes, PgError> {
        let volumes = self.shard.engine.volumes();
        let is_inside = range.offset.saturating_add(range.bytes) <= volumes.disk(range.volume)?.len_bytes();
        if !is_inside
            || !range.offset.is_multiple_of(BLOCK_BYTES)
            || !(1..=CHUNK_BYTES).contains(&range.bytes)
        {
            return Err(PgError::UnknownBody);
        }
        let _permit = self.reserve_read(range.bytes, &mut destination).await?;
        let destination = destination.filter(|it| it.buffer.capacity() as u64 >= range.bytes);
        if let Some(ReadDestination { buffer, charge: _charge }) = destination {
            return Ok(read_blocks(volumes, range, Some(buffer)).await?);
        }
        loop {
            let buffer_freed = self.shard.env.buf_returned();
            match read_blocks(volumes, range, None).await {
                Err(StoreError::NoBuffer) => buffer_freed.await,
                read => return Ok(self.shard.peers.attachments().admit_read(read?)),
            }
        }
    }

    /// Waits until the drive may read `bytes` more, but no longer than any reader does. The
    /// `destination` is freed once the reader may have turned to another drive.
    async fn reserve_read(
        &self,
        bytes: u64,
        destination: &mut Option<ReadDestination<E::Buf>>,
    ) -> Result<Permit, PgError> {
        let env = &self.shard.env;
        let mut taking = pin!(self.shard.read_budget.take_within(env, bytes, timeouts::BODY_READ_RPC));
        let permit = match race(&mut taking, async { env.sleep_for(timeouts::REPLICA_READ).await }).await {
            Either::First(permit) => permit,
            Either::Second(()) => {
                *destination = None;
                taking.await
            }
        };
        permit.ok_or(PgError::Busy)
    }

    /// Reads between 1 and `bytes` bytes at `offset` of a body on `drive`, verified by that drive.
    async fn read_chunk(
        &self,
        drive: DriveId,
        body: &ExtentBody,
        offset: u64,
        bytes: u64,
    ) -> Result<Attachment<E::Buf>, ReplicationError> {
        let read = if drive == self.shard.drive() {
            // Copy the bytes to release the I/O buffer. A caller that writes them needs a second
            // buffer, and could deadlock if it waited for that while holding the first.
            let read = self.read_local(body, offset, bytes).await;
            read.map(|bytes| Attachment::from(Bytes::copy_from_slice(&bytes))).map_err(RpcError::Rejected)
        } else {
            let body = Box::new(BodyLocation::Local.applied_to(body.clone()));
            self.read_remote(drive, ReadBody { body, offset, bytes }).await
        };
        match read {
            Ok(chunk) if chunk.is_empty() => Err(RpcError::NoResponse.into()),
            Err(RpcError::Rejected(PgError::Store(error @ StoreError::Io { .. }))) => {
                Err(ReplicationError::UnreadableSource(error))
            }
            read => Ok(read?),
        }
    }

    async fn read_remote(&self, drive: DriveId, request: ReadBody) -> Result<Attachment<E::Buf>, RpcError> {
        // Any shard of the peer can read any volume. Using the volume id in place of a PG id
        // spreads the reads over the peer's shards.
        let peer = self.shard.peer(drive, PgId(first_volume(&request.body).0)).ok_or(RpcError::NotSent)?;
        let (read, chunk) =
            self.shard.peers.call_bulk(peer, request, Attachment::default(), timeouts::BODY_READ_RPC).await?;
        if crc32c(&chunk) != read.crc {
            tracing::warn!(
                peer = self.shard.describe_drive(drive),
                "a chunk of an object's body was corrupted in transit; discarding it"
            );
            return Err(RpcError::NoResponse);
        }
        Ok(chunk)
    }

    /// Copies the body of a row from `row.drive`. Returns `None` if the row has been overwritten or
    /// deleted there.
    ///
    /// That drive does not pin the body, so it may move or free the extents during the copy, which
    /// causes a checksum mismatch. The row is then fetched again to find out whether the body was
    /// moved (the copy is retried), was replaced, or is really corrupt.
    async fn fetch(
        &self,
        row: BodyOwnerRow<'_>,
        body: &ExtentBody,
    ) -> Result<Option<NewBody>, ReplicationError> {
        let mut location = body.clone();
        loop {
            match self.copy(row.drive, &location).await {
                Err(error) if error.is_corrupt() => {}
                copied => return Ok(Some(new_extent_body(copied?))),
            }
            let request = FetchRows { pg: row.pg, keys: vec![row.key.into()] };
            let fetched = self.shard.call(row.drive, row.pg, request).await?;
            if fetched.as_of.ok_or(ReplicationError::UncommittedRows)? < row.seq {
                // The sending drive has not applied this record yet, so it cannot have moved or
                // replaced the body. The checksum mismatch therefore means that the body is
                // corrupt.
                return Err(corruption_error(body.id, first_volume(&location)));
            }
            match fetched.rows.into_iter().next().map(|row| row.body) {
                Some(RemoteBody::Extents(current)) if current.id == body.id => {
                    if current.extents == location.extents {
                        return Err(corruption_error(body.id, first_volume(&current)));
                    }
                    location = *current;
                }
                _ => return Ok(None),
            }
        }
    }

    /// Fails if the record that has replaced `row` on its drive may still be rolled back. That
    /// drive may expose uncommitted rows until the PG is active, and then trims the replaced
    /// record.
    async fn check_replacement_is_committed(&self, row: BodyOwnerRow<'_>) -> Result<(), RpcError> {
        let BodyOwnerRow { drive, pg, seq, .. } = row;
        let epoch = self.shard.replica(pg).epoch();
        let is_active = epoch_of(self.shard.replica(pg).peering.committed()) == epoch;
        // The request also fails if that drive is in a newer epoch.
        match self.shard.call(drive, pg, FetchLog { pg, epoch, after: seq - 1 }).await {
            Err(RpcError::Rejected(PgError::LogTrimmed)) if is_active => Ok(()),
            fetched => fetched.map(drop),
        }
    }

    /// Copies the body `id` from wherever `row.drive` has it now. Returns `None` if its row has
    /// another body there, or if the body is unreadable.
    async fn copy_current_body(
        &self,
        row: BodyOwnerRow<'_>,
        id: DataId,
    ) -> Result<Option<NewBody>, ReplicationError> {
        let request = FetchRows { pg: row.pg, keys: vec![row.key.into()] };
        let fetched = self.shard.call(row.drive, row.pg, request).await?;
        match fetched.rows.into_iter().next().map(|row| row.body) {
            Some(RemoteBody::Inline(found, bytes)) if found == id => Ok(Some(NewBody::Inline { id, bytes })),
            Some(RemoteBody::Extents(body)) if body.id == id => match self.copy(row.drive, &body).await {
                Err(error) if error.is_corrupt() => Ok(None),
                copied => Ok(Some(new_extent_body(copied?))),
            },
            _ => Ok(None),
        }
    }

    /// Fails unless the device of `volume` on `drive` is reliable. Bad sectors may make some copies
    /// of its superblock unreadable, but not all of them, and none only at times.
    async fn check_drive(&self, drive: DriveId, volume: VolumeId) -> Result<(), RpcError> {
        let peer = self.shard.peer(drive, PgId(volume.0)).ok_or(RpcError::NotSent)?;
        let mut successes = [0; SUPERBLOCK_OFFSETS.len()];
        for (offset, count) in SUPERBLOCK_OFFSETS.into_iter().zip(&mut successes) {
            for _ in 0..DRIVE_CHECK_READS {
                let request = ReadBlocks(VolumeRange { volume, offset, bytes: BLOCK_BYTES });
                let read =
                    self.shard.peers.call_bulk(peer, request, Attachment::default(), timeouts::DATA_RPC);
                match read.await {
                    Ok(_) => *count += 1,
                    Err(RpcError::Rejected(PgError::Store(StoreError::Io { .. }))) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let is_consistent = successes.iter().all(|count| [0, DRIVE_CHECK_READS].contains(count));
        let is_reliable = is_consistent && successes.contains(&DRIVE_CHECK_READS);
        if is_reliable { Ok(()) } else { Err(RpcError::Rejected(PgError::Busy)) }
    }

    /// Copies a body from `from`, which may be this drive, into newly allocated extents.
    async fn copy(&self, from: DriveId, body: &ExtentBody) -> Result<ExtentBody, ReplicationError> {
        let budget = &self.copy_budgets[usize::from(body.bytes >= CHUNK_BYTES)];
        let _memory = budget.take(body.bytes.min(CHUNK_BYTES)).await;
        let mut writer = BodyWriter::new(self.shard.engine.volumes().clone(), body.id, Some(body.bytes));
        let written: Result<(), ReplicationError> = async {
            let mut offset = 0;
            while offset < body.bytes {
                let chunk = self.read_chunk(from, body, offset, CHUNK_BYTES).await?;
                offset += chunk.len() as u64;
                staging::write_chunk(&self.shard, &mut writer, chunk, None).await?;
            }
            Ok(())
        }
        .await;
        if let Err(error) = written {
            self.shard.store().release(writer.abort().await);
            return Err(error);
        }
        Ok(staging::finish_writer(&self.shard, writer).await?)
    }

    /// Copies the body `id` if the local row of the same key still references it and can be read.
    async fn copy_body_from_local_row(
        &self,
        row: BodyOwnerRow<'_>,
        id: DataId,
    ) -> Result<Option<NewBody>, ReplicationError> {
        let store = self.shard.store();
        let local = match read_row_for_peer(store, row.pg, row.key.into()).await?.map(|row| row.body) {
            Some(RemoteBody::Inline(own, bytes)) if own == id => {
                return Ok(Some(NewBody::Inline { id, bytes }));
            }
            Some(RemoteBody::Extents(local)) if local.id == id => local,
            _ => return Ok(None),
        };
        // The pin keeps the extents from being reused if defragmentation moves the body.
        store.pin(id);
        let mut copied = Ok(None);
        // Retry, because a drive's read errors can be transient.
        for _ in 0..READ_ATTEMPTS_MAX {
            copied = match self.copy(self.shard.drive(), &local).await {
                Err(error) if error.is_corrupt() => continue,
                copied => copied.map(|body| Some(new_extent_body(body))),
            };
            break;
        }
        store.unpin(id);
        copied
    }
}
