//! The pre-vote of Ongaro's dissertation (section 9.6), which openraft 0.9 lacks.
//!
//! A voter that misses the leader's heartbeats raises its term, and its next response deposes the
//! leader. One voter behind a slow or flapping link would do so again and again. openraft's timed
//! elections are therefore enabled only while a quorum of voters reports that it has no leader,
//! or the leader reports that it has no quorum. Logs are compared only in the vote itself.
//!
//! A voter starts to ask after one election timeout of silence. openraft waits three times as long,
//! so the pre-vote does not delay a failover. Safety does not depend on it.

use std::{cell::Cell, collections::BTreeSet, rc::Rc, time::Duration};

use openraft::{
    Membership, Raft, ServerState,
    error::RaftError,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use serde::{Deserialize, Serialize};
use stria_placement::DriveId;
use tokio::{
    sync::watch,
    task::{JoinSet, spawn_local},
    time::{Instant, sleep_until, timeout},
};

use super::{
    RaftTransport, RaftTuning, RaftTypes,
    network::{self, RaftRequest},
};

/// A voter's response to [`RaftRequest::PreVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PreVoteResponse {
    /// The voter has received a heartbeat within the election timeout, or leads a quorum.
    HasLeader,
    Leaderless,
    /// The voter leads, but no quorum responds to it. This alone permits a campaign: openraft's
    /// leader does not step down, so its remaining followers could otherwise refuse forever.
    LeadsWithoutQuorum,
}

/// Decides whether one drive's election timer may start a campaign.
pub(super) struct PreVote {
    raft: Raft<RaftTypes>,
    tuning: RaftTuning,
    /// The time from which the leader counts as silent. Each of its messages postpones it.
    silent_from: Cell<Instant>,
    is_enabled: watch::Sender<bool>,
}

/// Whether the voters for which `counts` holds are a quorum of `membership`.
pub(super) fn is_quorum(membership: &Membership<DriveId, ()>, counts: impl Fn(DriveId) -> bool) -> bool {
    let is_majority =
        |voters: &BTreeSet<DriveId>| 2 * voters.iter().filter(|id| counts(**id)).count() > voters.len();
    membership.get_joint_config().iter().all(is_majority)
}

impl PreVote {
    /// Starts the task that asks the other voters. It is idle until [`Self::enable`].
    pub fn start(raft: Raft<RaftTypes>, transport: impl RaftTransport, tuning: RaftTuning) -> Rc<Self> {
        let silent_from = Cell::new(Instant::now());
        let pre_vote = Rc::new(Self { raft, tuning, silent_from, is_enabled: watch::Sender::new(false) });
        spawn_local(pre_vote.clone().run(transport));
        pre_vote
    }

    /// Sets whether this drive takes part in timed elections.
    pub fn enable(&self, is_enabled: bool) {
        if self.is_enabled.send_if_modified(|was| std::mem::replace(was, is_enabled) != is_enabled) {
            self.raft.runtime_config().elect(false);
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
            self.raft.runtime_config().elect(false);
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
            _ => PreVoteResponse::Leaderless,
        }
    }

    fn is_leaderless(&self) -> bool {
        self.response() == PreVoteResponse::Leaderless
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.tuning.election_ms)
    }

    async fn run(self: Rc<Self>, transport: impl RaftTransport) {
        let mut is_enabled = self.is_enabled.subscribe();
        while is_enabled.wait_for(|is_enabled| *is_enabled).await.is_ok() {
            if self.is_leaderless() {
                let has_won = timeout(self.election_timeout(), self.poll(&transport)).await == Ok(true);
                self.raft.runtime_config().elect(has_won && *is_enabled.borrow() && self.is_leaderless());
            }
            let retry = Instant::now() + Duration::from_millis(self.tuning.heartbeat_ms);
            sleep_until(retry.max(self.silent_from.get())).await;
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
                Some(Ok((voter, Ok(PreVoteResponse::Leaderless)))) => _ = leaderless.insert(voter),
                Some(Ok((_, Ok(PreVoteResponse::LeadsWithoutQuorum)))) => break,
                Some(_) => {}
                None => return false,
            }
        }
        true
    }
}
