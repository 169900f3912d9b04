//! Tests of Raft members that are the drives of one host.

use rustix::process::Signal;

use super::*;
use crate::{
    process::tests::StoppedProcess,
    raft::{RaftFailure, RaftReset, RaftStatus, local::LocalRole},
};

const FIVE: [u16; 5] = [1, 2, 3, 4, 5];
/// An election timeout that no test outlasts, so that any election in time is a local one.
const NEVER_MS: u64 = 3_600_000;

async fn form_host(voters: &[u16]) -> Cluster {
    form_tuned_host(voters, RaftTuning { election_ms: NEVER_MS, ..RaftTuning::default() }).await
}

async fn form_tuned_host(voters: &[u16], tuning: RaftTuning) -> Cluster {
    let net = Net { local: voters.iter().copied().map(DriveId).collect(), tuning, ..Net::default() };
    Cluster::form_in(net, voters).await
}

fn without(drives: &[u16], absent: u16) -> Vec<u16> {
    drives.iter().copied().filter(|id| *id != absent).collect()
}

/// A command that does not wait for the lease of a stopped drive.
fn mark_down(id: u16) -> Command {
    Command::Cluster(MapChange::SetLiveness { drive: DriveId(id), incarnation: 1, is_up: false })
}

/// Counts the requests that all drives send during `action`.
async fn requests_during(cluster: &Cluster, action: impl Future) -> u64 {
    let before = cluster.net.borrow().requests;
    action.await;
    cluster.net.borrow().requests - before
}

/// Waits until no request is sent for `silence`.
async fn wait_for_silence(cluster: &Cluster, silence: Duration) {
    eventually(async || (requests_during(cluster, sleep(silence)).await == 0).then_some(())).await;
}

async fn change_membership(
    cluster: &Cluster,
    change: MembershipChange,
    is_done: impl Fn(&RaftStatus) -> bool,
) {
    eventually(async || {
        let leader = cluster.drive(cluster.leader(&DRIVES).await);
        leader.change_membership(change.clone()).await;
        is_done(&leader.status().borrow()).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: waits for several election timeouts"]
async fn an_idle_host_sends_no_messages_and_keeps_its_leader() {
    let cluster = form_tuned_host(&FIVE, RaftTuning::default()).await;
    let made = cluster.create(1, "a").await.expect("made");
    cluster.wait_for_state(&made).await;
    // This is longer than any election timeout.
    wait_for_silence(&cluster, Duration::from_secs(4)).await;
    let leaders = FIVE.map(|id| cluster.drive(id).status().borrow().leader);
    assert!(leaders[0].is_some() && leaders.iter().all(|leader| *leader == leaders[0]), "{leaders:?}");
}

#[tokio::test]
async fn stopped_leaders_are_replaced_without_a_timeout_while_a_quorum_runs() {
    let mut cluster = form_host(&FIVE).await;
    let mut running = FIVE.to_vec();
    for _ in 0..2 {
        let old = cluster.leader(&running).await;
        cluster.stop(old);
        running = without(&running, old);
        cluster.drive(cluster.leader(&running).await).propose(mark_down(old)).await.expect("a quorum runs");
    }
    let leader = cluster.leader(&running).await;
    let follower = without(&running, leader)[0];
    cluster.stop(follower);
    eventually(async || cluster.drive(leader).status().borrow().leader.is_none().then_some(())).await;
    cluster.start(follower);
    cluster.leader(&running).await;
}

#[tokio::test]
async fn a_cold_start_elects_the_voter_with_the_longest_log() {
    let mut cluster = form_host(&DRIVES).await;
    // Drive 3 wins every tie, but misses a command.
    cluster.stop(3);
    let leader = cluster.leader(&[1, 2]).await;
    let state = cluster.drive(leader).propose(mark_down(3)).await.expect("a quorum runs");
    let follower = 3 - leader;
    [follower, leader].into_iter().for_each(|id| cluster.stop(id));
    [3, follower].into_iter().for_each(|id| cluster.start(id));
    assert_eq!(cluster.leader(&[3, follower]).await, follower);
    // The old leader has to learn that it was replaced.
    cluster.start(leader);
    cluster.leader(&DRIVES).await;
    cluster.wait_for_state(&state).await;
}

/// A leader whose store was rolled back replicated new entries under the ids of forgotten ones,
/// until its start found that out.
#[tokio::test]
async fn a_restarted_leader_sends_no_entries_before_its_store_is_checked() {
    let mut cluster = form_host(&[1, 2]).await;
    let leader = cluster.leader(&[1, 2]).await;
    let follower = cluster.drive(3 - leader);
    cluster.stop(leader);
    cluster.start_unchecked(leader);
    let mut states = follower.snapshots();
    let mut creation = std::pin::pin!(cluster.create(leader, "early"));
    tokio::select! {
        _ = &mut creation => panic!("the command has ended"),
        _ = states.wait_for(|state| state.buckets.contains_key("early")) => panic!("it was replicated"),
        () = sleep(Duration::from_secs(1)) => {}
    }
    cluster.drive(leader).enable();
    creation.await.expect("a majority is there");
}

/// The rollback is too short for the recorded positions to reveal it.
#[tokio::test]
async fn a_leader_that_restarts_from_an_older_copy_does_not_resume_its_term() {
    let mut cluster = form_host(&DRIVES).await;
    let leader = cluster.leader(&DRIVES).await;
    let state = cluster.create(leader, "early").await.expect("a quorum runs");
    cluster.wait_for_state(&state).await;
    let copy = tempfile::tempdir().expect("a temporary directory");
    for file in std::fs::read_dir(cluster.folders[&leader].path()).expect("it is listed") {
        let file = file.expect("it is listed");
        std::fs::copy(file.path(), copy.path().join(file.file_name())).expect("it is copied");
    }
    let state = cluster.create(leader, "forgotten").await.expect("a quorum runs");
    cluster.wait_for_state(&state).await;
    let followers = without(&DRIVES, leader);
    followers.iter().chain([&leader]).for_each(|id| cluster.stop(*id));

    cluster.folders.insert(leader, copy);
    [leader].iter().chain(&followers).for_each(|id| cluster.start(*id));
    let state = cluster.create(leader, "late").await.expect("a quorum runs");
    assert!(state.buckets.contains_key("forgotten"));
    cluster.wait_for_state(&state).await;
}

#[tokio::test]
async fn a_restarted_member_learns_the_commit_index_without_an_election() {
    let mut cluster = form_host(&DRIVES).await;
    let leader = cluster.leader(&DRIVES).await;
    let follower = leader % 3 + 1;
    // The follower gets the entry, but none of the heartbeats that would commit it.
    cluster.net.send_modify(|net| net.loses_heartbeats = true);
    let state = cluster.drive(leader).propose(mark_down(follower)).await.expect("a quorum runs");
    sleep(Duration::from_millis(500)).await;
    cluster.stop(follower);
    let term = cluster.drive(leader).applied().term;
    cluster.net.send_modify(|net| net.loses_heartbeats = false);
    cluster.start(follower);
    cluster.wait_for_state(&state).await;
    wait_for_silence(&cluster, Duration::from_secs(1)).await;
    assert_eq!(cluster.drive(leader).applied().term, term);
}

#[tokio::test]
async fn a_hung_leader_is_replaced_and_follows_when_it_resumes() {
    let cluster = form_tuned_host(&DRIVES, RaftTuning::default()).await;
    let old = cluster.leader(&DRIVES).await;
    let others = without(&DRIVES, old);
    let _stopped = StoppedProcess::stop(&cluster.processes[&old]);
    // The leader's thread hangs in the scrub, and only lease renewals can reveal that.
    let _ = timeout(Duration::ZERO, cluster.drive(old).scrub()).await;
    eventually(async || (!cluster.processes[&old].stalled_for().is_zero()).then_some(())).await;
    eventually(async || cluster.drive(others[0]).confirmed_state().await).await;
    let new = cluster.leader(&others).await;
    let state = cluster.drive(new).propose(mark_down(old)).await.expect("a quorum runs");
    process::tests::signal(&cluster.processes[&old], Signal::CONT);
    cluster.wait_for_state(&state).await;
}

/// Makes each write of these drives outlast an election timeout.
fn slow_down(cluster: &Cluster, drives: &[u16]) {
    let delay = Duration::from_millis(RaftTuning::default().election_ms * 2);
    drives.iter().for_each(|id| process::tests::slow_down(&cluster.processes[id], delay));
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn slow_drives_elect_a_leader() {
    let mut cluster = form_tuned_host(&FIVE, RaftTuning::default()).await;
    let old = cluster.leader(&FIVE).await;
    let others = without(&FIVE, old);
    slow_down(&cluster, &others);
    cluster.stop(old);
    let new = cluster.drive(cluster.leader(&others).await);
    eventually(async || new.propose(mark_down(old)).await.ok()).await;
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn a_leader_that_writes_slowly_is_not_replaced() {
    let cluster = form_tuned_host(&DRIVES, RaftTuning::default()).await;
    let leader = cluster.leader(&DRIVES).await;
    let follower = cluster.drive(leader % 3 + 1);
    let term = cluster.drive(leader).applied().term;
    slow_down(&cluster, &[leader]);
    // Overlapping proposals keep the leader's thread in one write after another.
    let propose = async |delay_s| {
        sleep(Duration::from_secs(delay_s)).await;
        eventually(async || follower.propose(mark_down(leader)).await.ok()).await;
    };
    tokio::join!(propose(0), propose(1), propose(2), propose(4));
    assert_eq!(follower.applied().term, term);
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn a_leader_that_is_busy_sending_entries_is_not_replaced() {
    let cluster = form_tuned_host(&FIVE, RaftTuning::default()).await;
    let leader = cluster.leader(&FIVE).await;
    let follower = cluster.drive(leader % 5 + 1);
    eventually(async || follower.confirmed_state().await).await;
    let term = cluster.drive(leader).applied().term;
    // Sending one entry to all followers takes longer than a leader may stall.
    cluster.net.send_modify(|net| net.append_cost = Duration::from_millis(1_200));
    let _ = follower.propose(mark_down(leader)).await;
    cluster.net.send_modify(|net| net.append_cost = Duration::ZERO);
    eventually(async || follower.propose(mark_down(leader)).await.ok()).await;
    assert_eq!(follower.applied().term, term);
}

#[tokio::test]
async fn a_hung_candidate_does_not_prevent_an_election() {
    let mut cluster = form_host(&FIVE).await;
    let old = cluster.leader(&FIVE).await;
    let mut others = without(&FIVE, old);
    // The highest id campaigns first.
    let _stopped = StoppedProcess::stop(&cluster.processes[&others.pop().expect("four remain")]);
    cluster.stop(old);
    cluster.leader(&others).await;
}

#[tokio::test]
async fn a_working_leader_answers_a_probe() {
    let cluster = form_host(&DRIVES).await;
    let leader = DriveId(cluster.leader(&DRIVES).await);
    let local = cluster.net.borrow().local_drives.clone();
    let is_trusted = async || (local.running.borrow()[&leader].role == LocalRole::Leader).then_some(());
    eventually(is_trusted).await;
    local.probe_leader();
    eventually(is_trusted).await;
}

#[tokio::test]
async fn a_leader_that_answers_every_probe_is_not_replaced() {
    let cluster = form_tuned_host(&DRIVES, RaftTuning::default()).await;
    let leader = cluster.leader(&DRIVES).await;
    eventually(async || cluster.drive(leader).confirmed_state().await).await;
    let (local, term) = (cluster.net.borrow().local_drives.clone(), cluster.drive(leader).applied().term);
    // The followers rarely see the leader without a mark.
    let mut roles = local.running.subscribe();
    let probe = async {
        loop {
            local.probe_leader();
            roles.changed().await.expect("the host runs");
        }
    };
    let _ = timeout(Duration::from_secs(3), probe).await;
    let state = cluster.drive(leader).propose(mark_down(DRIVES[0])).await.expect("a quorum runs");
    cluster.wait_for_state(&state).await;
    assert_eq!(cluster.drive(leader).applied().term, term);
}

#[tokio::test]
async fn leadership_is_transferred_within_a_host() {
    let cluster = form_host(&FIVE).await;
    let is_replaced = async |old| {
        timeout(Duration::from_secs(60), cluster.drive(old).transfer_leadership()).await.expect("in time");
        cluster.leader(&FIVE).await != old
    };
    for _ in 0..3 {
        let old = cluster.leader(&FIVE).await;
        // A delayed campaign can depose the successor, so a transfer may have to be repeated.
        assert!(is_replaced(old).await || is_replaced(old).await, "drive {old} still leads");
    }
}

#[tokio::test]
async fn a_leader_that_is_no_longer_a_voter_is_replaced() {
    let cluster = form_host(&DRIVES).await;
    let old = cluster.leader(&DRIVES).await;
    let others = without(&DRIVES, old);
    cluster.drive(old).change_membership(MembershipChange::Remove(DriveId(old))).await;
    cluster.leader(&others).await;
}

#[tokio::test]
#[ignore = "slow: real timeouts"]
async fn heartbeats_and_timed_elections_run_while_another_host_is_a_member() {
    let mut cluster = form_tuned_host(&DRIVES, RaftTuning::default()).await;
    cluster.folders.insert(4, tempfile::tempdir().expect("a temporary directory"));
    cluster.start(4);
    let remote = DriveId(4);
    change_membership(&cluster, MembershipChange::AddLearners(vec![remote]), |it| {
        it.learners.contains(&remote)
    })
    .await;
    let old = cluster.leader(&[1, 2, 3, 4]).await;
    // Catching up takes far fewer requests than this.
    let many = cluster.net.borrow().requests + 60;
    eventually(async || (cluster.net.borrow().requests > many).then_some(())).await;
    cluster.stop(old);
    cluster.leader(&without(&[1, 2, 3, 4], old)).await;
    cluster.start(old);
    change_membership(&cluster, MembershipChange::Remove(remote), |it| it.learners.is_empty()).await;
    wait_for_silence(&cluster, Duration::from_secs(1)).await;
}

#[tokio::test]
async fn the_drives_of_a_host_share_one_read_index_for_their_leases() {
    let cluster = form_host(&FIVE).await;
    let renew = async |id| cluster.drive(id).renew_lease().await;
    // A loaded machine may delay a request for so long that the other drives send their own.
    eventually(async || {
        wait_for_silence(&cluster, Duration::from_millis(600)).await;
        let before = cluster.net.borrow().requests;
        let (first, concurrent) = tokio::join!(renew(1), renew(2));
        let starts = [first?, concurrent?, renew(3).await?, renew(4).await?].map(|basis| basis.since);
        // One forwarded request at most, and one heartbeat for each follower.
        let is_one_round = cluster.net.borrow().requests - before <= 5;
        (is_one_round && starts == [starts[0]; 4]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_shared_read_index_backs_no_lease_on_a_stale_drive() {
    let cluster = form_host(&DRIVES).await;
    let leader = cluster.leader(&DRIVES).await;
    let (stale, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let _stopped = StoppedProcess::stop(&cluster.processes[&stale]);
    let state = cluster.drive(leader).propose(mark_down(other)).await.expect("a quorum runs");
    let basis = eventually(async || cluster.drive(leader).renew_lease().await).await;
    assert!(basis.state.epoch >= state.epoch);
    let renewed = timeout(Duration::from_secs(1), cluster.drive(stale).renew_lease()).await;
    assert!(!matches!(renewed, Ok(Some(_))), "{renewed:?}");
}

#[tokio::test]
async fn the_death_of_its_metadata_process_stops_an_idle_drive() {
    let cluster = form_host(&DRIVES).await;
    let follower = cluster.leader(&DRIVES).await % 3 + 1;
    cluster.create(follower, "a").await.expect("made");
    wait_for_silence(&cluster, Duration::from_millis(500)).await;
    process::tests::signal(&cluster.processes[&follower], Signal::KILL);
    let failure = eventually(async || cluster.drive(follower).status().borrow().failure.clone()).await;
    assert!(matches!(failure, RaftFailure::Storage(_)), "{failure:?}");
}

#[tokio::test]
async fn a_drive_whose_metadata_process_hangs_can_be_stopped() {
    let mut cluster = form_host(&DRIVES).await;
    let leader = cluster.leader(&DRIVES).await;
    let (drive, process) = (cluster.drive(leader), cluster.processes[&leader].clone());
    let _stopped = StoppedProcess::stop(&process);
    let stop = async {
        eventually(async || (!process.stalled_for().is_zero()).then_some(())).await;
        cluster.stop(leader);
    };
    let (outcome, ()) = tokio::join!(drive.propose(Command::create("a", "o")), stop);
    assert!(outcome.is_err());
}

/// Regression: the only voter waited for the lost leader that its sibling still followed.
#[tokio::test]
async fn the_voter_of_a_reset_campaigns_although_a_sibling_follows_the_lost_leader() {
    let tuning = RaftTuning { election_ms: NEVER_MS, ..RaftTuning::default() };
    let net = Net { local: [DriveId(4), DriveId(5)].into(), tuning, ..Net::default() };
    let mut cluster = Cluster::form_in(net, &FIVE).await;
    assert_eq!(cluster.leader(&FIVE).await, 1);
    FIVE.into_iter().rev().for_each(|id| cluster.stop(id));
    let store =
        MetaStore::open(cluster.folders[&5].path(), long_command::compile, SecretDecryptor::default());
    let reset = RaftReset::read(store.expect("opens")).expect("readable").expect("a voter");
    reset.commit(DriveId(5), &[1, 2, 3].map(DriveId), 7).expect("committed");

    cluster.start(4);
    let role = || cluster.net.borrow().local_drives.running.borrow()[&DriveId(4)].role;
    eventually(async || (role() == LocalRole::RemoteFollower).then_some(())).await;
    cluster.start(5);
    assert_eq!(cluster.leader(&[4, 5]).await, 5);
}
