//! Timed elections, with the pre-vote of Ongaro's dissertation (section 9.6) that openraft 0.9
//! lacks.
//!
//! A voter that misses the leader's heartbeats raises its term, and its next response deposes the
//! leader. One voter behind a slow or flapping link would do so again and again. A voter therefore
//! campaigns only if a quorum of voters reports that it has no leader, or the leader reports that
//! it has no quorum.
//!
//! The leader sends no heartbeats while it flushes, but its host keeps responding to those of the
//! peer port. A voter therefore asks after one election timeout of silence if those have stopped
//! too, and otherwise after three and a few flushes. Until then it also leaves the election to
//! voters with longer logs. Votes wait for flushes, so the pause after a campaign grows while
//! elections fail.
//!
//! openraft orders the votes of a term by drive id, so a voter with an outdated log could outbid
//! the only possible winner in every term. A candidate that sees a newer log in a vote response
//! therefore leaves that voter out of its pre-votes for a while. The voter then has time for two
//! campaigns: one to learn the term, and one to win.
//!
//! Safety depends on none of this.

use std::{cell::Cell, collections::BTreeSet, rc::Rc, time::Duration};

use openraft::{
    AsyncRuntime, Membership, Raft, ServerState,
    error::RaftError,
    raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse},
};
use rand::Rng;
use serde::{Deserialize, Serialize};
use stria_placement::DriveId;
use tokio::{
    sync::watch,
    task::{JoinSet, spawn_local},
    time::{Instant, sleep_until, timeout},
};

use super::{
    RaftTransport, RaftTuning, RaftTypes,
    election::VoteRequests,
    network::{self, RaftRequest},
    runtime::RaftRuntime,
};

/// How often the pause after a campaign doubles while elections fail.
const BACKOFF_DOUBLINGS_MAX: u32 = 2;
/// The election timeouts within which a voter campaigns twice, after the longest pauses.
pub(super) const TWO_CAMPAIGNS_TIMEOUTS: u32 = 5 << BACKOFF_DOUBLINGS_MAX;
/// Time between two checks whether a silent leader is suspected.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A voter's response to [`RaftRequest::PreVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PreVoteResponse {
    /// The voter has received a heartbeat within the election timeout, or leads a quorum.
    HasLeader,
    Leaderless {
        last_log_index: Option<u64>,
    },
    /// The voter leads, but no quorum responds to it. This alone permits a campaign: openraft's
    /// leader does not step down, so its remaining followers could otherwise refuse forever.
    LeadsWithoutQuorum,
}

/// Starts the timed elections of one drive.
pub(super) struct PreVote {
    raft: Raft<RaftTypes>,
    tuning: RaftTuning,
    /// The time from which the leader counts as silent. Each of its messages postpones it.
    silent_from: Cell<Instant>,
    /// This drive starts no campaign before this time.
    paused_until: Cell<Instant>,
    /// The elections in which this drive has taken part since the last message of a leader.
    elections: Cell<u32>,
    is_enabled: watch::Sender<bool>,
    votes: watch::Receiver<VoteRequests>,
}

/// Whether the voters for which `counts` holds are a quorum of `membership`.
pub(super) fn is_quorum(membership: &Membership<DriveId, ()>, counts: impl Fn(DriveId) -> bool) -> bool {
    let is_majority =
        |voters: &BTreeSet<DriveId>| 2 * voters.iter().filter(|id| counts(**id)).count() > voters.len();
    membership.get_joint_config().iter().all(is_majority)
}

impl PreVote {
    /// Starts the task that asks the other voters. It is idle until [`Self::enable`].
    pub fn start(
        raft: Raft<RaftTypes>,
        transport: impl RaftTransport,
        tuning: RaftTuning,
        votes: watch::Receiver<VoteRequests>,
    ) -> Rc<Self> {
        let pre_vote = Rc::new(Self {
            raft,
            tuning,
            silent_from: Cell::new(Instant::now()),
            paused_until: Cell::new(Instant::now()),
            elections: Cell::new(0),
            is_enabled: watch::Sender::new(false),
            votes,
        });
        spawn_local(pre_vote.clone().run(transport));
        pre_vote
    }

    /// Sets whether this drive takes part in timed elections.
    pub fn enable(&self, is_enabled: bool) {
        if self.is_enabled.send_if_modified(|was| std::mem::replace(was, is_enabled) != is_enabled) {
            // A new cluster has begun an election, and a former leader has seen one.
            self.elections.set(0);
            self.pause_campaigns();
        }
    }

    /// Passes `request` to Raft. It counts as a heartbeat, unless its term is stale.
    pub async fn append_entries(
        &self,
        request: AppendEntriesRequest<RaftTypes>,
    ) -> Result<AppendEntriesResponse<DriveId>, RaftError<DriveId>> {
        let response = self.raft.append_entries(request).await?;
        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            self.silent_from.set(Instant::now() + self.election_timeout());
            self.paused_until.set(self.silent_from.get());
            self.elections.set(0);
        }
        Ok(response)
    }

    /// Passes `request` to Raft. A vote that is granted postpones this drive's own campaign.
    pub async fn vote(
        &self,
        request: VoteRequest<DriveId>,
    ) -> Result<VoteResponse<DriveId>, RaftError<DriveId>> {
        let response = self.raft.vote(request).await?;
        if response.vote_granted {
            self.elections.update(|count| count.max(1));
            self.pause_campaigns();
        }
        Ok(response)
    }

    /// Returns this drive's response to the pre-vote of another.
    pub fn response(&self) -> PreVoteResponse {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let has_quorum =
            metrics.millis_since_quorum_ack.is_some_and(|ms| ms <= self.tuning.election_ms_max());
        match metrics.state {
            ServerState::Leader if has_quorum => PreVoteResponse::HasLeader,
            ServerState::Leader => PreVoteResponse::LeadsWithoutQuorum,
            _ if Instant::now() < self.silent_from.get() => PreVoteResponse::HasLeader,
            _ => PreVoteResponse::Leaderless { last_log_index: metrics.last_log_index },
        }
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.tuning.election_ms)
    }

    /// Lets an election that has just begun finish, before this drive starts another.
    pub fn pause_campaigns(&self) {
        let shortest = self.election_timeout() * (1 << self.elections.get().min(BACKOFF_DOUBLINGS_MAX));
        let pause = RaftRuntime::thread_rng().gen_range(shortest..2 * shortest);
        self.paused_until.set(Instant::now() + pause);
        self.elections.update(|count| count + 1);
    }

    /// Whether the leader has been silent for longer than its flushes explain.
    fn is_overdue(&self, transport: &impl RaftTransport) -> bool {
        let stall_timeout = self.tuning.stall_timeout(transport.typical_flush());
        Instant::now() + self.election_timeout() >= self.silent_from.get() + stall_timeout
    }

    /// Whether `voter` has recently proved to have a newer log, and no leader has appeared since.
    fn defers_to(&self, voter: DriveId) -> bool {
        let time = self.election_timeout() * TWO_CAMPAIGNS_TIMEOUTS;
        let proved_at = self.votes.borrow().newer_logs.get(&voter).copied();
        proved_at.is_some_and(|at| at >= self.silent_from.get() && at.elapsed() < time)
    }

    fn may_ask(&self, transport: &impl RaftTransport) -> bool {
        let leader = self.raft.metrics().borrow().current_leader;
        matches!(self.response(), PreVoteResponse::Leaderless { .. })
            && *self.is_enabled.borrow()
            && Instant::now() >= self.paused_until.get()
            && (self.is_overdue(transport) || leader.is_none_or(|leader| transport.is_suspected(leader)))
    }

    async fn run(self: Rc<Self>, transport: impl RaftTransport) {
        let mut is_enabled = self.is_enabled.subscribe();
        while is_enabled.wait_for(|is_enabled| *is_enabled).await.is_ok() {
            let mut pause = CHECK_INTERVAL;
            if self.may_ask(&transport) {
                let has_won = timeout(self.election_timeout(), self.poll(&transport)).await == Ok(true);
                if has_won && self.may_ask(&transport) {
                    tracing::debug!("the Raft leader is silent; starting an election");
                    self.pause_campaigns();
                    // The worker stops if Raft has failed.
                    let _ = self.raft.trigger().elect().await;
                }
                pause = Duration::from_millis(self.tuning.heartbeat_ms);
            }
            sleep_until((Instant::now() + pause).max(self.silent_from.get())).await;
        }
    }

    /// Asks the other voters, and returns `true` as soon as they permit a campaign.
    async fn poll(&self, transport: &impl RaftTransport) -> bool {
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let mut calls = JoinSet::new();
        for voter in membership.voter_ids().filter(|voter| *voter != metrics.id) {
            let transport = transport.clone();
            calls.spawn_local(async move {
                (voter, network::call(&transport, voter, &RaftRequest::PreVote).await)
            });
        }
        let mut leaderless = BTreeSet::from([metrics.id]);
        while !is_quorum(membership, |voter| leaderless.contains(&voter)) {
            match calls.join_next().await {
                // An index alone does not say which log is newer, so it only defers the campaign.
                Some(Ok((voter, Ok(PreVoteResponse::Leaderless { last_log_index }))))
                    if (last_log_index <= metrics.last_log_index || self.is_overdue(transport))
                        && !self.defers_to(voter) =>
                {
                    leaderless.insert(voter);
                }
                Some(Ok((_, Ok(PreVoteResponse::LeadsWithoutQuorum)))) => break,
                Some(_) => {}
                None => return false,
            }
        }
        true
    }
}
