//! Dispatches the messages and requests of gateways and other drives to the components of this
//! shard.

use std::{rc::Rc, sync::Arc, task::Context};

use stria_base::{PgId, checksum::crc32c};
use stria_engine::{Reply, calls::FoundBody};
use stria_env::{Env, sync::Sender};

use super::{DataPlane, listing};
use crate::{
    backend::BodyLocation,
    error::{DeliveryFailure, PgError},
    fragments::{check_fragments, check_layouts},
    peering::{DriveId, PeeringMessage},
    recovery::would_decrease_wal_seq,
    repair::digest_rows,
    replica::SentAppend,
    rpc::{
        AbortBody, Append, Attachment, AwaitInSync, BeginRelay, BeginUpload, CheckBody, CheckFragments,
        CheckLayouts, ChunkRead, CompareReplicas, DeleteFragments, DigestRows, Echo, ExecuteCall, FetchLog,
        FetchRows, FinishBody, FreezeCredit, GetErasureReport, GetLogEnds, GetUsage, GrantCredit,
        HoldStandbyPins, IsClean, IsHeld, ListChangedKeys, ListKeys, ListOnHost, LocateBody, Origin,
        PgMessage, ProbeFragments, PullBody, ReadBlocks, ReadBody, ReadFragment, ReadWithoutQuorum,
        ReleaseFragments, ReleasePins, RenewLeases, RenewPins, ReportFragmentDamage, Request, RequestLimit,
        ReserveRebuildRate, Response, Resync, RunOnShard, SealFragment, Service, UploadBody, Verification,
        WriteChunk, WriteFragment, reject, respond,
    },
    shard::ClusterOptions,
};

impl<E: Env> Service<E::Buf> for DataPlane<E> {
    fn on_messages(&self, from: DriveId, messages: Vec<(PgId, PgMessage)>) {
        let is_ack = |(_, message): &&(PgId, PgMessage)| {
            matches!(message, PgMessage::Peering(PeeringMessage::Appended { .. }))
        };
        let acknowledged = messages.iter().find(is_ack).map(|(pg, _)| *pg);
        let is_registered = self.shard.is_registered();
        for (pg, message) in messages {
            if self.shard.find_replica(pg).is_ok() && is_registered {
                on_message(self, pg, from, message);
            }
        }
        if let Some(pg) = acknowledged {
            self.outbox.on_acknowledged(from, pg);
            self.shard.signals.acknowledged.notify_all();
        }
    }

    fn on_request(
        self: Rc<Self>,
        from: Origin,
        request: Request,
        attachment: Attachment<E::Buf>,
        respond_to: Sender<Response>,
        context: &mut Context<'_>,
    ) {
        let env = self.shard.env.clone();
        if !matches!(request, Request::RenewLeases(_)) {
            self.requests_received.set(self.requests_received.get() + 1);
        }
        let serves_client = matches!(
            request,
            Request::ExecuteCall(_)
                | Request::BeginUpload(_)
                | Request::UploadBody(_)
                | Request::ListOnHost(_)
        );
        let is_removed = matches!(from, Origin::Drive(drive) if self.shard.is_removed(drive));
        if is_removed || serves_client && !self.shard.is_participating(from) {
            return respond_to.send(reject(PgError::SenderExcluded));
        }
        // Calls have a task of their own, which is much smaller than that of the other requests.
        match request {
            Request::ExecuteCall(request) => {
                let is_read_only = request.call.is_read_only();
                let mut task = Box::pin(async move {
                    respond_to.send(respond::<ExecuteCall>(on_execute_call(&self, request).await));
                });
                if !is_read_only || task.as_mut().poll(context).is_pending() {
                    env.spawn(task);
                }
            }
            request => env.spawn(async move {
                respond_to.send(on_body_request(&self, from, request, attachment).await);
            }),
        }
    }
}

/// Handles the requests with which gateways and drives read and write bodies for their clients.
async fn on_body_request<E: Env>(
    plane: &DataPlane<E>,
    from: Origin,
    request: Request,
    attachment: Attachment<E::Buf>,
) -> Response {
    match request {
        Request::ReadBlocks(ReadBlocks(range)) => {
            plane.staging.record_body_access_by_peer();
            let read = plane.backend.read_blocks(range, attachment.into_destination()).await;
            read.map_or_else(reject, |blocks| respond::<ReadBlocks>(Ok(())).with_attachment(blocks))
        }
        Request::ReadFragment(request) => {
            plane.holder.read(&request, attachment.into_destination()).await.map_or_else(reject, |piece| {
                let crc = (request.verification == Verification::HolderAndTransfer).then(|| crc32c(&piece));
                respond::<ReadFragment>(Ok(crc)).with_attachment(piece)
            })
        }
        Request::ReleasePins(request) => {
            plane.pins.release(request).await;
            respond::<ReleasePins>(Ok(()))
        }
        Request::BeginUpload(BeginUpload(header)) => {
            respond::<BeginUpload>(plane.staging.begin_upload(from, header))
        }
        Request::UploadBody(request) => {
            respond::<UploadBody>(plane.staging.upload(from, request, attachment).await)
        }
        Request::BeginRelay(BeginRelay(header)) => {
            respond::<BeginRelay>(plane.staging.begin_relay(from, header))
        }
        Request::WriteChunk(WriteChunk { id }) => {
            respond::<WriteChunk>(plane.staging.write_chunk(id, attachment).await)
        }
        Request::FinishBody(FinishBody { id, checksum }) => {
            respond::<FinishBody>(plane.staging.finish_body(id, attachment, checksum).await)
        }
        Request::WriteFragment(request) => {
            respond::<WriteFragment>(plane.holder.write(from, request, attachment).await)
        }
        Request::SealFragment(request) => respond::<SealFragment>(plane.holder.seal(request).await),
        // Boxed, so that the rare requests do not enlarge the task of every chunk.
        request => Box::pin(on_client_request(plane, from, request)).await,
    }
}

/// Handles the other requests that a gateway may send.
async fn on_client_request<E: Env>(plane: &DataPlane<E>, from: Origin, request: Request) -> Response {
    match request {
        Request::FetchRows(request) => respond::<FetchRows>(plane.source.fetch_rows(from, request).await),
        Request::ReadWithoutQuorum(request) => {
            let pg = request.pg;
            let reply = plane.executor.read_without_quorum(request).await;
            respond::<ReadWithoutQuorum>(reply.map(|reply| prepare_reply(plane, pg, reply)))
        }
        Request::ListOnHost(ListOnHost(list)) => {
            respond::<ListOnHost>(Ok(listing::merge_own_shards(&plane.client.view, &list).await))
        }
        Request::LocateBody(request) => respond::<LocateBody>(plane.reads.locate_body(request).await),
        Request::HoldStandbyPins(HoldStandbyPins { pins }) => {
            pins.into_iter().for_each(|pin| plane.pins.hold_standby(pin));
            respond::<HoldStandbyPins>(Ok(()))
        }
        Request::RenewPins(RenewPins { pins }) => {
            plane.pins.renew(&pins);
            respond::<RenewPins>(Ok(()))
        }
        Request::AbortBody(AbortBody { id }) => {
            plane.staging.abort_body(id).await;
            respond::<AbortBody>(Ok(()))
        }
        Request::CheckBody(CheckBody { pg, keys }) => {
            keys.iter().for_each(|key| plane.shard.store().request_body_check(pg, key));
            respond::<CheckBody>(Ok(()))
        }
        Request::ReleaseFragments(ReleaseFragments(ids)) => {
            plane.collector.release(ids);
            respond::<ReleaseFragments>(Ok(()))
        }
        Request::RequestLimit(RequestLimit(request)) => {
            respond::<RequestLimit>(Ok(plane.limits.coordinate(request).await))
        }
        Request::Echo(Echo(padding)) => respond::<Echo>(Ok(padding)),
        Request::GetUsage(request) => respond::<GetUsage>(Ok(plane.limits.report_usage(request))),
        Request::RunOnShard(RunOnShard { incarnation, call }) => {
            let is_own_gateway = from == Origin::Gateway(plane.shard.peers.transport().process());
            if !is_own_gateway || incarnation != plane.shard.options.incarnation {
                return reject(PgError::WrongShard);
            }
            respond::<RunOnShard>(Ok(Box::new(call.run(&plane.shard.engine).await)))
        }
        request => match from {
            Origin::Drive(drive) if plane.shard.is_registered() => {
                on_drive_request(plane, drive, request).await
            }
            Origin::Drive(_) => reject(PgError::Busy),
            Origin::Gateway(_) => reject(PgError::SenderExcluded),
        },
    }
}

/// Handles the requests about replication, recovery, repair and limits, which only drives send.
async fn on_drive_request<E: Env>(plane: &DataPlane<E>, from: DriveId, request: Request) -> Response {
    match request {
        Request::RenewLeases(request) => {
            respond::<RenewLeases>(Ok(plane.leases.grant_leases(from, &request)))
        }
        Request::AwaitInSync(request) => {
            respond::<AwaitInSync>(plane.in_sync.wait_for_earlier_primary(request).await)
        }
        Request::FetchLog(request) => respond::<FetchLog>(plane.source.fetch_log(request)),
        Request::ListKeys(request) => respond::<ListKeys>(plane.source.list_keys(from, request).await),
        Request::ListChangedKeys(request) => {
            respond::<ListChangedKeys>(plane.source.list_changed_keys(from, &request))
        }
        Request::GetLogEnds(request) => respond::<GetLogEnds>(Ok(plane.tails.log_ends(&request))),
        Request::IsClean(request) => respond::<IsClean>(plane.strays.on_is_clean(from, request)),
        Request::ReadBody(request) => on_read_body(plane, from, request).await,
        Request::PullBody(PullBody { body }) => {
            respond::<PullBody>(plane.backend.pull_body_from_primary(from, &body).await)
        }
        Request::CompareReplicas(CompareReplicas { pgs }) => {
            plane.anti_entropy.on_request(pgs);
            respond::<CompareReplicas>(Ok(()))
        }
        Request::DigestRows(request) => respond::<DigestRows>(digest_rows(&plane.shard, request).await),
        Request::Resync(request) => respond::<Resync>(plane.anti_entropy.on_resync(from, request)),
        Request::ProbeFragments(ProbeFragments(ids)) => {
            respond::<ProbeFragments>(plane.holder.probe(ids).await)
        }
        Request::DeleteFragments(DeleteFragments(ids)) => {
            plane.collector.on_confirmed(from, ids);
            respond::<DeleteFragments>(Ok(()))
        }
        Request::CheckFragments(request) => {
            respond::<CheckFragments>(check_fragments(&plane.shard, &plane.in_sync, request).await)
        }
        Request::CheckLayouts(request) => respond::<CheckLayouts>(check_layouts(&plane.shard, request).await),
        Request::ReportFragmentDamage(request) => {
            plane.layouts.on_damage_report(request.pg, from);
            respond::<ReportFragmentDamage>(Ok(()))
        }
        Request::ReserveRebuildRate(request) => {
            respond::<ReserveRebuildRate>(plane.holder.reserve_rate(&request).await)
        }
        Request::FreezeCredit(request) => respond::<FreezeCredit>(Ok(plane.limits.freeze(request).await)),
        Request::GrantCredit(request) => {
            plane.limits.grant(request).await;
            respond::<GrantCredit>(Ok(()))
        }
        Request::IsHeld(IsHeld(id)) => {
            respond::<IsHeld>(Ok(plane.executor.hold_gate.is_drained(&plane.shard.map(), id)))
        }
        Request::GetErasureReport(_) => respond::<GetErasureReport>(Ok(plane.layouts.report())),
        _ => unreachable!("the callers handle the other requests"),
    }
}

/// Reads a chunk of a local body for the drive `from`, which copies it.
async fn on_read_body<E: Env>(plane: &DataPlane<E>, from: DriveId, request: ReadBody) -> Response {
    plane.source.note_body_read(from);
    plane.staging.record_body_access_by_peer();
    let read = plane.backend.read_local(&request.body, request.offset, request.bytes).await;
    read.map_or_else(reject, |chunk| {
        let response = respond::<ReadBody>(Ok(ChunkRead { crc: crc32c(&chunk) }));
        response.with_attachment(plane.shard.peers.attachments().admit_read(chunk))
    })
}

/// Executes a call that a gateway or another drive has forwarded. A large body of the call was
/// uploaded to this drive beforehand, or is still on a previous primary.
async fn on_execute_call<E: Env>(
    plane: &DataPlane<E>,
    ExecuteCall { pgs, mut call }: ExecuteCall,
) -> Result<Box<Reply>, PgError> {
    let mut claimed = None;
    if let Some(body) = call.extent_body_mut() {
        claimed = plane.staging.claim(body);
        match &claimed {
            Some(staged) => body.clone_from(staged),
            None if BodyLocation::of(body) == BodyLocation::Remote(plane.shard.drive()) => {
                return Err(PgError::UnknownBody);
            }
            None => {}
        }
    }
    match plane.executor.execute(&pgs, *call).await {
        Ok(reply) => Ok(prepare_reply(plane, pgs[0], reply)),
        Err(DeliveryFailure::WrongShard) => {
            // This drive is not the primary any more. Keep the uploaded body, because the new
            // primary copies it from here when the call is retried.
            claimed.into_iter().for_each(|body| plane.staging.stage(body));
            Err(PgError::NotPrimary)
        }
        Err(DeliveryFailure::Unreachable) => Err(PgError::OutcomeUnknown),
    }
}

/// Prepares a reply for a caller outside this shard, which is granted its pin.
fn prepare_reply<E: Env>(plane: &DataPlane<E>, pg: PgId, mut reply: Reply) -> Box<Reply> {
    reply.pin().into_iter().for_each(|pin| plane.pins.grant(pg, pin));
    mark_reply_as_remote(&plane.shard.options, &mut reply);
    Box::new(reply)
}

/// Marks the body and the pin in a reply as belonging to this drive, which is remote to the caller.
fn mark_reply_as_remote(options: &ClusterOptions, reply: &mut Reply) {
    let body = match reply {
        Reply::Lookup(Ok(found)) | Reply::LookupAsOf(Ok(found)) | Reply::LookupOnReplica(Ok(found)) => {
            (found.pin_drive, found.pin_incarnation) = (options.drive.0, options.incarnation);
            &mut found.body
        }
        Reply::FindPart(Ok(found)) => &mut found.body,
        _ => return,
    };
    if let FoundBody::Extents(body) = body {
        BodyLocation::Remote(options.drive).assign_to(Arc::make_mut(body));
    }
}

fn on_message<E: Env>(plane: &DataPlane<E>, pg: PgId, from: DriveId, message: PgMessage) {
    let shard = &plane.shard;
    match message {
        // This gets no reply, or primaries of different epochs would exchange `Fence`s endlessly.
        PgMessage::Peering(PeeringMessage::Fence { epoch, .. }) | PgMessage::Append(Append { epoch, .. })
            if epoch > shard.replica(pg).epoch() =>
        {
            shard.replica_mut(pg).missed_epoch = Some(epoch);
        }
        PgMessage::Peering(message) => {
            if matches!(message, PeeringMessage::Fence { .. }) {
                // If this `Fence` is a retransmission, our reply was lost, so send the reply again.
                shard.replica_mut(pg).sent.schedule_reply_resend(from);
            }
            let writes = shard.replica_mut(pg).peering.on_message(from, &message);
            plane.applier.apply(pg, writes);
        }
        PgMessage::Append(append) => on_append(plane, pg, from, append),
        PgMessage::AppendReject { epoch, after } if shard.is_current(pg, epoch) => {
            let resumed = SentAppend { last: after, committed: 0, needs_probe: true };
            // The replica may have missed a `Fence` too.
            shard.replica_mut(pg).sent.forget(from);
            shard.replica_mut(pg).sent.record_append(from, resumed);
            shard.activity.mark_unsettled(pg);
            plane.outbox.schedule_for_peer(pg, from);
        }
        PgMessage::LogTrimmed { epoch, committed } if shard.is_current(pg, epoch) => {
            plane.recovery.request_backfill(pg, from, committed);
        }
        PgMessage::SpaceLevel(level) => {
            shard.peer(from, pg).into_iter().for_each(|peer| plane.space.on_peer_space_level(peer, level))
        }
        PgMessage::HoldStandbyPin(pin) => plane.pins.hold_standby(pin),
        PgMessage::ReleaseStandbyPin(pin) => plane.pins.release_standby(pin),
        PgMessage::AppendReject { .. } | PgMessage::LogTrimmed { .. } => {}
    }
}

/// On a replica: accepts the primary's append. If it does not fit onto the local log, requests the
/// missing records or a backfill instead.
fn on_append<E: Env>(plane: &DataPlane<E>, pg: PgId, from: DriveId, append: Append) {
    let Append { epoch, history, committed, after, records } = append;
    if !records.is_empty() {
        plane.space.announce_space_level(pg, from);
    }
    let mut replica = plane.shard.replica_mut(pg);
    if replica.epoch() != epoch || replica.mapping().primary != from || replica.is_recovering() {
        return;
    }
    let (common, last) = (replica.peering.history().last_common(&history), replica.peering.history().last());
    if common != last && common == history.last() && common > 0 {
        // The local log already extends past this append, so the append is a duplicate or our
        // acknowledgement was lost: acknowledge again. Only a later append can show whether the
        // extra local records match the primary's log.
        replica.sent.schedule_reply_resend(from);
        return plane.outbox.schedule_for_peer(pg, from);
    }
    // Local records that diverge from the primary's log can be rolled back only if their rows are
    // not visible yet and the new records have higher sequence numbers. Otherwise a backfill is
    // needed.
    let cannot_roll_back = common != last
        && (common < plane.shard.store().commit_limit(pg)
            || common >= after && would_decrease_wal_seq(last, common, &records));
    // If the next record repeatedly fails for lack of space, the replica never reaches later
    // deletions that would free space. A backfill applies deletions first. It is safe because a
    // quorum has already committed records beyond the end of the local log.
    let is_stuck_out_of_space = replica.is_stuck_out_of_space() && committed > last;
    if plane.recovery.awaits_resync_from(pg, from) {
        drop(replica);
        return plane.recovery.request_backfill(pg, from, committed);
    }
    if !replica.peering.is_complete() || cannot_roll_back || is_stuck_out_of_space {
        drop(replica);
        return plane.recovery.request_backfill(pg, from, committed);
    }
    let has_gap = common < after;
    if (has_gap || !records.is_empty()) && !plane.applier.admit_append(pg, from, epoch, common) {
        return;
    }
    if has_gap {
        replica.sent.schedule_reply_resend(from);
        return plane.outbox.send(pg, from, PgMessage::AppendReject { epoch, after: common });
    }
    let writes = replica.peering.on_message(from, &PeeringMessage::Append { epoch, history, committed });
    if writes.is_empty() {
        // The append has no new records, so no flush will trigger an acknowledgement. Repeat the
        // previous acknowledgement in case it was lost.
        replica.sent.schedule_reply_resend(from);
    }
    drop(replica);
    plane.applier.apply_with_records(pg, writes, from, &records);
}
