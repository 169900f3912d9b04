//! Peering with replicas that have discarded the tail of their WAL.
//!
//! Recovery cannot tell a torn write from an acknowledged frame that was corrupted afterwards. A
//! replica that discards a tail may therefore lack records that were committed with its vote. Until
//! it is *confirmed*, it takes records and grants leases as usual, and a new primary may continue
//! from its log. But its response does not count towards the peering quorum, because it does not
//! prove that no longer log exists.
//!
//! A new primary that lacks a quorum of confirmed replicas waits for all replicas instead. A
//! committed record was on a majority, so the longest of all logs has it unless every copy was
//! corrupted. A power cut that tears every WAL thus blocks no PG whose replicas all return.
//!
//! A replica is confirmed once it has flushed the log of a primary as far as that log reached at
//! some moment after the replica's restart. That log has every record that was committed, and every
//! record that the primary may still commit with an acknowledgement from before the restart.

use super::{Group, NodeId, Role, SealResponse, Write, epoch_of, seal_quorum};

/// Whether a log is known to have every record that its node has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Tail {
    Confirmed,
    /// A tail was discarded, and no primary has reported where its own log ends.
    Unconfirmed,
    /// The log is confirmed once it is flushed up to the record with this number.
    ConfirmedAt(u64),
}

/// How far the responses to a new primary suffice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeeringQuorum {
    TooFew,
    /// The responses would suffice if all were confirmed. These replicas have not responded.
    Unconfirmed(Vec<NodeId>),
    Reached,
}

impl Group {
    /// Notes that recovery discarded a tail of the WAL. Call it right after [`Group::start`], and
    /// after every later start until [`Group::is_confirmed`] has been true.
    pub fn discarded_tail(&mut self) {
        self.tail = Tail::Unconfirmed;
    }

    /// Whether this replica counts towards a peering quorum.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.tail == Tail::Confirmed
    }

    /// Whether this replica has to ask its primary for [`Group::log_end`].
    #[must_use]
    pub fn needs_log_end(&self) -> bool {
        self.tail == Tail::Unconfirmed && self.role == Role::Member && self.entry.primary != self.me
    }

    /// As a primary that has begun its epoch: the number of the last record of its log.
    #[must_use]
    pub fn log_end(&self) -> Option<u64> {
        self.needs_grants().then(|| self.log.last())
    }

    /// Takes the [`Group::log_end`] that a primary reported after this process started.
    ///
    /// A primary of an older epoch is ignored: it may lack records that this node acknowledged.
    pub fn confirm_at(&mut self, log_end: u64) {
        if self.tail == Tail::Unconfirmed && epoch_of(log_end) >= self.entry.epoch.max(self.promise) {
            self.tail = Tail::ConfirmedAt(log_end);
            self.check_tail();
        }
    }

    /// As new primary: the replicas that peering waits for only because others are unconfirmed.
    #[must_use]
    pub fn awaited_replicas(&self) -> Vec<NodeId> {
        match self.own_peering_quorum() {
            PeeringQuorum::Unconfirmed(silent) => silent,
            PeeringQuorum::TooFew | PeeringQuorum::Reached => Vec::new(),
        }
    }

    /// As new primary: whether a quorum has responded, and peering still cannot continue. Replicas
    /// are unconfirmed, or the longest log belongs to a replica that lacks rows.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.own_peering_quorum() != PeeringQuorum::TooFew && self.best_log().is_none()
    }

    /// As new primary: stops waiting for replicas that the operator has declared lost. An ordinary
    /// quorum is still needed. Returns what has to be written.
    #[must_use]
    pub fn declare_lost(&mut self, lost: Vec<NodeId>) -> Vec<Write> {
        self.lost = lost;
        self.go_on()
    }

    fn own_peering_quorum(&self) -> PeeringQuorum {
        let Role::Sealing(answers) = &self.role else { return PeeringQuorum::TooFew };
        self.peering_quorum(answers, self.entry.last_acting.contains(&self.me) && self.has_sealed())
    }

    /// Evaluates the responses of other replicas, and this node's own if it `has_responded`.
    pub(super) fn peering_quorum(&self, others: &[SealResponse], has_responded: bool) -> PeeringQuorum {
        let own = has_responded.then_some((self.me, self.is_confirmed()));
        let responses = others.iter().map(|other| (other.node, other.is_confirmed)).chain(own);
        let quorum = seal_quorum(&self.entry.last_acting);
        if responses.clone().count() < quorum {
            return PeeringQuorum::TooFew;
        }
        if responses.clone().filter(|(_, is_confirmed)| *is_confirmed).count() >= quorum {
            return PeeringQuorum::Reached;
        }
        let is_silent =
            |id: &NodeId| !self.lost.contains(id) && responses.clone().all(|(node, _)| node != *id);
        let silent: Vec<NodeId> = self.entry.last_acting.iter().copied().filter(is_silent).collect();
        if silent.is_empty() { PeeringQuorum::Reached } else { PeeringQuorum::Unconfirmed(silent) }
    }

    /// Confirms the log once it has caught up, or once no primary relies on its earlier votes.
    pub(super) fn check_tail(&mut self) {
        let is_voter = || self.entry.acting.contains(&self.me) || self.entry.last_acting.contains(&self.me);
        let is_settled = match self.tail {
            Tail::Confirmed => return,
            Tail::Unconfirmed => false,
            Tail::ConfirmedAt(log_end) => self.is_whole && self.flushed >= log_end,
        };
        let is_current = self.entry.epoch >= self.promise.max(1);
        if is_settled || is_current && !is_voter() {
            self.tail = Tail::Confirmed;
        }
    }
}
