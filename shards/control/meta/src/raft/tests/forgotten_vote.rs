//! Tests of five voters, one of which loses its store. The tests send the requests of a paused
//! candidate themselves.

use openraft::{
    LogId,
    error::RaftError,
    raft::{VoteRequest, VoteResponse},
};

use super::*;

const FIVE: [u16; 5] = [1, 2, 3, 4, 5];
/// The candidate's term. No drive reaches it by its own campaigns during a test.
const TERM: u64 = 1_000;

async fn request_vote(
    drive: &RaftMember,
    vote: Vote<DriveId>,
    last: Option<LogId<DriveId>>,
) -> VoteResponse<DriveId> {
    let request = serde_json::to_vec(&RaftRequest::Vote(VoteRequest::new(vote, last))).expect("it encodes");
    let response = drive.handle_request(request).await.expect("the drive may vote");
    let response: Result<VoteResponse<DriveId>, RaftError<DriveId>> =
        serde_json::from_slice(&response).expect("it decodes");
    response.expect("Raft runs")
}

/// Returns the drive's vote and the end of its log, with a request that it refuses.
pub(super) async fn state_of(drive: &RaftMember) -> VoteResponse<DriveId> {
    request_vote(drive, Vote::new(0, DriveId(0)), None).await
}

/// Makes a partitioned drive grant `vote` to a candidate with the same log, and returns its end.
async fn obtain_vote(drive: &RaftMember, vote: Vote<DriveId>) -> Option<LogId<DriveId>> {
    eventually(async || {
        let last = state_of(drive).await.last_log_id;
        request_vote(drive, vote, last).await.vote_granted.then_some(last)
    })
    .await
}

/// Forms a cluster. Also returns its drives, with the leader last.
async fn form() -> (Cluster, [u16; 5]) {
    let cluster = Cluster::form_in(Net::default(), &FIVE).await;
    let leader = cluster.leader(&FIVE).await;
    let mut drives = FIVE;
    drives.sort_by_key(|id| *id == leader);
    (cluster, drives)
}

/// Lets a drive vote for the stopped `candidate`, and stops it too. Returns the candidate's log
/// end.
async fn vote_and_stop(cluster: &mut Cluster, id: u16, candidate: u16) -> Option<LogId<DriveId>> {
    cluster.net.send_modify(|net| net.partitioned = Some(DriveId(id)));
    let last = obtain_vote(&cluster.drive(id), Vote::new(TERM, DriveId(candidate))).await;
    cluster.stop(id);
    cluster.net.send_modify(|net| net.partitioned = None);
    last
}

/// Starts a stopped drive with an empty store, and waits until it has recovered.
async fn recover(cluster: &mut Cluster, id: u16) {
    cluster.folders.insert(id, tempfile::tempdir().expect("a temporary directory"));
    let empty = MetaStore::open(cluster.folders[&id].path(), |_, _, _, _| {}, SecretDecryptor::default());
    RaftMember::prepare_recovery(&empty.expect("opens")).expect("written");
    cluster.start(id);
    let status = cluster.drive(id).status();
    eventually(async || (!status.borrow().is_recovering).then_some(())).await;
}

#[tokio::test]
async fn a_candidate_with_a_forgotten_vote_gets_no_further_vote_after_the_recovery() {
    let (mut cluster, [candidate, forgetful, others @ ..]) = form().await;
    cluster.stop(candidate);
    let last = vote_and_stop(&mut cluster, forgetful, candidate).await;
    recover(&mut cluster, forgetful).await;
    let others = others.map(|id| cluster.drive(id));
    cluster.net.send_modify(|net| net.drives.clear());
    for drive in others {
        // From now on, the drive does not refuse merely because it has a leader.
        obtain_vote(&drive, Vote::new(TERM / 2, DriveId(forgetful))).await;
        let response = request_vote(&drive, Vote::new(TERM, DriveId(candidate)), last).await;
        assert!(!response.vote_granted && response.last_log_id > last);
    }
}

#[tokio::test]
async fn a_drive_recovers_to_a_later_term_than_that_of_an_election_which_its_vote_decides() {
    let (mut cluster, [candidate, forgetful, second, ..]) = form().await;
    cluster.stop(candidate);
    vote_and_stop(&mut cluster, forgetful, candidate).await;
    vote_and_stop(&mut cluster, second, candidate).await;
    cluster.start(second);
    recover(&mut cluster, forgetful).await;
    let vote = state_of(&cluster.drive(forgetful)).await.vote;
    assert!(vote > Vote::new(TERM, DriveId(candidate)), "{vote}");
}

/// The recovering drive would follow every leader since the barrier's, although a later one exists.
#[tokio::test]
async fn a_barrier_that_only_a_later_leader_has_committed_is_not_returned() {
    let (cluster, [followers @ .., leader]) = form().await;
    let request = serde_json::to_vec(&RaftRequest::Recover).expect("it encodes");
    let barrier = async || {
        let response = cluster.drive(leader).handle_request(request.clone()).await.expect("the drive runs");
        serde_json::from_slice::<Option<LogId<DriveId>>>(&response).expect("it decodes")
    };
    let earlier = eventually(async || barrier().await).await;
    cluster.net.send_modify(|net| net.without_responses = Some(DriveId(leader)));
    let replace_leader = async {
        eventually(async || {
            for id in followers {
                if state_of(&cluster.drive(id)).await.last_log_id > Some(earlier) {
                    return Some(());
                }
            }
            None
        })
        .await;
        cluster.net.send_modify(|net| net.partitioned = Some(DriveId(leader)));
        cluster.leader(&followers).await;
        cluster.net.send_modify(|net| (net.partitioned, net.without_responses) = (None, None));
    };
    let (response, ()) = tokio::join!(barrier(), replace_leader);
    assert_eq!(response, None);
}
