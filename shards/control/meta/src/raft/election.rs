//! Elections without heartbeats, while all members of the Raft group are drives of one host.
//!
//! Such drives see each other's roles in [`LocalDrives`], so they need no timeouts to find out that
//! the leader has stopped. Timed elections are off, and openraft's tick is paused. As soon as a
//! drive's membership includes another host, both resume on that drive.
//!
//! **Campaigns.** If no running drive leads and a quorum of voters runs, every voter becomes a
//! candidate. openraft refuses votes for a while after a message from a leader, unless the voter
//! has campaigned itself. Each candidate therefore first abandons the old leader, with a campaign
//! whose requests are not sent. Then the candidate with the longest log campaigns uncontested. It
//! retries with exponential backoff, and the others follow at longer intervals in case it fails.
//!
//! A vote takes as long as the drives need to store it, and a new campaign would void it. So no
//! drive campaigns while a campaign can still win, for up to [`LOCAL_RPC_TIMEOUT`]. Nor does one
//! abandon its leader then. It would do so in the same term, and openraft orders the votes of a
//! term by drive id, so it could depose the winner again and again.
//!
//! **A hung leader.** A drive that times out waiting for the leader marks it as suspected. The
//! leader removes the mark from within openraft's main loop, after each write, and after each read
//! of entries for a follower. If one mark stays for three election timeouts, the voters campaign.
//! Until then it counts as the leader. A leader that is merely busy must stay, because its
//! successor would have to send the same entries again.
//!
//! **Heartbeats.** The leader sends them while a running member does not follow it or has applied
//! less than it has. A restarted member thus learns the commit index, and a former leader learns
//! of its successor.
//!
//! All of this only decides when to start an election or to send a heartbeat, which Raft allows at
//! any time. Safety does not depend on it.

use std::{cell::Cell, collections::BTreeMap, rc::Rc, time::Duration};

use openraft::{Raft, RaftMetrics, ServerState};
use stria_placement::{DriveId, flush_allowance};
use tokio::{sync::watch, time::Instant};

use super::{
    RaftTransport, RaftTuning, RaftTypes,
    local::{LocalDrive, LocalDrives, LocalRole},
    pre_vote::{PreVote, is_quorum},
    reset::POSITION_GAP,
    runtime::{self, LOCAL_RPC_TIMEOUT},
};

/// Longest wait for all running voters to become candidates.
const GATHER_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause after the first campaign of the voter with the longest log. It doubles with each campaign.
const FIRST_BACKOFF: Duration = Duration::from_millis(200);
/// Backoffs that a voter adds for each candidate that is ahead of it. The one ahead can then try
/// twice: once to learn the highest term, and once to win.
const BACKOFFS_PER_RANK: u32 = 3;
/// Time between two checks whether the transport reaches a drive that has started.
const REACHABILITY_INTERVAL: Duration = Duration::from_millis(50);

/// The part that a drive may currently take in elections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Eligibility {
    Eligible,
    /// The drive is transferring its leadership, and must not win it back.
    Transferring,
    /// The drive is recovering its metadata, and may neither vote nor campaign.
    Recovering,
}

/// A drive's progress towards replacing the leader.
#[derive(Clone, Copy)]
enum ElectionStep {
    /// A leader runs, or this drive may not campaign.
    Idle,
    /// A newly elected leader has had since this time to publish its role.
    AwaitingLeader(Instant),
    /// `last` is the end of the last campaign, or else the time at which the leader was abandoned.
    Campaigning { count: u32, last: Instant },
    /// This drive's campaign number `count`, in `term` or a later one, can still win.
    AwaitingVotes { count: u32, term: u64, deadline: Instant },
}

/// The state of a drive's vote requests.
#[derive(Default)]
pub(super) struct VoteRequests {
    /// The term for which the drive sends none.
    pub muted_term: u64,
    /// The last term in which each voter has refused its vote, or could not be asked.
    pub refused_terms: BTreeMap<DriveId, u64>,
    /// When each voter has last responded that its log is newer than this drive's.
    pub newer_logs: BTreeMap<DriveId, Instant>,
}

/// Chooses between timed and local elections for one drive, and runs the latter.
pub(super) struct Elections<T> {
    raft: Raft<RaftTypes>,
    transport: T,
    local: LocalDrives,
    id: DriveId,
    incarnation: u64,
    tuning: RaftTuning,
    step: Cell<ElectionStep>,
    /// Shared with the [`RaftClientFactory`](super::network::RaftClientFactory).
    pub votes: watch::Sender<VoteRequests>,
    pub pre_vote: Rc<PreVote>,
}

/// One drive's view of the Raft group on its host.
struct HostView<'v> {
    metrics: &'v RaftMetrics<DriveId, ()>,
    /// The running drives that the transport reaches, including the viewer.
    reachable: BTreeMap<DriveId, &'v LocalDrive>,
    /// Whether all voters and learners belong to this host.
    is_one_host: bool,
}

impl HostView<'_> {
    fn is_voter(&self) -> bool {
        self.metrics.membership_config.voter_ids().any(|voter| voter == self.metrics.id)
    }

    /// Whether another drive has `role`. One that has yet to learn of a reset of the voters does
    /// not count, because its leader belongs to the cluster before the reset.
    fn has_role(&self, role: LocalRole) -> bool {
        let is_current =
            |drive: &LocalDrive| self.metrics.current_term < drive.applied.borrow().term + POSITION_GAP;
        let mut others = self.reachable.iter().filter(|(id, _)| **id != self.metrics.id);
        others.any(|(_, drive)| drive.role == role && is_current(drive))
    }

    /// Returns the time of the newest probe that a leader other than the viewer has not answered.
    fn suspected_since(&self) -> Option<Instant> {
        let since = |(id, drive): (&DriveId, &&LocalDrive)| match drive.role {
            LocalRole::SuspectedLeader(since) if *id != self.metrics.id => Some(since),
            _ => None,
        };
        self.reachable.iter().filter_map(since).max()
    }

    fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_, _| true)
    }

    /// Whether the viewer's campaign in `term` can win without the vote of a hung leader.
    fn can_win(&self, term: u64, votes: &VoteRequests) -> bool {
        let is_outbid = self.metrics.current_term >= term && self.metrics.state != ServerState::Candidate;
        let may_grant = |id, role| {
            votes.refused_terms.get(&id) < Some(&term) && !matches!(role, LocalRole::SuspectedLeader(_))
        };
        !is_outbid && self.has_quorum_of(may_grant)
    }

    /// Whether the running voters for which `counts` holds are a quorum.
    fn has_quorum_of(&self, counts: impl Fn(DriveId, LocalRole) -> bool) -> bool {
        is_quorum(self.metrics.membership_config.membership(), |id| {
            self.reachable
                .get(&id)
                .is_some_and(|drive| drive.role != LocalRole::Abstaining && counts(id, drive.role))
        })
    }

    /// Whether the viewer follows a candidate that has won. Its entries can overtake its new role.
    fn follows_winner(&self) -> bool {
        let role = self.metrics.current_leader.and_then(|leader| Some(self.reachable.get(&leader)?.role));
        matches!(role, Some(LocalRole::Candidate { term, .. }) if term <= self.metrics.current_term)
    }

    fn are_others_candidates(&self) -> bool {
        let others = self.metrics.membership_config.voter_ids().filter(|id| *id != self.metrics.id);
        others
            .filter_map(|id| self.reachable.get(&id))
            .all(|drive| matches!(drive.role, LocalRole::Candidate { .. }))
    }

    /// The number of candidates that should try before the viewer.
    fn rank(&self) -> u32 {
        let own = (self.metrics.last_log_index, self.metrics.id);
        let is_ahead = |id, role| matches!(role, LocalRole::Candidate { last_log_index, .. } if (last_log_index, id) > own);
        self.reachable.iter().filter(|(id, drive)| is_ahead(**id, drive.role)).count() as u32
    }

    /// Whether the viewer, as leader, must send heartbeats to a running member.
    fn is_any_member_behind(&self) -> bool {
        let applied = self.metrics.last_applied.map_or(0, |last| last.index);
        let others = self.metrics.membership_config.nodes().filter(|(id, _)| **id != self.metrics.id);
        others.filter_map(|(id, _)| self.reachable.get(id)).any(|drive| {
            drive.status.borrow().leader != Some(self.metrics.id) || drive.applied.borrow().index < applied
        })
    }
}

impl<T: RaftTransport> Elections<T> {
    pub fn new(
        raft: Raft<RaftTypes>,
        transport: T,
        local: LocalDrives,
        proposer: (DriveId, u64),
        tuning: RaftTuning,
        votes: watch::Sender<VoteRequests>,
    ) -> Self {
        let (id, incarnation) = proposer;
        let drives = local.clone();
        runtime::observe_progress(move || drives.answer_probe(id, incarnation));
        let pre_vote = PreVote::start(raft.clone(), transport.clone(), tuning, votes.subscribe());
        let step = Cell::new(ElectionStep::Idle);
        Self { raft, transport, local, id, incarnation, tuning, step, votes, pre_vote }
    }

    fn view<R>(&self, read: impl FnOnce(&HostView<'_>) -> R) -> R {
        let is_one_host = self.is_one_host();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let mut peers = self.transport.peers();
        peers.sort_unstable();
        let running = self.local.running.borrow();
        let reachable = running.iter().filter(|(id, _)| **id == self.id || peers.binary_search(id).is_ok());
        let reachable = reachable.map(|(id, drive)| (*id, drive)).collect();
        read(&HostView { metrics: &metrics, reachable, is_one_host })
    }

    /// Whether this drive, as leader, can expect a quorum to respond.
    pub fn has_quorum(&self) -> bool {
        self.view(|view| {
            let silence_ms = view.metrics.millis_since_quorum_ack;
            let is_recent = |ms: u64| {
                let silence = Duration::from_millis(ms.saturating_sub(self.tuning.election_ms_max()));
                silence.is_zero() || silence <= flush_allowance(self.transport.typical_flush())
            };
            let was_acknowledged = silence_ms.is_none_or(is_recent);
            view.has_quorum() || (was_acknowledged && !view.is_one_host)
        })
    }

    /// Whether all members of the Raft group belong to this host.
    pub fn is_one_host(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let mut members = metrics.membership_config.nodes().peekable();
        members.peek().is_some() && members.all(|(id, _)| self.transport.is_local(*id))
    }

    /// Whether this drive votes or leads. Otherwise its role does not depend on the other drives.
    pub fn takes_part(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader || metrics.membership_config.voter_ids().any(|id| id == self.id)
    }

    /// Acts on the current state of Raft and of the host's drives. Must be called when either has
    /// changed, and at the time that it returns.
    pub async fn update(&self, eligibility: Eligibility) -> Option<Instant> {
        let now = Instant::now();
        let (role, probe_deadline, reachable) = self.view(|view| {
            self.set_timers(view, eligibility);
            let deadline =
                view.suspected_since().map(|since| since + self.stall_timeout()).filter(|at| now < *at);
            (self.role(view, eligibility, deadline.is_some()), deadline, view.reachable.len())
        });
        if !matches!(role, LocalRole::Candidate { .. }) {
            self.step.set(ElectionStep::Idle);
            self.publish(role);
            self.local.end_campaign(self.id);
            // The transport does not announce that it reaches a drive.
            let is_any_unreachable = reachable < self.local.running.borrow().len();
            let next_update = is_any_unreachable.then_some(now + REACHABILITY_INTERVAL).or(probe_deadline);
            return next_update.filter(|_| self.takes_part());
        }
        loop {
            if matches!(self.step.get(), ElectionStep::Campaigning { .. })
                && self.view(|view| view.follows_winner() && self.has_abandoned_leader(view))
            {
                self.step.set(ElectionStep::AwaitingLeader(now));
            }
            let mut due = self.view(|view| self.next_step_due(view, now));
            if matches!(self.step.get(), ElectionStep::AwaitingLeader(_) | ElectionStep::Campaigning { .. }) {
                let drives = self.local.running.borrow();
                due = drives.values().filter_map(|drive| drive.campaign_deadline).fold(due, Instant::max);
            }
            if now < due {
                // The other candidates take the role as a sign that this drive grants votes.
                let is_waiting = matches!(self.step.get(), ElectionStep::AwaitingLeader(_))
                    && !self.view(|view| view.follows_winner());
                self.publish(if is_waiting { LocalRole::Follower } else { role });
                return Some(due);
            }
            self.take_step(now).await;
        }
    }

    /// Whether the campaign whose requests are not sent has been stored.
    fn has_abandoned_leader(&self, view: &HostView<'_>) -> bool {
        view.metrics.current_term >= self.votes.borrow().muted_term
    }

    fn stall_timeout(&self) -> Duration {
        self.tuning.stall_timeout(self.transport.typical_flush())
    }

    fn next_step_due(&self, view: &HostView<'_>, now: Instant) -> Instant {
        match self.step.get() {
            ElectionStep::AwaitingLeader(since) if view.follows_winner() => since + self.stall_timeout(),
            ElectionStep::Idle | ElectionStep::AwaitingLeader(_) => now,
            ElectionStep::AwaitingVotes { term, deadline, .. } => {
                if view.can_win(term, &self.votes.borrow()) { deadline } else { now }
            }
            // A drive that hangs must not keep the others from campaigning.
            ElectionStep::Campaigning { last, .. } if !self.has_abandoned_leader(view) => {
                last + LOCAL_RPC_TIMEOUT
            }
            ElectionStep::Campaigning { count, last } => {
                let backoff = FIRST_BACKOFF.saturating_mul(2u32.saturating_pow(count.saturating_sub(1)));
                let backoff = backoff.min(self.stall_timeout());
                let own_pause = match count {
                    0 if view.are_others_candidates() => Duration::ZERO,
                    0 => GATHER_TIMEOUT,
                    _ => backoff,
                };
                last + own_pause + backoff * BACKOFFS_PER_RANK * view.rank()
            }
        }
    }

    /// Makes this drive grant votes at once if it follows `leader`, through a campaign whose
    /// requests are not sent.
    pub async fn abandon_leader(&self, leader: DriveId) {
        if self.raft.current_leader().await != Some(leader) {
            return;
        }
        let term = self.raft.metrics().borrow().current_term + 1;
        self.votes.send_modify(|votes| votes.muted_term = term);
        self.pre_vote.pause_campaigns();
        let _ = self.raft.trigger().elect().await;
    }

    /// Errors are ignored, because the worker stops when Raft has failed.
    async fn take_step(&self, now: Instant) {
        let term = self.raft.metrics().borrow().current_term + 1;
        let next = match self.step.get() {
            ElectionStep::Idle => ElectionStep::AwaitingLeader(now),
            ElectionStep::AwaitingLeader(_) => {
                if let Some(leader) = self.raft.current_leader().await {
                    tracing::debug!(%leader, "the Raft leader has stopped or hangs; electing another");
                    self.abandon_leader(leader).await;
                }
                ElectionStep::Campaigning { count: 0, last: now }
            }
            ElectionStep::Campaigning { count, .. } => {
                let deadline = now + LOCAL_RPC_TIMEOUT;
                if !self.local.begin_campaign(self.id, now, deadline) {
                    return;
                }
                let _ = self.raft.trigger().elect().await;
                ElectionStep::AwaitingVotes { count: count.saturating_add(1), term, deadline }
            }
            ElectionStep::AwaitingVotes { count, .. } => {
                self.local.end_campaign(self.id);
                ElectionStep::Campaigning { count, last: now }
            }
        };
        self.step.set(next);
    }

    fn set_timers(&self, view: &HostView<'_>, eligibility: Eligibility) {
        let is_leader = view.metrics.state == ServerState::Leader;
        let may_campaign = view.is_voter() && !is_leader && eligibility != Eligibility::Recovering;
        self.pre_vote.enable(may_campaign && !view.is_one_host);
        // A leader that is no longer a voter steps down in a tick.
        let has_work = is_leader && (!view.is_voter() || view.is_any_member_behind());
        runtime::use_local_timeouts(view.is_one_host);
        runtime::pause_tick(view.is_one_host && !has_work);
    }

    fn role(&self, view: &HostView<'_>, eligibility: Eligibility, is_probe_pending: bool) -> LocalRole {
        if eligibility == Eligibility::Recovering {
            return LocalRole::Abstaining;
        }
        if view.metrics.state == ServerState::Leader {
            return LocalRole::Leader;
        }
        if eligibility == Eligibility::Transferring || !view.is_voter() {
            return LocalRole::Follower;
        }
        if !view.is_one_host {
            let is_remote =
                view.metrics.current_leader.is_some_and(|leader| !self.transport.is_local(leader));
            return if is_remote { LocalRole::RemoteFollower } else { LocalRole::Follower };
        }
        // A drive that was stopped may not know yet that another host has joined.
        let has_leader = view.has_role(LocalRole::Leader) || view.has_role(LocalRole::RemoteFollower);
        if has_leader || is_probe_pending || !view.has_quorum() {
            LocalRole::Follower
        } else {
            LocalRole::Candidate {
                term: view.metrics.current_term,
                last_log_index: view.metrics.last_log_index,
            }
        }
    }

    fn publish(&self, role: LocalRole) {
        let (id, incarnation) = (self.id, self.incarnation);
        let published = self.local.change_role(id, incarnation, |before| match (before, role) {
            (LocalRole::SuspectedLeader(_), LocalRole::Leader) => before,
            _ => role,
        });
        if let Some(LocalRole::SuspectedLeader(_)) = published {
            // openraft's main loop answers, because a full disk blocks that loop but not this task.
            let local = self.local.clone();
            self.raft.external_request(move |_| local.answer_probe(id, incarnation));
        }
    }
}
