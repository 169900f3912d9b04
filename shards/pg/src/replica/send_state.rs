//! Tracks the messages and records that a replica has sent to each peer in the current epoch, to
//! avoid sending them twice.

use std::collections::BTreeMap;

use crate::peering::{DriveId, PeeringMessage, PeeringState, PgSeq};

/// The log position and commit point that the primary last sent to one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SentAppend {
    /// The last record that was sent.
    pub(crate) last: PgSeq,
    pub(crate) committed: PgSeq,
    /// Whether to send an append even without new records. A replica that has missed earlier ones
    /// rejects it, and names the position from which to resume.
    pub(crate) needs_probe: bool,
}

#[derive(Default)]
pub(crate) struct SendState {
    appends: BTreeMap<DriveId, SentAppend>,
    /// The last message sent to each peer, not counting appends.
    messages: BTreeMap<DriveId, PeeringMessage>,
}

impl SendState {
    pub(crate) fn last_append(&self, to: DriveId) -> Option<SentAppend> {
        self.appends.get(&to).copied()
    }

    pub(crate) fn record_append(&mut self, to: DriveId, append: SentAppend) {
        self.appends.insert(to, append);
    }

    /// Records that `message` is being sent to `to`. Returns false if it equals the previous
    /// message to that drive, and so need not be sent.
    pub(crate) fn record_message(&mut self, to: DriveId, message: &PeeringMessage) -> bool {
        let is_new = self.messages.get(&to) != Some(message);
        if is_new {
            self.messages.insert(to, message.clone());
        }
        is_new
    }

    /// Causes the last reply to `to` to be sent again.
    pub(crate) fn schedule_reply_resend(&mut self, to: DriveId) {
        self.messages.remove(&to);
    }

    /// Forgets everything sent to `to`, because some of it may have been lost.
    pub(crate) fn forget(&mut self, to: DriveId) {
        self.appends.remove(&to);
        self.messages.remove(&to);
    }

    /// Returns `None` if there is nothing to send to `to`, and otherwise whether it is urgent.
    ///
    /// New records are not urgent and may be batched. A new commit point alone is no reason to
    /// send: it travels with the next records, or with the next tick.
    pub(crate) fn pending_for(&self, peering: &PeeringState, to: DriveId) -> Option<bool> {
        if peering.progress().replicates_to(to) {
            let sent = self.appends.get(&to);
            let is_backfill_needed_for_quorum = sent.is_none_or(|sent| sent.needs_probe);
            let has_records = sent.is_some_and(|sent| sent.last != peering.history().last());
            return (is_backfill_needed_for_quorum || has_records).then_some(is_backfill_needed_for_quorum);
        }
        let message = peering.message_for(to)?;
        (self.messages.get(&to) != Some(&message)).then_some(true)
    }

    /// Returns the replicas that have not been sent the current commit point.
    pub(crate) fn peers_with_stale_commit_point(&self, peering: &PeeringState) -> Vec<DriveId> {
        let is_stale = |(to, sent): &(&DriveId, &SentAppend)| {
            peering.progress().replicates_to(**to) && sent.committed != peering.visible()
        };
        self.appends.iter().filter(is_stale).map(|(to, _)| *to).collect()
    }

    /// Schedules each `Fence` for retransmission and, if `probe` is set, a probe of every replica
    /// that has not acknowledged all records. Returns whether anything was scheduled.
    pub(crate) fn retransmit(&mut self, peering: &PeeringState, probe: bool) -> bool {
        let before = self.messages.len();
        self.messages.retain(|_, message| !matches!(message, PeeringMessage::Fence { .. }));
        let mut is_scheduled = self.messages.len() < before;
        for (to, sent) in &mut self.appends {
            if probe && peering.progress().matched(*to) != peering.history().last() {
                (sent.needs_probe, is_scheduled) = (true, true);
            }
        }
        is_scheduled
    }
}
