//! Sends one shard's PG messages to other drives, in one batch per peer.
//!
//! The outbox queues PG ids rather than messages, and builds each message from the PG's state at
//! the moment of sending. A delayed message is therefore never out of date.
//!
//! After a batch with records, the next one waits until the peer acknowledges it. This works like
//! group commit: under load there are fewer, larger messages, and fewer WAL writes on the replica.
//! An urgent message, such as a reply, ends the wait.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::PgId;
use stria_env::{
    Env,
    sync::{Notify, race},
};

use crate::{
    peering::{DriveId, PeeringMessage, PgSeq},
    replica::SentAppend,
    rpc::{Append, PeerShard, PgMessage},
    shard::Shard,
    timeouts::{self, Clock},
};

/// Maximum number of messages in a batch.
const BATCH_MESSAGES_MAX: usize = 256;
/// No more PGs are added to a batch once its records have this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// Flow control: a replica gets no more records of a PG while this many bytes are unacknowledged.
const UNACKNOWLEDGED_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
struct PeerQueue {
    /// The PGs that may have a message for the peer. Each message is built from the PG's state when
    /// it is sent.
    pgs: BTreeSet<PgId>,
    /// One-off messages, which are queued as they are instead of being built from a PG's state.
    messages: Vec<(PgId, PgMessage)>,
    /// Whether a task is draining this queue.
    is_sending: bool,
    /// Notified to send the next batch without waiting any longer for the acknowledgement of the
    /// previous one.
    flush: Rc<Notify>,
}

/// The outgoing PG messages of one shard.
pub(crate) struct MessageQueues<E: Env> {
    shard: Rc<Shard<E>>,
    queues: RefCell<BTreeMap<PeerShard, PeerQueue>>,
}

impl<E: Env> MessageQueues<E> {
    pub(crate) fn new(shard: Rc<Shard<E>>) -> Self {
        Self { shard, queues: RefCell::default() }
    }

    /// Schedules the PG's pending messages and records for all other drives in its mapping.
    pub(crate) fn schedule_for_all_peers(self: &Rc<Self>, pg: PgId) {
        let replica = self.shard.replica(pg);
        let mapping = replica.mapping();
        let drives = mapping.acting.iter().chain(&mapping.last_acting).chain(&mapping.learners);
        for drive in drives.chain([&mapping.primary]).filter(|drive| **drive != self.shard.drive()) {
            if let Some(is_backfill_needed_for_quorum) = replica.sent.pending_for(&replica.peering, *drive) {
                self.enqueue(pg, *drive, is_backfill_needed_for_quorum, |queue| queue.pgs.extend([pg]));
            }
        }
    }

    /// Schedules the PG's pending message or records for `drive`, without batching delay.
    pub(crate) fn schedule_for_peer(self: &Rc<Self>, pg: PgId, drive: DriveId) {
        self.enqueue(pg, drive, true, |queue| queue.pgs.extend([pg]));
    }

    /// Sends a message once, without batching delay.
    pub(crate) fn send(self: &Rc<Self>, pg: PgId, drive: DriveId, message: PgMessage) {
        self.enqueue(pg, drive, true, |queue| queue.messages.push((pg, message)));
    }

    /// Asks the PG's primary to resume sending after the last local record.
    pub(crate) fn request_resend(self: &Rc<Self>, pg: PgId) {
        let replica = self.shard.replica(pg);
        let (primary, after) = (replica.mapping().primary, replica.peering.history().last());
        if primary != self.shard.drive() {
            self.send(pg, primary, PgMessage::AppendReject { epoch: replica.epoch(), after });
        }
    }

    /// Allows the next batch to be sent to the shard that owns `pg` on `drive`, because that shard
    /// has acknowledged records.
    pub(crate) fn on_acknowledged(&self, drive: DriveId, pg: PgId) {
        let Some(peer) = self.shard.peer(drive, pg) else { return };
        if let Some(queue) = self.queues.borrow().get(&peer) {
            queue.flush.notify_all();
        }
    }

    /// Resynchronizes with the peers whose connections were reopened, because messages in either
    /// direction may have been lost.
    pub(crate) fn resend_after_reconnects(self: &Rc<Self>) {
        for peer in self.shard.peers.take_reconnected_peers() {
            for pg in self.reset_send_state(peer) {
                self.schedule_for_peer(pg, peer.drive);
                if self.shard.replica(pg).mapping().primary == peer.drive {
                    self.request_resend(pg);
                }
            }
        }
    }

    fn enqueue(
        self: &Rc<Self>,
        pg: PgId,
        drive: DriveId,
        is_backfill_needed_for_quorum: bool,
        add: impl FnOnce(&mut PeerQueue),
    ) {
        let Some(peer) = self.shard.peer(drive, pg) else { return };
        let mut queues = self.queues.borrow_mut();
        let queue = queues.entry(peer).or_default();
        add(queue);
        if !queue.is_sending {
            queue.is_sending = true;
            self.shard.env.spawn(self.clone().drain(peer));
        } else if is_backfill_needed_for_quorum {
            queue.flush.notify_all();
        }
    }

    async fn drain(self: Rc<Self>, peer: PeerShard) {
        let flush = self.queues.borrow_mut().entry(peer).or_default().flush.clone();
        // A replica that is being backfilled sends no acknowledgements, so records sent to it must
        // not delay the next batch.
        let will_be_acknowledged = |(pg, message): &(PgId, PgMessage)| {
            matches!(message, PgMessage::Append(append) if !append.records.is_empty())
                && self.shard.replica(*pg).peering.progress().is_following(peer.drive)
        };
        loop {
            let flushed = flush.notified();
            let batch = self.next_batch(peer);
            if batch.is_empty() {
                return;
            }
            let awaits_acknowledgement = batch.iter().any(will_be_acknowledged);
            if self.shard.peers.send(peer, batch).await.is_err() {
                let pgs = self.reset_send_state(peer);
                self.shard.env.sleep_for(timeouts::SEND_RETRY).await;
                self.queues.borrow_mut().entry(peer).or_default().pgs.extend(pgs);
            } else if awaits_acknowledgement {
                race(flushed, self.shard.env.sleep_for(timeouts::APPEND_BATCHING)).await;
            }
        }
    }

    /// Forgets what was sent to `peer`, and returns the PGs that may have a message for it.
    /// Messages pass only between a primary and another drive.
    fn reset_send_state(&self, peer: PeerShard) -> Vec<PgId> {
        let ends = [self.shard.drive(), peer.drive];
        let shared = self.shard.replicas().filter(|(pg, replica)| {
            ends.contains(&replica.borrow().mapping().primary)
                && self.shard.peer(peer.drive, *pg) == Some(peer)
        });
        shared
            .inspect(|(_, replica)| replica.borrow_mut().sent.forget(peer.drive))
            .map(|(pg, _)| pg)
            .collect()
    }

    /// Builds the next batch. If it is empty, the queue is marked idle and the caller must stop.
    fn next_batch(&self, peer: PeerShard) -> Vec<(PgId, PgMessage)> {
        let mut queues = self.queues.borrow_mut();
        let queue = queues.entry(peer).or_default();
        let (mut batch, mut bytes) = (std::mem::take(&mut queue.messages), 0);
        for pg in std::mem::take(&mut queue.pgs) {
            if batch.len() >= BATCH_MESSAGES_MAX || bytes >= BATCH_BYTES {
                queue.pgs.insert(pg);
                continue;
            }
            let Some(message) = self.message_for(pg, peer.drive) else { continue };
            if let PgMessage::Append(Append { records, .. }) = &message {
                bytes += records.iter().map(Bytes::len).sum::<usize>();
                let replica = self.shard.replica(pg);
                if !records.is_empty() && replica.sent.pending_for(&replica.peering, peer.drive).is_some() {
                    queue.pgs.insert(pg);
                }
            }
            batch.push((pg, message));
        }
        if !queue.pgs.is_empty() {
            queue.flush.notify_all();
        }
        queue.is_sending = !batch.is_empty();
        batch
    }

    /// Returns the next message of a PG for `to`, or `None` if it has been sent everything.
    fn message_for(&self, pg: PgId, to: DriveId) -> Option<PgMessage> {
        let mut replica = self.shard.replica_mut(pg);
        let message = replica.peering.message_for(to)?;
        let PeeringMessage::Append { epoch, mut history, committed } = message else {
            let is_new = replica.sent.record_message(to, &message);
            return is_new.then_some(PgMessage::Peering(message));
        };
        if replica.mapping().learners.contains(&to) && self.shard.needs_repair(pg) {
            return None;
        }
        let (last, matched) = (history.last(), replica.peering.progress().matched(to));
        let previous = replica.sent.last_append(to);
        let is_matched = matched > 0 && history.contains(matched);
        let after = match previous {
            Some(sent) if sent.last == 0 || history.contains(sent.last) => sent.last,
            _ if is_matched => matched,
            // The replica's position is unknown, so probe with an empty append. If the replica
            // lacks records, it rejects the append and reports its position.
            _ => last,
        };
        let needs_probe = previous.is_some_and(|sent| sent.needs_probe);
        let log = self.shard.log.borrow();
        let is_throttled = is_matched && log.bytes_between(pg, matched, after) >= UNACKNOWLEDGED_BYTES_MAX;
        let is_up_to_date = previous.is_some_and(|sent| (sent.last, sent.committed) == (last, committed));
        if (is_up_to_date || is_throttled) && !needs_probe {
            return None;
        }
        // The history covers only the last few epochs. Records older than that cannot be sent even
        // if they are still in memory, and are treated as trimmed.
        let is_in_history =
            |records: &Vec<(PgSeq, Bytes)>| records.last().is_none_or(|(seq, _)| history.contains(*seq));
        let records = if is_throttled { Some(Vec::new()) } else { log.records_after(pg, after) };
        let Some(records) = records.filter(is_in_history) else {
            replica.sent.record_append(to, SentAppend { last, committed, needs_probe: false });
            return Some(PgMessage::LogTrimmed { epoch, committed });
        };
        let sent =
            SentAppend { last: records.last().map_or(after, |(seq, _)| *seq), committed, needs_probe: false };
        if records.is_empty() && previous == Some(sent) {
            // The protocol state already lists the next record, but the store has not created it
            // yet, so there is nothing to send.
            return None;
        }
        history.truncate(sent.last);
        replica.sent.record_append(to, sent);
        let records = records.into_iter().map(|(_, record)| record).collect();
        Some(PgMessage::Append(Append { epoch, history, committed, after, records }))
    }
}
